"""The learning itself: seeds, buffers, interruption, admission, devices."""

import errno
import math
import os
import shutil
import threading
import time
from pathlib import Path

import msgspec
import numpy as np
import pytest
import safetensors.numpy
import torch

from aggregation.neighbourhood import VectorValues
from peer.config.peer_file import DataSettings
from peer.core.merge.secret_member import Masks
from peer.errors import TrainerError
from peer.store.snapshots import SnapshotStore
from peer.system import atomic, memory
from peer.train.client.merge_requests import Mask, Unmask
from peer.train.client.requests import SavedCheckpoint, Slot
from peer.train.client.settings import TrainConfig
from peer.train.failures import describe_error
from peer.train.oracles.base import Batches
from peer.train.task import tasks
from peer.train.tensors import distances, norm
from peer.train.trainer import checkpoint
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer
from tests.train.samples import digits, manifest_of, rogue, slot_of, values, without_age
from topology.registry import ComponentSpec

GUARD_S = 30.0


def opened(config: TrainConfig) -> Trainer:
    trainer = Trainer(config)
    trainer.open()
    return trainer


def test_digits_have_the_documented_shapes() -> None:
    task = tasks.build("digits-mlp", {"hidden": 5})
    train, test = task.train_data(), task.test_data()
    assert (train.inputs.shape, test.inputs.shape) == ((1300, 64), (497, 64))
    assert (train.inputs.dtype, train.targets.dtype) == (torch.float32, torch.int64)
    assert 0 <= float(train.inputs.min()) < float(train.inputs.max()) <= 1
    assert sorted(train.targets.unique().tolist()) == list(range(10))
    assert train.inputs[:3].sum(1).tolist() == task.train_data().inputs[:3].sum(1).tolist()
    output = torch.eye(10)[test.targets]
    assert task.metric(output, test.targets) == 1.0
    assert float(task.loss(100 * output, test.targets)) == pytest.approx(0.0, abs=1e-6)


def test_peers_begin_alike_and_then_train_differently(tmp_path: Path) -> None:
    """Same share, other name: other batches."""
    one = opened(digits(tmp_path / "one"))
    two = opened(digits(tmp_path / "two", node="other"))
    assert torch.equal(one.learner.x, two.learner.x)
    assert one.train(0).sha256 != two.train(0).sha256


def test_seed_and_swarm_decide_the_first_model(tmp_path: Path) -> None:
    first = opened(digits(tmp_path / "a")).learner.x
    assert not torch.equal(first, opened(digits(tmp_path / "b", seed=8)).learner.x)
    assert not torch.equal(first, opened(digits(tmp_path / "c", swarm=b"t" * 32)).learner.x)


def test_the_callers_random_numbers_are_left_alone(tmp_path: Path) -> None:
    torch.manual_seed(1)
    expected = torch.rand(3)
    torch.manual_seed(1)
    opened(rogue(tmp_path, "nothing")).train(0)
    assert torch.equal(torch.rand(3), expected)


def test_buffers_and_counters_survive_a_stop(tmp_path: Path) -> None:
    """A model with batch normalisation (float buffers travel, counters stay) and dropout (torch's own generator)."""
    whole = opened(rogue(tmp_path / "whole", "nothing"))
    expected = []
    for number in range(3):
        expected.append(whole.train(number).sha256)
        whole.mix(number, number + 1, 0, [])
    assert whole.learner.state.local["1.num_batches_tracked"] == 6

    found = []
    for number in range(3):
        part = opened(rogue(tmp_path / "parts", "nothing"))
        found.append(part.train(number).sha256)
        part.mix(number, number + 1, 0, [])
        part.close()
    assert found == expected
    assert part.learner.state.local["1.num_batches_tracked"] == 6


