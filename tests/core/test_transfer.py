"""Downloads from several providers, the uplink, and upload slots."""

import math
from collections import Counter, deque
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, precondition, rule

from peer.core.downloads import MAX_HOLDERS, MAX_PIPELINE, MAX_RUN, MIN_PIPELINE, PATIENCE_S, TransferCore
from peer.core.messages import Chunks, PeerId
from peer.core.uploads import UplinkCore, UploadLimits, UploadSlots

MIB = 1 << 20
A, B, C = PeerId("a"), PeerId("b"), PeerId("c")


@dataclass
class Line:
    """A provider that sends `speed` chunks a second, after `delay_s`; from `dies_at_s` on it is silent."""

    speed: float
    delay_s: float = 0.0
    dies_at_s: float = float("inf")
    queue: deque[tuple[int, float]] = field(default_factory=deque)
    free_at: float = 0.0
    num_brought: int = 0

    def next_at(self) -> float:
        return self.queue[0][1] if self.queue else float("inf")

    def ask(self, index: int, now: float) -> None:
        self.free_at = max(self.free_at, now + self.delay_s) + 1.0 / self.speed
        self.queue.append((index, self.free_at if self.free_at < self.dies_at_s else float("inf")))


def play(core: TransferCore, lines: dict[PeerId, Line], *, within_s: float = 1e4) -> float:
    """Let all lines bring chunks until everything is there; return when that was."""
    now = 0.0
    for peer in lines:
        core.provider_up(peer, now)
    while not core.is_done:
        for peer, line in lines.items():
            for get in core.requests(peer, now):
                for index in range(get.first, get.first + get.count):
                    line.ask(index, now)
                core.announced(peer, Chunks(get.first, get.count))
        idle = [core.next_request_at(peer, now) for peer in lines if not core.num_owed(peer)]
        now = min([line.next_at() for line in lines.values()] + idle)
        assert now <= within_s, "it hangs"
        for peer, line in lines.items():
            while line.next_at() <= now:
                index, _ = line.queue.popleft()
                line.num_brought += 1
                if core.arrived(peer, index, now):
                    core.stored(index)
    return now


def test_one_provider_is_asked_for_everything_in_order() -> None:
    core = TransferCore(range(100), MIB)
    core.provider_up(A, 0.0)
    asked: list[int] = []
    for tick in range(200):
        for get in core.requests(A, float(tick)):
            assert get.count <= MAX_RUN
            asked += range(get.first, get.first + get.count)
            assert core.announced(A, Chunks(get.first, get.count))
        if core.num_owed(A):
            oldest = asked[-core.num_owed(A)]
            assert core.arrived(A, oldest, float(tick))
            core.stored(oldest)
    assert core.is_done
    assert asked == list(range(100))


def test_only_what_is_missing_is_asked_for() -> None:
    core = TransferCore([3, 4, 9], MIB)
    core.provider_up(A, 0.0)
    assert [(get.first, get.count) for get in core.requests(A, 0.0)] == [(3, 2)]


def test_work_is_divided_by_speed() -> None:
    lines = {A: Line(90.0), B: Line(9.0), C: Line(1.0)}
    core = TransferCore(range(1000), MIB)
    took_s = play(core, lines)
    assert took_s < 1.1 * 1000 / 100, "as fast as all of them together"
    assert lines[A].num_brought / lines[B].num_brought == pytest.approx(10, rel=0.15)
    assert core.num_wasted <= 3


def test_a_full_pipeline_hides_the_round_trip() -> None:
    lines = {A: Line(100.0, delay_s=0.1)}
    assert play(TransferCore(range(500), MIB), lines) < 1.2 * 500 / 100


def test_a_slow_provider_holds_few_chunks() -> None:
    core = TransferCore(range(1000), MIB)
    most = 0
    lines = {A: Line(1.0), B: Line(100.0)}
    ask = lines[A].ask

    def counted(index: int, now: float) -> None:
        nonlocal most
        ask(index, now)
        most = max(most, len(lines[A].queue))

    lines[A].ask = counted  # type: ignore[method-assign]
    play(core, lines)
    assert most <= MIN_PIPELINE


def test_a_provider_that_falls_silent_does_not_hold_up_the_end() -> None:
    """Nobody says that it is gone: the others bring what it owes, within some chunks' time."""
    lines = {A: Line(10.0, dies_at_s=3.05), B: Line(10.0)}
    core = TransferCore(range(100), MIB)
    took_s = play(core, lines)
    assert took_s < 100 / 20 + 3
    assert core.num_owed(A) > 0


