"""The simulator makes a version by the daemons' rules."""

import pytest
import torch

from netsim.virtual.first_version import FirstVersion
from netsim.virtual.run import learning_of
from netsim.virtual.world import World

SWARM = 'peers.count = 6\ntopology.family = { name = "complete" }\nrounds.version_patience = 5\nstop.version = true\n'
ATTACK = 'attack = { attack = { name = "sign-flip", factor = 1.0 }, who = { name = "random", count = 2 } }\n'


def version_of(study, text):
    [spec] = study.specs(text)
    world = World(spec.scenario, 1, lambda world: learning_of(world, 1))
    world.queue.run(0.0)
    return FirstVersion(world, world.learning), world


@pytest.mark.parametrize(("num_flat", "is_due"), [(1, False), (3, False), (4, True)])
def test_two_thirds_of_the_sites_must_want_a_version(study, num_flat, is_due):
    version, _ = version_of(study, SWARM)
    for peer, monitor in enumerate(version._monitors):
        for _ in range(5):
            monitor.note_loss(1, None, 5 * (peer < num_flat))
    assert version.is_due(range(6)) is is_due


def test_forged_offers_enter_a_mean_but_do_not_move_a_median(study):
    for mixer, is_robust in (("linear", False), ("median", True)):
        version, world = version_of(study, f'{SWARM}{ATTACK}method.mixer = {{ name = "{mixer}" }}')
        x = world.learning.models([0])[0]
        honest = {peer: x for peer in range(6) if peer not in world.population.attackers}
        assert torch.allclose(version.model(honest), x if is_robust else x / 3, atol=1e-6)


def test_forged_rows_do_not_end_a_run_under_a_robust_rule(study):
    method = 'method = { mixer = { name = "median" }, site_weights = "rows" }'
    version, world = version_of(study, SWARM + ATTACK + method)
    assert not version.is_due([peer for peer in range(6) if peer not in world.population.attackers])
