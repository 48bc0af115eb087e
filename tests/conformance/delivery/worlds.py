"""A small world for each kind of delivery: cores of the daemon, with the least shell around them that can be wrong.

A world has messages in flight, which a test may deliver, repeat, reorder and drop. `stir` has peers do what the kind is
for, `check` holds at every moment, `settle` lets everything through and then holds what was promised.
"""

import dataclasses
import random
from abc import ABC, abstractmethod
from typing import Any

from peer.core.messages import Message, PeerId
from tests.core.harness import Net
from tests.core.lossy_world import LossyWorld
from tests.core.merge.group_shells import CONFIG as GROUP_CONFIG
from tests.core.merge.group_shells import GroupShell
from tests.core.pairs.test_pairing_properties import CONFIG, PairShell, delta
from tests.core.rounds.test_stream_properties import ONE, Receiver, Sender
from tests.core.test_mass_properties import MassShell

NAMES = "abcd"
ANY_MAJORITY = dataclasses.replace(GROUP_CONFIG, least_share=0.0)


class World(ABC):
    """What a chaotic network is let loose on."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)

    @property
    @abstractmethod
    def flying(self) -> list[tuple[PeerId, PeerId, Message]]:
        """Messages that were sent and neither delivered nor lost."""

    @abstractmethod
    def stir(self) -> None:
        """Have somebody do something."""

    @abstractmethod
    def deliver(self, place: int, *, keep: bool = False) -> None:
        """Deliver a message; `keep` leaves a copy in flight."""

    @abstractmethod
    def wait(self, seconds: float) -> None:
        """Let time pass."""

    @abstractmethod
    def crash(self) -> None:
        """Kill somebody, who comes back with what was on its disk."""

    @abstractmethod
    def check(self) -> None:
        """Assert what holds whatever happens."""

    @abstractmethod
    def settle(self) -> None:
        """Assert what holds once messages come through again: in flight is nothing more."""


class Latest(World):
    """Rounds: newer snapshots replace older ones; loss, repetition and reordering are harmless."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.net = Net(NAMES, deadline_s=8.0, request_timeout_s=5.0)

    @property
    def flying(self) -> list[tuple[PeerId, PeerId, Message]]:
        return self.net.flying

    def stir(self) -> None:
        self.net[self.rng.choice(NAMES)].train(self.net.now)
        self.net.collect()

    def deliver(self, place: int, *, keep: bool = False) -> None:
        self.net.deliver(place, keep=keep)

    def wait(self, seconds: float) -> None:
        self.net.advance(seconds)

    def crash(self) -> None:
        """The link breaks, which is what others see of it."""
        one, other = self.rng.sample(NAMES, 2)
        self.net.cut(one, other)
        self.net.mend(one, other)
        self.net.collect()

    def check(self) -> None:
        for peer in self.net.peers.values():
            assert not peer.misbehaved
            for author in NAMES:
                seqs = [seq for name, seq in peer.admitted if name == author]
                assert seqs == sorted(set(seqs)), "each at most once, and never an older one after a newer one"

    def settle(self) -> None:
        for _ in range(6):
            self.net.run()
            self.net.advance(40.0)
            self.net.train_all()
        self.net.run()
        for peer in self.net.peers.values():
            for other in peer.core.neighbours:
                newest = peer.core.newest_of(other)
                assert newest is not None
                assert newest.manifest.seq == self.net[other].seq


