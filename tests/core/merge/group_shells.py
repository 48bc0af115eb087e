"""Members of a group with a disk and a store of vectors, over the lossy world of the other cores."""

from collections.abc import Iterable
from fractions import Fraction

from peer.core.merge.group import FetchParts, FreezePart, GroupConfig, GroupCore, GroupDecided, GroupMisbehaved
from peer.core.merge.journal import GroupJournal
from peer.core.merge.messages import MergePart
from peer.core.messages import Message, PeerId
from peer.core.timers import Backoff
from tests.core.lossy_world import LossyWorld, Shell

CONFIG = GroupConfig(least_share=0.5, patience_s=5.0, transfer_s=20.0, repeat_s=1.0, retry=Backoff(2.0, 16.0))


class Grave:
    """The core of who is gone for good."""

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        """Hear nothing."""

    def messages_to_send(self, now: float) -> list[tuple[PeerId, Message]]:
        """Say nothing."""
        return []

    def get_timer(self) -> float | None:
        """Want nothing."""

    def next_event(self) -> None:
        """Ask for nothing."""


class GroupShell(Shell):
    """Holds one number; vectors are numbers and named by what they are."""

    is_dead = False

    def __init__(self, world: LossyWorld, name: str, value: int, config: GroupConfig = CONFIG) -> None:
        self.world = world
        self.name = PeerId(name)
        self.config = config
        self.disk: tuple[GroupJournal | None, Fraction, frozenset[bytes], tuple[tuple[int, tuple[MergePart, ...]], ...]]
        self.disk = (None, Fraction(value), frozenset(), ())
        self.misbehaved: list[GroupMisbehaved] = []
        self.start()

    def start(self) -> None:
        if self.is_dead:
            return
        journal, self.value, self.held, self.settled = self.disk
        self.core = GroupCore(self.config, self.name, rng=self.world.rng, now=self.world.now, journal=journal)

    def save(self) -> None:
        if not self.is_dead:
            self.disk = (self.core.journal(), self.value, self.held, self.settled)

    def die(self) -> None:
        self.is_dead, self.core = True, Grave()

    def act(self) -> None:
        while (event := self.core.next_event()) is not None:
            match event:
                case FreezePart():
                    self.held |= {str(self.value).encode()}
                    self.core.frozen(str(self.value).encode(), self.world.now)
                case FetchParts(ballot=ballot, parts=parts):
                    self.core.fetched(ballot, self.fetch(parts), self.world.now)
                case GroupDecided(epoch=epoch, parts=parts):
                    assert not self.fetch(parts), "what was settled cannot be had"
                    self.settled += ((epoch, parts),)
                    self.value = sum((Fraction(part.vectors.decode()) for part in parts), Fraction(0)) / len(parts)
                case GroupMisbehaved():
                    self.misbehaved.append(event)

    def fetch(self, parts: Iterable[MergePart]) -> list[PeerId]:
        """Get what anybody who lives has; return whose parts nobody has."""
        there = {name for shell in self.world.shells.values() if not shell.is_dead for name in shell.held}
        self.held |= {part.vectors for part in parts} & there
        return [part.peer for part in parts if part.vectors not in self.held]
