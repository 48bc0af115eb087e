"""A script's site that returns after an outage pauses the momentum of all sites in the same rounds."""

from types import SimpleNamespace as Fake

import pytest

from aggregation.sites import Weighting
from aggregation.stages.momentum import momentum_at
from peer.config.features import features_of
from peer.core.run.roll import MixSites
from peer.learning.parts.script_rates import ScriptRates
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
    core = Fake(schedule=Fake(has_local_steps=lambda _: True), linked=lambda: set(linked))

    async def gather(_):
        sites.roll.note_mix(MixSites("a", range(core.round, max(back_at, core.round + 1)), set("abc"), set("abc")))

    rates = ScriptRates(gather, Fake(trained=Fake(script_rate=0.1), num_pieces=num_pieces))
    for core.round in (10, back_at):
        core.gossip_step = core.round
        await rates.gather(Fake(core=core, node=node, sites=sites))
    weightings = {
        round: Weighting(has_one_mean=True, has_return=sites.has_return(round)) for round in range(back_at, 30)
    }
    features = features_of(new_swarm())
    assert [round for round, site in weightings.items() if not momentum_at(site, features)] == paused
    assert list(range(back_at, sent["b"].momentum_from)) == paused
