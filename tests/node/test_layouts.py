"""Both ends of a link learn that their models differ, in whichever order their questions arrive."""

import pytest
import trio

from peer.core.layouts import ModelLayout, TensorSpec
from peer.node.layouts import LayoutChecker
from peer.status.notices import Notices
from tests.doubles.memory_transport import MemoryNetwork


@pytest.fixture
async def checkers(nursery, autojump_clock):
    network, made = MemoryNetwork(lambda one, other: 0.01), {}
    for name, classes in (("a", 4), ("b", 5)):
        transport = network.transport(name, name)
        layout = ModelLayout(bytes([classes]) * 32, (TensorSpec("weight", (classes, 16), "parameter"),))
        made[name] = LayoutChecker(
            transport, Notices(), own=lambda layout=layout: layout, is_linked=lambda _: True, on_mismatch=lambda _: None
        )
        await nursery.start(transport.run)
    await transport.dial("/memory/a/p2p/a")
    return made["a"], made["b"]


async def test_an_asked_member_asks_back(checkers):
    a, b = checkers
    assert await a.differs("b")
    await trio.sleep(5)
    assert "[5, 16] here, and [4, 16] there" in b.mismatched["a"]


async def test_a_member_that_has_forgotten_the_difference_is_reminded(checkers):
    a, b = checkers
    assert await a.differs("b")
    await trio.sleep(5)
    b.forget("a")
    await a.remind("b")
    assert "a" in b.mismatched
