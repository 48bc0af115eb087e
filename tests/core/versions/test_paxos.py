"""Members that read each other's votes late, partly and in any order never decide two entries for one place."""

import hashlib
import random

import msgspec
import pytest

from peer.core.versions import paxos
from peer.core.versions.log import LogEntry, VersionLog
from peer.core.versions.paxos import AcceptProposal, LearnEntries, PaxosVoter, Poll, Proposal, ProposeEntry, Vote

NAMES = ["A", "B", "C", "D", "E"]


class Swarm:
    """Each member proposes random voters. `seen[reader][author]` is the newest vote that has reached the reader."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.now = 0.0
        self.logs = {name: VersionLog("A") for name in NAMES}
        self.voters = {name: PaxosVoter(name) for name in NAMES}
        self.seen = {name: {} for name in NAMES}
        self.online = dict.fromkeys(NAMES, frozenset(NAMES))
        self.entries = {}

    def step(self, name):
        log, seen = self.logs[name], self.seen[name]
        voters, online = frozenset(log.voters), self.online[name]
        poll = Poll(Vote(len(log), log.head), voters, seen, online, sorted(voters & online))
        match self.voters[name].step(poll, self.now, has_work=True, takeover_s=2.0):
            case LearnEntries(head=head):
                self.learn(log, head)
            case ProposeEntry(ballot=ballot):
                entry = LogEntry(log.head, tuple(sorted(self.rng.sample(NAMES, self.rng.randint(2, 5)))))
                digest = hashlib.sha256(msgspec.msgpack.encode(entry)).digest()
                self.entries[digest] = entry
                seen[name] = Vote(len(log), log.head, ballot, Proposal(ballot, digest))
            case paxos.PublishVote(vote=vote) | AcceptProposal(vote=vote):
                seen[name] = vote

    def learn(self, log, digest):
        if digest != log.head:
            assert digest, "the logs have forked"
            self.learn(log, self.entries[digest].previous)
            log.append(digest, self.entries[digest])

    def deliver(self, author, reader):
        if author in self.seen[author]:
            self.seen[reader][author] = self.seen[author][author]

    def play(self, steps, *, has_faults):
        rng = self.rng
        for _ in range(steps):
            self.now += rng.random() * (3.0 if has_faults else 0.05)
            name = rng.choice(NAMES)
            self.step(name)
            for other in NAMES:
                if rng.random() < (0.15 if has_faults else 1.0):
                    self.deliver(name, other)
            if has_faults and rng.random() < 0.05:  # a restart, or a wrong opinion of who is online
                self.voters[name] = PaxosVoter(name)
                self.online[name] = frozenset({name, *rng.sample(NAMES, 4)})

    def check(self):
        longest = list(max(self.logs.values(), key=len).entries)
        for log in self.logs.values():
            assert list(log.entries) == longest[: len(log)], "the logs have forked"
        return len(longest)


def played(seed):
    swarm = Swarm(seed)
    swarm.play(1500, has_faults=True)
    during_faults = swarm.check()
    swarm.online = dict.fromkeys(NAMES, frozenset(NAMES))
    swarm.play(1500, has_faults=False)
    return during_faults, swarm.check()


@pytest.mark.parametrize("seed", range(12))
def test_all_logs_agree_under_faults_and_grow_afterwards(seed):
    during_faults, afterwards = played(seed)
    assert afterwards > during_faults > 0


def test_these_faults_expose_a_majority_that_is_too_small(monkeypatch):
    monkeypatch.setattr(Poll, "num_needed", property(lambda poll: max(1, len(poll.voters) // 2)))
    with pytest.raises(AssertionError, match="forked"):
        list(map(played, range(12)))


def test_a_minority_decides_nothing():
    swarm = Swarm(0)
    entry = LogEntry(b"", tuple(NAMES))
    for name, log in swarm.logs.items():
        log.append(b"0" * 32, entry)
        swarm.online[name] = frozenset("AB" if name in "AB" else name)
    swarm.play(500, has_faults=False)
    assert swarm.check() == 1
