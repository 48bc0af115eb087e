"""Shares that are given away under two drivers: as `event_drivers`, with the shells of this protocol.

A peer's transcript has a line per share that it takes, or that comes back: when, from whom, and its number.
"""

import random
from collections.abc import Callable
from unittest.mock import patch

import trio

from netsim.virtual.exchanges.pushes import PushPeer, PushProtocol
from peer.config.protocols import Pushes, protocols
from peer.core.push_sum import MassEvent, PushSumCore, ShareArrived, ShareBudget, ShareRefunded
from peer.learning.protocols.events import PushRecord
from peer.learning.protocols.pushes import PushLearning
from peer.learning.protocols.round_partners import RoundPartners
from peer.learning.protocols.transfers import ModelTransfers
from peer.train.client.requests import Executor
from tests.doubles.memory_transport import MemoryNetwork
from tests.netsim.conformance.drivers import START_S, Outcome, Setting, start_node
from tests.netsim.conformance.event_drivers import SteadyTime, TimedSteps, note_models, play_daemons, terms, world_of


class Overheard(PushSumCore):
    """The core, with somebody who writes down what comes of parcels."""

    note: Callable[[ShareArrived | ShareRefunded], None]

    def next_event(self) -> MassEvent | None:
        event = super().next_event()
        if isinstance(event, ShareArrived | ShareRefunded):
            self.note(event)
        return event


def line_of(event: ShareArrived | ShareRefunded, at_s: float, setting: Setting) -> str:
    if isinstance(event, ShareArrived):
        return f"{at_s:.6f}: number {event.number} of {setting.nick[event.sender]}"
    return f"{at_s:.6f}: number {event.number} back from {setting.nick[event.receiver]}"


def play_under_the_heap(setting: Setting) -> tuple[Outcome, float]:
    """Run the simulator until the scenario's `stop.time_s`; return what a unit of time is, too."""
    outcome = Outcome()
    world = world_of(setting)
    protocol = world.protocol
    assert isinstance(protocol, PushProtocol)

    def make_core(shell: PushPeer) -> PushSumCore:
        core = Overheard(protocol.config, rng=shell.rng, now=world.queue.now)
        lines = outcome.transcripts.setdefault(setting.nick[shell.name], [])
        core.note = lambda event: lines.append(line_of(event, world.queue.now, setting))
        return core

    with patch.object(PushPeer, "make_core", make_core):
        world.play()
    note_models(world, setting, outcome)
    return outcome, protocol.unit_s


class TimedPushes(TimedSteps, PushLearning):
    """The daemon's learning loop, with local steps that take a modelled time."""


async def play_under_trio(setting: Setting, unit_s: float) -> Outcome:
    """See `play_daemons`."""
    return await play_daemons(setting, lambda *place: start_peer(setting, *place, unit_s))


async def start_peer(
    setting: Setting,
    index: int,
    network: MemoryNetwork,
    nursery: trio.Nursery,
    outcome: Outcome,
    bootstrap: str,
    executor: Executor,
    unit_s: float,
) -> tuple[TimedPushes, str]:
    """Start one peer; return its learning loop, and where others reach it."""
    node, address = await start_node(setting, index, network, nursery, bootstrap)
    own_id = setting.identities[index].peer_id
    rng = random.Random(own_id)
    lines = outcome.transcripts.setdefault(setting.nick[own_id], [])
    scenario = setting.scenario
    piece: Pushes = protocols.build(scenario.protocol.name, scenario.protocol.params)

    def make_core(written: PushRecord) -> PushSumCore:
        core = Overheard(piece.core(), rng=rng, now=trio.current_time(), journal=written.journal)
        core.note = lambda event: lines.append(line_of(event, trio.current_time() - START_S, setting))
        return core

    def make_budget(written: PushRecord) -> ShareBudget:
        config, is_paced = piece.config, piece.config.is_paced and not setting.draws
        return ShareBudget(own_id, seed=scenario.seeds[0], count=config.count, is_paced=is_paced, credit=written.credit)

    learning = TimedPushes(
        node,
        executor,
        terms(setting, index, rng, scenario.rounds.total),
        make_core=make_core,
        make_budget=make_budget,
        make_transfers=lambda supervisor, opened: ModelTransfers(
            node, supervisor, size_bytes=opened.model_bytes, rng=rng
        ),
        time=SteadyTime(START_S, unit_s),
        partners=RoundPartners(node, setting.sampler, scenario.seeds[0]) if setting.draws else None,
    )
    learning.train_s = setting.train_s[index]
    nursery.start_soon(learning.run)
    return learning, address
