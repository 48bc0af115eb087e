"""The roll has only the sites whose models of this round are in the mix."""

from types import SimpleNamespace as Fake

import pytest

from peer.core.run.roll import Column, Roll
from peer.learning.parts.roll_call import RollCall


@pytest.mark.parametrize(("age_rounds", "quorum", "mixed"), [(0, 1.0, "ab"), (1, 1.0, "a"), (1, 0.5, "ab")])
async def test_an_older_model_counts_only_where_late_ones_are_usual(age_rounds, quorum, mixed):
    """A cut line is silent for some rounds before its link ends."""

    async def gather(_):
        slot = Fake(peer="b", age_rounds=age_rounds, manifest=Fake(round=5 - age_rounds, steps=1))
        return Fake(slots=(slot,), gossip_step=5, next_gossip_step=6)

    core = Fake(neighbours=("b",), linked=lambda: {"b"}, attendance=Fake(mates={"b"}), config=Fake(quorum=quorum))
    core.schedule, core.needed = Fake(round_of=int), set()
    sites = Fake(roll=Roll(), others=lambda: {"b"}, before_mix=None)
    await RollCall(gather, Fake(trained=None)).gather(
        Fake(core=core, sites=sites, node=Fake(membership=Fake(own_id="a")))
    )
    assert sites.roll.sites_in(Column.MIXED) == set(mixed)
