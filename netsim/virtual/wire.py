"""The network of a simulated world: links, messages and transfers.

A message takes the latency of its pair of peers, plus an optional jitter. The latency is drawn once for both
directions, and a relay adds a second one. A transfer first sends its bytes at the rate of `FairLinks`, then takes the
latency. Both can be lost, and neither crosses a partition. An offline peer receives nothing, and its transfers break.

In a physical network, both follow `Routes`. Peers on the way count the bytes, but do not limit the rate.
A link opens one round trip after a dial. A broken link is noticed after `silence_s`, or at once after a goodbye.
"""

import heapq
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from math import inf
from typing import Protocol

import msgspec

from netsim.distributions import Distribution, draw
from netsim.seeded_random import SeededRandom
from netsim.virtual.event_queue import EventQueue
from netsim.virtual.routes import Routes
from peer.core.messages import Message

LENGTH_BYTES = 4  # the length prefix of a message
_TOGETHER = 1e-12  # relative; closer ends are one instant, so that rounding does not separate equal transfers

Over = Callable[[bool], None]
"""Called at the end of a transfer, with whether all bytes have arrived."""


class FairLinks:
    """Transfers between peers 0 .. n − 1 that share each access link equally. The core network has no limit.

        rate(s → r) = min(up_s / num_uploads_s, down_r / num_downloads_r)

    This is not max-min fairness [Bertsekas & Gallager 1992, Data Networks, §6.5.2], so a link may be partly idle.
    Max-min rates would couple all transfers of a swarm. Here a begin or an end updates only the sender's uploads and
    the receiver's downloads. The model guarantees:

        no link carries more than its capacity
        every transfer gets exactly the equal share of at least one of its ends
        a link that is the slower end of all its transfers is fully used
        no transfer is faster than under max-min fairness; the two agree for equal links with equal loads

    A transfer is updated only when its rate changes. Its heap entry is never later than its end: a rising rate adds an
    entry, and outdated entries are fixed when they reach the top. Each call first ends the earlier transfers at their
    exact times, so results do not depend on how often it is called.

    Capacities are bytes per second: inf costs no time to simulate, and 0 stalls. Times are seconds, and must not
    decrease between calls (ValueError).
    """

    def __init__(self, up_bytes_s: Sequence[float], down_bytes_s: Sequence[float]) -> None:
        if len(up_bytes_s) != len(down_bytes_s):
            raise ValueError(
                f"{len(up_bytes_s)} capacities up, but {len(down_bytes_s)} down; expected one of each a peer"
            )
        for capacity in (*up_bytes_s, *down_bytes_s):
            _check_capacity(capacity)
        n = len(up_bytes_s)
        self.now = 0.0
        self._up = list(map(float, up_bytes_s))
        self._down = list(map(float, down_bytes_s))
        self._up_share = self._up.copy()
        self._down_share = self._down.copy()
        self._uploads: list[dict[int, _Flow]] = [{} for _ in range(n)]
        self._downloads: list[dict[int, _Flow]] = [{} for _ in range(n)]
        self._under_way: dict[int, _Flow] = {}
        self._done: dict[int, _Flow] = {}  # in the order of their ends
        self._heap: list[tuple[float, int]] = []

    def __len__(self) -> int:
        return len(self._under_way)

    def begin(self, transfer_id: int, sender: int, receiver: int, size_bytes: float, now: float) -> None:
        """Start a transfer. Raises ValueError for an id in use, or unless the ends are two different peers."""
        if not (0 <= sender < len(self._up) and 0 <= receiver < len(self._up) and sender != receiver):
            raise ValueError(f"a transfer joins two of the peers 0 .. {len(self._up) - 1}, got {sender} and {receiver}")
        if not 0 <= size_bytes < inf:
            raise ValueError(f"a transfer has a finite size in bytes, got {size_bytes}")
        if transfer_id in self._under_way or transfer_id in self._done:
            raise ValueError(f"transfer {transfer_id} is under way already")
        self._advance(now)
        transfer = _Flow(transfer_id, sender, receiver, size_bytes, now)
        self._under_way[transfer_id] = transfer
        self._uploads[sender][transfer_id] = transfer
        self._downloads[receiver][transfer_id] = transfer
        self._share((sender,), (receiver,), now)
        if transfer.rate < 0:
            self._set_rate(transfer, min(self._up_share[sender], self._down_share[receiver]), now)

    def cancel(self, transfer_id: int, now: float) -> float:
        """Cancel a transfer, and return the bytes that it has moved. Raises KeyError for an unknown one.

        A transfer that has ended but was not taken yet is also dropped, and counts with all its bytes.
        """
        self._advance(now)
        if (done := self._done.pop(transfer_id, None)) is not None:
            return done.size_bytes
        transfer = self._found(transfer_id)
        moved = transfer.moved_at(now)
        self._remove((transfer,), now)
        return moved

    def cancel_peer(self, peer: int, now: float) -> list[int]:
        """Cancel the running transfers from and to a peer, and return their sorted ids."""
        self._advance(now)
        broken = {**self._uploads[peer], **self._downloads[peer]}
        self._remove(broken.values(), now)
        return sorted(broken)

    def set_capacity(self, peer: int, up_bytes_s: float, down_bytes_s: float, now: float) -> None:
        """Change the capacities of a peer's access link from now on."""
        _check_capacity(up_bytes_s)
        _check_capacity(down_bytes_s)
        self._advance(now)
        self._up[peer], self._down[peer] = float(up_bytes_s), float(down_bytes_s)
        self._up_share[peer] = self._up[peer] / (len(self._uploads[peer]) or 1)
        self._down_share[peer] = self._down[peer] / (len(self._downloads[peer]) or 1)
        for transfer in (*self._uploads[peer].values(), *self._downloads[peer].values()):
            rate = min(self._up_share[transfer.sender], self._down_share[transfer.receiver])
            if rate != transfer.rate:
                self._set_rate(transfer, rate, now)

    def next_done(self) -> float | None:
        """Return the earliest end among the transfers that were not taken yet, or None if none will end."""
        if self._done:
            return next(iter(self._done.values())).due
        due = self._next_due()
        return due if due < inf else None

    def take_done(self, now: float) -> list[int]:
        """Return the transfers that have ended and were not returned before, by time, then by id."""
        self._advance(now)
        ids = sorted(self._done, key=lambda transfer_id: (self._done[transfer_id].due, transfer_id))
        self._done.clear()
        return ids

    def rate(self, transfer_id: int) -> float:
        """Return bytes per second; 0 for a transfer that has ended. KeyError for one that is unknown."""
        return 0.0 if transfer_id in self._done else self._found(transfer_id).rate

    def moved(self, transfer_id: int, now: float) -> float:
        """Return the bytes that have moved. KeyError for a transfer that is unknown."""
        self._advance(now)
        done = self._done.get(transfer_id)
        return done.size_bytes if done is not None else self._found(transfer_id).moved_at(now)

    def _found(self, transfer_id: int) -> _Flow:
        try:
            return self._under_way[transfer_id]
        except KeyError:
            raise KeyError(f"transfer {transfer_id} is not under way") from None

    # Time -----------------------------------------------------------------------------------------------------------

    def _advance(self, now: float) -> None:
        """End the transfers that are due by `now`, in time order."""
        if not self.now <= now < inf:
            raise ValueError(f"time goes forward and is finite: it was {self.now} already, got {now}")
        while (due := self._next_due()) <= now:
            self._end_all_at(due)
        self.now = now

    def _end_all_at(self, due: float) -> None:
        # End all transfers of this instant before updating rates, or the first would speed up the others.
        ended: list[_Flow] = []
        latest = due + _TOGETHER * abs(due)
        while self._next_due() <= latest:
            _, transfer_id = heapq.heappop(self._heap)
            transfer = self._under_way.pop(transfer_id)
            transfer.due = due
            ended.append(transfer)
        self._done.update((transfer.id, transfer) for transfer in ended)
        self._detach(ended, due)

    def _next_due(self) -> float:
        """Return when the next transfer ends, which is then on top of the heap."""
        heap = self._heap
        while heap:
            time, transfer_id = heap[0]
            transfer = self._under_way.get(transfer_id)
            if transfer is None or transfer.queued != time:
                heapq.heappop(heap)
            elif transfer.due == time:
                return time
            elif transfer.due < inf:
                transfer.queued = transfer.due
                heapq.heapreplace(heap, (transfer.due, transfer_id))
            else:
                transfer.queued = inf
                heapq.heappop(heap)
        return inf

    # Rates ----------------------------------------------------------------------------------------------------------

    def _remove(self, transfers: Collection[_Flow], now: float) -> None:
        for transfer in transfers:
            del self._under_way[transfer.id]
        self._detach(transfers, now)

    def _detach(self, transfers: Collection[_Flow], now: float) -> None:
        """Remove transfers from their links, and update the remaining rates."""
        for transfer in transfers:
            del self._uploads[transfer.sender][transfer.id]
            del self._downloads[transfer.receiver][transfer.id]
        senders = dict.fromkeys(transfer.sender for transfer in transfers)
        self._share(senders, dict.fromkeys(transfer.receiver for transfer in transfers), now)

    def _share(self, senders: Collection[int], receivers: Collection[int], now: float) -> None:
        """Update the shares of the senders' uplinks and the receivers' downlinks, and the rates that depend on them."""
        up_share, down_share, set_rate = self._up_share, self._down_share, self._set_rate
        for sender in senders:
            up_share[sender] = self._up[sender] / (len(self._uploads[sender]) or 1)
        for receiver in receivers:
            down_share[receiver] = self._down[receiver] / (len(self._downloads[receiver]) or 1)
        for sender in senders:
            share = up_share[sender]
            if share == inf:
                continue  # the other ends set these rates
            for transfer in self._uploads[sender].values():
                other = down_share[transfer.receiver]
                rate = share if share < other else other
                if rate != transfer.rate:
                    set_rate(transfer, rate, now)
        for receiver in receivers:
            share = down_share[receiver]
            if share == inf:
                continue
            for transfer in self._downloads[receiver].values():
                other = up_share[transfer.sender]
                rate = share if share < other else other
                if rate != transfer.rate:
                    set_rate(transfer, rate, now)

    def _set_rate(self, transfer: _Flow, rate: float, now: float) -> None:
        if now > transfer.since:
            transfer.moved = transfer.moved_at(now)
            transfer.since = now
        transfer.rate = rate
        left_bytes = transfer.size_bytes - transfer.moved
        due = transfer.due = now if left_bytes <= 0 else now + left_bytes / rate if rate else inf
        if due < transfer.queued:
            transfer.queued = due
            heapq.heappush(self._heap, (due, transfer.id))
            if len(self._heap) > 64 + 4 * len(self._under_way):
                self._rebuild()

    def _rebuild(self) -> None:
        """Drop outdated heap entries, which could outnumber the valid ones in long runs."""
        self._heap = [(t.queued, t.id) for t in self._under_way.values() if t.queued < inf]
        heapq.heapify(self._heap)


