"""The protocol `rounds` for all peers, run by `netsim/virtual/native/exchange.c`.

The C code gives exactly the results of the cores and the shells in `rounds.py`. `why_not` lists the cases that it
cannot run.

    time of the queue's next event ──▶ C runs its earlier events ──▶ plan ──▶ models
"""

import ctypes
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from aggregation.algorithms import registry as algorithms
from aggregation.store import Delivery
from netsim.scenario.network import may_split
from netsim.seeded_random import SeededRandom
from netsim.virtual.exchanges.rounds import INITIAL, SIGNATURE, config_of
from netsim.virtual.model_interface import name_of
from netsim.virtual.native.plans import LONG, PlanRunner, Replay, library, why_none
from netsim.virtual.population import distribution
from netsim.virtual.wire import Wire, WireEndpoint, size_of
from netsim.virtual.workload import counts_work, has_work_limit
from netsim.virtual.world_access import WorldAccess
from peer.config.features import features_of
from peer.config.protocols import Rounds
from peer.core.messages import FileRefused, FileRequest, Manifest, Message, Offer, OfferAck
from peer.core.rounds.snapshots import ExchangeCounts
from peer.core.rounds.stream import DeltaOffer, StreamDelta

OFFER, SEEN, WANT, REFUSE, BUSY = range(5)
PLAN_IS_FULL = 1  # a result of `play_events`
MAX_NEIGHBOURS = 40
MAX_SILENCE_S = 30.0  # above this, peers request models again during their transfer, which C does not detect
MAX_EXCHANGES = 1_000_000  # above this, more requests may arrive at once than a peer queues

MODEL_OR_COPY = [("x", Delivery.LATEST)], [("x", Delivery.STREAM)]

Numbers = npt.NDArray[Any]
_int, _long, _double, _pointer = ctypes.c_int32, ctypes.c_int64, ctypes.c_double, ctypes.c_void_p
_AskTime = ctypes.CFUNCTYPE(_double, _int, _int)
_AskSize = ctypes.CFUNCTYPE(_long, _int, _long, _int, _long, _int, _int, _int, _int)
_TellFault = ctypes.CFUNCTYPE(None, _int, _int)
_TellRounds = ctypes.CFUNCTYPE(None)


def why_not(world: WorldAccess, protocol: Rounds) -> str:
    """Return why this world needs the Python cores, or "" if the C code can run it."""
    scenario = world.scenario
    topology, links, graph = scenario.topology, scenario.links, world.directory.whole
    algorithm = algorithms.build(scenario.method.algorithm.name, scenario.method.algorithm.params)
    reasons = {
        "the network can split": may_split(scenario),
        "peers attack": bool(world.population.attackers),
        "peers have batteries": scenario.battery.who is not None,
        "access links are limited": world.population.is_limited,
        "links have jitter": scenario.links.jitter_s is not None,
        "peers are behind NATs": world.population.has_nats,
        "membership is simulated, too": scenario.world.membership != "directory",
        "peers freeze": any(one.event.name == "freeze" for one in scenario.timeline),
        "the number of local steps changes": scenario.method.step_count is not None,
        "sites count by their sizes": scenario.method.site_weights != "off",
        "rounds wait for slow peers": scenario.rounds.max_wait_s > 0,
        "messages are routed": world.wire.routes is not None,
        "a budget ends the run": has_work_limit(scenario),
        "local steps go on while models travel": protocol.config.overlap > 0,
        "partners are drawn in each round": topology.sampler.name != "static",
        "models are averaged by all-reduce": bool(features_of(scenario).hops),
        "second moments are shared": features_of(scenario).squares_every > 0,
        "the graph changes with its members": topology.upkeep != "static" or topology.follows_members,
        "rounds end with an exchange of all": protocol.config.group,
        "a schedule has no end": not scenario.rounds.total and protocol.config.schedule["name"] != "always",
        "more than models is sent": [(one.name, one.delivery) for one in algorithm.channels] not in MODEL_OR_COPY,
        "both ends of an edge mix models of one round": algorithm.in_step,
        "lost transfers go unnoticed for long": links.silence_s > MAX_SILENCE_S and scenario.links.loss > 0,
        "there are too many rounds": scenario.rounds.total * scenario.method.gossip_steps > MAX_EXCHANGES,
        "some have too many neighbours": any(graph.degree(name) > MAX_NEIGHBOURS for name in world.names),
    }
    return next((reason for reason, holds in reasons.items() if holds), "") or why_none()


