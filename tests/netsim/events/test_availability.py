"""Who is there when churn and events both have a say. Here churn has everybody there for 10 s and away for 5 s."""

import pytest

from netsim.scenario.reading import scenario_hash
from tests.netsim.virtual.worlds import event, scenario, world

CHURN = {
    "name": "renewal",
    "session": {"name": "constant", "value": 10.0},
    "absence": {"name": "constant", "value": 5.0},
}
ALWAYS = {**CHURN, "session": {"name": "constant", "value": 1e6}}
ONE = {"name": "listed", "peers": ["peer-0000"]}
GEOMETRIC = {"family": {"name": "geometric", "degree": 8}}


def online(at_s, *timeline, peer=0, **tables):
    """Return whether a peer is there at each of these times."""
    tables = {"churn": CHURN, "rounds": {"total": 1000}, "stop": {"time_s": at_s[-1] + 1.0}} | tables
    played, seen = world(6, timeline=list(timeline), **tables), []
    for time_s in at_s:
        played.queue.at(time_s, lambda: seen.append(played.is_online(peer)))
    played.play()
    return seen


def test_without_events_churn_decides():
    assert online([1, 9, 11, 14, 16, 24, 26, 31]) == [True, True, False, False, True, True, False, True]


@pytest.mark.parametrize("name", ["crash", "leave"])
def test_who_is_lost_for_good_does_not_come_with_the_next_session(name):
    assert online([1, 3, 9, 16, 31, 46, 100], event(2.0, name=name, who=ONE)) == [True] + 6 * [False]


def test_who_comes_back_comes_with_the_session_that_it_has():
    assert online([3, 6, 8, 11, 16], event(2.0, name="crash", who=ONE, for_s=5.0)) == [False, False, True, False, True]
    over_in_absence = event(2.0, name="crash", who=ONE, for_s=10.0)
    assert online([3, 11, 13, 14, 16, 24, 26], over_in_absence) == [False, False, False, False, True, True, False]
    over_much_later = event(2.0, name="crash", who=ONE, for_s=46.0)
    assert online([16, 31, 47, 49, 54, 56, 61], over_much_later) == [False, False, False, True, True, False, True]


def test_a_crash_that_is_over_does_not_bring_back_whom_another_one_took_for_good():
    everybody = {"name": "random", "share": 1.0}
    slow = event(1.0, name="crash", who=everybody, over_s=4.0, for_s=1.0)
    assert online([7.0, 8.0], slow) == [True, True]
    assert online([7.0, 8.0, 16.0], slow, event(1.0, name="crash", who=ONE)) == [False, False, False]


def test_a_newcomer_is_absent_until_it_joins_and_churns_then():
    assert online([1, 16, 21, 24, 26, 31], event(20.0, name="join", who=ONE)) == [False, False, True, True, False, True]
    in_absence = event(12.0, name="join", who=ONE)
    assert online([1, 13, 16, 26], in_absence) == [False, False, True, False]


def test_nobody_comes_into_a_blackout():
    dark = event(12.0, name="area-blackout", x=0.5, y=0.5, radius=2.0, for_s=20.0)
    newcomer = event(20.0, name="join", who=ONE)
    assert online([9, 16, 24, 31, 33], dark, topology=GEOMETRIC) == [True, False, False, False, True]
    assert online([9, 21, 31, 33], dark, newcomer, topology=GEOMETRIC, churn=ALWAYS) == [False, False, False, True]


def test_a_session_does_not_end_while_its_peer_stands_still():
    still = event(8.0, name="freeze", who=ONE, for_s=4.0)
    assert online([9, 11, 13, 16], still) == [True, True, False, True]
    until_the_next = event(8.0, name="freeze", who=ONE, for_s=9.0)
    assert online([14, 16.5, 17.5, 24, 26], until_the_next) == [True, True, True, True, False]


def test_a_world_that_is_lost_for_good_ends():
    played = world(6, churn=CHURN, timeline=[event(2.0, name="crash", who={"name": "random", "share": 1.0})])
    played.play()
    assert played.stop_reason == "nothing left to happen"
    assert played.queue.now < 100.0


def test_a_world_whose_batteries_are_empty_ends():
    battery = {"who": {"name": "random", "share": 1.0}, "capacity_j": {"name": "constant", "value": 20.0}}
    played = world(6, churn=CHURN, battery=battery, rounds={"total": 1000}, stop={"time_s": 1000.0})
    played.play()
    assert played.stop_reason == "nothing left to happen"
    assert played.queue.now < 100.0


def test_who_is_away_for_now_can_be_lost_like_the_others():
    fixed = {"classes": [{"name": "fixed", "share": 0.67, "churns": False}]}
    half = event(12.0, name="crash", who={"name": "random", "share": 0.5})
    played = world(6, churn=CHURN, peers=fixed, rounds={"total": 1000}, stop={"time_s": 24.0}, timeline=[half])
    played.play()
    (crash,) = played.events
    away = [peer for peer, churns in enumerate(played.population.churns) if churns and peer in crash.peers]
    assert away
    assert crash.text == f"3 peers crash, {3 - len(away)} of them online"
    assert played.online() == [peer for peer in range(6) if peer not in crash.peers]


@pytest.mark.parametrize(("share", "counted"), [(0.0, (0, 12)), (1.0, (12, 0)), (0.5, None)])
def test_how_many_say_goodbye_is_a_setting(share, counted):
    played = world(6, churn=CHURN, peers={"goodbyes": share}, rounds={"total": 1000}, stop={"time_s": 26.0})
    played.play()
    goodbyes, crashes = played.counters["departures"], played.counters["crashes"]
    assert goodbyes + crashes == 12
    assert (goodbyes, crashes) == counted if counted else 0 < goodbyes < 12


def test_half_of_them_is_what_a_scenario_meant_that_does_not_say():
    assert scenario_hash(scenario(peers={"goodbyes": 0.5})) == scenario_hash(scenario())
    assert scenario_hash(scenario(peers={"goodbyes": 0.6})) != scenario_hash(scenario())
