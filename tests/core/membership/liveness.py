"""The daemon's failure detection in virtual time, without the rest of its gossip."""

import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from netsim.virtual.event_queue import EventQueue
from netsim.virtual.gossip import unsigned_core
from netsim.virtual.wire import size_of
from peer.core.membership.swim import Ping, PingFor
from peer.core.membership.view import (
    IncarnationBehind,
    MembershipConfig,
    MembershipCore,
    ViewChanged,
)
from peer.core.messages import Message, PeerId, PeerRecord, Records

DIAL_TRIPS = 4  # latencies of a message that needs a dial first


class Liveness:
    """Members that only detect failures, to measure the delay, errors and cost of the detection.

    All members know each other. `links[i]` lists the peers linked to i, in both directions. A message takes
    `latency_s`, or `DIAL_TRIPS` times that without a link, and is lost with probability `loss`.
    """

    def __init__(
        self,
        links: Sequence[Iterable[int]],
        *,
        seed: int = 1,
        latency_s: float = 0.02,
        loss: float = 0.0,
        **options: float,
    ) -> None:
        self.queue = EventQueue()
        self.loss = loss
        self.sent: Counter[str] = Counter()  # messages by kind
        self.num_bytes = 0
        self.num_dials = 0
        self.deaths: dict[tuple[int, int], float] = {}  # (observer, member): when it was last declared dead
        self.false_deaths: list[tuple[int, int]] = []  # (observer, member) for each live member declared dead
        self.on_message: Callable[[int, int, Message], None] = lambda sender, receiver, message: None
        self._latency_s = latency_s
        self._rng = random.Random(f"{seed}/loss")
        self._links = [set(around) for around in links]
        self._names = [PeerId(f"{number:08}") for number in range(len(self._links))]
        self._alive = [True] * len(self._links)
        self._answers = [True] * len(self._links)  # a dial, if only with a refusal
        self._busy_until = [0.0] * len(self._links)
        self._armed = [float("inf")] * len(self._links)
        self._lost: list[set[PeerId]] = [set() for _ in self._links]
        config = MembershipConfig(bytes(32), **{"max_members": len(self._links) + 1, **options})  # type: ignore[arg-type]
        self.cores = [self._new(config, number, seed) for number in range(len(self._links))]
        self._introduce()

    def _new(self, config: MembershipConfig, number: int, seed: int) -> MembershipCore:
        key = self._names[number].encode().ljust(32, b".")
        record = PeerRecord(key, config.swarm, 1, 0, ("/ip4/203.0.113.1/tcp/4001",))
        return unsigned_core(config, record, _name_of, random.Random(f"{seed}/{number}"), 0.0)

    def _introduce(self) -> None:
        """Give every core all records, then open the links."""
        records = Records(tuple(core.own_record for core in self.cores))
        for number, core in enumerate(self.cores):
            core.receive_message(records, self._names[number], 0.0)
            core.messages_to_send(0.0)  # dropped, because there are no links yet
            for other in sorted(self._links[number]):
                core.link_up(self._names[other], 0.0)
            around = self._links[number]
            core.watchers_of = lambda peer: [self._names[i] for i in sorted(self._links[int(peer)])]
            assert number not in around
        for number in range(len(self.cores)):
            self._flush(number)

    # Faults ---------------------------------------------------------------------------------------------------------

    def kill(self, number: int) -> None:
        """End a member's process. Its links break at once, and dials are refused."""
        self.cut_power(number)
        self._answers[number] = True
        for other in sorted(self._links[number]):
            self.queue.after(self._latency_s, self._break_link, other, number)

    def cut_power(self, number: int) -> None:
        """Make a member disappear without closing its links."""
        self._alive[number] = self._answers[number] = False

    def occupy(self, number: int, for_s: float) -> None:
        """Make a member too busy to read messages for a while. Its timers still run."""
        self._busy_until[number] = self.queue.now + for_s

    def _break_link(self, number: int, gone: int) -> None:
        self._links[number].discard(gone)
        self._do(number, lambda core: core.link_down(self._names[gone], self.queue.now))

    # Messages and time ----------------------------------------------------------------------------------------------

    def run(self, until_s: float) -> None:
        self.queue.run(until_s)

    def _do(self, number: int, action: Callable[[MembershipCore], None]) -> None:
        """Run `action` on a member's core, if it is alive."""
        if self._alive[number]:
            action(self.cores[number])
            self._flush(number)

    def _flush(self, number: int) -> None:
        core, now = self.cores[number], self.queue.now
        while (event := core.next_event()) is not None:
            assert not isinstance(event, IncarnationBehind)
            if isinstance(event, ViewChanged) and core.counters["members_lost"]:
                self._note_deaths(number, core)
        for to, message in core.messages_to_send(now):
            self._send(number, int(to), message)
        due = core.get_timer()
        if due is not None and due < self._armed[number]:
            self._armed[number] = due
            self.queue.at(due, self._wake, number, due)

    def _wake(self, number: int, planned: float) -> None:
        if self._armed[number] == planned:
            self._armed[number] = float("inf")
            self._do(number, lambda core: core.handle_timer(self.queue.now))

    def _note_deaths(self, number: int, core: MembershipCore) -> None:
        lost = set(core.lost())
        for name in lost - self._lost[number]:
            self.deaths[number, int(name)] = self.queue.now
            if self._alive[int(name)]:
                self.false_deaths.append((number, int(name)))
        self._lost[number] = lost

    def _send(self, sender: int, receiver: int, message: Message) -> None:
        self.sent[str(message.__struct_config__.tag)] += 1
        self.num_bytes += size_of(message)
        self.on_message(sender, receiver, message)
        trips = 1
        if receiver not in self._links[sender]:
            trips = DIAL_TRIPS
            self.num_dials += isinstance(message, Ping | PingFor)
            if self._answers[receiver] and not self._alive[receiver]:
                name = self._names[receiver]
                refused = self.queue.now + 2 * self._latency_s
                self.queue.at(refused, self._do, sender, lambda core: core.unreachable(name, refused))
        if self._rng.random() >= self.loss:
            self.queue.after(trips * self._latency_s, self._deliver, sender, receiver, message)

    def _deliver(self, sender: int, receiver: int, message: Message) -> None:
        if self._busy_until[receiver] > self.queue.now:
            self.queue.at(self._busy_until[receiver], self._deliver, sender, receiver, message)
            return
        name = self._names[sender]
        self._do(receiver, lambda core: core.receive_message(message, name, self.queue.now))

    def detected_s(self, gone: int, since_s: float) -> Mapping[int, float]:
        """Return the seconds that each live member took to detect `gone`. Members that have not are left out."""
        return {
            who: at - since_s
            for (who, whom), at in self.deaths.items()
            if whom == gone and self._alive[who] and at >= since_s
        }


def _name_of(author: bytes) -> PeerId:
    return PeerId(author[:8].decode())
