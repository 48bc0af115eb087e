"""A version stays right through a team's acts. `make soak` plays a hundred random worlds of them."""

import math

import pytest

from peer.train.trainer.rounds import Trainer
from tests.node import team_worlds, worlds
from tests.node.quality_worlds import CLASSES, Setting, Site, played
from tests.node.team_worlds import acted
from tests.wording import mentions

LINEAR = ("--param", "ridge=0.01", "--param", "embeds=false")
SMALL = Site(CLASSES, 150)


@pytest.mark.parametrize(
    ("act", "newcomers"),
    [
        (team_worlds.ban_newcomer, 1),
        (team_worlds.restore_after_rollback, 0),
        (team_worlds.finish_without_offline, 0),
        pytest.param(team_worlds.ban, 0, marks=pytest.mark.slow),
        pytest.param(team_worlds.lose_link, 0, marks=pytest.mark.slow),
    ],
)
def test_version_is_right_after_an_act(act, newcomers):
    setting = Setting(1, "hops", [SMALL, SMALL, Site(CLASSES, 500)], 3, LINEAR, newcomers)
    assert played(setting, lambda world: acted(world, [act])) > 0.8, "the best possible answers have 87 %"


def test_contributors_are_the_sites_that_have_taught_although_not_all_can_link(monkeypatch):
    steps_of = Trainer._steps_of

    async def story(world):
        first, middle, broken, last = sorted(world.devices, key=lambda device: device.identity.peer_id)

        def failing(trainer, round):
            result = steps_of(trainer, round)
            if worlds.running.get() is broken:
                trainer._x.fill_(math.nan)
            return result

        monkeypatch.setattr(Trainer, "_steps_of", failing)
        world.start(*world.devices)
        await world.until_round(1)
        world.network.cut(first.name, last.name)
        version = await world.until_rest()
        assert version.learned_from == {one.identity.peer_id for one in (first, middle, last)}
        assert mentions(" ".join(first.saved().notes(version)), f"not learned from {broken.name}")

    played(Setting(1, "hops", [SMALL] * 4, 3, LINEAR), story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_invariants_hold_in_a_random_world(seed):
    team_worlds.play_seed(seed)
