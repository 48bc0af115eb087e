"""Limits on how often one peer or subnet may ask for something."""

from collections import OrderedDict
from dataclasses import dataclass

from peer.core.messages import PeerId
from peer.core.routing.addresses import address_group


class PeerTokenBuckets:
    """A token bucket per peer, for the `max_peers` most recent peers. Each holds `burst` and gains `per_s`."""

    __slots__ = ("_burst", "_max_peers", "_per_s", "_tokens")

    def __init__(self, burst: float, per_s: float, max_peers: int) -> None:
        self._burst, self._per_s, self._max_peers = burst, per_s, max_peers
        self._tokens: OrderedDict[PeerId, tuple[float, float]] = OrderedDict()  # (tokens, time), least recent first

    def take(self, peer: PeerId, now: float) -> bool:
        """Take a token, or return False if there is none."""
        tokens = self._level(peer, now)
        self._set(peer, tokens - 1.0 if tokens >= 1.0 else tokens, now)
        return tokens >= 1.0

    def penalize(self, peer: PeerId, tokens: float, now: float) -> None:
        """Take tokens as a penalty. The debt is limited to `burst`."""
        self._set(peer, max(-self._burst, self._level(peer, now) - tokens), now)

    def _level(self, peer: PeerId, now: float) -> float:
        tokens, at = self._tokens.pop(peer, (self._burst, now))
        return min(self._burst, tokens + (now - at) * self._per_s)

    def _set(self, peer: PeerId, tokens: float, now: float) -> None:
        self._tokens[peer] = (tokens, now)
        if len(self._tokens) > self._max_peers:
            self._tokens.popitem(last=False)


NAMES = "names"


@dataclass(frozen=True, slots=True)
class DialRates:
    """Limits on dials. Higher ones find a large swarm sooner, but give an attacker more to abuse."""

    per_s: float = 32.0
    burst: float = 128.0
    per_place_per_s: float = 2.0
    per_place_burst: float = 32.0
    max_wait_s: float = 5.0  # a dial that would wait longer is rejected


class DialQuota:
    """Limits dials, so that strangers cannot use this device to scan or flood a network.

    Strangers supply addresses through member records, the DHT and rendezvous points. So each dial passes two token
    buckets. The bucket of its destination's place rejects it, and the bucket for all dials delays it. All DNS names
    share one place, because their IP is not known yet. An honest swarm stays below both limits, because dialing a peer
    stops at the first connection and failures back off.
    """

    def __init__(self, rates: DialRates | None = None) -> None:
        self._rates = rates or DialRates()
        self._places: OrderedDict[str, tuple[float, float]] = OrderedDict()  # (tokens, time), least recent first
        self._free_at = float("-inf")

    def __len__(self) -> int:
        return len(self._places)

    def take(self, ip: str | None, now: float) -> float | None:
        """Return the seconds to wait before dialing `ip` (None for a DNS name), or None to reject the dial."""
        rates = self._rates
        free_at = max(self._free_at, now - rates.burst / rates.per_s) + 1.0 / rates.per_s
        if free_at - now > rates.max_wait_s:
            return None
        place = NAMES if ip is None else address_group(ip)
        if place is not None and not self._take_of(place, now):
            return None
        self._free_at = free_at
        return max(0.0, free_at - now)

    def _take_of(self, place: str, now: float) -> bool:
        """Take a token for a place, and forget places whose buckets have refilled."""
        burst, per_s = self._rates.per_place_burst, self._rates.per_place_per_s
        tokens, at = self._places.pop(place, (burst, now))
        tokens = min(burst, tokens + (now - at) * per_s)
        has_token = tokens >= 1.0
        self._places[place] = (tokens - has_token, now)
        while self._places and now - next(iter(self._places.values()))[1] >= burst / per_s:
            self._places.popitem(last=False)
        return has_token
