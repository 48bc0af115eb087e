"""Rounds that plain C plays are those of the daemon's cores: the same mixes, instants, bytes and counts."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from netsim.virtual.native.plans import why_none
from netsim.virtual.native.rounds import NativeRounds
from netsim.virtual.protocols import build_fast_protocol, build_protocol, why_slow
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from tests.doubles.ledger import Ledger
from tests.netsim.virtual.worlds import event, scenario

needs_library = pytest.mark.skipif(bool(why_none()), reason=why_none())


class Diary(Ledger):
    """Writes down who mixed what, and when."""

    def __init__(self, world: World) -> None:
        super().__init__(len(world.names), traces=True)
        self.world = world
        self.mixes: list[Any] = []
        self.difference_bytes = 3000 * (world.scenario.method.algorithm.name == "choco")

    def mix(self, peer, round, degree, heard, *, last, catching_up):
        slots = [(slot.author, *slot[2:]) for slot in heard]  # all but the number of the snapshot
        self.mixes.append((peer, round, degree, slots, last, catching_up))
        super().mix(peer, round, degree, heard, last=last, catching_up=catching_up)


def told(one, make_exchange):
    """Return all that is known of a run, and who played it."""
    world = World(one, 1, Diary, make_exchange=make_exchange)
    seen: list[Any] = []

    def look(round):
        wire, now = world.wire, world.queue.now
        seen.append((round, now, [*wire.bytes_in], [*wire.bytes_out], wire.num_messages, world.online_rounds))

    world.on_round(look)
    world.play()
    assert isinstance(world.learning, Diary)
    counts = [one.tolist() for one in (world.tally.due, world.tally.arrived, world.tally.unmixed)]
    end = world.queue.now, world.stop_reason, world.queue.num_played, world.all_counters(), counts
    return (world.learning.mixes, world.learning.digest(world.everybody()), seen, end), type(world.protocol)


def constant(value):
    return {"name": "constant", "value": value}


def lognormal(*medians):
    return st.builds(lambda median: {"name": "lognormal", "median": median, "sigma": 0.5}, st.sampled_from(medians))


def table(**entries):
    return st.fixed_dictionaries(
        {name: one if isinstance(one, st.SearchStrategy) else st.just(one) for name, one in entries.items()}
    )


SOME = table(name="random", share=st.sampled_from([0.1, 0.4, 0.7]))
FOR = st.sampled_from([0.0, 0.2, 3.0, 15.0])
EVENTS = st.one_of(
    table(name=st.sampled_from(["crash", "leave"]), who=SOME, for_s=FOR, over_s=st.sampled_from([0.0, 3.0])),
    table(name="join", who=SOME, over_s=2.0),
    table(name="slow-down", who=SOME, factor=6.0, for_s=FOR),
    table(name="link-loss", share=0.5, for_s=5.0),
    table(name="data-loss", who=SOME),
)
WORLDS = table(
    topology=table(
        family=st.sampled_from(
            [
                {"name": "ring"},
                {"name": "complete"},
                {"name": "star"},
                {"name": "regular", "degree": 4},
                {"name": "barabasi-albert", "m": 2},
            ]
        )
    ),
    rounds=table(
        total=st.integers(1, 8),
        quorum=st.sampled_from([0.0, 0.3, 0.5, 0.75, 1.0]),
        deadline_s=st.sampled_from([0.3, 1.0, 10.0]),
        interval_s=st.sampled_from([0.0, 1.5]),
        max_age_rounds=st.integers(0, 3),
    ),
    world=table(
        spread=st.sampled_from([0.0, 0.3, 0.8]),
        step_s=st.one_of(st.just(constant(0.1)), lognormal(0.005, 0.1)),
        detection_s=st.sampled_from([1.0, 4.0, 15.0]),
    ),
    links=table(
        latency_s=st.one_of(st.just(constant(0.1)), lognormal(0.005, 0.05, 0.5)),
        loss=st.sampled_from([0.0, 0.0, 0.2]),
        silence_s=st.sampled_from([0.5, 6.0]),
    ),
    method=table(gossip_steps=st.integers(1, 2)),
    protocol=st.sampled_from(
        [{"name": "rounds"}, {"name": "rounds", "merge": 3, "schedule": {"name": "every", "rounds": 2, "first": 1}}]
    ),
    timeline=st.lists(table(at_s=st.sampled_from([0.0, 0.5, 2.0, 2.3, 7.0]), event=EVENTS), max_size=3),
    churn=st.sampled_from(
        [
            None,
            None,
            {
                "name": "renewal",
                "session": {"name": "exponential", "mean": 10.0},
                "absence": {"name": "exponential", "mean": 1.0},
            },
        ]
    ),
    stop={"time_s": 60.0},
)


@needs_library
@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.integers(5, 13), WORLDS)
def test_it_is_what_the_cores_do(count, tables):
    one = scenario(count, **{name: value for name, value in tables.items() if value is not None})
    cores, _ = told(one, build_protocol)
    ours, by = told(one, build_fast_protocol)
    assert by is NativeRounds
    assert ours == cores


@needs_library
@settings(max_examples=15, deadline=None, derandomize=True)
@given(st.integers(5, 9), WORLDS)
def test_public_copies_are_fetched_as_by_the_cores(count, tables):
    tables = {**tables, "method": {**tables["method"], "algorithm": {"name": "choco"}}}
    test_it_is_what_the_cores_do.hypothesis.inner_test(count, tables)


@needs_library
@pytest.mark.parametrize("algorithm", ["gossip", "choco"])
@pytest.mark.parametrize("backend", ["torch", "native"])
def test_the_models_are_the_same_to_the_bit(backend, algorithm):
    links = {"latency_s": {"name": "lognormal", "median": 0.05, "sigma": 0.5}}
    world, rounds = {"backend": backend, "spread": 0.5}, {"quorum": 0.5, "total": 4}
    one = scenario(9, links=links, world=world, rounds=rounds, method={"algorithm": {"name": algorithm}})
    worlds = [
        World(one, 1, lambda world: learning_of(world, 1), make_exchange=make)
        for make in (build_protocol, build_fast_protocol)
    ]
    for world in worlds:
        world.play()
    cores, ours = worlds
    assert isinstance(ours.protocol, NativeRounds)
    assert ours.learning.digest(range(9)) == cores.learning.digest(range(9))


@needs_library
@pytest.mark.parametrize(
    ("table", "why"),
    [
        ({}, ""),
        ({"timeline": [event(1.0, name="crash", who={"name": "random", "share": 0.1})]}, ""),
        ({"timeline": [event(1.0, name="partition")]}, "the network can split"),
        ({"topology": {"network": "physical"}}, ""),
        ({"topology": {"network": "physical"}, "timeline": [event(1.0, name="hub-loss")]}, "the network can split"),
        ({"topology": {"upkeep": "overlay"}}, "the graph changes with its members"),
        ({"links": {"up_bytes_s": constant(1e6)}}, "access links are limited"),
        ({"links": {"jitter_s": constant(0.01)}}, "links have jitter"),
        ({"links": {"loss": 0.1, "silence_s": 90.0}}, "lost transfers go unnoticed for long"),
        ({"rounds": {"total": 10**8}}, "there are too many rounds"),
        ({"protocol": {"name": "rounds", "overlap": 0.5}}, "local steps go on while models travel"),
        ({"protocol": {"name": "pairs"}}, "the protocol is pairs"),
        ({"protocol": {"name": "rounds", "group": True}}, "rounds end with an exchange of all"),
    ],
)
def test_what_it_does_not_know_is_left_to_the_cores(table, why):
    one = scenario(5, **table)
    world = World(one, 1, lambda world: learning_of(world, 1), make_exchange=build_fast_protocol)
    assert why_slow(one.protocol, world) == why
    assert isinstance(world.protocol, NativeRounds) == (not why)


@needs_library
def test_what_goes_wrong_while_c_asks_comes_out():
    world = World(scenario(3), 1, Diary, make_exchange=build_fast_protocol)

    def fail():
        raise ValueError("median")

    world.look_at_rounds = fail  # type: ignore[method-assign]
    with pytest.raises(ValueError, match="median"):
        world.play()


@needs_library
def test_ctrl_c_at_the_start_of_a_callback_ends_the_run():
    def interrupted(*message):
        raise KeyboardInterrupt

    world = World(scenario(3), 1, Diary, make_exchange=build_fast_protocol)
    state = world.protocol._state
    state.ask_size = type(state.ask_size)(interrupted)
    with pytest.raises(KeyboardInterrupt):
        world.play()


@needs_library
@pytest.mark.parametrize("total", [0, 25, 1000])
@pytest.mark.parametrize(
    ("count", "timeline"),
    [
        (1, []),
        (1, [event(2.5, name="data-loss", who={"name": "random", "share": 1.0})]),
        (2, [event(2.5, name="join", who={"name": "random", "share": 0.5})]),
        (2, [event(2.5, name="crash", who={"name": "random", "share": 0.5}, for_s=650.0)]),
    ],
)
def test_a_peer_that_is_alone_decides_as_the_core_does(count, timeline, total):
    rounds = {"total": total, "deadline_s": 20.0, "interval_s": 0.0 if count == 1 else 5.0}
    one = scenario(count, rounds=rounds, timeline=timeline, stop={"time_s": 30.0 if count == 1 else 700.0})
    cores, _ = told(one, build_protocol)
    ours, by = told(one, build_fast_protocol)
    assert by is NativeRounds
    assert ours == cores
