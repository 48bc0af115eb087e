"""The protocol `rounds` for all peers, run by `netsim/virtual/native/exchange.c`.

The C code gives exactly the results of the cores and the shells in `rounds.py`. `why_not` lists the cases that it
cannot run.
"""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Sequence

import numpy as np

from aggregation.algorithms import registry as algorithms
from aggregation.store import Delivery
from netsim.virtual.exchanges.rounds import INITIAL, SIGNATURE, config_of
from netsim.virtual.model_interface import name_of
from netsim.virtual.native.exchange import NativeExchange, Numbers, needs_cores
from netsim.virtual.native.plans import LONG, Plan, why_none
from netsim.virtual.wire import Wire, size_of
from netsim.virtual.world_access import WorldAccess
from peer.config.features import features_of, hops_of
from peer.config.protocols import Rounds
from peer.core.messages import FileRefused, FileRequest, Manifest, Message, Offer, OfferAck
from peer.core.rounds.snapshots import ExchangeCounts
from peer.core.rounds.stream import DeltaOffer, StreamDelta

OFFER, SEEN, WANT, REFUSE, BUSY = range(5)
MAX_NEIGHBOURS = 40
MAX_SILENCE_S = 30.0  # above this, peers request models again during their transfer, which C does not detect
MAX_EXCHANGES = 1_000_000  # above this, more requests may arrive at once than a peer queues

MODEL_OR_COPY = [("x", Delivery.LATEST)], [("x", Delivery.STREAM)]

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
        "local steps go on while models travel": protocol.config.overlap > 0,
        "partners are drawn in each round": topology.sampler.name != "static",
        "models are added up in hops": hops_of(scenario) is not None,
        "squares are shared": features_of(scenario).squares_every > 0,
        "the graph changes with its members": topology.upkeep != "static" or topology.follows_members,
        "rounds end with an exchange of all": protocol.config.group,
        "a schedule has no end": not scenario.rounds.total and protocol.config.schedule["name"] != "always",
        "more than models is sent": [(one.name, one.delivery) for one in algorithm.channels] not in MODEL_OR_COPY,
        "both ends of an edge mix models of one round": algorithm.in_step,
        "lost transfers go unnoticed for long": links.silence_s > MAX_SILENCE_S and scenario.links.loss > 0,
        "there are too many rounds": scenario.rounds.total * scenario.method.gossip_steps > MAX_EXCHANGES,
        "some have too many neighbours": any(graph.degree(name) > MAX_NEIGHBOURS for name in world.names),
    }
    return needs_cores(world) or next((reason for reason, holds in reasons.items() if holds), "") or why_none()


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

    def partition(self, sides: Sequence[int] | None) -> None:
        super().partition(sides)
        whole = np.array(sides or [0] * self._num_endpoints, np.int32)
        self._rounds.call("partition", _pointer(whole.ctypes.data))


class NativeRounds(NativeExchange):
    """The `ExchangeProtocol` of a world that passes `why_not`."""

    def __init__(self, world: WorldAccess, protocol: Rounds) -> None:
        super().__init__(world)
        self._config = config = config_of(world, protocol)
        self.arrays |= self._arrays_of(world)
        self._most_slots = int(np.diff(self.arrays["first_edge"]).max())
        most_planned = (64 + 24 * self._most_slots) * (2 + self._most_slots)  # plan entries of one event
        scenario = world.scenario
        state = _RoundsWorld(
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
        self._begin_world(state, NativeWire(world.wire, self))

    def _arrays_of(self, world: WorldAccess) -> dict[str, Numbers]:
        """Return the arrays that C reads and writes, by their names in C."""
        n, graph, index = len(world.names), world.directory.whole, world.index_of
        around = [sorted(index[name] for name in graph.neighbours(own)) for own in world.names]
        edges = [(i, j) for i, others in enumerate(around) for j in others]
        places = {edge: place for place, edge in enumerate(edges)}
        schedule = [self._config.exchanges(round) for round in range(world.scenario.rounds.total)]
        arrays: dict[str, Numbers] = {
            "first_edge": np.cumsum([0, *map(len, around)], dtype=np.int32),
            "neighbours": np.array([j for _, j in edges], np.int32),
            "opposite": np.array([places[j, i] for i, j in edges], np.int32),
            "is_wanted": np.zeros(len(edges), np.uint8),
            "num_samples": np.array([world.learning.samples(peer) for peer in range(n)], np.int32),
            "latency_s": np.array([world.wire.latency_s(i, j) for i, j in edges]),
            "plan": np.zeros(LONG, np.int32),
        }
        arrays |= {name: np.zeros(n, np.int32) for name in ("exchanges", "rows")}
        arrays |= {"due": world.tally.due, "arrived": world.tally.arrived, "unmixed": world.tally.unmixed}
        if not all(schedule):
            arrays["is_exchange"] = np.array(schedule, np.uint8)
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

    def _plan(self) -> Plan:
        return self.arrays["plan"][: self._state.plan_size]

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
        super()._steps_changed(peer)
        self.arrays["num_samples"][peer] = self.world.learning.samples(peer)

    def counters(self) -> Counter[str]:
        state = self._state
        copies = Counter(copies_fetched=state.copies_fetched, copies_moved=state.copies_moved)
        return ExchangeCounts(*state.counts).as_counter() + copies
