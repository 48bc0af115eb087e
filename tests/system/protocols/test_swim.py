"""What the papers promise, each by its section, of hundreds of members in virtual time.

SWIM: [Das, Gupta, Motivala 2002, SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol].
Lifeguard: [Dadgar, Phillips, Currey 2018, Lifeguard: Local Health Awareness for More Accurate Failure Detection].
"""

import math
from collections import defaultdict
from itertools import pairwise

import pytest

from peer.core.membership.swim import LocalHealth, Ping
from peer.core.messages import Records
from tests.core.membership.liveness import Liveness
from topology.families import registry as families

PERIOD_S = 1.0
PACE = {"probe_interval_s": PERIOD_S, "probe_timeout_s": 0.3}
LONG_S = 1e6


def complete(count: int) -> list[list[int]]:
    """Everybody has a link to everybody: what the papers assume."""
    return [[other for other in range(count) if other != one] for one in range(count)]


def sparse(count: int, degree: int = 8) -> list[list[int]]:
    """The links of a swarm: a random regular graph."""
    names = [f"{one:08}" for one in range(count)]
    graph = families.build("regular", {"degree": degree}).build(names, 1)  # type: ignore[arg-type]
    return [[int(other) for other in graph.neighbours(name)] for name in names]  # type: ignore[arg-type]


def total(swarm: Liveness, counter: str) -> int:
    return sum(core.counters[counter] for core in swarm.cores)


def test_load_of_a_member_does_not_depend_on_the_size_of_the_swarm() -> None:
    """SWIM, section 3.2: "a constant expected message load per group member"."""
    loads = []
    for count in (32, 160):
        swarm = Liveness(sparse(count), sync_s=LONG_S, **PACE)
        swarm.run(5)
        before = sum(swarm.sent.values())
        swarm.run(25)
        loads.append((sum(swarm.sent.values()) - before) / count / 20)
    assert loads == pytest.approx([2.0, 2.0], rel=0.02), "a ping and an answer in each period"


def test_first_detection_takes_less_than_two_periods_on_average() -> None:
    """SWIM, section 3.1: e / (e − 1) periods until some member pings the one that has failed."""
    swarm = Liveness(complete(40), sync_s=LONG_S, suspicion_mult=LONG_S, **PACE)
    waits = []
    for victim in range(20):
        swarm.run(swarm.queue.now + 1)
        since, first = swarm.queue.now, []

        def look(_sender, receiver, message, victim=victim, first=first) -> None:
            if receiver == victim and isinstance(message, Ping):
                first.append(swarm.queue.now)

        swarm.on_message = look
        swarm.cut_power(victim)
        while not first:
            assert swarm.queue.now < since + 10
            swarm.run(swarm.queue.now + PERIOD_S)
        waits.append((first[0] - since) / PERIOD_S)
    assert sum(waits) / len(waits) < math.e / (math.e - 1)


def test_nobody_goes_without_a_ping_for_longer_than_two_passes() -> None:
    """SWIM, section 4.3: round-robin over a shuffled list bounds detection by any member to 2n − 1 periods."""
    count = 8
    swarm = Liveness(complete(count), sync_s=LONG_S, **PACE)
    pinged = defaultdict(list)
    swarm.on_message = lambda one, other, message: (
        pinged[one, other].append(swarm.queue.now) if isinstance(message, Ping) else None
    )
    swarm.run(40 * count)
    assert len(pinged) == count * (count - 1)
    gaps = [later - earlier for times in pinged.values() for earlier, later in pairwise(times)]
    assert max(gaps) <= (2 * (count - 1) - 1) * PERIOD_S + 0.01


def test_news_reach_everybody_after_a_number_of_hops_that_grows_like_the_logarithm() -> None:
    """SWIM, section 4.1: infection-style dissemination takes O(log n)."""
    hops = {}
    for count in (32, 256):
        swarm = Liveness(sparse(count), sync_s=LONG_S, latency_s=0.01, **PACE)
        swarm.run(5)
        heard: dict[int, float] = {}

        def look(_sender, receiver, message, heard=heard, swarm=swarm) -> None:
            if isinstance(message, Records):
                heard.setdefault(receiver, swarm.queue.now + 0.01 - 5)

        swarm.on_message = look
        swarm.cores[0].update_own(relays=True)
        swarm._flush(0)
        swarm.run(8)
        assert len(heard) >= count - 1
        hops[count] = max(heard.values()) / 0.01
    assert all(taken <= math.log2(count) for count, taken in hops.items())
    assert hops[256] - hops[32] <= 2


def test_indirect_pings_save_live_members_from_suspicion() -> None:
    """SWIM, section 3.1: k members asked to ping too make up for messages that got lost."""
    suspected = {}
    for helpers in (0, 3):
        swarm = Liveness(sparse(24, 4), loss=0.15, indirect_probes=helpers, **PACE)
        swarm.run(40)
        suspected[helpers] = total(swarm, "suspicions_refuted")
    assert suspected[0] > 30
    assert suspected[3] < suspected[0] / 5


def test_suspicion_saves_live_members_from_being_taken_for_dead() -> None:
    """SWIM, section 4.2: who is suspected can refute."""
    swarm = Liveness(sparse(24, 4), loss=0.15, indirect_probes=0, **PACE)
    swarm.run(40)
    assert total(swarm, "suspicions_refuted") > 30
    assert not swarm.false_deaths
    hasty = Liveness(sparse(24, 4), loss=0.15, indirect_probes=0, suspicion_mult=0.02, **PACE)
    hasty.run(20)
    assert len(hasty.false_deaths) > 30, "without time to refute"


SLOW, WELL = range(4), range(4, 32)
BUSY_S = 50


def with_busy_members(**knobs: float) -> Liveness:
    """Return a swarm in which some read nothing for 4 s out of 5, as on devices that have too much to do."""
    swarm = Liveness(sparse(32), **PACE, **knobs)
    for at in range(5, BUSY_S, 5):
        for one in SLOW:
            swarm.queue.at(at + one / 10, swarm.occupy, one, 4.0)
    return swarm


def test_members_that_hear_badly_suspect_fewer_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lifeguard, section IV-A: a slow member knows that it is slow."""
    accused = {}
    for is_aware in (False, True):
        if not is_aware:
            monkeypatch.setattr(LocalHealth, "add", lambda self, evidence: None)
        swarm = with_busy_members()
        swarm.run(BUSY_S)
        monkeypatch.undo()
        accused[is_aware] = sum(swarm.cores[one].counters["suspicions_refuted"] for one in WELL)
    assert accused[False] > 20
    assert accused[True] < accused[False] / 2


def test_suspicions_that_nobody_confirms_leave_more_time() -> None:
    """Lifeguard, section IV-B: slow members bury fewer that are well, and the dead are found as fast as ever."""
    buried, took_s = {}, {}
    for most in (1.0, 6.0):
        swarm = with_busy_members(suspicion_mult=0.5, suspicion_max_mult=most)
        swarm.run(BUSY_S)
        buried[most] = sum(who in SLOW and whom in WELL for who, whom in swarm.false_deaths)
        swarm.kill(20)
        swarm.run(BUSY_S + 10)
        took_s[most] = max(after for who, after in swarm.detected_s(20, BUSY_S).items() if who in WELL)
    assert buried[1.0] > 5
    assert buried[6.0] == 0
    assert took_s[6.0] <= 1.1 * took_s[1.0]
