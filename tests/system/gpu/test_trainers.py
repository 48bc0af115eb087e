"""Trainers on a GPU: what the CPU learns, whatever the protocol, also where there is no float64."""

import math
from pathlib import Path

import pytest
import torch

from aggregation.steps import registry as steps_registry
from peer.train.client.event_requests import (
    ApplyChanges,
    ApplyHandovers,
    BeginSteps,
    ComputeChange,
    ContinueSteps,
    ExchangeChange,
    FinishSteps,
    FreezeState,
    Handover,
    SplitShares,
)
from peer.train.client.requests import OutgoingFile
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer
from tests.train import test_outputs
from tests.train.data.test_local_data import NOISY, PAIRS, SCORER, rounds
from tests.train.evaluation.test_measuring import TEXTS
from tests.train.samples import digits, manifest_of, slot_of, values
from tests.train.team import opened, team
from topology.registry import ComponentSpec


def is_on(trainer: Trainer, device: str) -> bool:
    return {parameter.device.type for parameter in trainer.learner.model.parameters()} == {device}


def test_rounds(gpu: str, tmp_path: Path) -> None:
    finals = []
    for where in ("cpu", gpu):
        config = digits(tmp_path / where, device=where, local_steps=4, task=ComponentSpec("digits-mlp"))
        trainer = Trainer(config)
        state = trainer.open()
        for number in range(3):
            trained = trainer.train(number)
            assert trainer.admit(trained.path, manifest_of(state, trained, number)).reason == ""
            mixed = trainer.mix(number, number + 1, 1, [slot_of(state, trained, number)])
        assert state.device.startswith(where)
        assert is_on(trainer, where)
        trainer.close()
        again = Trainer(config)
        again.open()
        assert again.learner.state.gossip_step == 3
        finals.append((torch.from_numpy(values(trained.path)), mixed.accuracy))
    torch.testing.assert_close(finals[1][0], finals[0][0], rtol=0, atol=1e-3)
    assert finals[1][1] == pytest.approx(finals[0][1], abs=0.02)


def steps(trainer: Trainer, round: int) -> None:
    trainer.do(BeginSteps(round, 0.0))
    trainer.do(ContinueSteps(math.inf))
    trainer.do(FinishSteps(0.5))


def of_protocol(folder: Path, index: int, device: str, protocol: str, algorithm: ComponentSpec) -> Trainer:
    folder = folder / device / str(index)
    folder.mkdir(parents=True, exist_ok=True)
    config = digits(folder, index, device=device, protocol=protocol, algorithm=algorithm, local_steps=2)
    trainer = new_trainer(config)
    trainer.open()
    assert is_on(trainer, device)
    return trainer


PAIRS_OF = [
    ComponentSpec("acid", {"chi1": 3.4, "chi2": 0.9}),
    ComponentSpec("ad-psgd"),
    ComponentSpec("dadao", {"mu": 1.0, "smoothness": 4.0, "chi1": 0.5}),
    ComponentSpec("noloco"),
]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("algorithm", PAIRS_OF)
def test_pairs(algorithm: ComponentSpec, gpu: str, tmp_path: Path) -> None:
    finals = []
    for where in ("cpu", gpu):
        peers = [of_protocol(tmp_path, index, where, "pairs", algorithm) for index in range(2)]
        for number in range(2):
            for peer in peers:
                steps(peer, number)
            name, at = f"exchange {number}", 0.7 + number
            frozen = [peer.do(FreezeState(name, at)) for peer in peers]
            for peer, theirs in zip(peers, reversed(frozen), strict=True):
                assert isinstance(theirs, OutgoingFile)
                peer.do(ComputeChange(name, theirs.path))
                peer.do(ApplyChanges((ExchangeChange(number + 1, name, at),)))
                peer.close()
            peers = [of_protocol(tmp_path, index, where, "pairs", algorithm) for index in range(2)]
        finals.append(peers[0].learner.x.cpu())
    torch.testing.assert_close(finals[1], finals[0], rtol=0, atol=1e-4)


def test_pushes(gpu: str, tmp_path: Path) -> None:
    finals = []
    for where in ("cpu", gpu):
        one, other = (of_protocol(tmp_path, index, where, "pushes", ComponentSpec("push-sum")) for index in range(2))
        steps(one, 0)
        frozen = one.do(SplitShares(1, 0.0))
        assert isinstance(frozen, OutgoingFile)
        other.do(ApplyHandovers((Handover(1, taken=(b"s" * 32,)),), {b"s" * 32: frozen.path}))
        finals.append(other.learner.x.cpu())
    torch.testing.assert_close(finals[1], finals[0], rtol=0, atol=1e-4)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("method", [("adam", "d2"), ("apfl", "qgm"), ("adam", "qgm"), ("apfl", "d2")])
