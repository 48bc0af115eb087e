"""The interval between the rounds of a script's new swarm."""

import pytest

from peer.planning.plan import SwarmRequest, draft_plan, plan_swarm


@pytest.mark.parametrize(
    ("choices", "interval_s"),
    [
        ({}, 0),
        ({"method": "monna"}, 0),
        ({"start_members": None, "settings": {"rounds.start_members": 2}}, 0),
        ({"settings": {"rounds.interval_s": 1}}, 1),
        ({"settings": {"rounds.quorum": 0.5}}, 1),
        ({"start_members": None}, 1),
        ({"method": "ad-psgd"}, 1),
        ({"task": "digits-mlp"}, 1),
    ],
)
def test_only_scripts_that_wait_for_each_other_have_no_interval(choices, interval_s):
    request = SwarmRequest(**{"task": "script", "start_members": 2, **choices})
    assert plan_swarm(request, tries=False).swarm.rounds.interval_s == interval_s


def test_a_successor_keeps_the_interval():
    old = plan_swarm(SwarmRequest(task="script"))
    new = draft_plan(SwarmRequest(start_members=2), old.task, old.swarm).fitted(None)
    assert new.swarm.rounds.interval_s == 1
