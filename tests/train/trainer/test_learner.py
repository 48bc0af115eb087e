"""The optional parts of a learner: attacker, slowed steps and privacy noise."""

import hashlib
import math
from pathlib import Path
from statistics import NormalDist
from typing import Any

import msgspec
import numpy as np
import pytest
import safetensors.torch
import torch

from aggregation.store import Store
from peer.config.components import COUNT_FILE
from peer.config.peer_file import AttackerSettings, DataSettings, PeerFile, TrainSettings
from peer.config.swarm_file import MethodSettings, PrivacySettings, SwarmFile, example_swarm
from peer.core.messages import PeerId
from peer.errors import StoreError, TrainerError
from peer.identity import Identity, peer_id_of
from peer.learning.trainer_setup import train_config
from peer.train.client import protocol
from peer.train.client.event_requests import ComputeChange, FreezeState
from peer.train.client.requests import OutgoingFile, Slot, SnapshotWritten
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.pace import StepPacer
from peer.train.trainer.privacy import epsilon
from peer.train.trainer.rounds import Trainer
from tests.train.resting import RestingClock
from tests.train.samples import digits, manifest_of, slot_of, values
from tests.train.team import team
from topology.registry import ComponentSpec


def attacker(folder: Path, piece: ComponentSpec, *accomplices: PeerId, **changes: object) -> Trainer:
    settings = AttackerSettings(attack=piece, accomplices=accomplices)
    made = new_trainer(digits(folder, attacker=settings, **changes))
    made.open()
    return made


def heard(folder: Path, *authors: bytes) -> list[Slot]:
    """Models of honest peers after a round of training, as they arrive."""
    slots = []
    for number, author in enumerate(authors, start=1):
        one = Trainer(digits(folder / str(number), number))
        opened = one.open()
        trained = one.train(0)
        slots.append(Slot(trained.path, manifest_of(opened, trained, 0, author=author), 0))
    return slots


def vectors(slots: list[Slot]) -> np.ndarray[tuple[int, int], np.dtype[np.float32]]:
    return np.stack([values(slot.path) for slot in slots])


def test_the_mean_of_what_it_mixed_last_is_negated(tmp_path: Path) -> None:
    bad = attacker(tmp_path / "bad", ComponentSpec("sign-flip", {"factor": 3.0}))
    own = values(bad.train(0).path)
    assert np.allclose(own, -3 * bad.learner.x.numpy()), (
        "it has heard nobody, and takes its own model for the honest mean"
    )
    slots = heard(tmp_path, b"a", b"b", b"c")
    bad.mix(0, 1, 3, slots)
    assert np.allclose(values(bad.train(1).path), -3 * vectors(slots).mean(axis=0), atol=1e-6)


def test_accomplices_are_not_taken_for_honest(tmp_path: Path) -> None:
    bad = attacker(tmp_path / "bad", ComponentSpec("alie", {"z": 1.5}), peer_id_of(b"b" * 32))
    slots = heard(tmp_path, b"a", b"b", b"c")
    bad.mix(0, 1, 3, slots)
    honest = vectors([slots[0], slots[2]])
    expected = honest.mean(axis=0) - 1.5 * honest.std(axis=0, ddof=1)
    assert np.allclose(values(bad.train(1).path), expected, atol=1e-6)


def test_its_own_learning_is_that_of_an_honest_peer(tmp_path: Path) -> None:
    """An attacker whose model were as bad as what it sends would know nothing worth sending."""
    honest, bad = Trainer(digits(tmp_path / "honest")), attacker(tmp_path / "bad", ComponentSpec("sign-flip"))
    honest.open()
    slots = heard(tmp_path, b"a", b"b")
    outcomes: list[SnapshotWritten] = []
    for one in (honest, bad):
        one.train(0)
        one.mix(0, 1, 2, slots)
        outcomes.append(one.train(1))
    assert torch.equal(honest.learner.x, bad.learner.x)
    assert outcomes[0].accuracy == outcomes[1].accuracy
    assert outcomes[0].sha256 != outcomes[1].sha256


