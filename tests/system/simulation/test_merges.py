"""Rounds that end in a plain or a secret merge: all peers get the same model, despite crashes."""

import numpy as np
import pytest

from netsim.scenario.reading import scenario_of
from netsim.virtual.run import learning_of
from netsim.virtual.world import World


def played(*, timeline=(), total=4, count=8, **tables):
    scenario = scenario_of(
        {
            "name": "group",
            "seeds": [1],
            "peers": {"count": count},
            "data": {"how": "dirichlet", "alpha": 0.1},
            "topology": {"family": {"name": "ring"}},
            "protocol": {"name": "rounds", "schedule": {"name": "every", "rounds": 2}, "group": True},
            "method": {"local_steps": 3, "batch_size": 16},
            "rounds": {"total": total, "deadline_s": 5.0},
            "links": {"latency_s": {"name": "uniform", "low": 0.02, "high": 0.05}},
            "timeline": list(timeline),
            **tables,
        },
        "group",
    )
    world = World(scenario, 1, lambda world: learning_of(world, 1))
    before = []
    for peer in world.protocol.peers:
        if peer.merge is not None:
            peer.merge.begin = noted(world, peer.merge.begin, before)
    world.play()
    return world, before


def noted(world, begin, before):
    """Have `before` hear when somebody begins, how good the mean of all is then, and how many models went around."""

    def begin_and_note(members, round, now):
        num_models = world.protocol.counters()["models_admitted"]
        before.append((now, world.learning.merged_accuracy(range(len(world.names))), num_models))
        begin(members, round, now)

    return begin_and_note


BEGINNINGS = {}


def begins_at(**tables):
    """Return when the last peer joins the merge in a run without faults, which is played once."""
    key = repr(tables)
    if key not in BEGINNINGS:
        BEGINNINGS[key] = played(**tables)[1][-1][0]
    return BEGINNINGS[key]


def digests(world):
    return {world.learning.digest([peer]) for peer in world.online()}


def test_all_end_with_the_mean_of_all():
    world, before = played()
    assert len(digests(world)) == 1
    assert world.learning.consensus(range(8)) == pytest.approx(0.0, abs=1e-12)
    assert world.learning.accuracy([0])[0] == pytest.approx(before[-1][1], abs=1e-9)
    assert np.unique(world.learning.accuracy(range(8))).size == 1


def test_without_it_they_do_not():
    apart, _ = played(protocol={"name": "rounds", "schedule": {"name": "every", "rounds": 2}})
    assert len(digests(apart)) == 8


@pytest.mark.parametrize("after_s", [0.01, 0.05, 0.1, 0.15, 0.2, 0.3])
def test_a_crash_in_the_middle_leaves_nobody_with_another_model(after_s):
    """Three of eight are gone at some moment of it, and come back: too many for the others to go on without them."""
    who = {"name": "listed", "peers": ["peer-0000", "peer-0003", "peer-0004"]}
    world, _ = played(timeline=[{"at_s": begins_at() + after_s, "event": {"name": "crash", "who": who, "for_s": 20.0}}])
    assert len(digests(world)) == 1
    assert len(world.online()) == 8 or after_s > 0.15  # settled by then


@pytest.mark.parametrize("is_secret", [False, True])
@pytest.mark.parametrize("membership", ["directory", "gossip"])
@pytest.mark.parametrize("who", ["peer-0000", "peer-0003"])  # the first one leads the others
@pytest.mark.parametrize(("event", "most_s"), [("crash", 12.0), ("leave", 8.0)])
def test_who_is_gone_is_waited_for_until_that_is_known(event, most_s, who, membership, is_secret):
    tables = {
        "protocol": {"name": "rounds", "group": True, "secret": is_secret},
        "rounds": {"total": 4, "deadline_s": 60.0},
        "world": {"membership": membership, "detection_s": 4.0},
        "membership": {"probe_interval_s": 0.2, "probe_timeout_s": 0.1},
    }
    gone_at = begins_at(**tables) + 0.01
    event = {"name": event, "who": {"name": "listed", "peers": [who]}}
    world, _ = played(timeline=[{"at_s": gone_at, "event": event}], **tables)
    assert len(world.online()) == 7
    assert len(digests(world)) == 1
    assert world.queue.now - gone_at < most_s


SECRET = {"name": "rounds", "group": True, "secret": True}


def test_all_end_with_the_mean_of_all_and_exchange_nothing_before():
    world, before = played(protocol=SECRET)
    assert len(digests(world)) == 1
    assert world.learning.accuracy([0])[0] == pytest.approx(before[-1][1], abs=1e-9)
    assert {num_models for _, _, num_models in before} == {0}
    _, others = played()
    assert others[-1][2] > 0


@pytest.mark.parametrize("after_s", [0.01, 0.1, 0.2, 0.3, 0.4, 0.6])
def test_a_crash_in_a_secret_merge_leaves_nobody_with_another_model(after_s):
    """Three of eight are gone at some moment of it, and come back: too many for the others to go on without them."""
    who = {"name": "listed", "peers": ["peer-0000", "peer-0003", "peer-0004"]}
    event = {"name": "crash", "who": who, "for_s": 20.0}
    world, _ = played(protocol=SECRET, timeline=[{"at_s": begins_at(protocol=SECRET) + after_s, "event": event}])
    assert len(digests(world)) == 1
    assert len(world.online()) == 8
