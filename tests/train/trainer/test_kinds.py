"""The trainers for overlapping rounds and for public copies."""

import hashlib
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy
import torch

from peer.errors import TrainerError
from peer.train.client.event_requests import BeginSteps, ContinueSteps, CopyUpdated, KeepExchanges, UpdateCopy
from peer.train.client.requests import SnapshotWritten
from peer.train.oracles.base import ignore
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.local_steps import STEP_S
from peer.train.trainer.parts import slices
from peer.train.trainer.rounds import Trainer
from tests.train.samples import changed, digits, slot_of, values
from topology.registry import ComponentSpec

ADAM = ComponentSpec("adam", {"lr": 0.01})


def opened(folder: Path, index: int = 0, overlap: float = 0.5) -> tuple[Trainer, object]:
    trainer = new_trainer(digits(folder, index, overlap=overlap, step=ADAM))
    return trainer, trainer.open()


@pytest.mark.parametrize("slices_s", [(), (0.0,), (0.0, 0.0), (60.0,)], ids=["none", "one", "two", "all steps"])
def test_the_mixing_is_added_to_what_was_learned_meanwhile(slices_s: tuple[float, ...], tmp_path: Path) -> None:
    other, facts = opened(tmp_path / "other", 1)
    slot = slot_of(facts, other.train(0), 0)
    trainer, _ = opened(tmp_path / "own")
    alone, _ = opened(tmp_path / "alone", overlap=0.0)
    for one in (trainer, alone):
        one.train(0)
    published = trainer.learner.x.clone()
    trainer.do(BeginSteps(1, 0.0))
    for budget_s in slices_s:
        trainer.do(ContinueSteps(budget_s))
    trainer.mix(0, 1, 1, [slot])
    mixed = trainer.learner.x.clone()
    assert not torch.equal(mixed, published)
    trainer.train(1)
    alone.mix(0, 1, 0, [])
    alone.train(1)
    assert torch.equal(trainer.learner.x, alone.learner.x + 0.5 * (mixed - published))
    assert torch.equal(trainer.learner.state.store["adam.s"], alone.learner.state.store["adam.s"])


def test_who_was_in_a_hurry_gets_all_steps_all_the_same(tmp_path: Path) -> None:
    hurries = iter([False, True, True, False, True])
    calm, _ = opened(tmp_path / "calm")
    config = changed(calm.learner.config, folder=tmp_path / "hurried")
    trainers = [new_trainer(config, is_hurried=lambda: next(hurries, False)), calm]
    for trainer in trainers:
        trainer.train(0)
        trainer.do(BeginSteps(1, 0.0))
        trainer.mix(0, 1, 0, [])
    for trainer in trainers:
        trainer.train(1)
    assert torch.equal(trainers[0].learner.x, trainers[1].learner.x)


def test_steps_of_another_round_are_forgotten(tmp_path: Path) -> None:
    """As after a jump to where the others are."""
    trainer, _ = opened(tmp_path / "own")
    plain, _ = opened(tmp_path / "plain")
    for one in (trainer, plain):
        one.train(0)
    trainer.do(BeginSteps(1, 0.0))
    trainer.do(ContinueSteps(0.0))
    for one in (trainer, plain):
        one.mix(0, 5, 0, [])
        one.train(5)
    assert torch.equal(trainer.learner.x, plain.learner.x)


def test_a_trainer_that_stops_meanwhile_saves_the_mixed_model(tmp_path: Path) -> None:
    trainer, _ = opened(tmp_path)
    trainer.train(0)
    trainer.do(BeginSteps(1, 0.0))
    trainer.do(ContinueSteps(0.0))
    trainer.mix(0, 1, 0, [])
    expected = trainer.learner.x.clone()
    trainer.close()
    again, _ = opened(tmp_path)
    assert torch.equal(again.learner.x, expected)


def test_a_device_without_local_steps_takes_the_mixed_model(tmp_path: Path) -> None:
    other, facts = opened(tmp_path / "other", 1)
    slot = slot_of(facts, other.train(0), 0)
    trainer, _ = opened(tmp_path / "own")
    trainer.train(0)
    trainer.learner.oracle.begin_round = lambda *_: 0
    trainer.do(BeginSteps(1, 0.0))
    trainer.mix(0, 1, 1, [slot])
    mixed = trainer.learner.x.clone()
    trainer.train(1)
    assert torch.equal(trainer.learner.x, mixed)


