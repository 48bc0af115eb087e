"""Offers `method.pieces` when a device stands still for transfers much of its time."""

from collections import deque

from msgspec.structs import replace

from aggregation.features import Features
from peer.advice import change_setting
from peer.config.components import has_flower_app
from peer.config.features import features_of
from peer.config.swarm_file import SwarmFile
from peer.core.rounds.round_time import RoundTime
from peer.status.notices import Notices

TOPIC = "slow transfers"
NUM_ROUNDS = 3  # one round alone may have the squares, or a whole model
MIN_SHARE = 1 / 3
MIN_TRANSFER_S = 3.0  # in a round; a shorter one is mostly latency, which each piece would have again


class TransferNotice:
    """Judges by the last rounds that it has seen."""

    def __init__(self, notices: Notices) -> None:
        self._notices = notices
        self._times: deque[RoundTime] = deque(maxlen=NUM_ROUNDS)

    def note(self, time: RoundTime | None, swarm: SwarmFile, features: Features) -> None:
        """`time` is that of the newest round, and `features` are those in effect."""
        if time is not None and time not in self._times:
            self._times.append(time)
        if len(self._times) == NUM_ROUNDS and all(map(_is_slow, self._times)) and _may_have_pieces(swarm, features):
            says = "This device waits for transfers over a third of its time."
            remedy = (
                f"With {change_setting('method.pieces', 'true')}, devices train during the exchange."
                " That can cost several points of accuracy if the sites have unlike data."
            )
            self._notices.say(TOPIC, says, remedy)
        else:
            self._notices.end(TOPIC)


def _is_slow(time: RoundTime) -> bool:
    whole_s = time.training_s + time.waiting_s + time.transfer_s + time.mixing_s + time.saving_s
    return time.transfer_s > max(MIN_SHARE * whole_s, MIN_TRANSFER_S)


def _may_have_pieces(swarm: SwarmFile, features: Features) -> bool:
    if swarm.method.pieces or not features.changes or has_flower_app(swarm):
        return False
    return bool(features_of(replace(swarm, method=replace(swarm.method, pieces=True))).pieces)
