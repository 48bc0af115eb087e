"""The replicated view, the search for live members, and recorded examples of both."""

import itertools
import json
import random
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peer.core.messages import PeerId
from peer.core.modest.messages import MAX_ENTRIES, NO_ACTIVITY, ViewEntry, ViewStatus
from peer.core.modest.view import (
    MAX_UNDER_WAY,
    TRANSITIONS,
    LivenessScan,
    ModestView,
    ProbeInput,
    ProbeState,
    ScanTiming,
)
from tests.core.modest.harness import config
from topology.samplers import hash_order, hash_position

ENTRIES = st.builds(
    ViewEntry,
    peer=st.sampled_from([PeerId(name) for name in "abcd"]),
    last_round=st.integers(NO_ACTIVITY, 6),
    idx=st.integers(0, 3),
    status=st.sampled_from(ViewStatus),
)
TABLES = st.lists(ENTRIES, max_size=8)


def view(*tables, own_id="me", window=50, sample_size=10, max_members=100, **knobs):
    made = ModestView(PeerId(own_id), activity_window=window, sample_size=sample_size, max_members=max_members, **knobs)
    for table in tables:
        made.merge(table)
    return made


def entry(peer, last_round=0, idx=0, status=ViewStatus.JOIN):
    return ViewEntry(PeerId(peer), last_round, idx, status)


@given(TABLES, TABLES, TABLES)
def test_merging_is_commutative_associative_and_idempotent(one, two, three):
    assert view(one, two).entries() == view(two, one).entries()
    left, right = view(one, two), view(two, three)
    assert view(left.entries(), three).entries() == view(one, right.entries()).entries()
    assert view(one, one).entries() == view(one).entries()
    assert view(one, two).digest() == view(two, one, two).digest()


@settings(max_examples=50)
@given(st.lists(st.tuples(TABLES, st.booleans(), st.booleans())), st.integers(1, 3))
def test_deltas_bring_everything_though_some_are_lost(steps, limit):
    teller, listener = view(own_id="me"), view(own_id="you")
    for table, tells, arrives in steps:
        teller.merge(table)
        if tells:
            delta = teller.delta_for(PeerId("you"), limit)
            assert len(delta) <= limit
            if arrives:
                listener.merge(delta, PeerId("me"))
            else:
                teller.reset_sent(PeerId("you"))
    teller.touch(PeerId("you"), 0)
    while delta := teller.delta_for(PeerId("you"), limit):
        listener.merge(delta, PeerId("me"))
    assert listener.entries() == teller.entries()


def test_a_delta_holds_what_changed_since_the_last_one():
    told = view([entry("a"), entry("b"), entry("you")])
    assert {e.peer for e in told.delta_for(PeerId("you"))} == {"a", "b", "me", "you"}
    assert told.delta_for(PeerId("you")) == ()
    told.touch(PeerId("a"), 7)
    assert told.delta_for(PeerId("you")) == (entry("a", 7),)


def test_a_delta_leaves_out_what_its_receiver_told():
    told = view([entry("you")])
    told.delta_for(PeerId("you"))
    told.merge([entry("a", 3)], PeerId("you"))
    assert told.delta_for(PeerId("you")) == ()
    assert entry("a", 3) in told.delta_for(PeerId("other"))


def test_nothing_is_remembered_of_strangers():
    told = view()
    for number in range(200):
        told.delta_for(PeerId(f"stranger {number}"))
    assert not told._sent_up_to


def test_only_i_change_my_own_entry():
    mine = view(first_idx=2)
    mine.merge([entry("me", 4, 1, ViewStatus.LEAVE)])
    assert mine.own == entry("me", 4, 2, ViewStatus.JOIN)
    mine.merge([entry("me", 4, 2, ViewStatus.LEAVE)])
    assert mine.own == entry("me", 4, 3, ViewStatus.JOIN), "refuted with a larger index"
    mine.change_own(ViewStatus.LEAVE)
    mine.merge([entry("me", 4, 9, ViewStatus.JOIN)])
    mine.change_own(ViewStatus.JOIN)
    assert mine.own == entry("me", 4, 10, ViewStatus.JOIN)


def test_an_index_at_its_bound_stays_in_it():
    mine = view([entry("me", 0, 2**53, ViewStatus.LEAVE)])
    mine.change_own(ViewStatus.JOIN)
    assert mine.own.idx == 2**53


