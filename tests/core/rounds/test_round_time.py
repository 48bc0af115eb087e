"""A round's time is split into training, waiting and transfer."""

from peer.core.rounds.round_time import RoundTime
from peer.core.rounds.snapshots import MixSlot, RoundReady


def ready(*, met_quorum=True, **ages_s):
    slots = tuple(MixSlot(peer, None, 0, age_s) for peer, age_s in ages_s.items())
    return RoundReady(0, 1, slots, 2, met_quorum)


def test_the_time_before_the_last_offer_is_a_wait_for_its_author():
    time = RoundTime(3.0).with_gathering(ready(early=20.0, late=1.0), 9.0).with_gathering(ready(other=2.0), 3.0)
    assert time == RoundTime(training_s=3.0, waiting_s=9.0, transfer_s=3.0, waited_for="late", longest_wait_s=8.0)


def test_the_last_device_waits_for_no_member():
    assert RoundTime().with_gathering(ready(early=20.0), 2.0) == RoundTime(transfer_s=2.0)


def test_a_missed_quorum_blames_no_member_that_has_delivered():
    time = RoundTime().with_gathering(ready(met_quorum=False, early=9.0), 10.0)
    assert time == RoundTime(waiting_s=10.0, longest_wait_s=10.0)
