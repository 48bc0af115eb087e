"""A script's site that returns after an outage pauses the momentum of all sites in the same rounds."""

from types import SimpleNamespace as Fake

import pytest

from aggregation.sites import Weighting
from aggregation.stages.momentum import momentum_at
from peer.config.features import features_of
from peer.learning.parts.attendance import Attendance
from peer.learning.sites import Sites
from tests.train.script.sites import new_swarm


@pytest.mark.parametrize(
    ("back_at", "num_pieces", "linked", "paused"),
    [(20, 1, "bc", [20]), (20, 2, "bc", [20, 21, 22, 23, 24, 25]), (12, 1, "bc", []), (20, 1, "b", [])],
)
async def test_the_rounds_without_momentum(back_at, num_pieces, linked, paused):
    sent = {}
    node = Fake(membership=Fake(own_id="a"), state=None, links=Fake(send=sent.__setitem__))
    sites = Sites(node)
    sites.weighting(10, {"b": 10, "c": 10})
    schedule = Fake(has_local_steps=lambda _: True, round_of=int)
    core = Fake(schedule=schedule, linked=lambda: set(linked), neighbours=(), config=Fake(quorum=1))

    async def gather(_):
        return Fake(slots=(), gossip_step=core.gossip_step, next_gossip_step=max(back_at, core.gossip_step + 1))

    attendance = Attendance(gather, Fake(trained=Fake(steps=1, script_rate=0.1), num_pieces=num_pieces))
    for core.gossip_step in (10, back_at):
        await attendance.gather(Fake(core=core, node=node, sites=sites))
    weightings = {
        round: Weighting(has_one_mean=True, has_return=sites.has_return(round)) for round in range(back_at, 30)
    }
    features = features_of(new_swarm())
    assert [round for round, site in weightings.items() if not momentum_at(site, features)] == paused
    assert list(range(back_at, sent["b"].momentum_from)) == paused
