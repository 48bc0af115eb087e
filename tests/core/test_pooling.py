"""The members get one result for each name, through crashes, partitions and late posts."""

import random
from dataclasses import dataclass, field

import pytest
from msgspec.msgpack import encode

from peer.core.pooling import results
from peer.core.pooling.agreement import FixResult, LearnResults, PoolView, dissent, next_step
from peer.core.pooling.posts import PoolCall, PoolHead, PoolOffer, PoolPost

CALLS = [PoolCall("all_gather", name) for name in "xyz"]


@dataclass
class Member:
    """A file's name is its content here. `posts` has the number and the content of each member's newest known post."""

    name: str
    saved: tuple = ()
    incarnation: int = 0
    side: int = 0
    posts: dict = field(default_factory=dict)

    @property
    def head(self):
        return PoolHead(len(self.saved), self.saved)

    def publish(self):
        call = next(iter(CALLS[len(self.saved) :]), None)
        offer = call and PoolOffer(call, (self.name, self.incarnation))  # each start has other data
        number, _ = self.posts.get(self.name, (0, None))
        self.posts[self.name] = number + 1, PoolPost(self.head, self.incarnation, offer, None if call else 0)

    def receive(self, other, author):
        if other.side == self.side and other.posts.get(author, (0,))[0] > self.posts.get(author, (0,))[0]:
            self.posts[author] = other.posts[author]

    def step(self, members, start_members):
        online = {one.name: one.incarnation for one in members if one.side == self.side}
        posts = {author: post for author, (_, post) in self.posts.items()}
        fixed = {name for name, _ in self.saved}
        view = PoolView(self.name, self.head, fixed, posts, online, online.keys(), "0", start_members)
        assert not view.rivals
        assert not any(dissent(view, call) for call in CALLS[len(self.saved) :][:1]), "equal scripts get no error"
        match next_step(view):
            case LearnResults(head, holders) if online.keys() & holders:
                self.saved = head.file
            case FixResult(call, files):
                assert len(files) >= start_members
                assert set(files.values()) == set(online.items()), "no value is from before a crash"
                self.saved += ((call.name, tuple(files.values())),)


def play(seed):
    rng = random.Random(seed)
    members = [Member(str(index), side=rng.randrange(2)) for index in range(rng.randint(1, 6))]
    start_members, fixed = rng.randint(1, len(members)), {}
    for tick in range(5000):
        one, chance = rng.choice(members), rng.random()
        if tick >= 300:
            one.side = 0
        elif chance < 0.03:
            one.incarnation += 1  # also between saving and posting
        elif chance < 0.08:
            one.side = rng.randrange(2)
        if chance > 0.7:
            one.publish()
        elif chance > 0.4:
            one.step(members, start_members)
        for author in members:
            one.receive(rng.choice(members), author.name)
        assert all(fixed.setdefault(name, value) == value for name, value in one.saved), f"seed {seed}"
        if all(len(member.saved) == len(CALLS) for member in members):
            return
    raise AssertionError(f"seed {seed}: the calls wait forever")


@pytest.mark.parametrize("seeds", [range(100), pytest.param(range(100, 5000), marks=pytest.mark.slow)])
def test_random_worlds_end_with_one_result_for_each_name(seeds):
    for seed in seeds:
        play(seed)


def test_a_restored_founder_waits_for_the_list_of_an_offline_member():
    posts = {"0": PoolPost(offer=PoolOffer(CALLS[0], b"value")), "1": PoolPost(PoolHead(1, b"list"))}
    view = PoolView("0", PoolHead(), set(), posts, {"0": 0}, {"0"}, "0", 1)
    assert next_step(view) == LearnResults(PoolHead(1, b"list"), ["1"])


def test_invalid_values_and_a_full_list_give_an_error_as_the_result(monkeypatch):
    call = PoolCall("pooled_categories", "words")
    for value in (b"", encode([1]), encode([[]])):
        assert "invalid" in results.next_result([], call, {"0": encode(["a"]), "1": value}).error
    monkeypatch.setattr(results, "MAX_TOTAL_BYTES", 5)
    first = results.next_result([], call, {"0": encode(["a"]), "1": encode(["b"])})
    assert first.value == encode(["a", "b"])
    assert "exceed" in results.next_result([first], call, {"0": encode([])}).error