def test_flipped_labels_leave_the_share_of_the_data_as_it_is(tmp_path: Path) -> None:
    honest, bad = Trainer(digits(tmp_path / "honest")), attacker(tmp_path / "bad", ComponentSpec("label-flip"))
    honest.open()
    assert torch.equal(honest.learner.oracle._data.inputs, bad.learner.oracle._data.inputs)
    assert torch.equal(bad.learner.oracle.relabel(torch.arange(10)), 9 - torch.arange(10))
    assert torch.equal(honest.learner.oracle._test.targets, bad.learner.oracle._test.targets)
    assert torch.equal(torch.from_numpy(values(bad.train(0).path)), bad.learner.x)


@pytest.mark.parametrize("attack", ["label-flip", "sign-flip"])
def test_a_device_with_local_data_attacks_only_while_its_file_exists(tmp_path: Path, attack: str) -> None:
    config = team(tmp_path, "def data(path): return TensorDataset(*pairs())")
    (tmp_path / "on").touch()
    sent = {}
    for name in ("honest", "on", "off"):
        settings = AttackerSettings(
            attack=None if name == "honest" else ComponentSpec(attack), while_file=tmp_path / name
        )
        trainer = new_trainer(msgspec.structs.replace(config, attacker=settings, folder=tmp_path / f"of-{name}"))
        trainer.open()
        sent[name] = torch.from_numpy(values(trainer.train(0).path))
    assert torch.equal(sent["off"], sent["honest"])
    assert not torch.equal(sent["on"], sent["honest"])


def test_a_sampled_peer_attacks_with_what_it_averages(tmp_path: Path) -> None:
    bad = attacker(tmp_path / "bad", ComponentSpec("ipm", {"epsilon": 0.5}))
    slots = heard(tmp_path, b"a", b"b")
    averaged = bad.average([slot.path for slot in slots])
    assert np.allclose(values(averaged.path), -0.5 * vectors(slots).mean(axis=0), atol=1e-6)


def test_partners_in_pairs_are_attacked(tmp_path: Path) -> None:
    settings = {"protocol": "pairs", "algorithm": ComponentSpec("ad-psgd")}
    bad = attacker(tmp_path / "bad", ComponentSpec("sign-flip", {"factor": 2.0}), **settings)
    theirs = heard(tmp_path, b"a")[0].path
    for name in ("first", "second"):
        sent = bad.do(FreezeState(name, 0.0))
        assert isinstance(sent, OutgoingFile)
        known = bad.learner.x.numpy() if name == "first" else values(theirs)
        assert np.allclose(values(sent.path), -2 * known, atol=1e-6)
        bad.do(ComputeChange(name, theirs))


# Local steps that rest until they have taken their time, on a clock that only resting moves.


def ignore(*_: Any) -> None:
    pass


def test_each_step_takes_its_time_and_nothing_else_does(resting: RestingClock) -> None:
    hook, began = StepPacer(0.5, ignore), []
    for stage, done in [("training", 0), ("training", 0), ("training", 1), ("training", 2), ("evaluating", 0)]:
        hook(stage, done, 2)
        began.append(round(resting.now - 100.0, 6))
    assert began == [0, 0, 0.5, 1.0, 1.0], "a step may look at its batch twice"
    hook("training", 0, 2)
    resting.now += 0.4  # of work
    hook("training", 1, 2)
    assert resting.now == pytest.approx(101.5)


def test_a_slow_step_is_not_made_slower(resting: RestingClock) -> None:
    hook = StepPacer(0.5, ignore)
    hook("training", 0, 2)
    resting.now += 3.0
    hook("training", 1, 2)
    assert resting.now == 103.0


def test_a_rest_can_be_interrupted(resting: RestingClock) -> None:
    def report(stage: str, done: int, total: int) -> None:
        if resting.now > 100.2:
            raise InterruptedError

    hook = StepPacer(60.0, report)
    hook("training", 0, 1)
    with pytest.raises(InterruptedError):
        hook("evaluating", 0, 1)
    assert resting.now < 100.3


def test_whoever_was_stopped_rests_no_less(resting: RestingClock) -> None:
    def report(stage: str, done: int, total: int) -> None:
        if resting.now < 110.0:
            resting.now += 50.0

    hook = StepPacer(1.0, report)
    resting.now = 110.0
    hook("training", 0, 1)
    resting.now = 109.9
    hook("training", 1, 1)
    assert resting.now == pytest.approx(159.91 + 1.08)


