"""The models of push-sum in C equal those of torch, up to rounding."""

import json

import pytest
import torch

from netsim.virtual.invariants import InvariantError
from netsim.virtual.native.shares import NativeShares
from netsim.virtual.run import learning_of, run_scenario
from netsim.virtual.world import World
from tests.netsim.conformance.test_native_rounds import needs_library
from tests.netsim.virtual.worlds import event, scenario

pytestmark = needs_library


def sgp(backend):
    step = {"name": "sgd", "lr": 0.05, "momentum": 0.9, "keep": True, "weight_decay": 0.01}
    return scenario(
        6,
        protocol={"name": "pushes", "count": 2, "cancel_after_s": 1.0},
        method={"algorithm": {"name": "push-sum"}, "step": step, "batch_size": 16},
        peers={"classes": [{"name": "relay", "share": 0.2, "holds_data": False}]},
        data={"samples_per_peer": 40},
        links={"loss": 0.1, "silence_s": 0.3},
        measure={"trained": True},
        world={"backend": backend, "spread": 0.4},
        timeline=[event(0.5, name="crash", who={"name": "random", "share": 0.3}, for_s=1.0)],
    )


def played(backend):
    world = World(sgp(backend), 1, lambda world: learning_of(world, 1))
    world.play()
    return world


def test_the_models_are_those_of_torch():
    ours, torchs = played("native"), played("torch")
    assert ours.all_counters()["parcels_refunded"]
    assert isinstance(ours.learning, NativeShares)
    assert not isinstance(torchs.learning, NativeShares)
    assert torch.allclose(ours.learning.models(range(6)), torchs.learning.models(range(6)), rtol=1e-4, atol=1e-5)


def test_the_measurements_are_those_of_torch(tmp_path):
    for backend in ("native", "torch"):
        run_scenario(sgp(backend), 1, tmp_path / backend)
    ours, torchs = ((tmp_path / name / "totals.jsonl").read_text().splitlines() for name in ("native", "torch"))
    assert len(ours) == len(torchs) > 3
    for row, expected in zip(map(json.loads, ours), map(json.loads, torchs), strict=True):
        for name, value in expected.items():
            assert row[name] == (pytest.approx(value, rel=1e-3) if isinstance(value, float) else value), name


def test_a_lost_share_is_noticed():
    world = played("native")
    world.learning.give(0, 0, 0.0, 1)
    with pytest.raises(InvariantError, match=r"sum .* is off"):
        world.check_sums()
