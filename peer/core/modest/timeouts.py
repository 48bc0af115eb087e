"""The timeouts of MoDeST, which may follow the measured times.

The paper's timeouts suit rounds of a minute. With rounds of a second, each crash would cost the time of many rounds.
With `ModestConfig.adaptive`, the configured timeouts are only upper limits:

    Δt       `ROUND_TRIPS` times the longest recent round trip of a ping, and at least `MIN_PING_S`
    T_agg    the shortest recent round, because a crash only lengthens one, and at least Δt
    T_w      `WATCHDOG_ROUNDS` times T_agg

A short T_agg or T_w only makes a device ask sooner. Members that report work are awaited as long as before.
"""

from collections import deque

from peer.core.messages import PeerId
from peer.core.modest.messages import ModestConfig

MIN_PING_S = 1.0  # a busy daemon may need so long for an answer
ROUND_TRIPS = 4.0
WATCHDOG_ROUNDS = 2.0
DECAY = 0.98  # of the longest round trip, with each pong
RECENT_ROUNDS = 7
MAX_OPEN_PINGS = 1024


class Timeouts:
    """The current timeouts of one device."""

    def __init__(self, config: ModestConfig) -> None:
        self._config = config
        self._pinged: dict[PeerId, tuple[int, float]] = {}  # the nonce and the time of each open ping, oldest first
        self._round_trip_s: float | None = None
        self._rounds_s: deque[float] = deque(maxlen=RECENT_ROUNDS)

    def note_ping(self, peer: PeerId, nonce: int, now: float) -> None:
        """Record a ping. Its repetition is not recorded."""
        if self._config.adaptive:
            self._pinged.pop(peer, None)
            self._pinged[peer] = (nonce, now)
        if len(self._pinged) > MAX_OPEN_PINGS:
            del self._pinged[next(iter(self._pinged))]

    def note_pong(self, peer: PeerId, nonce: int, now: float) -> None:
        """Record an answer. A late one counts too, so that a timeout that is too short grows."""
        if peer in self._pinged and self._pinged[peer][0] == nonce:
            took_s = min(now - self._pinged.pop(peer)[1], self._config.ping_timeout_s)
            self._round_trip_s = max(took_s, DECAY * (self._round_trip_s or 0.0))

    def note_round(self, took_s: float) -> None:
        """Record the time between two signs of progress. It spans several rounds if this device is rarely sampled."""
        if self._config.adaptive and took_s > 0:
            self._rounds_s.append(took_s)

    @property
    def ping_s(self) -> float:
        if self._round_trip_s is None:
            return self._config.ping_timeout_s
        return min(self._config.ping_timeout_s, max(MIN_PING_S, ROUND_TRIPS * self._round_trip_s))

    def delivery_s(self) -> float:
        """Return the time for the acknowledgement of a model's header, which may need a new connection."""
        return min(self._config.ping_timeout_s, 2 * self.ping_s)

    @property
    def aggregation_s(self) -> float:
        return self._limited(self._round_s(unknown_s=MIN_PING_S), self._config.aggregation_timeout_s)

    @property
    def watchdog_s(self) -> float:
        round_s = self._round_s(unknown_s=self._config.ping_timeout_s)
        return self._limited(WATCHDOG_ROUNDS * round_s, self._config.watchdog_s)

    def _round_s(self, *, unknown_s: float) -> float:
        return max(min(self._rounds_s), self.ping_s) if self._rounds_s else unknown_s

    def _limited(self, measured_s: float, configured_s: float) -> float:
        return min(measured_s, configured_s) if self._config.adaptive else configured_s