def test_a_full_view_lets_newcomers_in_only_for_those_who_are_gone():
    full = view([entry("a", 9), entry("gone", 9, 1, ViewStatus.LEAVE), entry("old", 1)], window=5, max_members=4)
    full.merge([entry("late", 3)])
    assert "late" not in full, "inactive itself"
    full.merge([entry("b", 9)])
    full.merge([entry("c", 9)])
    assert {e.peer for e in full.entries()} == {"me", "a", "b", "c"}
    full.merge([entry("d", 9)])
    assert "d" not in full
    assert full.num_refused == 2


def test_names_that_are_not_admitted_stay_out():
    closed = view(admits=lambda peer: peer in ("a", "b"))
    closed.merge([entry("a"), entry("ghost")])
    closed.touch(PeerId("phantom"), 3)
    assert {e.peer for e in closed.entries()} == {"a", "me"}


def test_the_order_hashes_the_bytes_it_is_given():
    tables = [entry(name) for name in "abcdefgh"]
    plain, other = view(tables), view(tables, id_bytes=lambda peer: peer.encode() * 3)
    assert sorted(plain.ordered(1)) == sorted(other.ordered(1))
    assert plain.ordered(1) != other.ordered(1)


def test_leaving_somebody_out_moves_nobody_else():
    most = view([entry(f"p{number}") for number in range(30)])
    fewer = view([entry(f"p{number}") for number in range(0, 30, 2)])
    assert [peer for peer in most.ordered(5) if peer in fewer] == fewer.ordered(5)


@pytest.mark.parametrize(
    ("round", "window", "active"),
    [
        (20, 20, "abcd"),  # all four were active in the last 5·4 rounds
        (21, 15, "bcd"),
        (25, 15, "bcd"),
        (26, 3, ""),  # neither were three in the last 15, nor two in the last 10, nor one in the last 5
    ],
)
def test_the_window_is_as_long_as_it_takes_to_sample_the_active_ones_five_times(round, window, active):
    seen = view([entry("a", 0), entry("b", 10), entry("c", 10), entry("d", 12)], own_id="d", window=3, sample_size=1)
    assert seen.active(round) == sorted({*active, "d"})
    assert seen.window == window


@pytest.mark.parametrize(("number", "window"), [(2, 50), (100, 50), (101, 50), (102, 51), (1000, 500)])
def test_only_a_large_swarm_has_a_longer_window_than_the_setting(number, window):
    told = view([entry(f"p{place}") for place in range(number - 1)], max_members=number)
    assert len(told.active(1)) == number
    assert told.window == window


def test_a_large_swarm_keeps_its_members_and_forgets_those_who_are_gone():
    names = [PeerId(f"p{place}") for place in range(1000)]
    told, rng = view([entry(name) for name in names], max_members=1001, sample_size=13), random.Random(0)

    def play(rounds, live):
        for round in rounds:
            for peer in rng.sample(live, 13):
                told.touch(peer, round)

    play(range(1, 1001), names)
    assert told.num_active(1000) >= 985
    assert told.window >= 375
    play(range(1001, 1386), names[:200])
    assert set(told.active(1385)) <= {*names[:200], "me"}
    assert told.num_active(1385) >= 195
    assert told.window <= 77


@pytest.mark.parametrize(("sample_size", "goes"), [(1, True), (10, False)])
def test_the_silent_are_given_up_where_only_a_large_window_keeps_them(sample_size, goes):
    seen = view([entry("a", 0), entry("b", 9), entry("c", 10)], window=5, sample_size=sample_size)
    seen.active(10)
    seen.give_up([PeerId("a"), PeerId("b"), PeerId("stranger")])
    assert seen.get(PeerId("a")) == entry("a", 0, 0, ViewStatus.LEAVE if goes else ViewStatus.JOIN)
    assert seen.get(PeerId("b")) == entry("b", 9)
    assert "stranger" not in seen


@pytest.mark.parametrize("limit", [1, MAX_ENTRIES])
def test_a_delta_is_bounded(limit):
    assert len(view([entry(f"p{n:03}") for n in range(400)], max_members=500).delta_for(PeerId("p001"), limit)) == limit


# find(k, c): order, hedging, second pings, replacements.

CANDIDATES = [PeerId(f"p{number:02d}") for number in range(40)]
P = CANDIDATES


def scan(wanted=2, *, hedge=0, candidates=CANDIDATES, own_id="me", timeout_s=5.0, doubted=()):
    pace = ScanTiming(hedge=hedge, reping_s=1.0, timeout_s=timeout_s)
    return LivenessScan(wanted, candidates, own_id=PeerId(own_id), nonce=7, pace=pace, doubted=doubted)