class _RoundsWorld(ctypes.Structure):
    """The struct `world` of exchange.c. `ours` is private to C."""

    _fields_ = (
        *((name, _int) for name in ("num_peers", "total_rounds", "gossip_steps", "merge_steps", "max_age_rounds")),
        *((name, _int) for name in ("kept", "max_requests", "max_attempts")),
        *((name, _double) for name in ("quorum", "deadline_s", "interval_s", "patience_s", "offer_retry_s")),
        *((name, _double) for name in ("offer_retry_max_s", "fetch_retry_s", "fetch_retry_max_s", "silence_s")),
        ("model_bytes", _long),
        ("difference_bytes", _long),
        *((name, _pointer) for name in ("first_edge", "neighbours", "opposite", "is_wanted", "is_exchange")),
        *((name, _pointer) for name in ("num_steps", "num_samples", "latency_s", "training_s", "randoms")),
        ("ask_training_s", _AskTime),
        ("ask_size", _AskSize),
        ("tell_fault", _TellFault),
        ("tell_rounds", _TellRounds),
        *((name, _double) for name in ("now", "until", "loss", "alone_from")),
        *((name, _long) for name in ("planned", "until_planned", "num_played", "num_messages", "num_lost")),
        *((name, _long) for name in ("num_broken", "node_rounds")),
        *((name, _pointer) for name in ("bytes_in", "bytes_out", "exchanges", "rounds", "rows", "is_done", "plan")),
        *((name, _pointer) for name in ("due", "arrived", "unmixed")),
        ("plan_size", _long),
        ("plan_room", _long),
        ("counts", _long * len(ExchangeCounts.__slots__)),
        *((name, _long) for name in ("copies_fetched", "copies_moved")),
        *((name, _int) for name in ("num_there", "num_ahead", "num_done", "reached", "num_rows", "num_held")),
        *((name, _int) for name in ("num_events", "failed")),
        ("ours", _long * 32),
    )


class NativeWire(Wire):
    """The `Wire` of a world whose links and messages are in C."""

    def __init__(self, wire: Wire, rounds: NativeRounds) -> None:
        vars(self).update(vars(wire))
        self._rounds = rounds

    def stop(self, peer: int, *, says_goodbye: bool) -> None:
        self._rounds.call("go_offline", peer, says_goodbye)

    def ban(self, one: int, other: int, duration_s: float) -> None:
        self._rounds.call("ban", one, other, _double(self._queue.now + duration_s))


