"""A device leaves its swarm."""

from types import SimpleNamespace
from typing import Any

import pytest

from peer.errors import MurmurationError, StoreError
from peer.node.access_control import leave

from .house import FOUNDER, person

ANN, BOB = person("ann"), person("bob")


class State:
    """What `leave` asks of the shared state; its disk is full."""

    own_entries: tuple[Any, ...] = ()
    is_leaving = False

    def __init__(self, *present: Any) -> None:
        self._present = present

    def electors(self) -> list[bytes]:
        return [one.public_key for one in self._present]

    async def write(self, changes: object) -> None:
        assert self.is_leaving
        raise StoreError("the disk is full")


async def leaves(state: State) -> None:
    policy: Any = SimpleNamespace(founders=(FOUNDER.peer_id, ANN.peer_id))
    members: Any = dict.fromkeys([ANN.peer_id, BOB.peer_id])
    await leave(ANN.peer_id, policy, state, members)  # type: ignore[arg-type]


async def test_founders_that_have_left_do_not_count() -> None:
    with pytest.raises(MurmurationError, match="the only founder"):
        await leaves(State(ANN, BOB))


async def test_a_device_that_could_not_leave_is_still_there() -> None:
    state = State(FOUNDER, ANN, BOB)
    with pytest.raises(StoreError, match="full"):
        await leaves(state)
    assert not state.is_leaving