def test_every_state_has_an_answer_to_what_can_happen():
    expires = {(state, ProbeInput.EXPIRE) for state in ProbeState} - {(ProbeState.WAITING, ProbeInput.EXPIRE)}
    assert set(TRANSITIONS) == {(state, happened) for state in ProbeState for happened in ProbeInput} - expires


def test_the_first_candidates_are_pinged_at_once_and_again_after_a_second():
    search = scan()
    assert search.advance(0.0) == P[:2]
    assert search.advance(0.5) == []
    assert search.next_timer() == 1.0
    assert search.expire(1.0) == (P[:2], [])
    assert search.expire(1.5) == ([], [])
    assert search.next_timer() == 5.0


def test_a_silent_candidate_is_replaced_by_the_next():
    search = scan()
    search.advance(0.0)
    search.pong(P[1])
    assert search.expire(5.0) == ([], [P[0]])
    assert search.advance(5.0) == [P[2]]
    assert search.result() is None
    search.pong(P[2])
    assert search.result() == (P[1], P[2])


def test_hedged_pings_keep_the_order():
    search = scan(1, hedge=2)
    assert search.advance(0.0) == P[:3]
    search.pong(P[2])
    search.pong(P[1])
    assert search.result() is None, "the first one may still answer"
    search.pong(P[0])
    assert search.result() == (P[0],)


def test_hedged_pings_save_the_time_of_the_dead():
    search = scan(1, hedge=2)
    search.advance(0.0)
    search.pong(P[2])
    search.expire(5.0)
    assert search.result() == (P[2],)


def test_where_most_are_dead_more_and_more_are_pinged_at_once():
    search, opened = scan(1, hedge=2), []
    for step in range(4):
        opened.append(len(search.advance(5.0 * step)))
        search.expire(5.0 * step + 5.0)
    assert opened == [3, 6, 12, 19], "doubling until there are no more candidates"
    plain, opened = scan(1), []
    for step in range(4):
        opened.append(len(plain.advance(5.0 * step)))
        plain.expire(5.0 * step + 5.0)
    assert opened == [1, 1, 1, 1], "without hedging one by one"


def test_pings_under_way_are_bounded():
    many = [PeerId(f"q{number:03d}") for number in range(500)]
    search = scan(4, hedge=2, candidates=many, doubted=frozenset(many))
    assert len(search.advance(0.0)) == MAX_UNDER_WAY
    assert search.num_waiting() == MAX_UNDER_WAY
    assert len(scan(100, candidates=many).advance(0.0)) == 100


def test_the_doubted_are_pinged_on_top_and_waited_for_less_long():
    search = scan(1, doubted=frozenset(P[:3]))
    assert search.advance(0.0) == P[:4]
    search.pong(P[3])
    assert search.result() is None, "hearsay does not shut them out"
    assert search.expire(1.0) == (P[:3], [])
    search.pong(P[1])
    assert search.expire(2.0) == ([], [P[0], P[2]])
    assert search.result() == (P[1],)


def test_this_peer_is_live_without_a_ping():
    search = scan(2, own_id=P[1])
    assert search.advance(0.0) == [P[0]]
    search.expire(5.0)
    assert search.advance(5.0) == [P[2]]
    search.pong(P[2])
    assert search.result() == (P[1], P[2])


def test_scan_returns_only_live_candidates_even_if_they_are_too_few():
    search = scan(3, candidates=P[:2])
    search.advance(0.0)
    search.pong(P[1])
    search.expire(5.0)
    assert search.result() == (P[1],)
    assert scan(3, candidates=[]).result() == ()


@pytest.mark.parametrize("hedge", [0, 2])
def test_a_candidate_lost_after_all_is_replaced(hedge):
    search = scan(2, hedge=hedge)
    for peer in search.advance(0.0):
        search.pong(peer)
    assert search.result() == (P[0], P[1])
    search.lost(P[0])
    for peer in search.advance(1.0):
        search.pong(peer)
    assert search.result() == (P[1], P[2])


def test_a_pong_that_comes_too_late_or_from_a_stranger_changes_nothing():
    search = scan(1)
    search.advance(0.0)
    search.expire(5.0)
    search.pong(P[0])
    search.pong(PeerId("stranger"))
    assert search.result() is None
    assert search.advance(5.0) == [P[1]]


def test_a_timeout_shorter_than_the_second_ping():
    search = scan(1, timeout_s=0.5)
    search.advance(0.0)
    assert search.next_timer() == 0.5
    assert search.expire(0.5) == ([], [P[0]])


# The authors' sampling and peer managers (`modest_sampling.json`), and our own rules (`modest_daemon.json`).

