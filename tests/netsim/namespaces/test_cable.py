"""A direction of a cable, without a clock: what it does to frames."""

import random

from hypothesis import given
from hypothesis import strategies as st

from netsim.namespaces.cables import MAX_HELD, QUEUE_S, LinkDirection, LinkQuality


def direction(**qualities: float) -> LinkDirection:
    return LinkDirection(LinkQuality(**qualities), random.Random(1))


@given(
    gaps_s=st.lists(st.floats(0.0, 0.05), max_size=50),
    delay_s=st.floats(0.0, 0.2),
    jitter_s=st.floats(0.0, 0.1),
    rate_bytes_s=st.sampled_from([0.0, 1e4, 1e6]),
)
def test_frames_come_out_in_order_and_none_early(
    gaps_s: list[float], delay_s: float, jitter_s: float, rate_bytes_s: float
) -> None:
    way = direction(delay_s=delay_s, jitter_s=jitter_s, rate_bytes_s=rate_bytes_s)
    now, sent = 0.0, {}
    for number, gap_s in enumerate(gaps_s):
        now += gap_s
        sent[str(number).encode()] = now
        way.send(str(number).encode(), now)
    came = []
    while (at := way.next_arrival()) is not None:
        assert way.arrived(at - 1e-9) == []
        for frame in way.arrived(at):
            assert at >= sent[frame] + max(0.0, delay_s - jitter_s)
            came.append(frame)
    assert came == [frame for frame in sent if frame in came]
    assert len(came) + way.num_dropped == len(sent)


def test_rate_is_kept_and_its_queue_is_bounded() -> None:
    way = direction(rate_bytes_s=100_000)
    for _ in range(1000):
        way.send(b"x" * 1000, 0.0)
    num_queued = len(way.held)
    assert num_queued + way.num_dropped == 1000
    assert num_queued == int(QUEUE_S * 100) + 1
    assert len(way.arrived(0.05)) == 5, "100 frames of 1000 bytes a second"


def test_as_many_are_lost_as_asked_for_and_the_same_ones_with_the_same_seed() -> None:
    def lost(seed: int) -> list[int]:
        way = LinkDirection(LinkQuality(loss=0.1), random.Random(seed))
        came = []
        for number in range(5000):
            way.send(number.to_bytes(2, "big"), 0.0)
            came += [int.from_bytes(frame, "big") for frame in way.arrived(0.0)]
        return sorted(set(range(5000)) - set(came))

    assert lost(1) == lost(1) != lost(2)
    assert 400 < len(lost(1)) < 600


def test_what_is_on_its_way_is_bounded() -> None:
    way = direction(delay_s=1.0)
    for _ in range(MAX_HELD + 10):
        way.send(b"x", 0.0)
    assert (len(way.held), way.num_dropped) == (MAX_HELD, 10)