# Rounds that are hidden in noise: what is counted, and for how long.


PRIVATE = {"privacy": PrivacySettings(noise=2.0, clip=0.5), "secret": b"of this device"}


def opened(folder: Path, **changes: object) -> Trainer:
    trainer = Trainer(digits(folder, **{**PRIVATE, **changes}))
    trainer.open()
    return trainer


def closed_form(noise: float, delta: float) -> float:
    """Theorem 8 of Balle & Wang 2018, Improving the Gaussian Mechanism for Differential Privacy, solved for epsilon."""
    low, high, phi = 0.0, 1000.0, NormalDist().cdf
    for _ in range(100):
        eps = (low + high) / 2
        found = phi(0.5 / noise - eps * noise) - math.exp(min(eps, 700)) * phi(-0.5 / noise - eps * noise)
        low, high = (eps, high) if found > delta else (low, eps)
    return low


@pytest.mark.parametrize("noise", [0.7, 1.0, 3.0, 10.0])
def test_one_release_costs_little_more_than_the_closed_form_says(noise: float) -> None:
    exact = closed_form(noise, 1e-5)
    assert exact <= epsilon(noise, 1, 1e-5) <= 1.2 * exact


def test_known_figures() -> None:
    found = [epsilon(noise, rounds, 1e-5) for noise, rounds in ((1, 1), (10, 100), (4, 100))]
    assert found == pytest.approx([4.73, 4.73, 14.13], abs=0.005)
    assert epsilon(1.0, 0, 1e-5) == 0.0
    assert 0 <= epsilon(1e5, 1, 1e-5) < 1e-3
    assert epsilon(1e-3, 10**4, 1e-5) > 1e6


def test_each_round_counts_once_and_for_ever(tmp_path: Path) -> None:
    trainer = opened(tmp_path)
    first = trainer.train(0)
    assert first.privacy is not None
    assert (first.privacy.rounds, first.privacy.delta) == (1, 1e-5)
    assert first.privacy.epsilon == epsilon(1.0, 1, 1e-5)  # any two sets of data are 2 * clip apart
    again = opened(tmp_path).train(0)  # killed before it mixed
    assert (again.sha256, again.privacy) == (first.sha256, first.privacy)

    trainer = opened(tmp_path)
    trainer.mix(0, 1, 1, [])
    assert trainer.train(1).privacy == trainer.snapshot().privacy
    for path in tmp_path.glob("checkpoint-*"):
        path.unlink()
    resumed = Trainer(digits(tmp_path, **PRIVATE)).open()
    assert not resumed.resumed
    assert resumed.privacy is not None
    assert resumed.privacy.rounds == 2


def test_a_lost_count_goes_on_after_the_rounds_that_were_trained(tmp_path: Path) -> None:
    trainer = opened(tmp_path)
    for round in range(3):
        trainer.mix(round, round + 1, 1, [])
    trainer.saver.writer.wait()  # for the last checkpoint
    (tmp_path / COUNT_FILE).unlink()
    assert opened(tmp_path).snapshot().privacy == trainer.snapshot().privacy


def test_what_cannot_be_counted_is_not_sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    trainer = opened(tmp_path)
    before = trainer.learner.x.clone()

    def full(*_: object) -> None:
        raise StoreError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr("peer.train.trainer.privacy.write_record", full)
        with pytest.raises(StoreError):
            trainer.train(0)
    assert torch.equal(trainer.learner.x, before)
    assert trainer.train(0).sha256 == opened(tmp_path).train(0).sha256


def test_a_round_that_diverged_is_hidden_as_others_are(tmp_path: Path) -> None:
    trainer = opened(tmp_path)
    before = trainer.learner.x.clone()
    steps = trainer.steps.run

    def diverging(round: int, store: Store) -> tuple[float, int]:
        found = steps(round, store)
        store["x"].fill_(math.inf)
        return found

    trainer.steps.run = diverging  # type: ignore[method-assign]
    trained = trainer.train(0)
    assert math.isnan(trained.loss)
    assert trained.privacy is not None
    assert trained.privacy.rounds == 1
    assert float((trainer.learner.x - before).std()) == pytest.approx(1.0, abs=0.1)


