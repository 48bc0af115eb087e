"""A stranger goes through every protocol of a daemon in a private swarm, over the real transport, and learns nothing.

It has the right swarm file, so it says everything right; what it lacks is an invitation. Whoever adds a protocol has to
say here what strangers hear on it.
"""

import hashlib
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec
import pytest
import trio

from peer.admission.keyring import MembershipCard, write_card
from peer.config.net_settings import DiscoverySettings, NetSettings, ReachSettings
from peer.config.peer_file import (
    ControlSettings,
    IdentitySettings,
    PeerFile,
    StoreSettings,
    SwarmSettings,
    TrainSettings,
)
from peer.config.swarm_file import swarm_id
from peer.core.admission.messages import JoinRejected, JoinRequest
from peer.core.layouts import ModelLayout
from peer.core.membership.swim import Ping
from peer.core.merge.secret_member import MergeAttempt, MergeRequest, StartAttempt
from peer.core.messages import FileRequest, Goodbye, Grant, Hello, PeerRecord, Records
from peer.core.routing.kademlia_records import swarm_topic
from peer.daemon import Daemon
from peer.errors import NetError
from peer.identity import Identity, signed
from peer.net.admission.serving import JOIN_PROTOCOL
from peer.net.content.protocol import CONTENT_PROTOCOL
from peer.net.dht import wire as dht_wire
from peer.net.dht.settings import PROTOCOL as DHT_PROTOCOL
from peer.net.discovery import rendezvous
from peer.net.discovery.rendezvous import namespace_of
from peer.net.libp2p_host import Libp2pTransport
from peer.net.link import LINK_PROTOCOL, MOVE_PROTOCOL, encode_frame
from peer.net.nat.reachability import Reachability, ReachConfig
from peer.net.probes import PROBE_PROTOCOL, QUESTION_PROTOCOL
from peer.net.transport import Stream, encode_protobuf
from peer.node.layouts import LAYOUT_PROTOCOL
from tests.admission.house import FOUNDER, person, swarm_file

GUARD_S = 60  # only reached when something hangs
SWARM = swarm_file()
ID = swarm_id(SWARM)
DOOR_KEY = b"k" * 32
MODEL = b"what the birds have learned" * 100
FRIEND = person("friend")


