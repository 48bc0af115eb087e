"""The messages, links and snapshots of simulated hops."""

from itertools import pairwise

import pytest
import torch

from netsim.virtual.model_interface import ReceivedSlot
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from peer.core.messages import Working
from tests.netsim.virtual.worlds import event, scenario, world

HOPS = {"recipe": "hops", "topology": {"family": {"name": "hops"}}}


@pytest.mark.parametrize(("deadline_s", "in_a_round"), [(6.0, 1), (1.5, 3)])
def test_a_peer_reports_work_again_only_after_a_third_of_the_deadline(deadline_s, in_a_round):
    played = world(9, **HOPS, rounds={"total": 8, "deadline_s": deadline_s, "max_wait_s": 60.0})
    send, times = played.wire.send, set()

    def watched(sender, receiver, message):
        if sender == 0 and isinstance(message, Working) and message.round:
            times.add(played.queue.now)
        send(sender, receiver, message)

    played.wire.send = watched
    played.play()
    assert len(times) == 7 * in_a_round
    assert max(later - earlier for earlier, later in pairwise(sorted(times))) <= deadline_s / 3 + 1e-9


def test_all_links_of_the_plans_return_after_a_short_crash():
    crash = event(1.5, name="crash", who={"name": "random", "share": 0.5}, for_s=1.0)
    played = world(25, **HOPS, timeline=[crash])
    played.play()
    assert all(set(peer.core.plan.neighbours) <= peer.core.linked() for peer in played.protocol.peers)


@pytest.mark.parametrize("count", [4, 9])
def test_no_round_waits_for_a_request_that_a_restarted_peer_has_lost(count):
    crash = event(1.03 if count == 4 else 1.05, name="crash", who={"name": "random", "count": 1}, for_s=1.0)
    played = world(count, **HOPS, rounds={"max_wait_s": 600.0}, timeline=[crash])
    played.play()
    assert played.all_counters()["requests_failed"]
    assert played.queue.now < 15.0  # a request times out after more than a minute


def trained_models():
    one = scenario(3, **HOPS, method={"step": {"name": "adam"}, "squares_every": 2, "mean_rounds": 1})
    models = World(one, 1, lambda world: learning_of(world, 1)).learning
    for peer in range(3):
        models.train(peer, 0)
    return models


def mix(models, peer, versions, share):
    received = [ReceivedSlot(author, version, 0, 1, 2, 1, 1, share) for author, version in versions.items()]
    models.mix(peer, 0, 2, received, last=False, catching_up=False)


def test_a_snapshot_without_squares_mixes_with_one_that_has_them():
    models = trained_models()
    mean = models.models(range(3)).mean(dim=0)
    mix(models, 0, {1: models.publish(1, 0), 2: models.publish(2, 1)}, 1 / 3)
    assert torch.allclose(models.models([0]), mean, atol=1e-6)


def test_local_steps_after_a_crash_do_not_change_a_published_sum():
    models = trained_models()
    mix(models, 0, {1: models.publish(1, 0)}, 0.5)
    version, published = models.publish(0, 0), models.models([0])
    models.train(0, 0)
    mix(models, 2, {0: version}, 1.0)
    assert torch.equal(models.models([2]), published)