class _Flow:
    __slots__ = ("due", "id", "moved", "queued", "rate", "receiver", "sender", "since", "size_bytes")

    def __init__(self, transfer_id: int, sender: int, receiver: int, size_bytes: float, now: float) -> None:
        self.id = transfer_id
        self.sender = sender
        self.receiver = receiver
        self.size_bytes = size_bytes
        self.moved = 0.0  # up to `since`
        self.since = now
        self.rate = -1.0  # none yet
        self.due = inf
        self.queued = inf  # its entry in the heap: never later than `due`

    def moved_at(self, now: float) -> float:
        if now <= self.since:
            return self.moved  # not inf · 0
        return min(self.moved + self.rate * (now - self.since), self.size_bytes)


def _check_capacity(capacity: float) -> None:
    if not capacity >= 0:
        raise ValueError(f"a capacity is bytes per second, 0 or more, got {capacity}")


class WireEndpoint(Protocol):
    """A peer as the wire sees it."""

    is_online: bool

    def receive(self, sender: int, message: Message) -> None:
        """Handle a message."""

    def link_up(self, other: int) -> None:
        """Note a new link."""

    def link_down(self, other: int) -> None:
        """Note a broken link."""


class Wire:
    """Connects `num_endpoints` peers. The owner sets `endpoints` once they exist."""

    def __init__(
        self,
        queue: EventQueue,
        num_endpoints: int,
        *,
        seed: int,
        latency: Distribution,
        jitter: Distribution | None,
        loss: float,
        silence_s: float,
    ) -> None:
        n = num_endpoints
        self.endpoints: Sequence[WireEndpoint] = ()
        self.loss = loss
        self.bytes_in = [0] * n
        self.bytes_out = [0] * n
        self.num_messages = 0
        self.num_lost = 0
        self.num_broken = 0
        self.links: list[set[int]] = [set() for _ in range(n)]
        self._queue = queue
        self._seed = seed
        self._latency = latency
        self._constant = latency.quantile(0.5) if latency.least == latency.mean else None
        self._jitter = jitter
        self.silence_s = silence_s
        self._sizes: dict[type, int] = {}
        self._banned: dict[tuple[int, int], float] = {}
        self._pairs: list[dict[int, float]] = [{} for _ in range(n)]  # the drawn latencies of each peer
        self._needs_relay: Callable[[int, int], bool] | None = None
        self._measured: Callable[[int, int, float], float] | None = None
        self.routes: Routes | None = None
        self._chance = SeededRandom(seed, "wire")
        self._side: list[int] | None = None
        self._dialing: set[tuple[int, int]] = set()
        self._unnoticed: list[dict[int, int]] = [{} for _ in range(n)]  # for each peer: other end -> break number
        self._num_breaks = 0
        self._fair: FairLinks | None = None
        self._transfers: dict[int, _Transfer] = {}
        self._count = 0
        self._pump_at = math.inf

    def limit(self, up_bytes_s: Sequence[float], down_bytes_s: Sequence[float]) -> None:
        """Set the capacities of the access links; inf means no limit. Call this before anything is sent."""
        self._fair = FairLinks(up_bytes_s, down_bytes_s)

    def relay(self, needs_relay: Callable[[int, int], bool]) -> None:
        """Route some pairs of peers through a relay. Call this before anything is sent."""
        self._needs_relay = needs_relay
        self._constant = None

    def use_latencies(self, measured: Callable[[int, int, float], float]) -> None:
        """Replace each drawn latency with `measured(one, other, drawn)`. Call this before anything is sent."""
        self._measured = measured
        self._constant = None

    def route(self, neighbours: Sequence[set[int]], forwards: Callable[[int], bool]) -> None:
        """Make these edges the physical network."""
        self.routes = Routes(neighbours, self._edge_s, forwards)
        self._constant = None

    # Messages -------------------------------------------------------------------------------------------------------

    def latency_s(self, one: int, other: int) -> float:
        """Return the one-way latency between two peers."""
        if self.routes is not None and (routed_s := self.routes.latency_s(one, other)) < inf:
            return routed_s
        return self._direct_s(one, other)

    def _edge_s(self, one: int, other: int) -> float:
        return self._direct_s(one, other) if self._side is None or self._side[one] == self._side[other] else inf

    def _direct_s(self, one: int, other: int) -> float:
        if self._constant is not None:
            return self._constant
        a, b = (one, other) if one < other else (other, one)
        found = self._pairs[a].get(b)
        if found is None:
            found = draw(self._latency, self._seed, "latency", a, b)
            if self._measured is not None:
                found = self._measured(a, b, found)
            if self._needs_relay is not None and self._needs_relay(a, b):
                found += draw(self._latency, self._seed, "relay", a, b)
            self._pairs[a][b] = self._pairs[b][a] = found
        return found

    def can_reach(self, one: int, other: int) -> bool:
        if self.routes is not None:
            return self.routes.latency_s(one, other) < inf
        return self._side is None or self._side[one] == self._side[other]

    def parts(self, peers: Iterable[int]) -> list[list[int]]:
        """Return the groups of `peers` that can reach each other."""
        found: list[list[int]] = []
        for peer in peers:
            part = next((part for part in found if self.can_reach(part[0], peer)), None)
            if part is None:
                found.append([peer])
            else:
                part.append(peer)
        return found

    def _count_received(self, sender: int, receiver: int, size_bytes: int) -> None:
        self.bytes_in[receiver] += size_bytes
        if self.routes is not None:
            for relay in self.routes.relays(sender, receiver):
                self.bytes_in[relay] += size_bytes
                self.bytes_out[relay] += size_bytes

    def send(self, sender: int, receiver: int, message: Message) -> None:
        size_bytes = self._sizes.get(type(message)) or self._size_of(message)
        self.num_messages += 1
        self.bytes_out[sender] += size_bytes
        if (self.loss and self._chance.random() < self.loss) or not self.can_reach(sender, receiver):
            self.num_lost += 1
            return
        delay_s = (
            self._constant if self._constant is not None and self._jitter is None else self._delay(sender, receiver)
        )
        queue = self._queue
        queue.at(queue.now + delay_s, self._deliver, sender, receiver, message, size_bytes, owner=receiver)

    def _size_of(self, message: Message) -> int:
        """Measure a message. For speed, all later messages of its kind count with the same size."""
        size = self._sizes[type(message)] = size_of(message)
        return size

    def _delay(self, sender: int, receiver: int) -> float:
        known_s = self._pairs[sender].get(receiver) if self.routes is None else None
        delay_s = known_s or self._constant or self.latency_s(sender, receiver)
        return delay_s if self._jitter is None else delay_s + self._jitter.quantile(self._chance.random())

    def _deliver(self, sender: int, receiver: int, message: Message, size_bytes: int) -> None:
        endpoint = self.endpoints[receiver]
        if not endpoint.is_online or not self.can_reach(sender, receiver):
            self.num_lost += 1
            return
        self._count_received(sender, receiver, size_bytes)
        endpoint.receive(sender, message)

    # Transfers ------------------------------------------------------------------------------------------------------

    def transfer(self, sender: int, receiver: int, size_bytes: int, over: Over) -> None:
        """Send bytes in bulk; `over` is called once."""
        self._count += 1
        self.num_messages += 1
        transfer = _Transfer(sender, receiver, size_bytes, over)
        if (self.loss and self._chance.random() < self.loss) or not self.can_reach(sender, receiver):
            self.num_lost += 1
            self._queue.at(self._queue.now + self.silence_s, self._break, transfer)
            return
        if self._fair is None:
            self._plan_arrival(transfer)
            return
        self._transfers[self._count] = transfer
        self._fair.begin(self._count, sender, receiver, float(size_bytes), self._queue.now)
        self._plan_pump()

    def _plan_pump(self) -> None:
        assert self._fair is not None
        due = self._fair.next_done()
        if due is not None and due < self._pump_at:
            self._pump_at = due
            self._queue.at(due, self._pump, due)

    def _pump(self, planned: float) -> None:
        if planned != self._pump_at:
            return
        assert self._fair is not None
        self._pump_at = math.inf
        now = self._queue.now
        for number in self._fair.take_done(now):
            transfer = self._transfers.pop(number)
            self._plan_arrival(transfer)
        self._plan_pump()

    def _plan_arrival(self, transfer: _Transfer) -> None:
        sender, receiver, queue = transfer.sender, transfer.receiver, self._queue
        queue.at(queue.now + self._delay(sender, receiver), self._arrive, transfer, owner=(sender, receiver))

    def _arrive(self, transfer: _Transfer) -> None:
        if not self.endpoints[transfer.receiver].is_online or not self.can_reach(transfer.sender, transfer.receiver):
            self._break(transfer)
            return
        self.bytes_out[transfer.sender] += transfer.size_bytes
        self._count_received(transfer.sender, transfer.receiver, transfer.size_bytes)
        transfer.over(True)

    def _break(self, transfer: _Transfer) -> None:
        self.num_broken += 1
        transfer.over(False)

    def _break_all(self, numbers: Iterable[int]) -> None:
        assert self._fair is not None
        for number in numbers:
            transfer = self._transfers.pop(number)
            self._queue.at(self._queue.now, self._break, transfer)
        self._plan_pump()

    def set_capacity(self, peer: int, up_bytes_s: float, down_bytes_s: float) -> None:
        """Change the capacities of a peer's access link, unless the world has no limits."""
        if self._fair is not None:
            self._fair.set_capacity(peer, up_bytes_s, down_bytes_s, self._queue.now)
            self._plan_pump()

    # Links ----------------------------------------------------------------------------------------------------------

    def connect(self, one: int, other: int, after_s: float = 0.0) -> None:
        """Dial, unless the link exists or is being dialed. It opens one round trip later if the peer is reachable."""
        pair = (one, other) if one < other else (other, one)
        if other in self.links[one] or pair in self._dialing:
            return
        self._dialing.add(pair)
        self._queue.after(after_s + 2 * self.latency_s(one, other), self._answer, pair, owner=pair)

    def _answer(self, pair: tuple[int, int]) -> None:
        self._dialing.discard(pair)
        one, other = pair
        if not (self.endpoints[one].is_online and self.endpoints[other].is_online and self.can_reach(one, other)):
            return
        if other in self.links[one] or self._banned.get(pair, 0.0) > self._queue.now:
            return
        for peer, linked in (pair, (other, one)):
            self.links[peer].add(linked)
            self._unnoticed[peer].pop(linked, None)
        self.endpoints[one].link_up(other)
        self.endpoints[other].link_up(one)

    def stop(self, peer: int, *, says_goodbye: bool) -> None:
        """Break the links and transfers of a peer that goes offline."""
        for other in sorted(self.links[peer]):
            self.links[other].discard(peer)
            delay_s = self.latency_s(peer, other) if says_goodbye else self.silence_s
            self._break_link(other, peer, delay_s)
        self.links[peer].clear()
        self._unnoticed[peer].clear()
        if self._fair is not None:
            self._break_all(self._fair.cancel_peer(peer, self._queue.now))

    def cut(self, peer: int) -> None:
        """Break the links of a peer. Both ends notice at once."""
        for other in sorted(self.links[peer]):
            self._part(peer, other, 0.0)

    def ban(self, one: int, other: int, duration_s: float) -> None:
        """Break the link between two peers, and block new ones for `duration_s`."""
        self._banned[(one, other) if one < other else (other, one)] = self._queue.now + duration_s
        if other in self.links[one]:
            self._part(one, other, 0.0)

    def _part(self, one: int, other: int, delay_s: float) -> None:
        self.links[one].discard(other)
        self.links[other].discard(one)
        self._break_link(one, other, delay_s)
        self._break_link(other, one, delay_s)

    def _break_link(self, peer: int, gone: int, delay_s: float) -> None:
        """Notify a peer of a broken link later, unless the link reopens or the peer goes offline first."""
        self._num_breaks += 1
        self._unnoticed[peer][gone] = self._num_breaks
        self._queue.after(delay_s, self._notice, peer, gone, self._num_breaks, owner=peer)

    def _notice(self, peer: int, gone: int, number: int) -> None:
        if self._unnoticed[peer].get(gone) == number:
            del self._unnoticed[peer][gone]
            self.endpoints[peer].link_down(gone)

    def partition(self, sides: Sequence[int] | None) -> None:
        """Separate the peers with different `sides`. None ends the partition."""
        self._side = None if sides is None else list(sides)
        self.break_unreachable()

    def break_unreachable(self) -> None:
        """Break the links and transfers that have lost their path."""
        if self.routes is not None:
            self.routes.forget()
        for one, others in enumerate(self.links):
            for other in sorted(others):
                if one < other and not self.can_reach(one, other):
                    self._part(one, other, self.silence_s)
        if self._fair is not None:
            crossing = [n for n, t in self._transfers.items() if not self.can_reach(t.sender, t.receiver)]
            for number in crossing:
                self._fair.cancel(number, self._queue.now)
            self._break_all(crossing)


class _Transfer(msgspec.Struct, frozen=True):
    sender: int
    receiver: int
    size_bytes: int
    over: Over


def size_of(message: Message) -> int:
    """Return the bytes of a message on the wire: its MessagePack encoding and the length prefix."""
    return len(msgspec.msgpack.encode(message)) + LENGTH_BYTES