@pytest.fixture
async def daemon(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[Daemon]:
    """The founder's, with a member, a file that was provided to the public, and everything that it can serve."""
    peer = PeerFile(
        identity=IdentitySettings(key=tmp_path / "identity.key"),
        swarm=SwarmSettings(file=tmp_path / "swarm.toml", card=tmp_path / "membership.json"),
        net=NetSettings(profile="local"),
        reach=ReachSettings(relay="always"),
        discovery=DiscoverySettings(dht_serve="always"),
        store=StoreSettings(folder=tmp_path / "state"),
        train=TrainSettings(enabled=False),
        control=ControlSettings(socket=tmp_path / "control.sock"),
    )
    write_card(peer.swarm.card, MembershipCard(door_key=DOOR_KEY))
    transport = Libp2pTransport(FOUNDER.seed, ["/ip4/127.0.0.1/tcp/0"])
    reach = Reachability(transport, ReachConfig(relay="always"), random.Random(1))
    daemon = Daemon(peer, SWARM, FOUNDER, transport, None, reach)
    await nursery.start(daemon.run)
    (tmp_path / "model").write_bytes(MODEL)
    await daemon.content.provide(tmp_path / "model", "the model")
    plain = Grant(FOUNDER.public_key, FRIEND.public_key, may_invite=False, at=1)
    grant = msgspec.structs.replace(plain, signature=FOUNDER.sign(plain.signed_part(ID)))
    record = PeerRecord(FRIEND.public_key, ID, 1, 1, ("/ip4/127.0.0.1/tcp/2",), grants=(grant,))
    daemon.node.membership.receive_message(Records((signed(FRIEND, record),)), FRIEND.peer_id, trio.current_time())
    assert FRIEND.peer_id in daemon.node.membership.members()
    yield daemon
    nursery.cancel_scope.cancel()


def rendezvous_question(name: bytes) -> bytes:
    question = rendezvous.Message(type=rendezvous.MessageType.DISCOVER)
    question.discover.ns = namespace_of(name).encode()
    return encode_protobuf(question)


def dht_question() -> bytes:
    kind = dht_wire.KadMessageType.GET_PROVIDERS
    return dht_wire.encode(dht_wire.KadMessage(kind, key=b"\x12\x20" + swarm_topic(ID)))


def ping(asker: Identity) -> bytes:
    record = PeerRecord(asker.public_key, ID, 1, 1, ("/ip4/127.0.0.1/tcp/1",))
    return encode_frame(Ping(1, signed(asker, record)))


MODEL_DIGEST = hashlib.sha256(MODEL).digest()
OURS = {
    # protocol: (what the stranger says, all that it may hear)
    LINK_PROTOCOL: (encode_frame(Hello(ID)), encode_frame(Goodbye("not_a_member"))),
    MOVE_PROTOCOL: (encode_frame(Hello(ID)), encode_frame(Goodbye("not_a_member"))),
    JOIN_PROTOCOL: (encode_frame(JoinRequest(ID)), encode_frame(JoinRejected("not_invited"))),
    PROBE_PROTOCOL: (ping, b""),
    CONTENT_PROTOCOL: (encode_frame(FileRequest(1, MODEL_DIGEST)), b""),
    DHT_PROTOCOL: (dht_question(), b""),
    LAYOUT_PROTOCOL: (encode_frame(ModelLayout(bytes(32))), b""),
    QUESTION_PROTOCOL: (encode_frame(MergeRequest(0, MergeAttempt(1, FRIEND.peer_id), StartAttempt(()))), b""),
}
OF_LIBP2P = {
    # protocol: what the stranger says; it may hear of the daemon itself, and nothing of its swarm
    "/ipfs/id/1.0.0": b"",
    "/ipfs/id/push/1.0.0": b"",
    "/ipfs/ping/1.0.0": bytes(32),
    "/libp2p/autonat/1.0.0": b"\x02\x08\x00",
    "/libp2p/dcutr": b"\x02\x08\x64",
    "/libp2p/circuit/relay/0.2.0/hop": b"\x02\x08\x00",  # a reservation
    "/libp2p/circuit/relay/0.2.0/stop": b"\x02\x08\x00",
    rendezvous.PROTOCOL: rendezvous_question(ID),
}


async def test_every_protocol_is_closed(daemon: Daemon, nursery: trio.Nursery) -> None:
    transport = daemon.parts.transport
    assert isinstance(transport, Libp2pTransport)
    spoken = {str(protocol) for protocol in transport.host.multiselect.handlers if protocol}
    assert spoken >= OURS.keys(), "they are on in this daemon, or the test shows nothing"
    undecided = spoken - OURS.keys() - OF_LIBP2P.keys()
    assert not undecided, "say in this file what strangers hear there"
    for protocol in sorted(spoken):
        says, may_hear = OURS.get(protocol, (OF_LIBP2P.get(protocol, b""), None))
        stranger = person(f"stranger at {protocol[-16:]}")  # a new one each time: some doors close for good
        heard = await everything(stranger, nursery, transport, protocol, says)
        assert may_hear is None or heard == may_hear, protocol
        for secret in (ID, ID.hex().encode(), DOOR_KEY, SWARM.name.encode(), MODEL[:27], FRIEND.public_key):
            assert secret not in heard, protocol
        assert FRIEND.peer_id.encode() not in heard
        assert stranger.peer_id not in daemon.node.membership.members()


async def everything(
    who: Identity,
    nursery: trio.Nursery,
    host: Libp2pTransport,
    protocol: str,
    says: bytes | Callable[[Identity], bytes],
) -> bytes:
    """Say it, and return all that comes within a moment."""
    transport = Libp2pTransport(who.seed, [])
    await nursery.start(transport.run)
    await transport.dial(host.addresses()[0])
    heard = b""
    try:
        stream: Stream = await transport.open_stream(host.peer_id, protocol)
        if says:
            await stream.send_all(says(who) if callable(says) else says)
        with trio.move_on_after(1.0):
            while data := await stream.receive_some(65536):
                heard += data
    except NetError:
        pass
    await transport.disconnect(host.peer_id)
    return heard


async def test_the_same_daemon_answers_its_members(daemon: Daemon, nursery: trio.Nursery) -> None:
    """Else closed doors would prove nothing."""
    transport = daemon.parts.transport
    assert isinstance(transport, Libp2pTransport)
    for protocol in (CONTENT_PROTOCOL, DHT_PROTOCOL, PROBE_PROTOCOL, QUESTION_PROTOCOL):
        assert await everything(FRIEND, nursery, transport, protocol, OURS[protocol][0]), protocol
