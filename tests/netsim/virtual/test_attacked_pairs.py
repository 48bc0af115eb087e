"""Attackers under the protocol `pairs`."""

import torch

from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from tests.netsim.virtual.worlds import event, scenario


def attacked(factor, **tables):
    attack = {"attack": {"name": "sign-flip", "factor": factor}, "who": {"name": "random", "count": 1}}
    one = scenario(4, recipe="ad-psgd", attack=attack, rounds={"total": 8}, **tables)
    world = World(one, 1, lambda world: learning_of(world, 1))
    (attacker,) = world.population.attackers
    return world, attacker, [peer for peer in range(4) if peer != attacker]


def test_the_partner_mixes_the_forged_model_and_the_attacker_the_true_one():
    world, attacker, (partner, *_) = attacked(4.0)
    models = world.learning
    (first,) = models.models([partner])
    forged, true = models.freeze(attacker, 0, 0.0), models.freeze(partner, 0, 0.0)
    assert models.verdict(partner, forged) == ""
    models.meet(partner, 0, 0.0, true, forged)
    models.meet(attacker, 0, 0.0, forged, true)
    assert torch.allclose(models.models([partner, attacker]), torch.stack([(1 - 4) / 2 * first, first]))


def test_a_model_beyond_the_norm_cap_is_rejected_and_its_author_is_banned():
    naps = [event(at_s, name="freeze", who={"name": "random", "count": 2}, for_s=1.0) for at_s in (1.0, 3.0, 5.0)]
    world, attacker, honest = attacked(1000.0, timeline=naps)
    first_norm = world.learning.models(honest).norm()
    world.play()
    assert world.counters["fault_norm_too_large"] >= len(honest)
    assert not world.wire.links[attacker]
    assert world.learning.models(honest).norm() < 2 * first_norm  # one forged model would give 500 times