def test_resumed_model_has_the_usual_memory_alignment(tmp_path: Path) -> None:
    """A product of a matrix and a vector would else differ in its last bits."""
    trainer = opened(digits(tmp_path))
    trainer.mix(0, 1, 0, [])
    trainer.close()
    for one in (trainer, opened(digits(tmp_path))):
        assert {name: t.data_ptr() % 64 for name, t in one.learner.state.store.items()} == dict.fromkeys(
            one.learner.state.store, 0
        )


class StopError(Exception):
    pass


@pytest.mark.parametrize(("large_bytes", "spare_bytes"), [(checkpoint.LARGE_STATE_BYTES, 0), (1, 0), (1, 1 << 28)])
def test_an_interrupted_round_is_as_if_it_had_not_begun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large_bytes: int, spare_bytes: int
) -> None:
    monkeypatch.setattr(memory, "spare_bytes", lambda: spare_bytes)
    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", large_bytes)
    allowed = [math.inf]

    def progress(stage: str, done: int, total: int) -> None:
        if stage == "training" and done >= allowed[0]:
            raise StopError

    config = msgspec.structs.replace(rogue(tmp_path / "a", "nothing"), local_steps=10, checkpoint_every_rounds=50)
    trainer = Trainer(config, on_progress=progress)
    trainer.open()
    trainer.train(0)
    trainer.mix(0, 1, 0, [])
    before = trainer.learner.state.copy()
    allowed[0] = 5
    with pytest.raises(StopError):
        trainer.train(1)
    assert trainer.learner.state.steps == 10
    assert torch.equal(trainer.learner.x, before.store["x"][0])
    assert torch.equal(trainer.learner.state.local["1.num_batches_tracked"], before.local["1.num_batches_tracked"])
    trainer.close()
    allowed[0] = math.inf
    resumed = opened(config)
    assert resumed.learner.state.gossip_step == 1
    assert resumed.train(1).sha256 == trainer.train(1).sha256


def test_the_copy_of_a_large_state_is_a_file_and_changes_no_bit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def files_after_rounds(name: str, *, is_file: bool) -> dict[str, bytes]:
        trainer = opened(digits(tmp_path / name, step=ComponentSpec("adam"), local_steps=2))
        trainer.train(0)
        assert (trainer.saver._outdated is None) == is_file
        trainer.mix(0, 1, 0, [])
        trainer.train(1)
        trainer.close()
        return {path.name.partition("-")[0] + str(n): path.read_bytes() for n, path in enumerate(in_order(name))}

    def in_order(name: str) -> list[Path]:
        return sorted(path for path in (tmp_path / name).iterdir() if path.suffix != ".json")

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    expected = files_after_rounds("memory", is_file=False)
    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", 1)
    monkeypatch.setattr(memory, "spare_bytes", lambda: 1 << 28)
    assert files_after_rounds("ample", is_file=False) == expected
    monkeypatch.setattr(memory, "spare_bytes", lambda: 0)
    assert files_after_rounds("file", is_file=True) == expected
    with monkeypatch.context() as patched:
        patched.setattr(checkpoint, "FREE_STATES", 1 << 60)
        assert files_after_rounds("little room", is_file=False) == expected
    monkeypatch.setattr(checkpoint, "copy_to_file", fail)
    assert files_after_rounds("full", is_file=False) == expected
    monkeypatch.setattr(checkpoint, "map_copies", fail)
    assert files_after_rounds("not mapped", is_file=False) == expected


def test_the_checkpoint_of_a_large_state_is_also_its_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def stop_in_round_1(stage: str, done: int, total: int) -> None:
        if stage == "training" and done and trainer.learner.state.gossip_step == 1:
            raise StopError

    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", 1)
    config = digits(tmp_path, step=ComponentSpec("adam"), local_steps=2)
    trainer = Trainer(config, on_progress=stop_in_round_1)
    trainer.open()
    trainer.train(0)
    monkeypatch.setattr(checkpoint, "copy_to_file", lambda *_: pytest.fail("the state was written twice"))
    trainer.mix(0, 1, 0, [])
    assert trainer.saver._copy is not None
    assert trainer.saver._copy.is_mapped
    before = trainer.learner.state.store.copied()
    with pytest.raises(StopError):
        trainer.train(1)
    for one in (trainer, opened(config)):
        assert one.learner.state.gossip_step == 1
        assert one.learner.state.store.keys() == before.keys()
        assert all(torch.equal(one.learner.state.store[name], tensor) for name, tensor in before.items())


