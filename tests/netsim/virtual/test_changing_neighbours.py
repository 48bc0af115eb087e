"""Partners that change in each round: one model is sent for each edge, and a lost offer stalls no round."""

import pytest

from netsim.scenario.reading import scenario_of
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from peer.core.messages import FileRequest
from peer.core.rounds.delivery import SnapshotDelivery
from tests.netsim.virtual.worlds import event, world

COUNT, ROUNDS, DEADLINE_S = 10, 15, 600.0


def uneven(sampler, seed=1, **tables):
    """Return a world whose peers fall out of step, because their speeds and latencies differ."""
    return world(
        COUNT,
        seed=seed,
        topology={"family": {"name": "regular"}, "sampler": {"name": sampler}},
        rounds={"total": ROUNDS, "deadline_s": DEADLINE_S},
        world={"spread": 0.3},
        links={"latency_s": {"name": "uniform", "low": 0.02, "high": 0.2}},
        **tables,
    )


@pytest.mark.parametrize("sampler", ["one-peer-exponential", "matching"])
@pytest.mark.parametrize(
    ("tables", "num_exchanges"),
    [
        ({}, ROUNDS),
        ({"method": {"gossip_steps": 2}}, 2 * ROUNDS),
        ({"protocol": {"name": "rounds", "schedule": {"name": "every", "rounds": 5}}}, ROUNDS // 5),
    ],
    ids=["every round", "twice a round", "every fifth round"],
)
def test_a_peer_sends_one_model_in_each_exchange(sampler, tables, num_exchanges, monkeypatch):
    played = uneven(sampler, **tables)
    last_round = ROUNDS * played.scenario.method.gossip_steps
    served, serve = [], SnapshotDelivery.serve

    def count(delivery: SnapshotDelivery, want: FileRequest, sender) -> None:
        served.extend(one.round for one in delivery.offers._published if one.sha256 == want.sha256)
        serve(delivery, want, sender)

    monkeypatch.setattr(SnapshotDelivery, "serve", count)
    played.play()
    assert played.stop_reason == "rounds"
    num_served = sum(round < last_round for round in served)  # without the final models
    assert num_served == pytest.approx(COUNT * num_exchanges, rel=0.01)  # a new link may repeat an offer


@pytest.mark.parametrize("seed", [11, 16, 27])
def test_a_download_that_breaks_with_its_link_holds_nobody_up_until_the_deadline(seed):
    played = uneven("one-peer-exponential", seed, timeline=[event(5.0, name="partition", shares=[0.5, 0.5], for_s=3.0)])
    played.play()
    assert played.stop_reason == "rounds"
    assert played.queue.now < DEADLINE_S / 10


def test_a_snapshot_may_arrive_twice_during_local_steps_while_the_overlay_changes():
    session, absence = ({"name": "exponential", "mean": mean_s} for mean_s in (10.0, 2.0))
    tables = {
        "name": "twice",
        "task": {"name": "digits-mlp", "hidden": 4},
        "peers": {"count": 12, "goodbyes": 1.0},
        "topology": {"upkeep": "overlay"},
        "world": {"step_s": {"name": "constant", "value": 1.0}, "spread": 0.5},
        "churn": {"name": "renewal", "session": session, "absence": absence},
        "stop": {"time_s": 120.0},
    }
    world = World(scenario_of(tables, "test"), 1, lambda world: learning_of(world, 1))
    world.play()
    assert world.stop_reason == "time"