def test_a_restart(method: tuple[str, str], gpu: str, tmp_path: Path) -> None:
    """adam has counters, and apfl a private model. d2 notices a change of neighbours, and qgm reads the steps."""
    step, algorithm = method
    finals = []
    for where in ("cpu", gpu):
        config = digits(
            tmp_path / where, device=where, local_steps=2, step=ComponentSpec(step), algorithm=ComponentSpec(algorithm)
        )
        for number in range(3):
            trainer = Trainer(config)
            state = trainer.open()
            trainer.mix(number, number + 1, 1, [slot_of(state, trainer.train(number), number)])
            trainer.close()
        finals.append(trainer.learner.x.cpu())
    torch.testing.assert_close(finals[1], finals[0], rtol=0, atol=1e-4)


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("step", steps_registry.names())
def test_every_local_step(step: str, gpu: str, tmp_path: Path) -> None:
    finals = []
    for where in ("cpu", gpu):
        config = digits(tmp_path / where, device=where, local_steps=2, step=ComponentSpec(step))
        for number in range(2):
            trainer = opened(config)
            trainer.train(number)
            trainer.mix(number, number + 1, 0, [])
            trainer.close()
        finals.append(trainer.learner.x)
    torch.testing.assert_close(finals[1], finals[0], rtol=0, atol=1e-4)


def test_differences(gpu: str, tmp_path: Path) -> None:
    finals = []
    for where in ("cpu", gpu):
        choco = ComponentSpec("choco", {"codec": {"name": "top-k", "ratio": 0.05}})
        trainer = of_protocol(tmp_path, 0, where, "rounds", choco)
        for number in range(2):
            trainer.train(number)
            trainer.mix(number, number + 1, 0, [])
        finals.append(trainer.learner.x.cpu())
    torch.testing.assert_close(finals[1], finals[0], rtol=0, atol=1e-4)


@pytest.mark.parametrize("mixer", ["ubar"])
def test_rules_that_judge(mixer: str, gpu: str, tmp_path: Path) -> None:
    finals = []
    for where in ("cpu", gpu):
        settings = {"device": where, "mixer": ComponentSpec(mixer), "local_steps": 2}
        trainers = [Trainer(digits(tmp_path / where / str(n), n, **settings)) for n in range(3)]
        states = [trainer.open() for trainer in trainers]
        slots = [slot_of(state, t.train(0), 0) for state, t in zip(states, trainers, strict=True)]
        trainers[0].mix(0, 1, 2, slots[1:])
        finals.append(trainers[0].learner.x.cpu())
    torch.testing.assert_close(finals[1], finals[0], rtol=0, atol=1e-4)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "source",
    [
        PAIRS,
        NOISY,
        TEXTS,
        SCORER + "    def data(path): return [{'x': x.double(), 'labels': y} for x, y in zip(*pairs())]",
    ],
)
def test_data_of_its_own(source: str, gpu: str, tmp_path: Path) -> None:
    """Only batches are on the card, in pieces."""
    finals = []
    for where in ("cpu", gpu):
        trainer = opened(
            team(tmp_path / where, source, device=where, micro_batch=3, local_steps=2, step=ComponentSpec("adam"))
        )
        assert is_on(trainer, where)
        if "Dropout" in source:
            trainer.learner.model[2].p = 0.0  # type: ignore[index,union-attr]  # a card's random numbers are others
        rounds(trainer, 0, 2)
        evaluator = trainer.learner.oracle.evaluator(torch.Generator().manual_seed(1))
        finals.append((trainer.learner.x.cpu(), evaluator.loss(trainer.learner.x[None, None]).cpu()))
    torch.testing.assert_close(finals[1], finals[0], rtol=1e-4, atol=1e-4)


def test_outputs_and_labels_mean_the_same_as_on_the_cpu(gpu: str, tmp_path: Path) -> None:
    for name, (kind, *parts) in test_outputs.PAIRS.items():
        task, model = test_outputs.built(
            tmp_path, test_outputs.source(*parts).replace("tensor([0.01, 1, 100])", "tensor([0.01, 1, 100]).to(x)")
        )
        doubt = test_outputs.doubt_about(task, model.to(gpu))
        assert (doubt, task.outputs, task.labels) == ("", kind, test_outputs.LABELS.get(name, "")), name