def test_steps_that_were_interrupted_are_done_again(tmp_path: Path) -> None:
    """As new settings do; and nothing of them is left, not even in what is not exchanged."""
    plain, _ = opened(tmp_path / "plain")
    hooks = [ignore]
    config = changed(plain.learner.config, folder=tmp_path / "interrupted")
    interrupted = new_trainer(config, on_progress=lambda *progress: hooks[-1](*progress))
    trainers = [interrupted, plain]
    for trainer in trainers:
        trainer.train(0)
    interrupted.do(BeginSteps(1, 0.0))
    interrupted.do(ContinueSteps(0.0))
    hooks.append(_interrupt)
    for trainer in trainers:
        trainer.mix(0, 1, 0, [])
    with pytest.raises(KeyError):
        interrupted.train(1)
    hooks.pop()
    for trainer in trainers:
        trainer.train(1)
    assert torch.equal(interrupted.learner.x, plain.learner.x)


def _interrupt(stage: str, done: int, total: int) -> None:
    if stage == "training":
        raise KeyError(stage)


def test_the_time_of_mixing_is_not_that_of_local_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a device that does as many steps as its speed allows would do too few."""
    config = digits(tmp_path, overlap=0.5, step_count=ComponentSpec("dylu", {"round_s": 100.0}), local_steps=8)
    trainer = new_trainer(config)
    times = [0.0]

    def clock() -> float:
        times.append(times[-1] + 0.001)
        return times[-1]

    trainer.learner.clock = clock
    monkeypatch.setattr(slices, "time", SimpleNamespace(monotonic=clock))
    trainer.open()
    trainer.train(0)
    trainer.do(BeginSteps(1, 0.0))
    trainer.do(ContinueSteps(0.0))
    times.append(times[-1] + 100.0)
    trainer.mix(0, 1, 0, [])
    trainer.train(1)
    assert 0 < 8 * float(trainer.learner.state.store[STEP_S][0]) < 1


# Public copies in the trainer: differences lead neighbours to the same bytes, whatever became of it in between.


CODECS = {
    "largest": {"name": "top-k", "ratio": 0.05},
    "at random": {"name": "random-k", "ratio": 0.1},
    "half a byte": {"name": "block-quant", "bits": 4, "rounding": "stochastic"},
    "signs": {"name": "sign"},
}
every_codec = pytest.mark.parametrize("codec", CODECS.values(), ids=CODECS)


def opened_with_copies(
    folder: Path, index: int = 0, codec: dict[str, object] | None = None, wrapper: str = "hat", **changes: object
) -> Trainer:
    algorithm = ComponentSpec("choco", {"codec": codec or CODECS["largest"], "wrapper": {"name": wrapper}})
    trainer = new_trainer(digits(folder / str(index), index, algorithm=algorithm, local_steps=5, **changes))
    trainer.initial = trainer.open().initial  # type: ignore[attr-defined]
    return trainer


def follow(trainer: Trainer, name: str, base: Path | None, *steps: Path) -> CopyUpdated:
    answer = trainer.do(UpdateCopy(name, base, steps))
    assert isinstance(answer, CopyUpdated)
    return answer


def kept(trained: SnapshotWritten, folder: Path, name: str) -> Path:
    """Keep a difference, as the content store does: the trainer's file is that of the newest."""
    assert trained.difference is not None
    return Path(shutil.copyfile(trained.difference.path, folder / name))


@every_codec
def test_differences_lead_to_the_senders_copy_to_the_bit(codec: dict[str, object], tmp_path: Path) -> None:
    sender, receiver = opened_with_copies(tmp_path, 0, codec), opened_with_copies(tmp_path, 1, codec)
    state, base, steps = receiver.initial, None, []  # type: ignore[attr-defined]
    for round in range(4):
        trained = sender.train(round)
        difference = trained.difference
        assert difference is not None
        assert difference.base == state, "each difference begins where the one before has led"
        assert difference.size_bytes == difference.path.stat().st_size < 0.6 * trained.size_bytes
        steps.append(kept(trained, tmp_path, f"step {round}"))
        followed = follow(receiver, f"one-{round}", base, steps[-1])
        assert followed.reason == ""
        state, base = followed.sha256, followed.path
        assert state == difference.state == hashlib.sha256(trained.path.read_bytes()).digest()
        assert followed.path.read_bytes() == trained.path.read_bytes()
        sender.mix(round, round + 1, 0, [])
    assert follow(receiver, "all-at-once", None, *steps).sha256 == state
    assert follow(receiver, "whole", trained.path).sha256 == state


def test_the_copy_comes_closer_to_the_model(tmp_path: Path) -> None:
    sender = opened_with_copies(tmp_path)
    sender.train(0)
    far = [float(np.linalg.norm(values(sender.snapshot().path) - sender.learner.x.numpy()))]
    for round in range(1, 30):
        sender.mix(round - 1, round, 0, [])
        sender.learner.state.trained = True  # the model stands still
        far.append(float(np.linalg.norm(values(sender.snapshot().path) - sender.learner.x.numpy())))
    assert far == sorted(far, reverse=True)
    assert far[-1] < 0.01 * far[0]


