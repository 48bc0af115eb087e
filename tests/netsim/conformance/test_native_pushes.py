"""Push-sum in C does what the daemon's cores do: the same shares, instants, bytes and counts."""

import json
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from netsim.virtual.invariants import InvariantError
from netsim.virtual.native.pushes import NativePushes
from netsim.virtual.native.shares import NativeShares
from netsim.virtual.protocols import build_fast_protocol, build_protocol
from netsim.virtual.run import learning_of, run_scenario
from netsim.virtual.world import World
from tests.netsim.conformance.test_native_rounds import WORLDS, needs_library, table
from tests.netsim.virtual.worlds import event, scenario

pytestmark = needs_library


class Diary:
    """`PushModels` that records all calls. Shares have the numbers of their order."""

    exchange_bytes = 20_000

    def __init__(self, world: World) -> None:
        self.calls: list[Any] = []
        self._steps = [10] * len(world.names)
        self._count = 0

    def num_steps(self, peer, round=0):
        return self._steps[peer]

    samples = num_steps

    def forget_data(self, peer):
        self._steps[peer] = 0

    def give(self, peer, round, at, count):
        self.calls.append(("give", peer, round, at, count))
        self._count += count
        return list(range(self._count - count + 1, self._count + 1))

    def imbalance(self, under_way):
        self.calls.append(("under way", sorted(under_way)))
        return 0.0

    def hold(self, share):
        pass

    release = hold

    def __getattr__(self, name):
        if name not in ("wake", "steps", "absorb", "refund"):
            raise AttributeError(name)
        return lambda *arguments: self.calls.append((name, repr(arguments)))


def told(one, make_exchange):
    world = World(one, 1, Diary, make_exchange=make_exchange)
    seen: list[Any] = []

    def look(round):
        world.check_sums()
        seen.append((round, world.queue.now, [*world.wire.bytes_in], [*world.wire.bytes_out], world.online_rounds))

    world.on_round(look)
    world.play()
    assert isinstance(world.protocol, NativePushes) == (make_exchange is build_fast_protocol)
    return world.learning.calls, seen, world.queue.now, world.stop_reason, world.queue.num_played, world.all_counters()


PUSHES = table(
    name="pushes",
    count=st.sampled_from([1, 3]),
    window=st.sampled_from([1, 3]),
    is_paced=st.booleans(),
    cancel_after_s=st.sampled_from([0.05, 4.0, 60.0]),
)
SAMPLERS = st.sampled_from(["static", "one-peer-exponential", "random-neighbour"])


@settings(max_examples=30, deadline=None, derandomize=True)
@given(st.integers(5, 9), WORLDS, PUSHES, SAMPLERS, st.sampled_from(["static", "overlay"]))
def test_it_is_what_the_cores_do(count, tables, protocol, sampler, upkeep):
    tables = {name: value for name, value in tables.items() if value is not None}
    tables |= {"protocol": protocol, "method": {"algorithm": {"name": "push-sum"}}}
    tables["topology"] = {**tables["topology"], "sampler": {"name": sampler}, "upkeep": upkeep}
    one = scenario(count, **tables)
    assert told(one, build_fast_protocol) == told(one, build_protocol)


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


def played(backend, make_exchange):
    world = World(sgp(backend), 1, lambda world: learning_of(world, 1), make_exchange=make_exchange)
    world.play()
    return world


def test_the_models_are_those_of_the_cores_and_of_torch():
    models = {}
    for backend in ("native", "torch"):
        cores, ours = played(backend, build_protocol), played(backend, build_fast_protocol)
        assert ours.all_counters()["parcels_refunded"]
        assert isinstance(ours.learning, NativeShares) == (backend == "native")
        assert ours.learning.digest(range(6)) == cores.learning.digest(range(6))
        models[backend] = ours.learning.models(range(6))
    assert torch.allclose(models["native"], models["torch"], rtol=1e-4, atol=1e-5)


def test_the_measurements_are_those_of_torch(tmp_path):
    for backend in ("native", "torch"):
        run_scenario(sgp(backend), 1, tmp_path / backend)
    ours, torchs = ((tmp_path / name / "totals.jsonl").read_text().splitlines() for name in ("native", "torch"))
    assert len(ours) == len(torchs) > 3
    for row, expected in zip(map(json.loads, ours), map(json.loads, torchs), strict=True):
        for name, value in expected.items():
            assert row[name] == (pytest.approx(value, rel=1e-3) if isinstance(value, float) else value), name


def test_a_lost_share_is_noticed():
    world = played("native", build_fast_protocol)
    world.learning.give(0, 0, 0.0, 1)
    with pytest.raises(InvariantError, match=r"sum .* is off"):
        world.check_sums()


def test_ctrl_c_at_the_start_of_a_callback_ends_the_run():
    def interrupted(peer, turn):
        raise KeyboardInterrupt

    world = World(sgp("native"), 1, Diary, make_exchange=build_fast_protocol)
    state = world.protocol._state
    state.ask_receivers = type(state.ask_receivers)(interrupted)
    with pytest.raises(KeyboardInterrupt):
        world.play()
