"""The interface that all cores share: messages and time go in, messages and events come out."""

from collections import Counter, deque
from collections.abc import Sequence
from typing import Any, Protocol, runtime_checkable

import msgspec

from peer.core.messages import Message, PeerId


class Core(Protocol):
    """A protocol's state machine. It does no I/O, so the daemon and the simulator run the same code.

    The caller, or *shell*, passes in messages and timer expiries. After each call it sends `messages_to_send`, handles
    the events, and sets its timer to `get_timer`. `now` is in seconds of any monotonic clock.
    """

    @property
    def counters(self) -> Counter[str]:
        """Counts of events by name, for status and metrics."""

    def receive_message(self, message: Any, sender: PeerId, now: float) -> None:
        """Handle a message from an authenticated sender."""

    def messages_to_send(self, now: float) -> Sequence[tuple[PeerId, Message]]:
        """Remove and return the outgoing messages with their receivers."""

    def get_timer(self) -> float | None:
        """Return when to call `handle_timer`, or None if nothing is scheduled."""

    def handle_timer(self, now: float) -> None:
        """Run everything that is due."""

    def next_event(self) -> object | None:
        """Remove and return the oldest event, or None."""


class QueuedCore[E]:
    """The output side of `Core`: counters, outgoing messages, and events of type `E`."""

    def __init__(self) -> None:
        self.counters: Counter[str] = Counter()
        self._queue: list[tuple[PeerId, Message]] = []
        self._events: deque[E] = deque()

    def messages_to_send(self, now: float) -> list[tuple[PeerId, Message]]:  # noqa: ARG002  the `Core` interface
        messages = self._queue.copy()
        self._queue.clear()  # in place, because helpers of a core may share the list
        return messages

    def next_event(self) -> E | None:
        return self._events.popleft() if self._events else None


@runtime_checkable
class Linked(Protocol):
    """A core that needs to know which peers are linked."""

    def link_up(self, peer: PeerId, now: float) -> None:
        """Record that a link to `peer` is open."""

    def link_down(self, peer: PeerId, now: float) -> None:
        """Record that the link to `peer` is closed."""


class Misbehaved(msgspec.Struct, frozen=True):
    """Event: a peer broke the protocol in a way that loss, duplicates and reordering cannot explain."""

    peer: PeerId
    kind: str
