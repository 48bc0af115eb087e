"""Decisions for devices behind NATs: relays (libp2p specs, relay/circuit-v2.md). See also `hole_punching.py`.

- `ReservationTable` is the relay's side: it grants reservations and circuits within `RelayLimits`.
- `RelaySelector` is the client's side: it decides at which relays to keep a reservation.
- `LimitedCircuits` limits the use of small relays, which serve only for punching.

`now` is in seconds of any monotonic clock.
"""

from collections import Counter, OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from peer.core.messages import PeerId
from peer.core.routing.addresses import subnet_of
from peer.core.routing.hole_punching import MAX_REMEMBERED
from peer.core.timers import Backoff, UniformSource

Verdict = Literal["ok", "refused", "limit", "denied", "no_reservation"]
BURST_BYTES = 256 * 1024  # lets small messages of quiet circuits pass without delay
UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class RelayLimits:
    """The limits of a relay. Lower ones save its bandwidth, and higher ones help more peers behind strict NATs."""

    reservations: int = 64  # must stay below the transport's limit on inbound connections
    reservations_per_ip: int = 8
    reservations_per_subnet: int = 16  # per /24 or /48, and must stay below a subnet's limit on inbound connections
    reservation_ttl_s: float = 3600.0  # a shorter time frees the reservations of dead peers sooner
    circuits: int = 1024  # hops among 64 members, with spare links and probes; each takes two buffers of 64 KiB
    circuits_per_peer: int = 48  # as source or target: 32 links, and probes
    data_bytes: int = 1 << 30  # per circuit and direction, or 0 for unlimited
    duration_s: float = 3600.0  # of a circuit, or 0 for unlimited
    bytes_per_s: float = 4e6  # over all circuits and both directions, or 0 for unlimited


@dataclass(slots=True)
class _Reservation:
    ip: str
    expires: float


class ReservationTable:
    """The reservations and circuits of one relay. It serves strangers, so everything is limited and expires.

    All circuits share one rate, by the virtual scheduling form of the leaky bucket [ITU-T I.371, GCRA]:

        t_free <- max(t_free, now - burst/rate) + n/rate,    wait = max(0, t_free - now)

    Pieces are sent in order of arrival, so each circuit gets an equal share.
    """

    def __init__(self, limits: RelayLimits) -> None:
        self.limits = limits
        self._reservations: dict[PeerId, _Reservation] = {}
        self._circuits: Counter[PeerId] = Counter()  # counted for both ends
        self.num_circuits = 0
        self._free_at = float("-inf")

    @property
    def num_reservations(self) -> int:
        """The number of reservations, including those that expired since the last `expire`."""
        return len(self._reservations)

    def reserve(self, peer: PeerId, ip: str | None, now: float) -> Verdict:
        """Grant or renew a reservation for a peer that is connected from `ip`, if known."""
        self.expire(now)
        place = ip or UNKNOWN
        others = [entry.ip for other, entry in self._reservations.items() if other != peer]
        same_subnet = sum(_subnet(other) == _subnet(place) for other in others)
        limits = self.limits
        is_full = (
            len(others) >= limits.reservations
            or others.count(place) >= limits.reservations_per_ip
            or same_subnet >= limits.reservations_per_subnet
        )
        if is_full:
            return "refused"
        self._reservations[peer] = _Reservation(place, now + limits.reservation_ttl_s)
        return "ok"

    def cancel(self, peer: PeerId) -> None:
        self._reservations.pop(peer, None)

    def expire(self, now: float) -> list[PeerId]:
        """Drop expired reservations and return their peers."""
        over = [peer for peer, entry in self._reservations.items() if entry.expires <= now]
        for peer in over:
            del self._reservations[peer]
        return over

    def reserved(self) -> list[PeerId]:
        return sorted(self._reservations)

    def open(self, source: PeerId, target: PeerId, now: float) -> Verdict:
        """Open a circuit from `source` to `target`. After "ok", the caller must `close` it."""
        self.expire(now)
        if source == target:
            return "denied"
        if target not in self._reservations:
            return "no_reservation"
        per_peer = self.limits.circuits_per_peer
        if self.num_circuits >= self.limits.circuits or max(self._circuits[source], self._circuits[target]) >= per_peer:
            return "limit"
        self.num_circuits += 1
        self._circuits[source] += 1
        self._circuits[target] += 1
        return "ok"

    def close(self, source: PeerId, target: PeerId) -> None:
        self.num_circuits -= 1
        for peer in (source, target):
            self._circuits[peer] -= 1
            if not self._circuits[peer]:
                del self._circuits[peer]

    def delay_s(self, size: int, now: float) -> float:
        """Charge `size` bytes to the shared rate, and return the seconds to wait before sending them."""
        rate = self.limits.bytes_per_s
        if rate <= 0:
            return 0.0
        self._free_at = max(self._free_at, now - BURST_BYTES / rate) + size / rate
        return max(0.0, self._free_at - now)


