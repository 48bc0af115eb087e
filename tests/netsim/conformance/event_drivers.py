"""What there is of two drivers for protocols whose peers count no rounds together: as `drivers`, for all of those.

A peer's transcript has a line per exchange that changes its model.
"""

import hashlib
import random
from collections.abc import Awaitable, Callable
from typing import Any, cast

import msgspec
import trio

from aggregation.codecs import registry as codecs
from aggregation.method import Composition
from netsim.virtual.model_interface import RoundModels
from netsim.virtual.models.events import PlannedEvents
from netsim.virtual.run import BY_EVENTS, fitted_to_graph
from netsim.virtual.world import World
from peer.config.protocols import traits_of
from peer.config.swarm_file import RoundSettings
from peer.core.timers import Backoff, UnitTime
from peer.learning.protocols.events import EventLearning, EventSettings, TrainerChanges
from peer.train.client.requests import Executor
from peer.train.client.settings import TrainConfig
from peer.train.trainer.kinds import new_trainer
from tests.doubles.inline_executor import InlineExecutor
from tests.doubles.memory_transport import MemoryNetwork
from tests.netsim.conformance.drivers import START_S, Outcome, Setting
from tests.train.own_steps import TheirOwnSteps


class SteadyTime(UnitTime):
    """Whose unit is known from the beginning."""

    def measured(self, duration_s: float, now: float) -> None:
        pass


def config_of(setting: Setting, index: int, driver: str) -> TrainConfig:
    return msgspec.structs.replace(setting.config(index, driver), protocol=setting.scenario.protocol.name)


def world_of(setting: Setting) -> World:
    """Return the simulator's world, whose peers train by the trainers of the daemon."""
    scenario = setting.scenario
    trainers = [new_trainer(config_of(setting, index, "heap")) for index in range(scenario.peers.count)]
    for trainer in trainers:
        trainer.open()

    def learning(world: World) -> RoundModels:
        algorithm = fitted_to_graph(scenario.method.algorithm, world)
        method = Composition(algorithm=algorithm, step=scenario.method.step).build()
        cohort = cast(Any, TheirOwnSteps(trainers, scenario.method.local_steps))
        codec = scenario.method.codec
        planned = BY_EVENTS[traits_of(scenario.protocol.name).delivery](
            cohort,
            method,
            swarm=setting.swarm,
            seed=scenario.seeds[0],
            names=world.names,
            total_rounds=0,
            codec=None if codec is None else codecs.build(codec.name, codec.params),
        )
        return cast(RoundModels, planned)

    identities = {identity.peer_id: identity.public_key for identity in setting.identities}
    world = World(scenario, scenario.seeds[0], learning, identities=identities)
    world.training_time = lambda peer, round: setting.train_s[peer]  # type: ignore[method-assign]
    return world


def note_models(world: World, setting: Setting, outcome: Outcome) -> None:
    """Write down the models with which the simulator ended."""
    planned = cast(PlannedEvents, world.learning)
    planned.compute()
    for index, name in enumerate(world.names):
        outcome.models[setting.nick[name]] = hashlib.sha256(planned.state["x"][index].numpy().tobytes()).hexdigest()


class TimedSteps(EventLearning):
    """The daemon's learning loop, with local steps that take a modelled time."""

    train_s: float

    async def work(self, changes: TrainerChanges[Any]) -> None:
        await trio.sleep_until(max(trio.current_time(), START_S) + self.train_s)
        await super().work(changes)


def terms(setting: Setting, index: int, rng: random.Random, total_rounds: int = 0) -> EventSettings:
    """What the learning loop of a peer goes by."""
    return EventSettings(
        setting.folder / f"record-{index}",
        rounds=RoundSettings(total=total_rounds, start_members=len(setting.identities), interval_s=0.0),
        restart=Backoff(1.0, 8.0),
        rng=rng,
    )


Start = Callable[[int, MemoryNetwork, trio.Nursery, Outcome, str, Executor], Awaitable[tuple[EventLearning, str]]]
"""(index, network, nursery, outcome, bootstrap address, executor) -> the peer's loop, and where others reach it."""


async def play_daemons(setting: Setting, start: Start) -> Outcome:
    """Run the daemon's parts as long as the simulator did; call it under a virtual clock that starts at 0."""
    outcome = Outcome()
    network = MemoryNetwork(lambda one, other: setting.latency_s(int(one[1:]), int(other[1:])))
    executors = []
    async with trio.open_nursery() as nursery:
        first_address = ""
        for index in range(len(setting.identities)):
            executors.append(InlineExecutor(config_of(setting, index, "trio")))
            _, address = await start(index, network, nursery, outcome, first_address, executors[-1])
            first_address = first_address or address
        await trio.sleep_until(START_S + setting.scenario.stop.time_s)
        for executor, identity in zip(executors, setting.identities, strict=True):
            trainer = executor._opened()
            outcome.models[setting.nick[identity.peer_id]] = hashlib.sha256(
                trainer.learner.x.numpy().tobytes()
            ).hexdigest()
        nursery.cancel_scope.cancel()
    return outcome