class Stream(World):
    """Public copies: ordered differences on a copy at each receiver; what is used is the sender's to the bit."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.sender = Sender()
        self.receivers = {PeerId(name): Receiver() for name in "bcd"}
        self._flying: list[tuple[PeerId, PeerId, Message]] = []

    @property
    def flying(self) -> list[tuple[PeerId, PeerId, Message]]:
        return self._flying

    def stir(self) -> None:
        one, two, three = (self.rng.randint(-2, 2) for _ in range(3))
        moved = self.sender.move((one, two, three))
        self._flying += [(PeerId("a"), to, moved) for to in self.receivers]
        if self.rng.random() < 0.3:
            self.sender.checkpoints.append(self.sender.copy)

    def deliver(self, place: int, *, keep: bool = False) -> None:
        _, to, moved = self._flying[place] if keep else self._flying.pop(place)
        receiver: Any = self.receivers[to]
        receiver.hear(moved, ONE)
        if self.rng.random() < 0.5:
            self._fetch(receiver)

    def _fetch(self, receiver: Receiver) -> None:
        receiver.want(ONE)
        if self.rng.random() < 0.2:
            receiver.core.failed(ONE)
        else:
            receiver.arrive(ONE, self.sender.objects)  # asserts that what is held is the sender's

    def wait(self, seconds: float) -> None:
        """Nothing here depends on time."""

    def crash(self) -> None:
        if self.rng.random() < 0.5:
            self.sender.restart(self.rng.randrange(3))
        else:
            self.rng.choice(list(self.receivers.values())).restart()

    def check(self) -> None:
        for receiver in self.receivers.values():
            assert self.sender.states[receiver.core.held(ONE)] == (receiver.copy or (0, 0, 0))

    def settle(self) -> None:
        self.stir()
        while self._flying:
            self.deliver(0)
        for receiver in self.receivers.values():
            while receiver.copy != self.sender.copy:
                self._fetch(receiver)


class Lossy(World):
    """A world of shells with a disk."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.world = LossyWorld(seed)

    @property
    def shells(self) -> list[Any]:
        return list(self.world.shells.values())

    @property
    def flying(self) -> list[tuple[PeerId, PeerId, Message]]:
        return self.world.flying

    def deliver(self, place: int, *, keep: bool = False) -> None:
        self.world.deliver(place, keep=keep, crash=self.rng.random() < 0.1)

    def wait(self, seconds: float) -> None:
        self.world.wait(seconds)

    def crash(self) -> None:
        self.rng.choice(self.shells).handle(lambda: None, crash=True)

    def check(self) -> None:
        assert not any(shell.misbehaved for shell in self.shells)


class Pair(Lossy):
    """Exchanges of two: both apply what it does to them, or none; so the sum is kept."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        for place, name in enumerate(NAMES):
            self.world.shells[PeerId(name)] = PairShell(self.world, name, 8**place, CONFIG)
        self.total = sum(shell.value for shell in self.shells)

    def stir(self) -> None:
        one, other = self.rng.sample(self.shells, 2)
        one.handle(lambda: one.core.propose(other.name, self.world.now))

    def check(self) -> None:
        super().check()
        pending = sum(
            delta(one.own, one.theirs)
            for shell in self.shells
            for one in shell.core.journal().prepared
            if any(key == (one.initiator, one.nonce) for key in self.world.shells[one.initiator].applied)
        )
        assert sum(shell.value for shell in self.shells) + pending == self.total

    def settle(self) -> None:
        self.world.calm()
        applied = [key for shell in self.shells for key in shell.applied]
        assert applied
        assert all(applied.count(key) == 2 for key in applied)
        assert sum(shell.value for shell in self.shells) == self.total


class Mass(Lossy):
    """Shares given away: each arrives once, or comes back."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        for place, name in enumerate(NAMES):
            self.world.shells[PeerId(name)] = MassShell(self.world, name, 100**place)
        self.total = sum(shell.amount for shell in self.shells)

    def stir(self) -> None:
        one, other = self.rng.sample(self.shells, 2)
        one.handle(lambda: one.give(other.name, self.rng.randint(1, 9)))

    def check(self) -> None:
        super().check()
        taken = [(sender, shell.name, number) for shell in self.shells for sender, number in shell.taken]
        refunded = [(shell.name, to, number) for shell in self.shells for to, number in shell.refunded]
        assert len({*taken, *refunded}) == len(taken) + len(refunded)

    def settle(self) -> None:
        self.world.calm()
        assert any(shell.taken for shell in self.shells)
        assert sum(shell.amount for shell in self.shells) == self.total


class Group(Lossy):
    """One exchange of all: everybody applies the same list, or nobody does."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        for place, name in enumerate(NAMES):
            self.world.shells[PeerId(name)] = GroupShell(self.world, name, 8**place, ANY_MAJORITY)

    def stir(self) -> None:
        shell = self.rng.choice(self.shells)
        shell.handle(lambda: shell.core.begin(0, list(self.world.shells), self.world.now))

    def check(self) -> None:
        super().check()
        assert len({shell.settled for shell in self.shells if shell.settled}) <= 1

    def settle(self) -> None:
        for shell in self.shells:
            shell.handle(lambda shell=shell: shell.core.begin(0, list(self.world.shells), self.world.now))
        for _ in range(40):
            if not all(shell.settled for shell in self.shells):
                self.world.calm(seconds=1.0, times=10)
        assert all(len(shell.settled) == 1 for shell in self.shells)
        assert len({shell.value for shell in self.shells}) == 1


KINDS: dict[str, type[World]] = {"latest": Latest, "stream": Stream, "pair": Pair, "mass": Mass, "group": Group}
"""Worlds by the name of the delivery."""