class NativeRounds:
    """The `ExchangeProtocol` and `event_queue.EventSource` of a world that passes `why_not`."""

    def __init__(self, world: WorldAccess, protocol: Rounds) -> None:
        native = library()
        assert native is not None
        native.late_by.restype = _double
        self.world = world
        self.peers: Sequence[WireEndpoint] = ()
        self._native = native
        self._error: BaseException | None = None
        self._until = 0.0
        self._replay = Replay(world.learning)
        self._config = config = config_of(world, protocol)
        self.arrays = self._arrays_of(world)
        self._most_slots = int(np.diff(self.arrays["first_edge"]).max())
        most_planned = (64 + 24 * self._most_slots) * (2 + self._most_slots)  # plan entries of one event
        scenario = world.scenario
        self._state = _RoundsWorld(
            num_peers=len(world.names),
            total_rounds=config.total_rounds,
            gossip_steps=config.gossip_steps,
            merge_steps=config.merge_steps,
            max_age_rounds=config.max_age_rounds,
            kept=config.kept_snapshots,
            max_requests=config.max_requests,
            max_attempts=config.max_attempts,
            quorum=config.quorum,
            deadline_s=config.deadline_s,
            interval_s=scenario.rounds.interval_s,
            patience_s=config.request_timeout_s + world.learning.model_bytes / config.min_rate_bytes_s,
            offer_retry_s=config.offer_retry.base_s,
            offer_retry_max_s=config.offer_retry.cap_s,
            fetch_retry_s=config.fetch_retry.base_s,
            fetch_retry_max_s=config.fetch_retry.cap_s,
            silence_s=scenario.links.silence_s,
            model_bytes=world.learning.model_bytes,
            difference_bytes=world.learning.difference_bytes,
            ask_training_s=_AskTime(self._guarded(world.training_time)),
            ask_size=_AskSize(self._guarded(self._size_of)),
            tell_fault=_TellFault(self._guarded(self._punish)),
            tell_rounds=_TellRounds(self._guarded(self._check_rounds)),
            plan_room=len(self.arrays["plan"]) - most_planned,
        )
        self._begin_world()

    def _begin_world(self) -> None:
        """Start the C code, and connect the world to it."""
        world, arrays = self.world, self.arrays
        for name, array in arrays.items():
            setattr(self._state, name, array.ctypes.data)
        self._where = _pointer(ctypes.addressof(self._state))  # `byref` would hide the world from the collector
        if not self._native.begin_world(self._where):
            raise MemoryError
        world.wire = wire = NativeWire(world.wire, self)
        wire.bytes_in, wire.bytes_out = arrays["bytes_in"], arrays["bytes_out"]  # type: ignore[assignment]
        world.progress.rounds, world.progress.is_done = arrays["rounds"], arrays["is_done"]  # type: ignore[assignment]
        world.steps_changed = self._steps_changed
        world.queue.beside = self

    def __del__(self) -> None:
        if hasattr(self, "_where"):
            self._native.end_world(self._where)

    def _arrays_of(self, world: WorldAccess) -> dict[str, Numbers]:
        """Return the arrays that C reads and writes, by their names in C."""
        n, graph, index = len(world.names), world.directory.whole, world.index_of
        around = [sorted(index[name] for name in graph.neighbours(own)) for own in world.names]
        edges = [(i, j) for i, others in enumerate(around) for j in others]
        places = {edge: place for place, edge in enumerate(edges)}
        schedule = [self._config.exchanges(round) for round in range(world.scenario.rounds.total)]
        randoms = [*(SeededRandom(world.seed, name, "core") for name in world.names), SeededRandom(world.seed, "wire")]
        arrays: dict[str, Numbers] = {
            "num_steps": np.array([world.learning.num_steps(peer) for peer in range(n)], np.int32),
            "randoms": np.array([random.state for random in randoms], np.uint64),
            "is_done": np.zeros(n, np.uint8),
            "bytes_in": np.zeros(n, np.int64),
            "bytes_out": np.zeros(n, np.int64),
            "first_edge": np.cumsum([0, *map(len, around)], dtype=np.int32),
            "neighbours": np.array([j for _, j in edges], np.int32),
            "opposite": np.array([places[j, i] for i, j in edges], np.int32),
            "is_wanted": np.zeros(len(edges), np.uint8),
            "num_samples": np.array([world.learning.samples(peer) for peer in range(n)], np.int32),
            "latency_s": np.array([world.wire.latency_s(i, j) for i, j in edges]),
            "plan": np.zeros(LONG, np.int32),
        }
        arrays |= {name: np.zeros(n, np.int32) for name in ("exchanges", "rounds", "rows")}
        arrays |= {"due": world.tally.due, "arrived": world.tally.arrived, "unmixed": world.tally.unmixed}
        if not all(schedule):
            arrays["is_exchange"] = np.array(schedule, np.uint8)
        step_time = distribution(world.scenario.world.step_s)
        if step_time.least == step_time.mean and not counts_work(world.scenario):  # otherwise C requests each time
            arrays["training_s"] = np.array([world.training_time(peer, 0) for peer in range(n)])
        return arrays

    # Callbacks from C -----------------------------------------------------------------------------------------------

    def _size_of(
        self, kind: int, request_id: int, author: int, seq: int, round: int, steps: int, samples: int, degree: int
    ) -> int:
        """Return the size of a message. As on the `Wire`, the first one sets the size of its kind.

        For the offer of a public copy, `request_id` is the number of its differences.
        """
        world, learning = self.world, self.world.learning
        message: Message
        if kind == OFFER:
            key, codec, digest = world.authors[world.names[author]], self._config.codec, name_of(1)
            header = (seq, round, steps, samples, degree, learning.model_bytes, digest)
            manifest = Manifest(world.swarm, learning.space_hash, key, *header, codec=codec, signature=SIGNATURE)
            steps_to = (StreamDelta(INITIAL, INITIAL, learning.difference_bytes),) * request_id
            message = DeltaOffer(manifest, INITIAL, steps_to) if learning.difference_bytes else Offer(manifest)
        elif kind == SEEN:
            message = OfferAck(seq)
        elif kind == WANT:
            message = FileRequest(request_id, name_of(1))
        else:
            message = FileRefused(request_id, "busy" if kind == BUSY else "unknown")
        return size_of(message)

    def _punish(self, peer: int, culprit: int) -> None:
        self._copy_to_world()
        self.world.punish(peer, culprit, "wrong_request_id")
        self._copy_from_world()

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
        while self._run(self._native.play_events) == PLAN_IS_FULL:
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

    def _do_plan(self) -> None:
        state, arrays, learning = self._state, self.arrays, self.world.learning
        if not state.plan_size:
            return
        numbers, state.plan_size = arrays["plan"][: state.plan_size], 0
        if isinstance(learning, PlanRunner):
            learning.take_rows(arrays["rows"].tolist(), state.num_rows, state.num_held)
            learning.play(numbers, int(arrays["rounds"].max()), self._most_slots)
        else:
            self._replay.play(numbers)

    # `ExchangeProtocol`
    # -----------------------------------------------------------------------------------------------------

    def _note_neighbours(self, peer: int) -> None:
        names, index = self.world.directory.neighbours(peer), self.world.index_of
        begin, end = self.arrays["first_edge"][peer : peer + 2].tolist()
        wanted = self.arrays["is_wanted"][begin:end]
        if len(names) in (0, end - begin):
            wanted[:] = bool(names)
        else:
            wanted[:] = np.isin(self.arrays["neighbours"][begin:end], [index[name] for name in names])

    def start(self, peer: int) -> None:
        self._note_neighbours(peer)
        self.call("come", peer)

    def neighbours_changed(self, peer: int) -> None:
        self._note_neighbours(peer)
        self.call("take_neighbours", peer)

    def begin(self, peer: int) -> None:
        self.call("begin_peer", peer)

    def stop(self, peer: int, *, says_goodbye: bool) -> None:  # noqa: ARG002  the wire and the membership handle it
        self.call("stop_peer", peer)

    def dial(self, peer: int) -> None:
        self.call("dial_all", peer)

    def _steps_changed(self, peer: int) -> None:
        self.arrays["num_steps"][peer] = self.world.learning.num_steps(peer)
        self.arrays["num_samples"][peer] = self.world.learning.samples(peer)
        if "training_s" in self.arrays:
            self.arrays["training_s"][peer] = self.world.training_time(peer, 0)

    def measured(self, peers: Sequence[int]) -> list[int]:
        return list(peers)

    def is_done(self, peer: int) -> bool:
        return bool(self._native.is_done(self._where, peer))

    def late_by(self, peer: int, now: float) -> float:
        return float(self._native.late_by(self._where, peer, _double(now)))

    def counters(self) -> Counter[str]:
        state = self._state
        copies = Counter(copies_fetched=state.copies_fetched, copies_moved=state.copies_moved)
        return ExchangeCounts(*state.counts).as_counter() + copies
