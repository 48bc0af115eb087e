"""The trainer's method: pieces beyond averaging, and what it tells them."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
import torch

from aggregation import algorithms, outer
from aggregation.algorithms.gossip import Gossip
from aggregation.param_space import ParamSpace
from aggregation.store import Channel, Delivery
from peer.config.swarm_file import MethodSettings, example_swarm
from peer.errors import ConfigError, TrainerError
from peer.planning.checks import check_components
from peer.train.client.requests import Slot
from peer.train.oracles.base import LocalEvaluator
from peer.train.task import Data, tasks
from peer.train.trainer.rounds import Trainer
from tests.train.samples import digits, slot_of
from topology.registry import ComponentSpec


class Watches(Gossip):
    """Counts how often the neighbours changed."""

    def on_view(self, st, ctx):  # type: ignore[no-untyped-def]
        st["watches.changes"] = st.get("watches.changes", torch.zeros(1)) + 1


class TwoChannels(Gossip):
    @property
    def channels(self) -> tuple[Channel, ...]:
        return (*super().channels, Channel("y", Delivery.MASS, lambda space: space.width))


class Half:
    """Goes half of the way."""

    class Config(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
        pass

    def __init__(self, config):  # type: ignore[no-untyped-def]
        pass

    def step(self, st, D, ctx):  # type: ignore[no-untyped-def]
        return 0.5 * D


@pytest.fixture(autouse=True)
def _pieces() -> Iterator[None]:
    algorithms.registry.register("watches")(Watches)
    algorithms.registry.register("two-channels")(TwoChannels)
    outer.registry.register("half")(Half)
    yield
    algorithms.registry.unregister("watches")
    algorithms.registry.unregister("two-channels")
    outer.registry.unregister("half")


def pair(folder: Path, **changes: object) -> tuple[Trainer, Slot]:
    """Return an opened trainer that has trained, and what a neighbour sends it."""
    one, two = (Trainer(digits(folder / str(index), index, **changes)) for index in range(2))
    opened, _ = one.open(), two.open()
    one.train(0)
    return one, slot_of(opened, two.train(0), 0)


def test_the_outer_optimizer_acts_on_the_progress_of_the_round(tmp_path: Path) -> None:
    plain, slot = pair(tmp_path / "plain")
    halved, same = pair(tmp_path / "half", outer=ComponentSpec("half"))
    start = halved.learner.state.store["outer.phi"][0].clone()
    plain.mix(0, 1, 1, [slot])
    halved.mix(0, 1, 1, [same])
    torch.testing.assert_close(halved.learner.x, start + 0.5 * (plain.learner.x - start))


def test_an_outer_optimizer_resumes_where_it_was(tmp_path: Path) -> None:
    config = digits(tmp_path / "a", outer=ComponentSpec("half"))
    whole = Trainer(config)
    whole.open()
    for round in range(2):
        whole.train(round)
        whole.mix(round, round + 1, 0, [])
    resumed = Trainer(config)
    assert resumed.open().resumed
    assert resumed.train(2).sha256 == whole.train(2).sha256


def test_who_is_catching_up_makes_no_momentum_of_the_jump(tmp_path: Path) -> None:
    trainer, slot = pair(tmp_path, outer=ComponentSpec("half"))
    trainer.mix(0, 9, 1, [slot])
    assert torch.equal(trainer.learner.state.store["outer.phi"], trainer.learner.state.store["x"])


def test_the_algorithm_hears_when_its_neighbours_change(tmp_path: Path) -> None:
    trainer, slot = pair(tmp_path, algorithm=ComponentSpec("watches"))
    changes = []
    for round, slots in enumerate([[slot], [slot], [], [], [slot]]):
        trainer.train(round)
        trainer.mix(round, round + 1, 1, slots)
        changes.append(int(trainer.learner.state.store.get("watches.changes", torch.zeros(1))))
    assert changes == [0, 0, 1, 1, 2]


def test_an_algorithm_that_sends_more_than_the_model_is_refused_early(tmp_path: Path) -> None:
    swarm = msgspec.structs.replace(example_swarm(), method=MethodSettings(algorithm=ComponentSpec("two-channels")))
    check_components(swarm, tmp_path / "swarm.toml")  # another package's: only the trainer looks into it
    with pytest.raises(TrainerError, match="which rounds do not carry"):
        Trainer(digits(tmp_path, algorithm=ComponentSpec("two-channels"))).open()


@pytest.mark.parametrize(
    ("method", "line"),
    [
        (
            MethodSettings(algorithm=ComponentSpec("gosip")),
            "method.algorithm: unknown algorithm 'gosip'",
        ),
        (MethodSettings(outer=ComponentSpec("dilocco")), "method.outer: unknown outer optimizer 'dilocco'"),
    ],
)
def test_a_wrong_algorithm_or_outer_optimizer_is_named(method: MethodSettings, line: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=line):
        check_components(msgspec.structs.replace(example_swarm(), method=method), tmp_path / "swarm.toml")


def test_a_selector_says_what_is_trained_and_exchanged(tmp_path: Path) -> None:
    """The rest of the model keeps its first values."""
    trainer = Trainer(digits(tmp_path, selector=ComponentSpec("regex", {"include": "2[.].*"})))
    width = trainer.open().width
    before = {name: tensor.clone() for name, tensor in trainer.learner.state.local.items()}
    assert width == 16 * 10 + 10
    assert sorted(before) == ["0.bias", "0.weight"]
    trainer.train(0)
    assert all(torch.equal(trainer.learner.state.local[name], tensor) for name, tensor in before.items())


@pytest.mark.parametrize(
    ("method", "line"),
    [
        (
            MethodSettings(algorithm=ComponentSpec("push-sum")),
            "algorithm 'push-sum' sends z .mass., pw .mass.",
        ),
        (MethodSettings(selector=ComponentSpec("partition")), r"method.selector: .*'partition'.*programs"),
        (MethodSettings(mixer=ComponentSpec("nna", {"f": 3})), r"method.mixer: .* needs n >= 2f\+1; got n = 5, f = 3"),
    ],
)
def test_what_the_daemon_cannot_do_is_refused_before_it_starts(
    method: MethodSettings, line: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=line):
        check_components(msgspec.structs.replace(example_swarm(), method=method), tmp_path / "swarm.toml")


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize(
    "method",
    [
        {"algorithm": ComponentSpec("d2")},
        {"algorithm": ComponentSpec("extra")},
        {"algorithm": ComponentSpec("qgm")},
        {
            "step": ComponentSpec("sam"),
            "mixer": ComponentSpec("premixed", {"pre": [{"name": "nnm"}], "rule": {"name": "krum"}}),
        },
        {"step": ComponentSpec("adam"), "mixer": ComponentSpec("ubar")},
        {"step": ComponentSpec("momentum"), "mixer": ComponentSpec("trimmed-mean")},
        {"step": ComponentSpec("apfl"), "mixer": ComponentSpec("variance-corrected")},
        {"mixer": ComponentSpec("balance"), "total_rounds": 4},
        {"mixer": ComponentSpec("update-clustering"), "outer": ComponentSpec("fedopt")},
        {"weights": ComponentSpec("interval")},
    ],
    ids=str,
)
def test_any_method_on_the_model_channel_resumes_to_the_bit(method: dict[str, ComponentSpec], tmp_path: Path) -> None:
    """Trained and mixed for three rounds at a stretch, or stopped and started after each: the same bytes."""
    neighbour, slot = pair(tmp_path / "neighbour", **method)
    del neighbour
    whole = Trainer(digits(tmp_path / "whole", 2, local_steps=3, **method))
    whole.open()
    expected = []
    for round in range(3):
        expected.append(whole.train(round).sha256)
        whole.mix(round, round + 1, 1, [slot])
    found = []
    for round in range(3):
        part = Trainer(digits(tmp_path / "parts", 2, local_steps=3, **method))
        part.open()
        found.append(part.train(round).sha256)
        part.mix(round, round + 1, 1, [slot])
        part.close()
    assert found == expected


def test_models_are_judged_on_own_training_samples() -> None:
    task = tasks.build("digits-mlp", {"hidden": 8})
    torch.manual_seed(1)
    model = task.model()
    space = ParamSpace.from_module(model)
    data = task.train_data()
    x = space.flatten(model)
    evaluator = LocalEvaluator(model, space, task, data, torch.Generator().manual_seed(3))
    losses = evaluator.loss(torch.stack([x, torch.zeros_like(x), x])[None])
    assert losses.shape == (1, 3)
    assert losses[0, 0] == losses[0, 2]
    assert losses[0, 1] == pytest.approx(2.302585, abs=1e-5)  # ln 10: all classes alike


def test_f1_per_class_is_that_of_scikit_learn() -> None:
    from sklearn.metrics import f1_score

    task = tasks.build("digits-mlp", {"hidden": 8})
    torch.manual_seed(2)
    model = task.model()
    space = ParamSpace.from_module(model)
    whole = task.train_data()
    data = Data(whole.inputs[:200], whole.targets[:200].clamp_max(8))  # nobody has a 9
    evaluator = LocalEvaluator(model, space, task, data, torch.Generator().manual_seed(3))
    found = evaluator.per_class_f1(space.flatten(model)[None, None])
    guessed = model(data.inputs).argmax(dim=1)
    expected = f1_score(data.targets, guessed, average=None, labels=range(10), zero_division=0.0)
    torch.testing.assert_close(found[0, 0], torch.from_numpy(expected))