def test_equal_providers_waste_next_to_nothing() -> None:
    for num in (1, 2, 5, 8):
        core = TransferCore(range(64), MIB)
        play(core, {PeerId(f"p{i}"): Line(10.0, delay_s=0.02) for i in range(num)})
        assert core.num_wasted <= num


def test_the_first_to_answer_is_not_asked_for_everything() -> None:
    """However fast it is: the others get their share of what is left."""
    core = TransferCore(range(24), MIB)
    for peer in (A, B, C):
        core.provider_up(peer, 0.0)
    core.requests(A, 0.0)
    core.announced(A, Chunks(0, 2))
    for index in range(2):
        core.arrived(A, index, 0.001 * (index + 1))
        core.stored(index)
    assert sum(get.count for get in core.requests(A, 0.002)) == 8, "a third of the 22, rounded up"


def test_what_a_lost_provider_owes_is_asked_of_another() -> None:
    core = TransferCore(range(4), MIB)
    core.provider_up(A, 0.0)
    (get,) = core.requests(A, 0.0)
    core.provider_down(A)
    core.provider_up(B, 1.0)
    assert core.requests(B, 1.0) == [get]


def test_a_spoiled_chunk_is_asked_of_another() -> None:
    core = TransferCore([0], MIB)
    core.provider_up(A, 0.0)
    core.requests(A, 0.0)
    core.announced(A, Chunks(0, 1))
    assert core.arrived(A, 0, 1.0)
    core.provider_up(B, 1.0)
    assert core.requests(B, 1.0) == [], "it may still be right"
    core.corrupted(0)
    core.provider_down(A)
    assert [get.first for get in core.requests(B, 1.0)] == [0]


def test_a_part_of_a_run_is_an_answer_and_the_rest_is_free_again() -> None:
    core = TransferCore(range(2), MIB)
    core.provider_up(A, 0.0)
    assert [(get.first, get.count) for get in core.requests(A, 0.0)] == [(0, 2)]
    assert core.announced(A, Chunks(0, 1))
    core.provider_up(B, 0.0)
    assert [(get.first, get.count) for get in core.requests(B, 0.0)] == [(1, 1)]


@pytest.mark.parametrize("answer", [Chunks(1, 1), Chunks(0, 3), Chunks(7, 1)])
def test_what_was_not_asked_for_is_no_answer(answer: Chunks) -> None:
    core = TransferCore(range(2), MIB)
    core.provider_up(A, 0.0)
    core.requests(A, 0.0)
    assert not core.announced(A, answer)
    assert not core.announced(B, Chunks(0, 1)), "nor from somebody who was not asked"


def test_an_unknown_provider_is_helped_after_a_while_only() -> None:
    core = TransferCore([0], MIB)
    core.provider_up(A, 0.0)
    core.provider_up(B, 0.0)
    core.requests(A, 0.0)
    assert core.requests(B, 0.5 * PATIENCE_S) == []
    assert [get.first for get in core.requests(B, 1.5 * PATIENCE_S)] == [0]


