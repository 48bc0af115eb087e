"""Small requests that would make the victim do much: dial-backs, punches, answers."""

import trio
from libp2p.host.autonat.pb.autonat_pb2 import Message
from libp2p.utils.varint import encode_varint_prefixed
from multiaddr import Multiaddr

from peer.core.routing.hole_punching import MAX_ANSWERS_PER_PEER, MAX_HOSTS, MAX_TARGETS
from peer.errors import NetError
from peer.net.nat import autonat
from peer.net.nat.autonat import AUTONAT
from peer.net.nat.punch import PROTOCOL as DCUTR
from peer.net.nat.punch import propose

from .conftest import DIAL_BACK, Peer


async def ask(stage, peer: Peer, *addresses: str) -> None:
    """Ask for a dial-back, and do not wait for it."""
    message = Message(type=Message.DIAL)
    message.dial.peer.id = peer.id.to_bytes()
    message.dial.peer.addrs.extend(Multiaddr(address).to_bytes() for address in addresses)
    stream = await peer.transport.host.new_stream(stage.victim.id, [AUTONAT])
    await stream.write(encode_varint_prefixed(message.SerializeToString()))


async def test_a_request_for_many_dial_backs_gets_two_to_where_it_came_from(autojump_clock, stage):
    attacker = await stage.attacker("25.9.9.9")
    await ask(
        stage,
        attacker,
        *(f"/ip4/25.5.5.{number}/tcp/80" for number in range(1, 8)),
        *(f"/ip4/25.9.9.9/tcp/{port}" for port in range(1, 9)),
    )
    await trio.sleep(30)
    assert [endpoint.ip for endpoint in stage.victim.dialed_back] == ["25.9.9.9"] * DIAL_BACK.endpoints
    await stage.honest_peer_goes_on()


async def test_floods_of_dial_back_requests_are_bounded_by_peer_by_ip_and_in_all(autojump_clock, stage):
    async def flood(ip: str) -> int:
        """With three keys from one IP; returns the dial-backs that this brought."""
        before = len(stage.victim.dialed_back)
        for _ in range(3):
            attacker = await stage.attacker(ip)
            for _ in range(20):
                await ask(stage, attacker, f"/ip4/{ip}/tcp/80")
                await trio.sleep(0.1)
        await trio.sleep(2)
        return len(stage.victim.dialed_back) - before

    assert await flood("25.9.9.9") == DIAL_BACK.per_ip
    verdict = await autonat.ask(stage.friend.transport.host, stage.victim.peer_id, f"/ip4/{stage.friend.ip}/tcp/4001")
    assert verdict == "unreachable", "dialed, and nobody was there"
    assert stage.victim.faults["too_many_dial_backs"] == 60 - DIAL_BACK.per_ip
    await stage.honest_peer_goes_on()


async def test_punches_go_to_few_hosts_and_seldom(autojump_clock, stage):
    """What the victim may send for one peer in a minute, whatever addresses it is told."""
    fired: list[list[str]] = []

    async def fire(peer, aims, part):
        fired.append([aim.endpoint.ip for aim in aims])
        await trio.lowlevel.checkpoint()

    stage.victim.punching._attempt.fire = fire
    attacker = await stage.attacker(is_relayed=True)
    places = [f"/ip4/25.5.{number}.1/tcp/80" for number in range(16)]
    places += ["/ip4/224.0.0.1/udp/80/quic-v1", "/ip4/255.255.255.255/tcp/80", "/ip4/10.0.0.1/tcp/80"]
    began = trio.current_time()
    for _ in range(20):
        try:
            stream = await attacker.transport.open_stream(stage.victim.peer_id, DCUTR)
            with trio.move_on_after(1):
                await propose(stream, places)
            await stream.reset()
        except NetError, EOFError:
            pass
    assert trio.current_time() - began < 60
    assert 0 < len(fired) <= MAX_ANSWERS_PER_PEER
    assert all(len(aims) <= MAX_TARGETS and len(set(aims)) <= MAX_HOSTS for aims in fired)
    assert all(ip.startswith("25.5.") for aims in fired for ip in aims)
    await stage.honest_peer_goes_on()


async def test_nothing_that_is_known_of_nobody_is_sent_much_for_little(autojump_clock, stage):
    """Before its key is proved, a remote gets at most three times what it sends, the first greeting excepted."""
    wire = stage.knock("25.9.9.9")
    await wire.write(b"\x13/multistream/1.0.0\n\x07/noise\n" + b"\x00\x20" + bytes(range(32)))
    await trio.sleep(5)
    greeting = 64
    assert wire.num_received <= 3 * wire.remote.num_received + greeting
    await stage.honest_peer_goes_on()
