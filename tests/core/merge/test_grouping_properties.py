"""The grouping core under loss, duplication, reordering, crashes and deaths, in every order hypothesis finds."""

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from tests.core.lossy_machine import LossyMachine
from tests.core.lossy_world import LossyWorld
from tests.core.merge.group_shells import GroupShell


class TalkingGroup(LossyMachine):
    """Members whose messages may also arrive in order."""

    @precondition(lambda self: self.world.flying)
    @rule(num_messages=st.integers(2, 12))
    def converse(self, num_messages: int) -> None:
        """Deliver some in order, so that ballots come far."""
        for _ in range(min(num_messages, len(self.world.flying))):
            self.world.deliver(0)

    @invariant()
    def no_honest_peer_is_called_a_liar(self) -> None:
        assert not any(shell.misbehaved for shell in self.shells)


class HostileGroup(TalkingGroup):
    """Three to six members, of which a minority may die for good."""

    @initialize(num=st.integers(3, 6))
    def begin(self, num: int) -> None:
        self.world = LossyWorld()
        self.shells = [GroupShell(self.world, name, 8**place) for place, name in enumerate("abcdef"[:num])]
        self.world.shells = {shell.name: shell for shell in self.shells}
        self.names = [shell.name for shell in self.shells]
        self.given = {shell.name: str(shell.value).encode() for shell in self.shells}

    def get_ready(self, shell: GroupShell, *, crash: bool = False) -> None:
        if not shell.is_dead:
            shell.handle(lambda: shell.core.begin(0, self.names, self.world.now), crash=crash)

    @rule(who=st.integers(0, 5), crash=st.booleans())
    def be_ready(self, who: int, crash: bool) -> None:
        self.get_ready(self.shells[who % len(self.shells)], crash=crash)

    @rule(who=st.integers(0, 5))
    def crash(self, who: int) -> None:
        shell = self.shells[who % len(self.shells)]
        if not shell.is_dead:
            shell.handle(lambda: None, crash=True)

    @rule(who=st.integers(0, 5))
    def die(self, who: int) -> None:
        if 2 * (1 + sum(shell.is_dead for shell in self.shells)) < len(self.shells):
            self.shells[who % len(self.shells)].die()

    @invariant()
    def nobody_settles_on_another_list_nor_twice(self) -> None:
        settled = [shell.settled for shell in self.shells if shell.settled]
        assert all(len(one) == 1 for one in settled)
        assert len(set(settled)) <= 1

    @invariant()
    def what_is_settled_is_what_members_gave_and_a_majority_has_it(self) -> None:
        for shell in self.shells:
            for _, parts in shell.settled:
                assert len({part.peer for part in parts}) == len(parts) > len(self.shells) / 2
                assert all(self.given[part.peer] == part.vectors for part in parts)
                names = {part.vectors for part in parts}
                assert sum(names <= set(other.held) for other in self.shells) > len(self.shells) / 2

    def teardown(self) -> None:
        """Once messages flow, all who are there settle and have the same."""
        if not hasattr(self, "world"):
            return
        for shell in self.shells:
            self.get_ready(shell)
        here = [shell for shell in self.shells if not shell.is_dead]
        for _ in range(40):
            if not all(shell.settled for shell in here):
                self.world.calm(seconds=1.0, times=10)
        assert all(shell.settled for shell in here)
        assert len({shell.value for shell in here}) == 1
        assert all(shell.core.get_timer() is None for shell in here)


HostileGroup.TestCase.settings = settings(max_examples=40, stateful_step_count=40, deadline=None, derandomize=True)
TestHostileGroup = HostileGroup.TestCase


class PartedGroup(TalkingGroup):
    """Two sides that know nothing of each other when they begin, or only one does; later all meet."""

    @initialize(num=st.integers(2, 6), cut=st.integers(1, 5), sees_all=st.booleans())
    def begin(self, num: int, cut: int, sees_all: bool) -> None:
        self.world = LossyWorld()
        self.shells = [GroupShell(self.world, name, 8**place) for place, name in enumerate("abcdef"[:num])]
        self.world.shells = {shell.name: shell for shell in self.shells}
        self.names = [shell.name for shell in self.shells]
        one, other = self.names[: cut % num], self.names[cut % num :]
        self.views = dict.fromkeys(one, one) | dict.fromkeys(other, self.names if sees_all else other)

    @rule(who=st.integers(0, 5), crash=st.booleans())
    def be_ready(self, who: int, crash: bool) -> None:
        shell = self.shells[who % len(self.shells)]
        shell.handle(lambda: shell.core.begin(0, self.views[shell.name], self.world.now), crash=crash)

    @rule(who=st.integers(0, 5))
    def meet(self, who: int) -> None:
        shell = self.shells[who % len(self.shells)]
        shell.handle(lambda: shell.core.meet(self.names, self.world.now))

    def teardown(self) -> None:
        """Once they have met and messages flow, all have the same."""
        if not hasattr(self, "world"):
            return
        for who in range(len(self.shells)):
            self.be_ready(who, crash=False)
        for _ in range(8):
            for who in range(len(self.shells)):
                self.meet(who)
            self.world.calm(seconds=3.0, times=60)
        assert len({shell.value for shell in self.shells}) == 1
        assert all(shell.core.journal().is_settled for shell in self.shells)


PartedGroup.TestCase.settings = HostileGroup.TestCase.settings
TestPartedGroup = PartedGroup.TestCase
