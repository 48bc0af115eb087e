"""The table of live members, and the spare links that it chooses."""

import random

from peer.core.membership.live_members import NUM_SPARES, LiveMembers
from peer.core.messages import PeerRecord


def table(own, members):
    live = LiveMembers(own)
    for peer, one in members.items():
        live.put(peer, one)
    return live


def spares(own, members, neighbours, room):
    return table(own, members).spares(neighbours, room)


def record(address: str = "/ip4/10.0.0.1/tcp/1", **facts: bool) -> PeerRecord:
    return PeerRecord(bytes(32), bytes(32), 1, 1, addresses=(address,), **facts)


def test_few_are_chosen_always_the_same_and_none_twice():
    members = {f"p{number}": record() for number in range(50)}
    chosen = spares("p0", members, ["p1", "p2"], room=10)
    assert len(set(chosen)) == NUM_SPARES
    assert not {"p0", "p1", "p2"} & set(chosen)
    assert spares("p0", dict(reversed(members.items())), ["p1", "p2"], room=10) == chosen
    del members[chosen[-1]]
    assert spares("p0", members, ["p1", "p2"], room=10)[:3] == chosen[:3], "the others stay when one goes"


def test_there_may_be_less_room_or_nobody():
    members = {f"p{number}": record() for number in range(5)}
    assert len(spares("p0", members, [], room=2)) == 2
    assert spares("p0", members, [], room=-3) == []
    assert spares("p0", {"p0": record()}, [], room=4) == []


def test_a_relay_comes_first():
    members = {f"p{number}": record() for number in range(50)} | {"relay": record(relays=True)}
    assert spares("p0", members, [], room=4)[0] == "relay"


def test_many_members_in_one_subnet_get_one_place():
    crowd = {f"evil{number}": record(f"/ip4/203.0.113.{number}/tcp/1") for number in range(200)}
    honest = {f"good{number}": record(f"/ip4/198.51.{number}.7/tcp/1") for number in range(10)}
    for number in range(10):
        chosen = spares(f"good{number}", crowd | honest, [], room=10)
        assert sum(peer in crowd for peer in chosen) <= 1


def test_the_graph_that_comes_out_is_connected_and_balanced():
    members = {f"p{number}": record() for number in range(100)}
    edges = {frozenset((peer, other)) for peer in members for other in spares(peer, members, [], room=10)}
    degree = {peer: sum(peer in edge for edge in edges) for peer in members}
    reached, border = {"p0"}, ["p0"]
    while border:
        here = border.pop()
        near = {other for edge in edges if here in edge for other in edge} - reached
        reached |= near
        border += near
    assert len(reached) == 100
    assert max(degree.values()) < 20


def test_a_table_that_follows_changes_equals_a_new_one():
    rng, live, members = random.Random(1), LiveMembers("p0"), {}
    for _ in range(400):
        peer, address = f"p{rng.randrange(30)}", f"/ip4/198.51.{rng.randrange(6)}.7/tcp/1"
        members[peer] = record(address, trains=rng.random() < 0.7, relays=rng.random() < 0.1)
        if rng.random() < 0.4:
            del members[peer]
        live.put(peer, members.get(peer))
        assert list(live.items()) == sorted(members.items())
        assert live.learners() == sorted(name for name, one in members.items() if one.trains)
        assert live.relays() == sorted(name for name, one in members.items() if one.relays)
        assert live.spares(["p1"], 10) == spares("p0", members, ["p1"], 10)
