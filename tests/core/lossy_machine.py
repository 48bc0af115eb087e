"""What can happen to messages in a `LossyWorld`, for hypothesis to choose from."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from tests.core.lossy_world import LossyWorld


class LossyMachine(RuleBasedStateMachine):
    """Messages come late, twice or never, and time passes."""

    world: LossyWorld
    shells: list[Any]

    @precondition(lambda self: self.world.flying)
    @rule(place=st.integers(0, 10**6), crash=st.sampled_from([False, False, False, True]))
    def deliver(self, place: int, crash: bool) -> None:
        self.world.deliver(place % len(self.world.flying), crash=crash)

    @precondition(lambda self: self.world.flying)
    @rule(place=st.integers(0, 10**6))
    def duplicate(self, place: int) -> None:
        if len(self.world.flying) < 100:
            self.world.deliver(place % len(self.world.flying), keep=True)

    @precondition(lambda self: self.world.flying)
    @rule(place=st.integers(0, 10**6))
    def drop(self, place: int) -> None:
        self.world.flying.pop(place % len(self.world.flying))

    @rule(seconds=st.sampled_from([0.5, 3.0, 12.0, 60.0]))
    def wait(self, seconds: float) -> None:
        self.world.wait(seconds)


class LinkedMachine(LossyMachine):
    """Links come and go, too, and peers crash."""

    @rule(who=st.integers(0, 3))
    def crash(self, who: int) -> None:
        self.shells[who % len(self.shells)].handle(lambda: None, crash=True)

    @rule(who=st.integers(0, 3), whom=st.integers(0, 3), is_up=st.booleans())
    def link(self, who: int, whom: int, is_up: bool) -> None:
        shell, other = self.shells[who % len(self.shells)], self.shells[whom % len(self.shells)]
        change = shell.core.link_up if is_up else shell.core.link_down
        shell.handle(lambda: change(other.name, self.world.now))
