"""Which sites a run needs, and how their wait ends."""

import pytest

from peer.core.marks import marks_of
from peer.core.run.needs import MAX_SITES, Need, Needs, Presence, SiteNeeds, source_of_last_mix

HOUR = 3600.0


def begun(*others, limit_s=HOUR):
    needs = SiteNeeds("me", Needs(), limit_s)
    needs.add(others)
    return needs


def post(*sites, released=(), last_round=None):
    return Needs(sites=marks_of(sites), released=marks_of(released), last_round=last_round)


def seen(absent="", *, members="abc", posts=None, round=5, **more):
    return Presence(round=round, posts=posts or {}, members=set(members), absent=set(absent), **more)


def test_a_run_needs_the_sites_that_have_begun_it_or_trained_in_it():
    needs = begun("a")
    assert needs.need(seen("ac"), 7.0) == Need(frozenset("a"), {"a": 7.0}, is_awaited=True)
    assert needs.need(seen("ac", posts={"c": post("c")}), 9.0).missing == {"a": 7.0, "c": 9.0}


def test_a_newcomer_needs_no_site_until_it_has_trained_or_is_named():
    needs = SiteNeeds("me", Needs(), HOUR)
    assert needs.need(seen("a", posts={"a": post("a", "b")}), 0.0) == Need()
    assert needs.need(seen("a", posts={"a": post("a", "me")}), 0.0).sites == {"a"}


def test_an_ended_loop_is_needed_only_for_its_last_round():
    posts = {"a": post("a", last_round=5)}
    assert begun("a").need(seen("a", posts=posts, round=5), 0.0).missing.keys() == {"a"}
    assert begun("a").need(seen("a", posts=posts, round=6), 0.0) == Need(is_awaited=True)


def test_an_excused_site_is_not_needed_and_not_released():
    needs = begun("a", "b")
    assert needs.need(seen("a", excused={"a"}), 0.0) == Need(frozenset("b"), is_awaited=True)
    assert not needs.post.released


def test_the_wait_expires_and_the_site_is_not_needed_again():
    needs = begun("a", "b")
    needs.need(seen("a"), 0.0)
    assert needs.need(seen("a"), HOUR - 1).missing == {"a": 0.0}
    assert needs.need(seen("a"), HOUR) == Need(frozenset("b"), is_awaited=True)
    assert needs.need(seen(), 2 * HOUR).sites == {"b"}


@pytest.mark.parametrize("interruption", [seen(), seen("a", is_blocked=False)])
def test_only_an_unbroken_wait_expires(interruption):
    needs = begun("a")
    needs.need(seen("a"), 0.0)
    assert not needs.need(interruption, HOUR).missing
    assert needs.need(seen("a"), 2 * HOUR).missing == {"a": 2 * HOUR}


def test_a_wait_without_a_limit_lasts():
    needs = begun("a", limit_s=0.0)
    needs.need(seen("a"), 0.0)
    assert needs.need(seen("a"), 1e9).missing == {"a": 0.0}


def test_a_late_site_is_missing_only_if_no_absent_one_explains_that():
    assert begun("a", "b").need(seen("a", late={"b"}), 0.0).missing.keys() == {"a"}
    assert begun("a", "b").need(seen(late={"b"}), 0.0).missing.keys() == {"b"}


def test_a_release_spreads_to_the_sites_that_are_still_needed():
    assert begun("a", "b").need(seen("b", posts={"a": post("a", released="b")}), 0.0).sites == {"a"}


def test_a_released_site_releases_only_those_that_have_gone_on():
    posts = {"a": post("a", released=["me", "b"])}
    assert begun("a", "b").need(seen(posts=posts), 0.0) == Need(frozenset("b"), is_awaited=False)


@pytest.mark.parametrize(("absent", "sites", "missing"), [("", "", ""), ("a", "bc", ""), ("ab", "abc", "ab")])
def test_a_job_with_a_spare_site_waits_only_for_its_number(absent, sites, missing):
    need = begun("a", "b", "c").need(seen(absent, least=3), 0.0)
    assert (need.sites, need.missing.keys(), need.is_awaited) == (set(sites), set(missing), False)


@pytest.mark.parametrize(("num_sites", "waits"), [(MAX_SITES, True), (MAX_SITES + 1, False), (100, False)])
def test_a_large_run_waits_for_no_site(num_sites, waits):
    others = [f"site {number}" for number in range(num_sites - 1)]
    assert bool(begun(*others).need(seen(others, members=others), 0.0).missing) == waits


@pytest.mark.parametrize(
    ("rounds", "saved_round", "open_round", "source"),
    [
        ({}, 3, 3, None),
        ({"a": 4}, 3, 3, None),  # it still has the snapshot of round 3
        ({"a": 9, "b": 9}, 3, 3, "a"),
        ({"a": 9, "b": 8}, 3, 3, "b"),
        ({"a": 9, "b": 5}, 3, 3, "a"),  # all have started again
        ({"a": 9, "b": 8}, 8, 9, "a"),  # only the trainer has crashed
    ],
)
def test_a_restarted_trainer_continues_in_the_earliest_open_round(rounds, saved_round, open_round, source):
    assert source_of_last_mix(rounds, saved_round, open_round) == source
