"""The base of the protocols that run in C. It keeps time, counters and models in step with the Python world.

time of the queue's next event ──▶ C runs its earlier events ──▶ plan ──▶ models
"""

from __future__ import annotations

import ctypes
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from netsim.events import registry as happenings
from netsim.scenario.reading import graph_moves
from netsim.seeded_random import SeededRandom
from netsim.virtual.native.plans import Plan, PlanRunner, Replay, library
from netsim.virtual.population import distribution
from netsim.virtual.wire import Wire, WireEndpoint
from netsim.virtual.workload import counts_work, has_work_limit
from netsim.virtual.world_access import WorldAccess

PLAYED, PLAN_IS_FULL, _ = range(3)

Numbers = npt.NDArray[Any]


def needs_cores(world: WorldAccess) -> str:
    """Return why no protocol of the C code can run in this world, or "" if one may."""
    scenario = world.scenario
    reasons = {
        "peers attack": scenario.attack.attack is not None,
        "peers have batteries": scenario.battery.who is not None,
        "access links are limited": world.population.is_limited,
        "links have jitter": scenario.links.jitter_s is not None,
        "peers are behind NATs": world.population.has_nats,
        "membership is simulated, too": scenario.world.membership != "directory",
        "peers freeze, or events come from another package": any(
            one.event.name == "freeze" or not happenings.is_builtin(one.event.name) for one in scenario.timeline
        ),
        "the number of local steps changes": scenario.method.step_count is not None,
        "sites count by their sizes": scenario.method.site_weights != "off",
        "rounds wait for slow peers": scenario.rounds.max_wait_s > 0,
        "messages are routed, or the graph moves": world.wire.routes is not None or graph_moves(scenario),
        "a budget ends the run": has_work_limit(scenario),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


class NativeExchange(ABC):
    """An `ExchangeProtocol` and an `event_queue.EventSource`.

    C reads and writes `arrays`, which have their names in C.
    """

    prefix: ClassVar[str] = ""
    """The start of the names of the protocol's C functions."""

    def __init__(self, world: WorldAccess) -> None:
        native = library()
        assert native is not None
        self.world = world
        self.peers: Sequence[WireEndpoint] = ()
        self._native = native
        self._error: BaseException | None = None
        self._until = 0.0
        self._most_slots = 0
        self._replay = Replay(world.learning)
        n, step_time = len(world.names), distribution(world.scenario.world.step_s)
        randoms = [*(SeededRandom(world.seed, name, "core") for name in world.names), SeededRandom(world.seed, "wire")]
        self.arrays: dict[str, Numbers] = {
            "num_steps": np.array([world.learning.num_steps(peer) for peer in range(n)], np.int32),
            "randoms": np.array([random.state for random in randoms], np.uint64),
            "is_done": np.zeros(n, np.uint8),
            "rounds": np.zeros(n, np.int32),
            "bytes_in": np.zeros(n, np.int64),
            "bytes_out": np.zeros(n, np.int64),
        }
        if step_time.least == step_time.mean and not counts_work(
            world.scenario
        ):  # otherwise C requests it in each round
            self.arrays["training_s"] = np.array([self._training_time(peer, 0) for peer in range(n)])

    def _begin_world(self, state: ctypes.Structure, wire: Wire) -> None:
        """Start the C code with the struct `state`, and give the world this `wire`."""
        world, arrays = self.world, self.arrays
        for name, array in arrays.items():
            setattr(state, name, array.ctypes.data)
        self._state: Any = state
        self._where = ctypes.c_void_p(ctypes.addressof(state))  # `byref` would hide the world from the collector
        self._function("late_by").restype = ctypes.c_double
        self._play_events = self._function("play_events")
        if not self._function("begin_world")(self._where):
            raise MemoryError
        world.wire = wire
        wire.bytes_in, wire.bytes_out = arrays["bytes_in"], arrays["bytes_out"]  # type: ignore[assignment]
        world.progress.rounds, world.progress.is_done = arrays["rounds"], arrays["is_done"]  # type: ignore[assignment]
        world.steps_changed = self._steps_changed
        world.queue.beside = self

    def __del__(self) -> None:
        if hasattr(self, "_where"):
            self._function("end_world")(self._where)

    def _training_time(self, peer: int, round: int) -> float:
        return self.world.training_time(peer, round)

    def _function(self, name: str) -> Any:
        return getattr(self._native, self.prefix + name)

    # Callbacks from C -----------------------------------------------------------------------------------------------

    def _guarded(self, call: Callable[..., float | int | None]) -> Callable[..., float | int | None]:
        """Wrap a callback to store its exception, because C would ignore it."""

        def guarded(*arguments: int) -> float | int | None:
            try:
                return call(*arguments)
            except BaseException as error:
                self._error, self._state.failed = self._error or error, 1
                return 0

        return guarded

    def _check_rounds(self) -> None:
        self._copy_to_world()
        self.world.look_at_rounds()
        self._copy_from_world()

    def _copy_to_world(self) -> None:
        """Copy C's time and counters to the world. Bytes and rounds are in shared arrays."""
        state, world = self._state, self.world
        queue, wire, progress = world.queue, world.wire, world.progress
        queue.now, queue.planned = state.now, state.planned
        wire.num_messages, wire.num_lost, wire.num_broken = state.num_messages, state.num_lost, state.num_broken
        progress.num_ahead, progress.num_done = state.num_ahead, state.num_done
        world.counters["node_rounds"] = state.node_rounds

    def _copy_from_world(self) -> None:
        """Copy the world's state to C, with the time up to which C may run."""
        state, queue, progress = self._state, self.world.queue, self.world.progress
        state.now, state.planned, state.loss = queue.now, queue.planned, self.world.wire.loss
        state.alone_from = self.world.isolation.alone_from
        state.until, state.until_planned = min(queue.next_at(), (self._until, sys.maxsize))
        state.num_there, state.num_ahead = progress.num_there, progress.num_ahead
        state.num_done, state.reached = progress.num_done, progress.reached

    # `event_queue.EventSource` --------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return int(self._state.num_events)

    def play(self, until: float) -> None:
        """Run the events before the queue's next event, up to `until`."""
        state, num_played = self._state, self._state.num_played
        self._until = until
        self._copy_from_world()
        while self._run(self._play_events) == PLAN_IS_FULL:
            self._do_plan()
        self._do_plan()
        if state.num_played > num_played:
            self.world.queue.num_played += state.num_played - num_played
            self._copy_to_world()

    def call(self, function: str, *arguments: Any) -> None:
        """Call a C function that may plan events."""
        if self._state.plan_size > self._state.plan_room:
            self._do_plan()
        self._copy_from_world()
        self._run(getattr(self._native, function), *arguments)
        self._copy_to_world()

    def _run(self, function: Callable[..., int], *arguments: Any) -> int:
        """Call a C function, and raise the error of its callbacks.

        Ctrl-C during C code raises at the start of the next callback, before its `try`. ctypes would only print it.
        """

        def note(ignored: sys.UnraisableHookArgs) -> None:
            if isinstance(ignored.exc_value, Exception):
                usual(ignored)
            else:
                self._error, self._state.failed = ignored.exc_value, 1

        usual, sys.unraisablehook = sys.unraisablehook, note
        try:
            result = function(self._where, *arguments)
        finally:
            sys.unraisablehook = usual
        if self._state.failed:
            raise self._error or MemoryError()
        return result

    @abstractmethod
    def _plan(self) -> Plan:
        """Return the entries that C has written since the last `_do_plan`."""

    def _do_plan(self) -> None:
        state, arrays, learning = self._state, self.arrays, self.world.learning
        if not state.plan_size:
            return
        numbers, state.plan_size = self._plan(), 0
        if isinstance(learning, PlanRunner):
            rows = arrays["rows"].tolist() if "rows" in arrays else list(range(state.num_peers))
            learning.take_rows(rows, state.num_rows, state.num_held)
            learning.play(numbers, int(arrays["rounds"].max()), self._most_slots)
        else:
            self._replay.play(numbers)

    # `ExchangeProtocol`
    # -----------------------------------------------------------------------------------------------------

    def _steps_changed(self, peer: int) -> None:
        self.arrays["num_steps"][peer] = self.world.learning.num_steps(peer)
        if "training_s" in self.arrays:
            self.arrays["training_s"][peer] = self._training_time(peer, 0)

    def measured(self, peers: Sequence[int]) -> list[int]:
        return list(peers)

    def rounds_of(self, peer: int) -> int:
        return int(self.arrays["rounds"][peer])

    def is_done(self, peer: int) -> bool:
        return bool(self._function("is_done")(self._where, peer))

    def late_by(self, peer: int, now: float) -> float:
        return float(self._function("late_by")(self._where, peer, ctypes.c_double(now)))