def test_a_large_state_without_room_for_a_checkpoint_reports_that(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", 1)
    trainer = opened(digits(tmp_path, step=ComponentSpec("adam"), local_steps=2, max_bytes=12_000))
    trainer.mix(0, 1, 0, [])
    saved = trainer.train(1).saved
    assert saved is not None
    assert "no room" in saved.error


def test_slow_check_of_a_model_sends_heartbeats(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    said_so = threading.Event()
    trainer = Trainer(digits(tmp_path), on_progress=lambda stage, *_: stage.startswith("looking") and said_so.set())
    trainer.open()
    path = trainer.train(0).path

    def long_look(*_: object) -> tuple[str, float]:
        assert said_so.wait(GUARD_S)
        return "", 1.0

    monkeypatch.setattr(trainer.learner.format, "look", long_look)
    assert trainer.admit(path).reason == ""


def test_own_norm_sets_the_cap(tmp_path: Path) -> None:
    trainer = Trainer(digits(tmp_path / "state", norm_cap_factor=2.0))
    state = trainer.open()
    own = trainer.train(0)
    manifest = manifest_of(state, own, 0)
    x = values(own.path)
    for factor, reason in ((1.9, ""), (-1.9, ""), (2.1, "norm_too_large")):
        path = tmp_path / "received"
        safetensors.numpy.save_file({"x": (x * factor).astype(np.float32)}, path)
        assert trainer.admit(path, manifest).reason == reason


def test_trainer_that_skipped_rounds_takes_the_neighbours_model(tmp_path: Path) -> None:
    trainer, teacher = Trainer(digits(tmp_path / "state")), Trainer(digits(tmp_path / "teacher", index=1))
    state, taught = trainer.open(), teacher.open()
    own, theirs = trainer.train(0), teacher.train(0)
    slot = slot_of(taught, theirs, 0)
    trainer.mix(0, 50, 1, [slot])
    np.testing.assert_allclose(trainer.learner.x.numpy(), values(theirs.path), atol=1e-6)

    stayed = Trainer(digits(tmp_path / "stayed"))
    stayed.open()
    stayed.train(0)
    stayed.mix(0, 1, 1, [slot])
    np.testing.assert_allclose(stayed.learner.x.numpy(), (values(own.path) + values(theirs.path)) / 2, atol=1e-6)
    assert state.space == taught.space


def test_after_a_crash_an_old_checkpoint_gives_way_to_what_the_neighbours_have(tmp_path: Path) -> None:
    """The daemon is where it was, and asks for the round after those that died with the trainer."""
    trainer, teacher = opened(digits(tmp_path / "state")), Trainer(digits(tmp_path / "teacher", index=1))
    slot = slot_of(teacher.open(), teacher.train(0), 5)
    trainer.mix(0, 1, 0, [])
    trainer.close()
    again = opened(digits(tmp_path / "state"))
    again.mix(5, 6, 1, [])  # nobody was heard
    again.mix(6, 7, 1, [slot])
    np.testing.assert_allclose(again.learner.x.numpy(), values(slot.path), atol=1e-6)
    own = values(again.train(7).path)
    again.mix(7, 8, 1, [slot])
    np.testing.assert_allclose(again.learner.x.numpy(), (own + values(slot.path)) / 2, atol=1e-6)


def test_repeated_mix_request_leaves_the_model_unchanged(tmp_path: Path) -> None:
    """A pause ends the trainer, which saves what it has mixed; the answer never arrives, and the daemon asks again."""
    trainer, teacher = Trainer(digits(tmp_path / "state")), Trainer(digits(tmp_path / "teacher", index=1))
    state, taught = trainer.open(), teacher.open()
    slot = slot_of(taught, teacher.train(0), 0)
    assert state.space == taught.space
    trainer.train(0)
    trainer.mix(0, 1, 1, [slot])
    trainer.close()
    again = opened(digits(tmp_path / "state"))
    mixed = again.mix(0, 1, 1, [slot])
    assert (mixed.round, mixed.num_mixed) == (1, 1)
    assert again.learner.state.steps == trainer.learner.state.steps, "the local steps were done twice"
    assert torch.equal(again.learner.x, trainer.learner.x), "the same models were mixed in twice"


def test_a_file_that_changed_after_admission_is_not_mixed(tmp_path: Path) -> None:
    trainer = Trainer(digits(tmp_path / "state"))
    state = trainer.open()
    own = trainer.train(0)
    slot = slot_of(state, own, 0)
    forged = tmp_path / "received"
    forged.write_bytes(own.path.read_bytes()[:-4])
    with pytest.raises(TrainerError, match="now bad_file"):
        trainer.mix(0, 1, 1, [Slot(forged, slot.manifest, 0)])


def test_only_the_newest_files_are_kept(tmp_path: Path) -> None:
    trainer = opened(digits(tmp_path, keep=2))
    for number in range(5):
        newest = trainer.train(number).path
        trainer.mix(number, number + 1, 0, [])
    trainer.saver.writer.wait()  # the last checkpoint is written, and older ones are removed, by a thread
    assert newest.exists()
    assert len(list(tmp_path.glob("snapshot-*.safetensors"))) == 2
    assert len(list(tmp_path.glob("checkpoint-*.safetensors"))) == 2


def test_checkpoints_come_when_they_are_due(tmp_path: Path) -> None:
    trainer = opened(digits(tmp_path, checkpoint_every_rounds=3))
    saved = [trainer.mix(number, number + 1, 0, []).saved for number in range(7)]
    assert list(map(without_age, saved)) == [None, None, None, SavedCheckpoint(3), None, None, SavedCheckpoint(6)]
    trainer.close()
    newest = SnapshotStore(tmp_path, max_bytes=1 << 30).newest_intact("checkpoint")
    assert newest is not None
    assert newest.header.round == 7


def test_checkpoints_are_a_minute_apart_but_for_the_last(tmp_path: Path) -> None:
    trainer, now = opened(digits(tmp_path, checkpoint_every_s=60.0, total_rounds=7)), 0.0
    trainer.saver.writer.clock = lambda: now
    saved = []
    for number in range(7):
        saved.append(trainer.mix(number, number + 1, 0, []).saved)
        now += 25.0
    assert [one.round for one in saved if one] == [1, 4, 7], "a minute apart, and after the last round"


def test_the_age_of_a_checkpoint_is_that_of_its_file(tmp_path: Path) -> None:
    """It is told after the local steps beside which it was written, or by the next trainer."""
    trainer, now = opened(digits(tmp_path)), 100.0
    trainer.saver.writer.clock = lambda: now
    trainer.mix(0, 1, 0, [])
    trainer.saver.writer.wait()
    now += 50.0
    assert trainer.train(1).saved == SavedCheckpoint(1, age_s=50.0)
    (newest,) = tmp_path.glob("checkpoint-*.safetensors")
    os.utime(newest, (time.time() - 1000.0,) * 2)
    saved = Trainer(digits(tmp_path)).open().saved
    assert without_age(saved) == SavedCheckpoint(1)
    assert saved is not None
    assert 1000.0 <= saved.age_s < 1000.0 + GUARD_S


def test_last_round_is_saved_even_if_no_checkpoint_is_due(tmp_path: Path) -> None:
    trainer = opened(digits(tmp_path, checkpoint_every_rounds=3, total_rounds=5))
    saved = [trainer.mix(number, number + 1, 0, []).saved for number in range(5)]
    assert list(map(without_age, saved)) == [None, None, None, SavedCheckpoint(3), SavedCheckpoint(5)]


def test_a_round_that_is_added_after_the_last_one_has_local_steps(tmp_path: Path) -> None:
    config = digits(tmp_path, total_rounds=2)
    trainer = opened(config)
    for number in range(2):
        trainer.mix(number, number + 1, 0, [])
    before = trainer.snapshot()
    assert trainer.train(2).steps == before.steps, "the rounds are over"
    trainer.reconfigure(msgspec.structs.replace(config, total_rounds=3))
    assert trainer.train(2).steps > before.steps


def test_what_no_disk_refused_is_not_called_saved_either(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory may run out while a checkpoint is written, say."""

    def fail(fd: int) -> None:
        raise MemoryError

    trainer = opened(digits(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(atomic, "flush_to_disk", fail)
        trainer.mix(0, 1, 0, [])
        assert without_age(trainer.train(1).saved) == SavedCheckpoint(0, describe_error(MemoryError()))
    assert not list(tmp_path.glob("checkpoint-*"))
    assert trainer.mix(1, 2, 0, []).saved is None
    assert without_age(trainer.train(2).saved) == SavedCheckpoint(2)


def test_local_steps_go_on_while_the_checkpoint_waits_for_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What others get can be done again: the state before it is on the disk by then."""
    heard: list[str] = []
    steps_done, said_so = threading.Event(), threading.Event()

    def progress(stage: str, done: int, total: int) -> None:
        heard.append(stage)
        if stage == "training" and done == total:
            steps_done.set()
        if stage == "saving":
            said_so.set()

    def flush(fd: int) -> None:
        assert steps_done.wait(GUARD_S), "the steps wait for the disk"
        assert said_so.wait(GUARD_S), "nothing was heard meanwhile"

    trainer = Trainer(digits(tmp_path), on_progress=progress)
    trainer.open()
    trainer.train(0)
    steps_done.clear()
    monkeypatch.setattr(atomic, "flush_to_disk", flush)
    trainer.mix(0, 1, 0, [])
    assert without_age(trainer.train(1).saved) == SavedCheckpoint(1)
    assert heard[-1] == "saving"


def test_training_goes_on_when_the_memory_refuses_and_the_disk_does_not(tmp_path: Path) -> None:
    """It had room when the daemon looked."""
    disk, memory = tmp_path / "disk", tmp_path / "memory"
    trainer = opened(digits(disk, memory=memory))
    assert trainer.train(0).path.is_relative_to(memory)
    shutil.rmtree(memory)
    memory.touch()  # refuses whatever is to lie under it
    assert trainer.snapshot().path.parent == disk
    assert opened(digits(disk, memory=memory)).snapshot().path.parent == disk


def test_unfinished_files_of_a_killed_trainer_are_removed_from_memory(tmp_path: Path) -> None:
    config = digits(tmp_path / "disk", memory=tmp_path / "memory")
    whole = opened(config).train(0).path
    for name in (".snapshot-0000000002.safetensors.0a.tmp", "snapshot-0000000003.safetensors"):
        whole.with_name(name).write_bytes(b"half")
    opened(config)
    assert sorted(whole.parent.iterdir()) == [whole.with_suffix(".json"), whole]


def test_samples_named_in_a_file_are_all_that_is_learnt_from(tmp_path: Path) -> None:
    """Though there is but one share; the last batch, of one sample, passes batch normalisation."""
    listed = tmp_path / "samples.txt"
    listed.write_text("\n".join(map(str, range(33))))
    config = msgspec.structs.replace(rogue(tmp_path / "state", "nothing"), data=DataSettings(samples=listed))
    trainer = Trainer(config)
    assert trainer.open().samples == 33
    assert trainer.train(0).steps == 2


def test_targets_that_are_no_labels_cannot_be_split(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    task = tasks.build("digits-mlp", {})
    data = task.train_data()
    monkeypatch.setattr(type(task), "train_data", lambda self: data._replace(targets=data.targets.float()))
    with pytest.raises(TrainerError, match="are not labels"):
        Trainer(digits(tmp_path)).open()


def test_batches_cover_each_epoch_once() -> None:
    def batches(**settings: int) -> list[list[int]]:
        made = Batches(
            10,
            4,
            epochs=settings.get("epochs", 1),
            steps=settings.get("steps", 0),
            permutation=lambda epoch: torch.Generator().manual_seed(epoch),
        )
        return [made[h].tolist() for h in range(len(made))]

    three = batches(epochs=3)
    assert [len(batch) for batch in three] == [4, 4, 2] * 3
    for epoch in range(3):
        assert sorted(index for batch in three[3 * epoch : 3 * epoch + 3] for index in batch) == list(range(10))
    assert three[:3] != three[3:6]
    assert batches(steps=7) == three[:7]


def test_norms_are_right_at_any_scale_and_say_what_is_not_finite() -> None:
    x = torch.randn(300_000, generator=torch.Generator().manual_seed(1))
    y = x + 1e-3
    assert norm(x) == pytest.approx(float(x.double().norm()), rel=1e-4)
    assert distances(x, VectorValues([y], len(x))) == [pytest.approx(float((y - x).double().norm()), rel=1e-4)]
    for number in (torch.finfo(torch.float32).max, 1e-30):  # their squares are no float32
        assert norm(torch.full((4,), number)) == pytest.approx(2 * number)
    for bad in (math.nan, math.inf, -math.inf):
        x[-1] = bad
        assert not math.isfinite(norm(x))


def test_with_too_few_for_the_guarantee_of_its_rule_a_peer_keeps_its_own_model(tmp_path: Path) -> None:
    trainer = Trainer(digits(tmp_path / "own", mixer=ComponentSpec("nna", {"f": 1})))
    state = trainer.open()
    slots = []
    for index, author in ((1, b"a"), (2, b"b")):
        other = opened(digits(tmp_path / str(index), index))
        slots.append(slot_of(state, other.train(0), 0, author=author))
    for number, heard in enumerate([slots[:1], slots, []]):
        trainer.train(number)
        before = trainer.learner.x.clone()
        mixed = trainer.mix(number, number + 1, 2, heard)
        assert (mixed.num_mixed, mixed.heard_enough) == ([0, 2, 0][number], number != 0)
        assert torch.equal(before, trainer.learner.x) == (number != 1)


def test_a_model_under_masks_comes_back_as_it_was(tmp_path: Path) -> None:
    trainer = new_trainer(digits(tmp_path))
    trainer.train(0)
    masks = Masks(added=(b"a" * 32, b"b" * 32), subtracted=(b"c" * 32,))
    masked = trainer.do(Mask(masks))
    assert masked.path is not None
    mean = trainer.do(Unmask((masked.path, masked.path), Masks(2 * masks.subtracted, 2 * masks.added)))
    assert trainer.admit(mean.path).reason == ""
    assert torch.allclose(torch.from_numpy(values(mean.path)), trainer.learner.x, atol=1e-9)


# Several exchanges per round, as one trainer sees them.


def stepping(folder: Path, **changes: object) -> TrainConfig:
    return digits(folder, gossip_steps=3, **changes)


def test_the_first_exchange_of_a_round_trains_and_the_others_only_mix(tmp_path: Path) -> None:
    trainer = opened(stepping(tmp_path / "a"))
    steps = []
    for exchange in range(6):
        steps.append(trainer.train(exchange).steps)
        trainer.mix(exchange, exchange + 1, 0, [])
    once = steps[0]
    assert steps == [once, once, once, 2 * once, 2 * once, 2 * once]


def test_rounds_are_the_same_whatever_the_number_of_exchanges(tmp_path: Path) -> None:
    """Alone, a peer learns the same: batches, learning rate and progress belong to the round."""
    one, three = opened(digits(tmp_path / "one")), opened(stepping(tmp_path / "three"))
    for round in range(2):
        one.train(round)
        one.mix(round, round + 1, 0, [])
        for exchange in range(3 * round, 3 * round + 3):
            three.train(exchange)
            three.mix(exchange, exchange + 1, 0, [])
    assert torch.equal(one.learner.x, three.learner.x)


def test_a_round_is_finished_once(tmp_path: Path) -> None:
    """The outer optimizer acts on the progress of the whole round, not of each exchange."""
    trainer = opened(stepping(tmp_path / "a", outer=ComponentSpec("slowmo", {"momentum": 0.0, "lr": 0.5})))
    before = trainer.learner.x.clone()
    trainer.train(0)
    trained = trainer.learner.x.clone()
    for exchange in range(2):
        trainer.mix(exchange, exchange + 1, 0, [])
        assert torch.equal(trainer.learner.x, trained)
    trainer.mix(2, 3, 0, [])
    assert torch.allclose(trainer.learner.x, before + 0.5 * (trained - before), atol=1e-6)


def test_a_trainer_that_was_stopped_between_two_exchanges_goes_on_there(tmp_path: Path) -> None:
    whole = opened(stepping(tmp_path / "whole"))
    parts = opened(stepping(tmp_path / "parts"))
    author = Trainer(digits(tmp_path / "other", 1))
    other = slot_of(author.open(), author.train(0), 0)
    for exchange in range(5):
        for trainer in (whole, parts):
            trainer.train(exchange)
            trainer.mix(exchange, exchange + 1, 1, [other])
        parts.close()
        parts = opened(stepping(tmp_path / "parts"))
    assert torch.equal(whole.learner.x, parts.learner.x)
    assert whole.learner.state.steps == parts.learner.state.steps


def test_trainer_that_joins_within_a_round_trains_in_the_next(tmp_path: Path) -> None:
    trainer = opened(stepping(tmp_path / "a"))
    once = trainer.train(0).steps
    trainer.mix(0, 7, 0, [])  # step 1 of round 2
    assert trainer.train(7).steps == once
    trainer.mix(7, 8, 0, [])
    trainer.mix(8, 9, 0, [])
    assert trainer.train(9).steps == 2 * once


def test_checkpoints_are_due_by_rounds(tmp_path: Path) -> None:
    trainer = opened(stepping(tmp_path / "a", checkpoint_every_rounds=2))
    saved = []
    for exchange in range(13):
        saved.append(trainer.train(exchange).saved)
        saved.append(trainer.mix(exchange, exchange + 1, 0, []).saved)
    assert [without_age(one) for one in saved if one] == [SavedCheckpoint(6), SavedCheckpoint(12)]


def test_a_part_of_the_model_is_another_one_in_each_exchange(tmp_path: Path) -> None:
    trainer = opened(stepping(tmp_path / "a", codec=ComponentSpec("random-k", {"ratio": 0.1})))
    sent = []
    for exchange in range(3):
        sent.append(trainer.train(exchange).path.read_bytes())
        trainer.mix(exchange, exchange + 1, 0, [])
    assert len(set(sent)) == 3


def test_a_snapshot_says_whether_its_accuracy_is_from_an_earlier_round(tmp_path: Path) -> None:
    trainer = opened(digits(tmp_path, evaluate_local_every=2))
    trainer.learner.state.is_alone = False
    repeats = []
    for round in range(4):
        repeats.append(trainer.train(round).repeats_accuracy)
        trainer.mix(round, round + 1, 0, [])
    assert repeats == [False, True, False, True]
