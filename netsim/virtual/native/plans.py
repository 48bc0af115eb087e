"""The C library, and the plans that it exchanges with Python."""

import ctypes
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from netsim.virtual.model_interface import ReceivedSlot, RoundModels, Version
from peer.system.native import Library

LIBRARY = Library("native", Path(__file__).parent)

Plan = npt.NDArray[np.int32]
LONG = 1 << 18  # a plan is run when it has this many numbers
TRAIN, MIX, PUBLISH, DROP, STEPS, GIVE, ABSORB, REFUND = range(8)
KIND_BITS = 3
SLOT_SIZE = 9


def library() -> ctypes.CDLL | None:
    """Return the library, or None if it is not available (see `why_none`)."""
    return LIBRARY.loaded()


def why_none() -> str:
    """Return why the library is not available, or "" if it is."""
    return LIBRARY.why_none()


def train(peer: int, round: int, row: int, steps: int) -> tuple[int, ...]:
    """Return the entry of `steps` local steps."""
    return _head(TRAIN, 5), peer, round, row, steps


def mix(
    peer: int,
    round: int,
    row: int,
    into: int,
    degree: int,
    received: list[tuple[int, ReceivedSlot]],
    *,
    last: bool,
    catching_up: bool,
) -> list[int]:
    """Return the entry of a mix. `received` has the row and the header of each snapshot."""
    size = 9 + SLOT_SIZE * len(received)
    entry = [_head(MIX, size), peer, round, last, catching_up, degree, row, into, len(received)]
    for its_row, slot in received:
        entry += its_row, 0, slot.author, slot.age_rounds, slot.steps, slot.degree, slot.samples, 0, 0
    return entry


def publish(peer: int, round: int, row: int) -> tuple[int, ...]:
    """Return the entry of sending the model in `row`."""
    return _head(PUBLISH, 5), peer, round, 0, row


def event(kind: int, peer: int, round: int, rest: Sequence[int]) -> tuple[int, ...]:
    """Return an entry of `pushes`. `rest` is the number of local steps, or the rows of shares."""
    return _head(kind, 3 + len(rest)), peer, round, *rest


def _head(kind: int, size: int) -> int:
    return size << KIND_BITS | kind


def kind_of(head: int) -> int:
    """Return the kind of the entry that begins with this number."""
    return head % (1 << KIND_BITS)


def _entries(plan: Plan) -> Iterator[tuple[int, list[int]]]:
    numbers, at = plan.tolist(), 0
    while at < len(numbers):
        size = numbers[at] >> KIND_BITS
        yield kind_of(numbers[at]), numbers[at + 1 : at + size]
        at += size


@runtime_checkable
class PlanRunner(Protocol):
    """A `RoundModels` that runs plans directly. The exchange assigns the rows."""

    def take_rows(self, rows: list[int], num_rows: int, num_held: int) -> None:
        """Note that peer i's model is in row `rows[i]` after the next plan. `num_held` of `num_rows` are in use."""

    def play(self, numbers: Plan, last_round: int, most_slots: int) -> None:
        """Run a plan whose rounds go up to `last_round`, and whose mixes have at most `most_slots` snapshots."""


class Replay:
    """Runs plans of `rounds` on any `RoundModels`, with the calls that the shells would make."""

    def __init__(self, learning: RoundModels) -> None:
        self._learning = learning
        self._versions: dict[int, Version] = {}  # by the number of a snapshot in plans

    def play(self, plan: Plan) -> None:
        learning, versions = self._learning, self._versions
        for kind, entry in _entries(plan):
            if kind == TRAIN:
                learning.train(entry[0], entry[1])
            elif kind == PUBLISH:
                versions[entry[2]] = learning.publish(entry[0], entry[1])
            elif kind == DROP:
                learning.release(versions.pop(entry[0]))
            else:
                peer, round, last, catching_up, degree, _, _, num = entry[:8]
                received = []
                for at in range(8, 8 + SLOT_SIZE * num, SLOT_SIZE):
                    _, snapshot, author, age, steps, its_degree, samples, high, low = entry[at : at + SLOT_SIZE]
                    seq = (high << 32) + (low & 0xFFFFFFFF)
                    received.append(ReceivedSlot(author, versions[snapshot], age, steps, its_degree, samples, seq))
                learning.mix(peer, round, degree, received, last=bool(last), catching_up=bool(catching_up))
