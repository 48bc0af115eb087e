"""Exchanges in pairs under two drivers: as `event_drivers`, with the shells of this protocol.

A peer's transcript has a line per exchange that it commits: when, with whom, and who began it.
"""

import random
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import trio

from netsim.seeded_random import SeededRandom
from netsim.virtual.exchanges.pairs import PairPeer, PairProtocol
from peer.config.traits import traits_in
from peer.core.messages import PeerId
from peer.core.pairs.messages import Committed, PairConfig, PairEvent
from peer.core.pairs.protocol import PairCore
from peer.core.rounds.partners import EdgeClocks
from peer.core.step_throttle import StepThrottle
from peer.learning.protocols.pairs import GraphFit, PairLearning
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.train.client.requests import Executor, TrainerOpened
from tests.doubles.memory_transport import MemoryNetwork
from tests.netsim.conformance.drivers import START_S, Outcome, Setting, start_node
from tests.netsim.conformance.event_drivers import SteadyTime, TimedSteps, note_models, play_daemons, terms, world_of
from topology.traits import Trait


class Overheard(PairCore):
    """The core, with somebody who writes down what it commits."""

    note: Callable[[Committed], None]

    def next_event(self) -> PairEvent | None:
        event = super().next_event()
        if isinstance(event, Committed):
            self.note(event)
        return event


def line_of(event: Committed, at_s: float, setting: Setting) -> str:
    return f"{at_s:.6f}: with {setting.nick[event.peer]}, {setting.nick[event.id.initiator]}'s {event.id.nonce % 2**32}"


def play_under_the_heap(setting: Setting) -> tuple[Outcome, PairConfig, float]:
    """Run the simulator until the scenario's `stop.time_s`; return what the daemon must be told alike, too."""
    outcome = Outcome()
    world = world_of(setting)
    protocol = world.protocol
    assert isinstance(protocol, PairProtocol)

    def make_core(shell: PairPeer) -> PairCore:
        core = Overheard(protocol.config, shell.name, life=shell.life, rng=shell.rng, now=world.queue.now)
        lines = outcome.transcripts.setdefault(setting.nick[shell.name], [])
        core.note = lambda event: lines.append(line_of(event, world.queue.now, setting))
        return core

    with patch.object(PairPeer, "make_core", make_core):
        world.play()
    note_models(world, setting, outcome)
    return outcome, protocol.config, protocol.unit_s


class TimedPairs(TimedSteps, PairLearning):
    """The daemon's learning loop, with local steps that take a modelled time."""


class Forgetful(ModelTransfers):
    """Takes as long for vectors that are here, or on their way, as for others: so does the simulator.

    DADAO's are often alike: its time stands still between local steps.
    """

    latency_s: Callable[[PeerId], float]

    async def fetch(self, digest: bytes, provider: PeerId, **options: Any) -> bool:
        asked_at, latency_s = trio.current_time(), self.latency_s(provider)
        is_here = await super().fetch(digest, provider, **options)
        held = {digest: self.path(digest)} if is_here else {}
        await trio.sleep_until(asked_at + latency_s + latency_s)
        self._held.update(held)  # whoever had the same may have released it meanwhile
        return is_here


async def play_under_trio(setting: Setting, config: PairConfig, unit_s: float) -> Outcome:
    """See `play_daemons`."""
    return await play_daemons(setting, lambda *place: start_peer(setting, *place, config, unit_s))


async def start_peer(
    setting: Setting,
    index: int,
    network: MemoryNetwork,
    nursery: trio.Nursery,
    outcome: Outcome,
    bootstrap: str,
    executor: Executor,
    config: PairConfig,
    unit_s: float,
) -> tuple[TimedPairs, str]:
    """Start one peer; return its learning loop, and where others reach it."""
    node, address = await start_node(setting, index, network, nursery, bootstrap)
    own_id = setting.identities[index].peer_id
    rng = random.Random(own_id)
    lines = outcome.transcripts.setdefault(setting.nick[own_id], [])

    def make_core(written: object) -> PairCore:
        del written
        drawn = SeededRandom(setting.scenario.seeds[0], own_id, "core")
        core = Overheard(config, own_id, life=1, rng=drawn, now=trio.current_time())
        core.note = lambda event: lines.append(line_of(event, trio.current_time() - START_S, setting))
        return core

    def make_transfers(supervisor: TrainerSupervisor, opened: TrainerOpened) -> ModelTransfers:
        transfers = Forgetful(node, supervisor, size_bytes=opened.model_bytes, rng=rng)
        transfers.latency_s = lambda peer: setting.latency_s(index, places[peer])
        return transfers

    places = {identity.peer_id: place for place, identity in enumerate(setting.identities)}
    params = setting.scenario.protocol.params
    rate, is_optimal = params.get("rate", 1.0), params.get("rates") == "optimal"
    meetings = EdgeClocks(own_id, rate=rate, seed=setting.scenario.seeds[0], time=SteadyTime(START_S, unit_s))
    method = setting.scenario.method
    seed, is_needed = setting.scenario.seeds[0], Trait.PACED in traits_in(method, "algorithm")
    pace = StepThrottle(own_id, seed=seed, time=meetings.time, is_needed=is_needed)
    learning = TimedPairs(
        node,
        executor,
        terms(setting, index, rng),
        make_core=make_core,
        make_transfers=make_transfers,
        meetings=meetings,
        pace=pace,
        fit=GraphFit(node, meetings, pace, method, rate=rate, has_optimal_rates=is_optimal),
    )
    learning.train_s = setting.train_s[index]
    nursery.start_soon(learning.run)
    return learning, address
