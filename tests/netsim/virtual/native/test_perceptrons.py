"""Perceptrons in plain C do what torch does, up to rounding."""

import pytest
import torch

from netsim.virtual.models.rounds import PlannedRounds
from netsim.virtual.native.models import NativeModels
from netsim.virtual.native.plans import why_none
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from peer.errors import ConfigError
from tests.netsim.virtual.worlds import event, scenario

pytestmark = pytest.mark.skipif(bool(why_none()), reason=why_none())

CASES = {
    "as it is": {},
    "no hidden layer": {"task": {"name": "digits-mlp", "hidden": 0}},
    "an odd number of units": {"task": {"name": "digits-mlp", "hidden": 21}},
    "mini-batches that do not come out even": {"data": {"samples_per_peer": 45}},
    "fewer samples than a mini-batch": {"data": {"samples_per_peer": 5}},
    "more samples than the generator has numbers": {"data": {"samples_per_peer": 700}, "method": {"batch_size": 64}},
    "several epochs, and a rate that falls": {
        "method": {"local_epochs": 3, "step": {"name": "sgd", "lr": 0.1, "decay": 0.7}}
    },
    "momentum": {"method": {"step": {"name": "sgd", "lr": 0.05, "momentum": 0.6}}},
    "momentum that is kept, and weight decay": {
        "method": {
            "step": {"name": "sgd", "lr": 0.05, "decay": 0.7, "momentum": 0.6, "keep": True, "weight_decay": 0.1}
        }
    },
    "a number of steps, uniform weights": {"method": {"local_steps": 7, "weights": {"name": "uniform"}}},
    "some without data": {"peers": {"classes": [{"name": "relay", "share": 0.3, "holds_data": False}]}},
    "some who were away": {"rounds": {"max_age_rounds": 0, "quorum": 0.3}, "world": {"spread": 1.5}},
}


def played(backend, **tables):
    links = {"latency_s": {"name": "lognormal", "median": 0.05, "sigma": 0.5}}
    tables = {"data": {"samples_per_peer": 40}, "method": {}, "links": links, **tables}
    tables["method"] = {"batch_size": 16, **tables["method"]}
    tables["world"] = {"spread": 0.4, **tables.get("world", {}), "backend": backend}
    world = World(scenario(6, **tables), 1, lambda world: learning_of(world, 1))
    world.play()
    return world


@pytest.mark.parametrize("case", CASES)
def test_they_are_torchs(case):
    native, torchs = played("auto", **CASES[case]).learning, played("torch", **CASES[case]).learning
    assert isinstance(native, NativeModels)
    assert isinstance(torchs, PlannedRounds)
    assert torch.allclose(native.models(range(6)), torchs.models(range(6)), rtol=1e-4, atol=1e-5)
    assert native.mean_loss(range(6)) == pytest.approx(torchs.mean_loss(range(6)), rel=1e-4)
    assert native.num_refused == torchs.num_refused == 0


@pytest.mark.parametrize(
    "tables",
    [
        {},
        {
            "rounds": {"max_age_rounds": 0, "quorum": 0.3},
            "timeline": [event(0.5, name="crash", who={"name": "random", "share": 0.3}, for_s=3.0)],
        },
    ],
)
def test_choco_is_torchs(tables):
    method = {"algorithm": {"name": "choco", "codec": {"name": "top-k", "ratio": 0.2}}}
    native, torchs = (played(backend, method=method, **tables) for backend in ("auto", "torch"))
    assert isinstance(native.learning, NativeModels)
    assert native.wire.bytes_out == torchs.wire.bytes_out
    apart = (native.learning.models(range(6)) - torchs.learning.models(range(6))).abs()
    assert (apart < 1e-5).double().mean() > 0.99  # rounding may change which entry is the k-th largest


ADAM_CASES = {
    **{name: tables for name, tables in CASES.items() if "step" not in tables.get("method", {})},
    "other parameters": {"method": {"step": {"name": "adam", "beta1": 0.5, "beta2": 0.9, "weight_decay": 0.5}}},
    "small sites with fewer and longer steps": {
        "data": {"how": "dirichlet", "alpha": 0.05},
        "method": {"site_weights": "rows", "max_stretch": 8.0, "batch_size": 8},
    },
}


@pytest.mark.parametrize("case", ADAM_CASES)
def test_adam_is_torchs(case):
    tables = {"rounds": {"total": 2}, **ADAM_CASES[case]}
    tables["method"] = {"step": {"name": "adam"}, **tables.get("method", {})}
    native, torchs = (played(backend, **tables).learning for backend in ("auto", "torch"))
    assert native.digest(range(6)) != torchs.digest(range(6))  # C has computed one of them
    assert torch.allclose(native.models(range(6)), torchs.models(range(6)), rtol=1e-4, atol=1e-5)
    assert native.mean_loss(range(6)) == pytest.approx(torchs.mean_loss(range(6)), rel=1e-4)
    assert torch.equal(native.method_state["adam.k"], torchs.method_state["adam.k"])


def test_a_model_that_leaves_all_bounds_stays_as_it_was():
    native = World(scenario(4), 1, lambda world: learning_of(world, 1)).learning
    assert isinstance(native, NativeModels)
    native._rows.put([native._row_of[0]], 1e30 * native.models([0]))
    before = native.models([0])
    native.train(0, 0)
    assert torch.equal(native.models([0]), before)
    assert native.mean_loss([0]) != native.mean_loss([0])  # NaN: there is none


def test_models_that_are_much_too_large_are_not_mixed():
    world = World(scenario(4), 1, lambda world: learning_of(world, 1))
    native = world.learning
    assert isinstance(native, NativeModels)
    row = native._row_of[0]
    native._rows.put([row], 1e6 * native.models([0]))
    world.play()
    native.compute()
    assert native.num_refused > 0


@pytest.mark.parametrize(
    "method",
    [
        {"mixer": {"name": "median"}},
        {"step": {"name": "adam"}},
        {"algorithm": {"name": "choco", "codec": {"name": "random-k"}}},
        {"codec": {"name": "half"}},
    ],
)
def test_other_methods_are_left_to_torch(method):
    one = scenario(4, method=method)
    assert isinstance(World(one, 1, lambda world: learning_of(world, 1)).learning, PlannedRounds)
    one = scenario(4, method=method, world={"backend": "native"})
    with pytest.raises(ConfigError, match=r'world\.backend = "native"'):
        World(one, 1, lambda world: learning_of(world, 1))


def test_a_model_has_the_same_accuracy_alone_and_among_many():
    """Many models skip the inputs that are 0, unless they have diverged."""
    native = played("native", task={"name": "digits-mlp", "hidden": 128}).learning
    models = native.models(range(6))
    models[5, :4000:3] = torch.inf
    assert native.accuracy_of(models).tolist() == [native.accuracy_of(model[None])[0] for model in models]


def test_accuracy_is_torchs():
    native = played("native").learning
    assert isinstance(native, NativeModels)
    assert native._measures_accuracy
    ours = native.accuracy(range(6))
    native._measures_accuracy = False
    assert ours.tolist() == native.accuracy(range(6)).tolist()