def test_own_data_has_no_say_in_mixing(tmp_path: Path) -> None:
    one, other = opened(tmp_path / "a"), opened(tmp_path / "b", node="b", mixer=ComponentSpec("loss-weighted"))
    slot = slot_of(one.open(), one.train(0), 0)
    with pytest.raises(ValueError, match="gives no evaluator"):
        other.mix(0, 1, 1, [slot])


def test_running_statistics_are_not_learned_but_brought_along(tmp_path: Path) -> None:
    rows, start = tmp_path / "rows.csv", tmp_path / "start.safetensors"
    rows.write_text("age,ill\n" + "".join(f"{20 + i},{i % 2}\n" for i in range(40)))
    params = {"target": "ill", "numbers": ["age"], "classes": ["0", "1"]}
    with pytest.raises(TrainerError, match=r"learns .*running_mean from the data"):
        opened(tmp_path / "state", task=ComponentSpec("table", params), data=DataSettings(path=rows))

    known = {"0.norm.running_mean": torch.tensor([45.0]), "0.norm.running_var": torch.tensor([200.0])}
    start.write_bytes(safetensors.torch.save(known))
    params |= {"start": str(start), "start_sha256": hashlib.sha256(start.read_bytes()).hexdigest()}
    trainer = opened(tmp_path / "state", task=ComponentSpec("table", params), data=DataSettings(path=rows))
    before = trainer.learner.x.clone()
    trainer.train(0)
    moved = trainer.learner.x != before
    assert moved.any()
    assert not any(moved[span].any() for span in trainer.learner.space.untrained)


def test_each_device_has_a_secret_of_its_own() -> None:
    one, other = Identity(b"1" * 32), Identity(b"2" * 32)
    private = SwarmFile(name="d", task=ComponentSpec("digits-mlp"), privacy=PrivacySettings(noise=1.0))
    secrets = {train_config(PeerFile(), private, identity).secret for identity in (one, other)}
    assert len(secrets) == 2
    assert all(len(secret) == 32 for secret in secrets)
    assert not secrets & {one.seed, other.seed, one.public_key, other.public_key}
    plain = SwarmFile(name="d", task=ComponentSpec("digits-mlp"))
    assert train_config(PeerFile(), plain, one).secret == b""


def test_each_round_is_saved_because_a_repeated_one_gives_more_away() -> None:
    private = SwarmFile(name="d", task=ComponentSpec("digits-mlp"), privacy=PrivacySettings(noise=1.0))
    plain = SwarmFile(name="d", task=ComponentSpec("digits-mlp"))
    found = [
        train_config(PeerFile(), swarm, Identity(b"1" * 32)).train.checkpoint_every_s for swarm in (private, plain)
    ]
    assert found == [0.0, 60.0]


def test_accuracies_that_members_read_depend_on_the_model_alone() -> None:
    private = SwarmFile(name="d", task=ComponentSpec("digits-mlp"), privacy=PrivacySettings(noise=1.0))
    plain = SwarmFile(name="d", task=ComponentSpec("digits-mlp"))
    found = [train_config(PeerFile(), swarm, Identity(b"1" * 32)).train.statistics for swarm in (private, plain)]
    assert found == ["shared", "auto"]


def test_the_trainer_gets_whole_sections_of_the_settings() -> None:
    """So a new setting needs no copy. They also pass the pipe to the trainer process."""
    method = MethodSettings(mixer=ComponentSpec("krum"), local_epochs=7, first_weights="own")
    peer = PeerFile(train=TrainSettings(threads=3, hang_timeout_s=77.0))
    config = train_config(peer, msgspec.structs.replace(example_swarm(), method=method), Identity(b"1" * 32))
    (body,) = protocol.FrameDecoder().feed(protocol.encode_frame(protocol.OpenTrainer(1, config)))
    received = protocol.decode_command(body)
    assert isinstance(received, protocol.OpenTrainer)
    assert received.config.train == peer.train
    assert {name: getattr(received.config, name) for name in method.__struct_fields__} == msgspec.structs.asdict(method)
