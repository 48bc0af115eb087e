"""All replicas end with the same, whatever happens on the way: every order that hypothesis finds."""

from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from peer.core.messages import PeerId
from peer.core.replication.chains import Entries
from tests.core.replication.swarm import Replica, Swarm, entry, key

PLACES = st.integers(0, 3)


class Turmoil(RuleBasedStateMachine):
    """Two to four members that write, over links that lose, repeat and reorder; some lie, some go and come back."""

    @initialize(num=st.integers(2, 4), max_checks=st.sampled_from([1, 32]))
    def begin(self, num: int, max_checks: int) -> None:
        self.swarm = Swarm("abcd"[:num], max_checks=max_checks)
        self.shells: list[Replica] = list(self.swarm.shells.values())
        self.heads: dict[tuple[PeerId, PeerId], int] = {}

    def pick(self, place: int) -> Replica:
        return self.shells[place % len(self.shells)]

    @rule(who=PLACES, is_checkpoint=st.sampled_from([None, None, True]), times=st.integers(1, 5))
    def write(self, who: int, is_checkpoint: bool | None, times: int) -> None:
        shell = self.pick(who)
        for _ in range(times):
            if key(shell.name) not in {first.author for first, _ in shell.forks}:
                shell.write(b"%d" % self.swarm.rng.randrange(1000), is_checkpoint=is_checkpoint)

    @precondition(lambda self: self.swarm.flying)
    @rule(place=st.integers(0, 10**6), is_repeated=st.booleans())
    def deliver(self, place: int, is_repeated: bool) -> None:
        self.swarm.deliver(place % len(self.swarm.flying), keep=is_repeated and len(self.swarm.flying) < 100)

    @precondition(lambda self: self.swarm.flying)
    @rule(num_messages=st.integers(1, 20))
    def converse(self, num_messages: int) -> None:
        self.swarm.converse(num_messages)

    @precondition(lambda self: self.swarm.flying)
    @rule(place=st.integers(0, 10**6))
    def lose(self, place: int) -> None:
        self.swarm.flying.pop(place % len(self.swarm.flying))

    @rule(seconds=st.sampled_from([0.3, 2.0, 12.0, 3600.0]))
    def wait(self, seconds: float) -> None:
        self.swarm.wait(seconds)

    @rule(who=PLACES, whom=PLACES, is_up=st.booleans())
    def link(self, who: int, whom: int, is_up: bool) -> None:
        one, other = self.pick(who), self.pick(whom)
        if one is not other:
            self.swarm.link(one.name, other.name, is_up=is_up)

    @rule(who=PLACES, num_lost=st.integers(0, 3))
    def restart(self, who: int, num_lost: int) -> None:
        """Own entries are durable; of others' the newest may be lost."""
        shell = self.pick(who)
        journal, forks = shell.disk
        own = key(shell.name)
        kept = {
            author: entries if author == own else entries[: -num_lost or None] for author, entries in journal.items()
        }
        shell.disk = (kept, forks)
        self.swarm.restart(shell.name)
        self.heads = {pair: seq for pair, seq in self.heads.items() if pair[0] != shell.name}

    @rule(who=PLACES, whom=PLACES, is_member=st.booleans())
    def change_view(self, who: int, whom: int, is_member: bool) -> None:
        one, other = self.pick(who), self.pick(whom)
        if is_member:
            one.members.add(key(other.name))
        elif one is not other:
            one.expel(other.name)
            self.heads.pop((one.name, other.name), None)

    @rule(who=PLACES, whom=PLACES, back=st.integers(0, 2), is_checkpoint=st.booleans())
    def lie(self, who: int, whom: int, back: int, is_checkpoint: bool) -> None:
        """Tell somebody another story than the one that all others hear."""
        liar, dupe = self.pick(who), self.pick(whom)
        told = liar.journal.get(key(liar.name), [])
        if liar is dupe or len(told) <= back:
            return
        old = told[-1 - back]
        body = b"another"
        story = entry(liar.name, old.seq, old.previous, at=old.at, is_checkpoint=is_checkpoint, body=body)
        dupe.handle(lambda: dupe.core.receive_message(Entries((story,)), liar.name, self.swarm.now))

    @invariant()
    def chains_only_grow(self) -> None:
        for shell in getattr(self, "shells", ()):
            for other in self.shells:
                seq, _ = shell.core.head(key(other.name))
                is_banned = key(other.name) in {first.author for first, _ in shell.forks}
                assert is_banned or seq >= self.heads.get((shell.name, other.name), 0)
                self.heads[shell.name, other.name] = 0 if is_banned else seq

    @invariant()
    def nobody_honest_is_accused(self) -> None:
        for shell in getattr(self, "shells", ()):
            assert not shell.misbehaved

    def teardown(self) -> None:
        if not hasattr(self, "shells"):
            return
        for shell in self.shells:
            shell.members = {key(other.name) for other in self.shells}
            for other in self.shells:
                if shell is not other:
                    self.swarm.link(shell.name, other.name, is_up=True)
        self.swarm.converge()


TestTurmoil = Turmoil.TestCase
TestTurmoil.settings = settings(
    max_examples=50,
    stateful_step_count=50,
    deadline=None,
    phases=[Phase.explicit, Phase.reuse, Phase.generate],  # to shrink fifty steps takes longer than to read them
)