class Machine(RuleBasedStateMachine):
    """Providers come, answer in part, lie and go in any order."""

    peers = Bundle("peers")

    def __init__(self) -> None:
        super().__init__()
        self.core = TransferCore(range(40), MIB)
        self.now = 0.0
        self.asked: dict[PeerId, deque[tuple[int, int]]] = {}
        self.coming: dict[PeerId, deque[int]] = {}
        self.unchecked: list[int] = []
        self.kept: set[int] = set()

    @rule(target=peers, name=st.sampled_from("abcd"))
    def up(self, name: str) -> PeerId:
        peer = PeerId(name)
        self.core.provider_down(peer)
        self.core.provider_up(peer, self.now)
        self.asked[peer], self.coming[peer] = deque(), deque()
        return peer

    @rule(peer=peers)
    def down(self, peer: PeerId) -> None:
        self.core.provider_down(peer)
        self.asked.pop(peer, None)
        self.coming.pop(peer, None)

    @rule(peer=peers, passed_s=st.floats(0, 3))
    def ask(self, peer: PeerId, passed_s: float) -> None:
        self.now += passed_s
        for get in self.core.requests(peer, self.now):
            assert peer in self.asked
            self.asked[peer].append((get.first, get.count))
            assert not self.kept & set(range(get.first, get.first + get.count))

    @rule(peer=peers, share=st.floats(0, 1))
    def answer(self, peer: PeerId, share: float) -> None:
        if self.asked.get(peer) and not self.coming[peer]:
            first, count = self.asked[peer].popleft()
            given = round(share * count)
            assert self.core.announced(peer, Chunks(first, given))
            self.coming[peer].extend(range(first, first + given))

    @rule(peer=peers)
    def arrive(self, peer: PeerId) -> None:
        if self.coming.get(peer):
            index = self.coming[peer].popleft()
            if self.core.arrived(peer, index, self.now):
                self.unchecked.append(index)

    @precondition(lambda self: self.unchecked)
    @rule(is_right=st.booleans())
    def check(self, is_right: bool) -> None:
        index = self.unchecked.pop(0)
        if is_right:
            self.kept.add(index)
            self.core.stored(index)
        else:
            self.core.corrupted(index)

    @invariant()
    def nothing_is_lost(self) -> None:
        owed = Counter(index for runs in self.asked.values() for first, n in runs for index in range(first, first + n))
        owed.update(index for queue in self.coming.values() for index in queue)
        assert max(owed.values(), default=0) <= MAX_HOLDERS
        assert len(self.unchecked) == len(set(self.unchecked)) == self.core.num_arrived
        free = set(self.core._free)
        assert not free & (owed.keys() | set(self.unchecked) | self.kept)
        assert free | owed.keys() | set(self.unchecked) | self.kept == set(range(40))
        assert self.core.num_missing == 40 - len(self.kept)
        for peer in self.core.providers():
            assert self.core.num_owed(peer) <= MAX_PIPELINE

    def teardown(self) -> None:
        last = PeerId("last")
        for peer in self.core.providers():
            self.core.provider_down(peer)
        for index in self.unchecked:
            self.core.corrupted(index)
        play(self.core, {last: Line(10.0)})


TestMachine = Machine.TestCase
TestMachine.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


# Token buckets and turns: rates over virtual minutes, and equal shares.


def saturate(core: UplinkCore, sizes: dict[PeerId, int], until_s: float) -> Counter[PeerId]:
    """Have each peer's next piece wait whenever the one before it was granted; return the bytes granted."""
    sent: Counter[PeerId] = Counter()
    now = 0.0
    turns = {peer: core.join(peer, size, now) for peer, size in sizes.items()}
    while now < until_s:
        for turn in core.grant(now):
            sent[turn.peer] += turn.size
            turns[turn.peer] = core.join(turn.peer, sizes[turn.peer], now)
        wait_s = core.wait_s(now)
        assert wait_s < math.inf
        now += wait_s
    return sent


@pytest.mark.parametrize("piece", [1000, 64_000, 1_000_000])
def test_the_rate_in_total_holds_whatever_the_size_of_the_pieces(piece: int) -> None:
    sent = saturate(UplinkCore(100_000, 0, 0.0), {A: piece, B: piece}, 600.0)
    assert sent.total() == pytest.approx(100_000 * 600, rel=0.03)


def test_the_rate_per_peer_holds() -> None:
    sent = saturate(UplinkCore(0, 10_000, 0.0), {A: 4000, B: 1000}, 600.0)
    assert sent[A] == pytest.approx(6_000_000, rel=0.01)
    assert sent[B] == pytest.approx(6_000_000, rel=0.01)


def test_shares_are_equal_in_bytes_not_in_pieces() -> None:
    sent = saturate(UplinkCore(100_000, 0, 0.0), {A: 8000, B: 1000, C: 3000}, 60.0)
    for peer in (A, B, C):
        assert sent[peer] == pytest.approx(2_000_000, rel=0.02)


def test_what_one_does_not_take_goes_to_the_others() -> None:
    """A is held to its own rate; the rest of the line is B's."""
    core = UplinkCore(100_000, 60_000, 0.0)
    sent = saturate(core, {A: 1000, B: 1000, C: 1000}, 60.0)
    assert sent.total() == pytest.approx(6_000_000, rel=0.02)
    alone = saturate(UplinkCore(100_000, 60_000, 0.0), {A: 1000}, 60.0)
    assert alone[A] == pytest.approx(3_600_000, rel=0.02)


