"""Both ends of a link learn that their models differ, in whichever order their questions arrive."""

from types import SimpleNamespace

import pytest
import trio

from peer.core.layouts import ModelLayout, TensorSpec
from peer.errors import ConfigError
from peer.learning.trainer_supervisor import LearningProgress
from peer.node.layouts import LayoutChecker
from peer.status.notices import Notices
from peer.versions.training import VersionedTraining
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


async def test_only_an_untrained_script_ends_if_the_sites_of_the_version_have_another_model(checkers):
    version = SimpleNamespace(title="version 1", learned_from={"b", "offline"})
    progress = LearningProgress(opened=SimpleNamespace(steps=1))
    training = SimpleNamespace(
        _board=SimpleNamespace(log=SimpleNamespace(current=version)),
        _node=SimpleNamespace(layouts=checkers[0], links=SimpleNamespace(is_linked=lambda peer: peer == "b")),
        _learning=SimpleNamespace(progress=progress),
    )
    await VersionedTraining._check_newcomer(training)
    progress.opened.steps = 0
    with pytest.raises(ConfigError, match=r"version 1: weight has the shape \[4, 16\] here"):
        await VersionedTraining._check_newcomer(training)