def _subnet(ip: str) -> str:
    return ip if ip == UNKNOWN else subnet_of(ip)


MAX_CANDIDATES = 32
MIN_LIFE_S = 60.0  # a shorter life means that a clock is wrong
MAX_LIFE_S = 24 * 3600.0
RENEW_S = 900.0
UNREACHABLE = Backoff(base_s=1.0, cap_s=120.0)
REFUSED = Backoff(base_s=60.0, cap_s=1800.0)


@dataclass(slots=True)
class _Relay:
    addresses: list[str]
    num_failures: int = 0
    not_before: float = 0.0
    is_asked: bool = False
    expires: float | None = None  # None: no reservation
    renew_at: float = 0.0
    subnets: frozenset[str] = field(default_factory=frozenset)


class RelaySelector:
    """Keeps `want` reservations, at relays in different subnets if possible, so that one outage does not end all.

        idle --ask--> asking --granted--> held --(3/4 of its life)--> renewing --granted--> held
          ^             |                  |                             |
          +--- failed --+---- lost --------+------ expired, lost --------+

    A reservation is renewed at least every `renew_s`, because its end is given on the relay's wall clock. After a
    failure the next candidate takes over, and the relay is retried with backoff. A rejection has a longer backoff.
    """

    def __init__(self, want: int, rng: UniformSource, renew_s: float = RENEW_S) -> None:
        self.want = want
        self._renew_s = renew_s
        self._rng = rng
        self._relays: dict[PeerId, _Relay] = {}  # in order of preference

    def set_want(self, want: int) -> None:
        """Change the number of reservations. Surplus ones run out, but 0 drops all at once."""
        self.want = want
        if not want:
            for entry in self._relays.values():
                entry.expires = None

    def set_candidates(self, candidates: Mapping[PeerId, Sequence[str]]) -> None:
        """Replace the candidates and their addresses, best first. Only the first `MAX_CANDIDATES` count.

        The reservation of a removed candidate is forgotten here, and expires at the relay.
        """
        before = self._relays
        self._relays = {}
        for relay, addresses in list(candidates.items())[:MAX_CANDIDATES]:
            entry = self._relays[relay] = before.get(relay) or _Relay([])
            if entry.addresses != list(addresses):
                entry.addresses = list(addresses)
                entry.subnets = frozenset(_subnets(addresses))
                entry.not_before = 0.0

    def addresses(self, relay: PeerId) -> Sequence[str]:
        entry = self._relays.get(relay)
        return () if entry is None else tuple(entry.addresses)

    def held(self, now: float) -> list[PeerId]:
        """Return the relays with a valid reservation, best first."""
        return [relay for relay, entry in self._relays.items() if _is_held(entry, now)]

    def expects(self, relay: PeerId, now: float) -> bool:
        """Return whether circuits from this relay are expected, because a reservation is valid or requested."""
        entry = self._relays.get(relay)
        return entry is not None and (entry.is_asked or _is_held(entry, now))

    def relays_to_ask(self, now: float) -> list[PeerId]:
        """Return the relays to ask for a reservation now. Report each result with `granted` or `failed`."""
        asked = [relay for relay, entry in self._relays.items() if self._is_due(entry, now)]
        for relay in asked:
            self._relays[relay].is_asked = True
        while self._num_expected(now) < self.want and (best := self._best_idle(now)) is not None:
            self._relays[best].is_asked = True
            asked.append(best)
        return asked

    def get_timer(self, now: float) -> float | None:
        """Return when to call `relays_to_ask` again, or None if only a change can make a request due."""
        entries = [entry for entry in self._relays.values() if not entry.is_asked]
        times = [max(entry.renew_at, entry.not_before) for entry in entries if _is_held(entry, now)]
        if self._num_expected(now) < self.want:
            times += [entry.not_before for entry in entries if not _is_held(entry, now)]
        return min(times, default=None) if self.want else None

    def granted(self, relay: PeerId, life_s: float, now: float) -> None:
        if (entry := self._relays.get(relay)) is not None:
            life_s = min(max(life_s, MIN_LIFE_S), MAX_LIFE_S)
            entry.is_asked = False
            entry.num_failures = 0
            entry.not_before = now
            entry.expires = now + life_s
            entry.renew_at = now + min(0.75 * life_s, self._renew_s)

    def failed(self, relay: PeerId, now: float, *, refused: bool) -> None:
        """Record a failed request. If the relay `refused` it, an earlier reservation is void too."""
        if (entry := self._relays.get(relay)) is not None:
            delay_s = (REFUSED if refused else UNREACHABLE).delay(entry.num_failures, self._rng)
            entry.is_asked = False
            entry.num_failures += 1
            entry.not_before = now + delay_s
            if refused:
                entry.expires = None

    def lost(self, relay: PeerId, now: float) -> None:
        """Record that the connection to a relay closed, which ends its reservation. It may be asked again at once."""
        if (entry := self._relays.get(relay)) is not None and entry.expires is not None:
            entry.expires = None
            entry.not_before = now

    def _is_due(self, entry: _Relay, now: float) -> bool:
        is_time = max(entry.renew_at, entry.not_before) <= now
        return self.want > 0 and _is_held(entry, now) and not entry.is_asked and is_time

    def _num_expected(self, now: float) -> int:
        return sum(entry.is_asked or _is_held(entry, now) for entry in self._relays.values())

    def _best_idle(self, now: float) -> PeerId | None:
        entries = self._relays.values()
        taken = {subnet for entry in entries if entry.is_asked or _is_held(entry, now) for subnet in entry.subnets}
        idle = [
            (bool(entry.subnets & taken), entry.num_failures, place, relay)
            for place, (relay, entry) in enumerate(self._relays.items())
            if not entry.is_asked and not _is_held(entry, now) and entry.not_before <= now
        ]
        return min(idle)[3] if idle else None