def test_being_idle_saves_up_no_turns() -> None:
    core = UplinkCore(10_000, 0, 0.0)
    core.join(A, 1000, 0.0)
    core.grant(0.0)
    sent = saturate_one(core, B, 100.0)
    assert sent > 900_000
    for _ in range(20):  # A comes back
        core.join(A, 1000, 100.0)
        core.join(B, 1000, 100.0)
    first = [turn.peer for _ in range(200) for turn in core.grant(100.0 + _ * 0.1)][:10]
    assert 4 <= first.count(A) <= 6


def saturate_one(core: UplinkCore, peer: PeerId, until_s: float) -> int:
    now, sent = 0.0, 0
    core.join(peer, 1000, now)
    while now < until_s:
        for turn in core.grant(now):
            sent += turn.size
            core.join(peer, 1000, now)
        now += core.wait_s(now)
    for turn in [t for r in core._receivers.values() for t in r.waiting]:
        core.leave(turn)
    return sent


def test_a_turn_that_is_given_up_is_nobodys() -> None:
    core = UplinkCore(1000, 0, 0.0)
    first, second, third = (core.join(peer, 1000, 0.0) for peer in (A, A, B))
    assert core.grant(0.0) == [first]
    core.leave(second)
    core.leave(first)
    assert core.grant(10.0) == [third]
    assert core.wait_s(10.0) == math.inf


def test_receivers_that_are_gone_are_forgotten() -> None:
    core = UplinkCore(1_000_000, 1_000_000, 0.0)
    for i in range(1000):
        core.join(PeerId(str(i)), 100, float(i))
        core.grant(float(i))
    assert len(core._receivers) < 5


# Places for uploads and the line for them: bounded, and nobody gets more than others who wait.


def test_a_free_place_goes_to_whoever_has_fewest_uploads() -> None:
    places = UploadSlots(UploadLimits(num_places=3, num_places_per_peer=3))
    greedy = [places.join("greedy", is_guest=False) for _ in range(5)]
    modest = places.join("modest", is_guest=False)
    assert [places.num_before(upload) for upload in (*greedy, modest) if upload] == [0, 0, 0, 1, 2, 3]
    assert greedy[0] is not None
    assert modest is not None
    places.leave(greedy[0])
    assert places.num_before(modest) == 0


def test_members_go_before_guests() -> None:
    places = UploadSlots(UploadLimits(num_places=1))
    first = places.join("a", is_guest=False)
    guest, member = places.join("x", is_guest=True), places.join("b", is_guest=False)
    assert first is not None
    assert guest is not None
    assert member is not None
    places.leave(first)
    assert (places.num_before(member), places.num_before(guest)) == (0, 1)
    places.leave(member)
    assert places.num_before(guest) == 0


BOUNDS = UploadLimits(
    num_places=4, num_places_per_peer=2, num_places_for_guests=2, max_waiting=6, max_waiting_per_peer=2
)


@given(st.lists(st.tuples(st.integers(0, 9), st.booleans()), max_size=60))
def test_whoever_comes_and_goes_the_bounds_hold_and_no_place_stays_free(steps: list[tuple[int, bool]]) -> None:
    """Peers 0 to 3 are guests."""
    places = UploadSlots(BOUNDS)
    known = []
    for who, comes in steps:
        if comes and (upload := places.join(who, is_guest=who < 4)) is not None:
            known.append(upload)
        elif not comes and known:
            places.leave(known.pop(who % len(known)))
        going = [upload for upload in known if not places.num_before(upload)]
        waiting = sorted((upload for upload in known if places.num_before(upload)), key=places.num_before)
        assert len(going) == places.num_active <= BOUNDS.num_places
        assert [places.num_before(upload) for upload in waiting] == list(range(1, len(waiting) + 1))
        assert len(waiting) <= BOUNDS.max_waiting
        assert sum(upload.is_guest for upload in going) <= BOUNDS.num_places_for_guests
        assert sum(upload.is_guest for upload in waiting) <= BOUNDS.max_waiting // 2
        for upload in known:
            num_own = sum(other.peer == upload.peer for other in going)
            assert num_own <= BOUNDS.num_places_per_peer
            assert sum(other.peer == upload.peer for other in waiting) <= BOUNDS.max_waiting_per_peer
            if upload in waiting and not upload.is_guest and len(going) < BOUNDS.num_places:
                assert num_own == BOUNDS.num_places_per_peer
