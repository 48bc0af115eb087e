"""Racing a peer's addresses, and the table of bans."""

import pytest
import trio

from peer.net.dialing import ANSWERED_S, HEAD_START_S, MAX_ENTRIES, STAGGER_S, TCP_HEAD_START_S, Bans, DialRace

DIRECT = [f"/ip4/10.0.0.{i}/tcp/1" for i in range(4)]
QUIC = "/ip4/10.0.0.9/udp/1/quic-v1"
CIRCUIT = "/ip4/192.0.2.1/tcp/1/p2p/relay/p2p-circuit/p2p/peer"


class Dials:
    """`takes[address] = (seconds, succeeds)`; remembers when each attempt began and which were cancelled."""

    def __init__(self, **takes):
        self.takes = takes
        self.began: dict[str, float] = {}
        self.cancelled: list[str] = []

    async def __call__(self, address: str) -> bool:
        self.began[address] = trio.current_time()
        seconds, succeeds = self.takes[address]
        try:
            await trio.sleep(seconds)
        except trio.Cancelled:
            self.cancelled.append(address)
            raise
        return succeeds


async def race(takes: dict, addresses: list, limit: int = 64, answers_at_s: float = float("inf")):
    """Returns whether it was won, how long it took, and the dials with times since its beginning."""
    dials = Dials()
    dials.takes = takes
    start = trio.current_time()
    has_answered = lambda: trio.current_time() >= start + answers_at_s  # noqa: E731
    is_won = await DialRace(dials, trio.CapacityLimiter(limit), has_answered).run(addresses)
    dials.began = {address: round(at - start, 6) for address, at in dials.began.items()}
    return is_won, round(trio.current_time() - start, 6), dials


async def test_the_first_address_that_answers_wins_and_no_other_is_tried(autojump_clock):
    is_won, took_s, dials = await race({DIRECT[0]: (0.1, True)}, [DIRECT[0], DIRECT[1], CIRCUIT])
    assert (is_won, took_s) == (True, 0.1)
    assert list(dials.began) == [DIRECT[0]]


async def test_a_silent_address_holds_up_nobody(autojump_clock):
    is_won, took_s, dials = await race({DIRECT[0]: (10, False), DIRECT[1]: (0.1, True)}, DIRECT[:2])
    assert (is_won, took_s) == (True, STAGGER_S + 0.1)
    assert dials.cancelled == [DIRECT[0]]


async def test_a_refused_address_is_followed_at_once(autojump_clock):
    takes = {DIRECT[0]: (0.01, False), DIRECT[1]: (0.01, False), DIRECT[2]: (0.01, True)}
    is_won, took_s, _ = await race(takes, DIRECT[:3])
    assert (is_won, took_s) == (True, 0.03)


async def test_quic_waits_for_tcp_which_is_faster_for_models(autojump_clock):
    takes = {QUIC: (0.2, True), DIRECT[0]: (0.5, True)}
    is_won, took_s, dials = await race(takes, [QUIC, DIRECT[0]])
    assert (is_won, took_s) == (True, 0.5)
    assert dials.began == {DIRECT[0]: 0}


async def test_quic_comes_when_tcp_fails_or_says_nothing(autojump_clock):
    is_won, took_s, _ = await race({DIRECT[0]: (0.01, False), QUIC: (0.2, True)}, [DIRECT[0], QUIC])
    assert (is_won, took_s) == (True, 0.21)
    is_won, took_s, dials = await race({DIRECT[0]: (10, False), QUIC: (0.2, True)}, [DIRECT[0], QUIC])
    assert (is_won, took_s) == (True, TCP_HEAD_START_S + 0.2)
    assert dials.cancelled == [DIRECT[0]]


async def test_who_has_answered_gets_time_to_shake_hands(autojump_clock):
    """A device that is busy, as all are that start together, would only be busier with a second connection."""
    takes = {DIRECT[0]: (4, True), DIRECT[1]: (4, True), QUIC: (4, True), CIRCUIT: (4, True)}
    is_won, took_s, dials = await race(takes, [*DIRECT[:2], QUIC, CIRCUIT], answers_at_s=0.1)
    assert (is_won, took_s) == (True, 4)
    assert list(dials.began) == [DIRECT[0]]


async def test_who_answers_and_then_says_nothing_holds_up_the_others_for_a_while_only(autojump_clock):
    takes = {DIRECT[0]: (60, False), QUIC: (0.1, True)}
    is_won, took_s, _ = await race(takes, [DIRECT[0], QUIC], answers_at_s=0.1)
    assert (is_won, took_s) == (True, TCP_HEAD_START_S + ANSWERED_S + 0.1)


async def test_circuits_come_after_a_head_start(autojump_clock):
    takes = {**dict.fromkeys(DIRECT, (10, False)), CIRCUIT: (0.1, True)}
    is_won, took_s, dials = await race(takes, [CIRCUIT, *DIRECT])
    assert (is_won, took_s) == (True, HEAD_START_S + 0.1)
    assert dials.began == {DIRECT[0]: 0, DIRECT[1]: 0.25, DIRECT[2]: 0.5, CIRCUIT: 0.5}
    assert sorted(dials.cancelled) == DIRECT[:3]


async def test_circuits_come_at_once_when_nothing_else_is_left(autojump_clock):
    is_won, took_s, _ = await race({DIRECT[0]: (0.01, False), CIRCUIT: (0.1, True)}, [DIRECT[0], CIRCUIT])
    assert (is_won, took_s) == (True, 0.11)
    is_won, took_s, _ = await race({CIRCUIT: (0.1, True)}, [CIRCUIT])
    assert (is_won, took_s) == (True, 0.1)


async def test_a_direct_address_that_answers_late_still_wins_over_a_dead_relay(autojump_clock):
    takes = {DIRECT[0]: (3, True), CIRCUIT: (0.1, False)}
    is_won, took_s, _ = await race(takes, [DIRECT[0], CIRCUIT])
    assert (is_won, took_s) == (True, 3)


@pytest.mark.parametrize("addresses", [[], DIRECT[:1], [*DIRECT, CIRCUIT]])
async def test_nobody_answers(autojump_clock, addresses):
    is_won, _, dials = await race(dict.fromkeys(addresses, (1, False)), addresses)
    assert not is_won
    assert set(dials.began) == set(addresses)


async def test_attempts_are_bounded_over_all_peers(autojump_clock):
    limiter = trio.CapacityLimiter(3)
    now = most = 0

    async def attempt(address):
        nonlocal now, most
        now += 1
        most = max(most, now)
        await trio.sleep(5)
        now -= 1
        return False

    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(DialRace(attempt, limiter).run, DIRECT)
    assert (now, most) == (0, 3)


def test_bans_end_and_do_not_get_shorter():
    bans = Bans()
    bans.add("p", 10.0)
    bans.add("p", 5.0)
    assert bans.until("p", 9.0) == 10.0
    assert bans.until("p", 10.0) is None
    assert bans.until("q", 0.0) is None


def test_bans_are_bounded():
    bans = Bans()
    for i in range(MAX_ENTRIES + 1):
        bans.add(f"p{i}", 10.0)
    assert bans.until("p0", 0.0) is None
    assert bans.until("p1", 0.0) == 10.0