def test_writing_again_moves_the_copy_no_further(tmp_path: Path) -> None:
    sender = opened_with_copies(tmp_path)
    first = sender.train(0)
    again = sender.snapshot()
    assert again.difference == first.difference


@pytest.mark.parametrize("wrapper", ["hat", "econtrol"])
def test_after_a_crash_the_same_copy_comes_again(wrapper: str, tmp_path: Path) -> None:
    """Killed after publishing, it does again what it did, and neighbours have nothing to fetch."""
    sender = opened_with_copies(tmp_path, wrapper=wrapper)
    sender.train(0)
    sender.mix(0, 1, 0, [])
    published = sender.train(1).difference
    assert opened_with_copies(tmp_path, wrapper=wrapper).train(1).difference == published


def test_a_mixing_event_after_a_crash_moves_the_copy_as_it_was_sent(tmp_path: Path) -> None:
    sender, neighbour = opened_with_copies(tmp_path), opened_with_copies(tmp_path, 1)
    slot = slot_of(neighbour.open(), neighbour.train(0), 0)
    state = sender.train(0).difference.state
    revived = opened_with_copies(tmp_path)
    for trainer in (sender, revived):
        trainer.mix(0, 1, 1, [slot])
        difference = trainer.train(1).difference
        assert difference is not None
        assert difference.base == state
    assert torch.equal(sender.learner.x, revived.learner.x)


def test_who_was_away_begins_anew_from_the_neighbours_copies(tmp_path: Path) -> None:
    sender, neighbour = opened_with_copies(tmp_path), opened_with_copies(tmp_path, 1)
    slot = slot_of(neighbour.open(), neighbour.train(0), 0)
    state = sender.train(0).difference.state
    sender.mix(0, 9, 1, [slot])
    np.testing.assert_allclose(sender.learner.x.numpy(), values(slot.path), rtol=1e-6, atol=1e-7)
    difference = sender.train(9).difference
    assert difference is not None
    assert difference.base != state, "neighbours fetch the copy whole"


def spoiled(change: Callable[[dict[str, np.ndarray]], dict[str, np.ndarray]]) -> Callable[[Path], bytes]:
    return lambda path: safetensors.numpy.save(change(safetensors.numpy.load_file(path)))


def first_field(tensors: dict[str, np.ndarray], kind: str) -> str:
    return next(name for name, tensor in sorted(tensors.items()) if tensor.dtype.kind == kind)


def with_nan(tensors: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    tensors[first_field(tensors, "f")][0] = np.nan
    return tensors


def beyond_the_end(tensors: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    indices = tensors[next(name for name in tensors if tensors[name].dtype.kind in "iu")]
    indices[...] = np.iinfo(indices.dtype).max
    return tensors


def huge(tensors: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    tensors[first_field(tensors, "f")][...] = 1e30
    return tensors


HOSTILE = {
    "nothing": (lambda path: b"", "bad_file"),
    "cut short": (lambda path: path.read_bytes()[:-1], "bad_file"),
    "not a number": (spoiled(with_nan), "not_finite"),
    "an entry that is not there": (spoiled(beyond_the_end), "bad_file"),
    "far away": (spoiled(huge), "norm_too_large"),
}


@pytest.mark.parametrize("how", HOSTILE)
def test_hostile_differences_are_refused(how: str, tmp_path: Path) -> None:
    sender, receiver = opened_with_copies(tmp_path), opened_with_copies(tmp_path, 1)
    content, reason = HOSTILE[how]
    bad = tmp_path / "bad"
    bad.write_bytes(content(kept(sender.train(0), tmp_path, "sound")))
    assert follow(receiver, "one-1", None, bad).reason == reason
    assert follow(receiver, "one-1", None, tmp_path / "sound").reason == ""


def test_copies_go_when_they_are_not_kept(tmp_path: Path) -> None:
    sender, receiver = opened_with_copies(tmp_path), opened_with_copies(tmp_path, 1)
    step = kept(sender.train(0), tmp_path, "step")
    one, two = follow(receiver, "one", None, step), follow(receiver, "two", None, step)
    receiver.do(KeepExchanges(("two",)))
    assert (one.path.exists(), two.path.exists()) == (False, True)


def test_a_codec_that_is_no_contraction_is_refused_at_once(tmp_path: Path) -> None:
    with pytest.raises((TrainerError, ValueError), match="contraction"):
        opened_with_copies(tmp_path, codec={"name": "sketch"})