GOLDEN = Path(__file__).parents[2] / "golden"
AUTHORS = json.loads((GOLDEN / "modest_sampling.json").read_text())
OURS = json.loads((GOLDEN / "modest_daemon.json").read_text())
IDS = {
    "ascii": [name.encode() for name in AUTHORS["ids_ascii"]],
    "sha256(node<i>)": [bytes.fromhex(digits) for digits in AUTHORS["ids_sha"]],
}
KEEPS_LOCAL = "equal index, other direction"  # the one merge in which the authors' rule is not ours


def entries_of(table):
    return [ViewEntry(PeerId(peer), last, idx, ViewStatus[status]) for peer, (last, (idx, status)) in table.items()]


def view_of(table, *, own_id="nobody", window=50):
    view = ModestView(PeerId(own_id), activity_window=window, sample_size=10, max_members=100)
    view.merge(entries_of(table))
    return view


def table_of(view):
    return {e.peer: [e.last_round, [e.idx, e.status.name]] for e in view.entries() if e.peer != view.own_id}


@pytest.mark.parametrize("case", AUTHORS["orders"], ids=lambda case: f"{case['ids'][:6]}-{case['round']}")
def test_orders(case):
    ids = IDS[case["ids"]]
    order = hash_order(reversed(ids), case["round"])
    assert [peer_id.hex() for peer_id in order] == case["order"]
    assert [ids.index(peer_id) for peer_id in order[:4]] == case["first4_index"]
    assert hash_position(order[0], case["round"]).hex() == case["md5_first"]


def test_the_order_breaks_ties_by_id(monkeypatch):
    monkeypatch.setattr("topology.samplers.hash_position", lambda peer_id, round: b"same")
    assert hash_order([b"b", b"c", b"a"], 1) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("case", AUTHORS["merges"], ids=lambda case: case["note"][:40])
def test_merges(case):
    view = view_of(case["local"])
    view.merge(entries_of(case["remote"]))
    expected = case["merged"]
    if case["note"].startswith(KEEPS_LOCAL):
        expected = {"x": [5, [3, "LEAVE"]]}
    assert table_of(view) == expected


@pytest.mark.parametrize("round", AUTHORS["active"]["result"])
def test_active_set(round):
    golden = AUTHORS["active"]
    view = ModestView(
        PeerId("me"), activity_window=golden["inactivity_threshold"], sample_size=10, max_members=100, first_idx=3
    )
    view.change_own(ViewStatus.LEAVE)
    view.merge(entries_of(golden["view"]))
    assert view.own == entries_of(golden["view"])[0]
    number = None if round == "None" else int(round.partition("_")[0])
    assert view.active(number) == golden["result"][round]
    assert view.highest_round == AUTHORS["highest"]["highest_round"]


@pytest.mark.parametrize("case", AUTHORS["aggregation_threshold"], ids=lambda case: f"{case['s']}x{case['sf']}")
def test_thresholds_are_floors_but_never_zero(case):
    assert config(sample_size=case["s"], success_fraction=case["sf"]).num_needed == max(1, case["needed_floor"])


@pytest.mark.parametrize("order", list(itertools.permutations(range(4))))
def test_merging_in_any_order_gives_one_view(order):
    view = view_of({})
    for place in order:
        view.merge(entries_of(OURS["views"][place]))
    assert table_of(view) == OURS["merged_any_order"]


def search(candidates, wanted, dead):
    """Return the live ones and how many candidates were pinged, when the dead are passed over one by one."""
    pace = ScanTiming(hedge=0, reping_s=1.0, timeout_s=5.0)
    scan = LivenessScan(wanted, candidates, own_id=PeerId("nobody"), nonce=1, pace=pace)
    now, pinged = 0.0, []
    while scan.result() is None:
        opened = scan.advance(now)
        pinged += opened
        for peer in opened:
            if peer not in dead:
                scan.pong(peer)
        if not opened:
            now += 5.0
            scan.expire(now)
    return list(scan.result()), pinged


@pytest.mark.parametrize("case", OURS["live_samples"], ids=lambda case: f"round{case['round']}-{len(case['dead'])}dead")
def test_live_samples(case):
    view = view_of({name: [0, [0, "JOIN"]] for name in AUTHORS["ids_ascii"]}, own_id=AUTHORS["ids_ascii"][0])
    assert view.ordered(case["round"]) == case["order"]
    assert search(view.ordered(case["round"]), case["s"], case["dead"]) == (case["sample"], case["pings_needed_prefix"])
    found, _ = search(view.ordered(case["round"] + 1), case["a"], case["dead"])
    assert found == case["aggregator_for_round_r_models"]