def _is_held(entry: _Relay, now: float) -> bool:
    return entry.expires is not None and now < entry.expires


def _subnets(addresses: Sequence[str]) -> list[str]:
    found = []
    for address in addresses:
        parts = address.split("/")
        try:
            found.append(subnet_of(parts[2]))
        except ValueError, IndexError:
            continue  # a name, or another kind of network
    return found


LIMITED_BYTES = 128 * 1024  # per circuit and direction: the default of go-libp2p, js-libp2p and rust-libp2p
PUNCH_S = 20.0  # for all attempts of one punch, and for the messages between them
CIRCUIT_PAUSES_S = (PUNCH_S, 600.0, 1800.0, 7200.0)  # after each circuit that has not led to a better path
OFFLINE_S = 900.0  # a peer without a new circuit for this long after its pause is probably offline


class _Circuits(NamedTuple):
    number: int
    first_at: float
    next_at: float


def is_limited(data_bytes: int) -> bool:
    """Return whether a relay's limit per circuit is too small for models. A limit of 0 means no limit."""
    return 0 < data_bytes <= LIMITED_BYTES


class LimitedCircuits:
    """The peers that were reached only through limited circuits, with growing pauses between these circuits.

    Both ends count a circuit, regardless of which one opened it. A better path ends the pause.
    """

    def __init__(self) -> None:
        self._relays: OrderedDict[PeerId, None] = OrderedDict()  # relays that have granted limited circuits
        self._opened: OrderedDict[PeerId, _Circuits] = OrderedDict()

    def note_relay(self, relay: PeerId) -> None:
        """Record that the circuits of this relay are limited."""
        self._relays[relay] = None
        if len(self._relays) > MAX_REMEMBERED:
            self._relays.popitem(last=False)

    def is_limited(self, relay: PeerId) -> bool:
        return relay in self._relays

    def opened(self, peer: PeerId, now: float) -> None:
        before = self._opened.pop(peer, _Circuits(0, now, now))
        pause_s = CIRCUIT_PAUSES_S[min(before.number, len(CIRCUIT_PAUSES_S) - 1)]
        self._opened[peer] = _Circuits(before.number + 1, before.first_at, now + pause_s)
        if len(self._opened) > MAX_REMEMBERED:
            self._opened.popitem(last=False)

    def improved(self, peer: PeerId) -> None:
        """Record that a better path to `peer` exists."""
        self._opened.pop(peer, None)

    def wait_s(self, peer: PeerId, now: float) -> float:
        """Return the seconds until another limited circuit to `peer` may be opened."""
        return max(0.0, self._opened[peer].next_at - now) if peer in self._opened else 0.0

    def failed(self, now: float) -> list[PeerId]:
        """Return the peers to which no hole could be punched."""
        return [peer for peer, one in self._opened.items() if one.first_at + PUNCH_S <= now < one.next_at + OFFLINE_S]

    def addresses_changed(self) -> None:
        """End all pauses, because punches may work from the new addresses."""
        self._opened.clear()
