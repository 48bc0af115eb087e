"""Public copies under loss, duplication, reordering, crashes and neighbours that change, in every order."""

import hashlib

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from peer.core.messages import FileRequest, Manifest, Offer, PeerId
from peer.core.rounds.stream import DeltaOffer, FetchPlan, StreamCore, StreamDelta

WHOLE = 100
Copy = tuple[int, ...]
START: Copy = (0, 0, 0)


def name_of(copy: Copy) -> bytes:
    return hashlib.sha256(repr(copy).encode()).digest()


class Sender:
    """Its copy is three numbers; a checkpoint holds them, and a life may begin with an old one."""

    def __init__(self) -> None:
        self.copy, self.seq = START, 0
        self.checkpoints = [START]
        self.objects: dict[bytes, Copy] = {}  # differences, and whole copies, by what they are called
        self.states: dict[bytes, Copy] = {name_of(START): START}
        self.core = StreamCore(name_of(START))

    def move(self, by: Copy) -> DeltaOffer:
        base, self.copy = self.copy, tuple(a + b for a, b in zip(self.copy, by, strict=True))
        self.seq += 1
        whole, step = (hashlib.sha256(f"{kind} {self.seq}".encode()).digest() for kind in ("whole", "step"))
        self.objects |= {whole: self.copy, step: by}
        self.states[name_of(self.copy)] = self.copy
        manifest = Manifest(bytes(32), bytes(32), bytes(32), self.seq, self.seq, 0, 1, 1, WHOLE, whole)
        self.core.move(manifest, name_of(self.copy), StreamDelta(name_of(base), step, 10))
        return self.core.offer(Offer(manifest))

    def restart(self, back: int) -> None:
        self.copy = self.checkpoints[-1 - back % len(self.checkpoints)]
        self.core = StreamCore(name_of(START))


class Receiver:
    """Fetches what it was offered last, in two steps: between them anything may happen."""

    def __init__(self) -> None:
        self.restart()

    def restart(self) -> None:
        self.core = StreamCore(name_of(START))
        self.copy: Copy | None = None  # None: that which all begin with
        self.newest: Manifest | None = None
        self.going: tuple[Manifest, FetchPlan] | None = None

    def hear(self, moved: DeltaOffer, sender: PeerId) -> None:
        manifest = self.core.receive(moved, sender).manifest
        if self.newest is None or manifest.seq > self.newest.seq:
            self.newest = manifest

    def want(self, sender: PeerId) -> None:
        if self.newest is not None:
            self.going = self.newest, self.core.way(sender, FileRequest(1, self.newest.sha256), WHOLE)

    def arrive(self, sender: PeerId, objects: dict[bytes, Copy]) -> bool:
        assert self.going is not None
        (manifest, way), self.going = self.going, None
        if way.steps is None:
            copy = objects[manifest.sha256]
        else:
            copy = self.copy or START
            for step in way.steps:
                copy = tuple(a + b for a, b in zip(copy, objects[step.sha256], strict=True))
        if self.core.arrived(sender, way, name_of(copy)):
            self.copy = copy
            assert copy == objects[manifest.sha256], "what is mixed is the sender's copy, to the bit"
            return True
        return False


ONE = PeerId("one")
MOVES = st.tuples(*[st.integers(-2, 2)] * 3)


class Streams(RuleBasedStateMachine):
    """One sender, two receivers."""

    @initialize()
    def begin(self) -> None:
        self.sender = Sender()
        self.receivers = [Receiver(), Receiver()]
        self.flying: list[tuple[int, DeltaOffer]] = []

    @rule(by=MOVES)
    def move(self, by: Copy) -> None:
        moved = self.sender.move(by)
        self.flying += [(0, moved), (1, moved)]

    @rule()
    def save(self) -> None:
        self.sender.checkpoints.append(self.sender.copy)

    @rule(back=st.integers(0, 3))
    def restart_sender(self, back: int) -> None:
        self.sender.restart(back)

    @rule(who=st.integers(0, 1))
    def restart_receiver(self, who: int) -> None:
        self.receivers[who].restart()

    @precondition(lambda self: self.flying)
    @rule(place=st.integers(0, 10**6), keep=st.booleans(), is_lost=st.booleans())
    def deliver(self, place: int, keep: bool, is_lost: bool) -> None:
        place %= len(self.flying)
        to, moved = self.flying[place] if keep else self.flying.pop(place)
        if not is_lost:
            self.receivers[to].hear(moved, ONE)

    @rule(who=st.integers(0, 1))
    def want(self, who: int) -> None:
        self.receivers[who].want(ONE)

    @rule(who=st.integers(0, 1), breaks=st.booleans())
    def arrive(self, who: int, breaks: bool) -> None:
        receiver = self.receivers[who]
        if receiver.going is None:
            return
        if breaks:
            receiver.core.failed(ONE)
            receiver.going = None
        else:
            receiver.arrive(ONE, self.sender.objects)

    @rule(who=st.integers(0, 1))
    def part(self, who: int) -> None:
        """The sender stops being a neighbour; it may come back at once."""
        receiver = self.receivers[who]
        if receiver.core.keep([]):
            receiver.copy = None

    @invariant()
    def copies_are_what_they_are_called(self) -> None:
        for receiver in self.receivers:
            assert receiver.core.held(ONE) == name_of(receiver.copy or START)

    def teardown(self) -> None:
        """Who is told of the newest state gets there, at the second attempt at the latest."""
        moved = self.sender.move((1, 0, 0))
        for receiver in self.receivers:
            receiver.hear(moved, ONE)
            receiver.want(ONE)
            if not receiver.arrive(ONE, self.sender.objects):
                receiver.want(ONE)
                assert receiver.arrive(ONE, self.sender.objects)
            assert receiver.copy == self.sender.copy


TestStreams = Streams.TestCase
TestStreams.settings = settings(max_examples=40, stateful_step_count=40, deadline=None, derandomize=True)
