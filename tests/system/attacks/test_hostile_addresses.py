"""A member may say anything of where it is, in a record that is signed and sound."""

from functools import partial

import msgspec
import trio

from peer.core.messages import PeerRecord, Records
from tests.state.authors import SWARM, Author
from tests.state.swarm import Peer
from tests.system.attacks.state.conftest import Stage, stage  # noqa: F401  a fixture
from tests.waiting import until

STRANGE = (
    ("", "/", "nonsense", "/ip4", "/ip4/", "/ip4/999.1.1.1/tcp/1", "/ip4/192.0.2.1/tcp/99999", "/ip4/192.0.2.1/tcp/-1"),
    ("/p2p-circuit", "/p2p/x/p2p-circuit", "/ip4/127.0.0.1/tcp/1/p2p/12D3/p2p-circuit/p2p/x", "/dns4//tcp/1"),
    ("/dns4/" + "a" * 249, "/ip4/192.0.2.1/tcp/1/ws", "/unix/etc/passwd", "/ip6/::1%eth0/tcp/1", "\x00", "/\ud7ff"),
    ("/ip6/::ffff:127.0.0.1/tcp/1", "/ip4/0.0.0.0/tcp/1", "/ip4/127.0.0.1/udp/1/quic-v1/quic-v1", "/ip4/٣.1.1.1/tcp/1"),
)


async def test_nobody_stumbles_over_strange_addresses(stage: Stage) -> None:  # noqa: F811
    eve = await stage.attacker()
    for number, addresses in enumerate(STRANGE):
        ghost = Author(f"ghost {number}")  # nobody has a link to it: it is dialed
        plain = PeerRecord(ghost.key, SWARM, 9, 1, addresses)
        record = msgspec.structs.replace(plain, signature=ghost.identity.sign(plain.signed_part()))
        eve.say(Records((record,)), stage.victim)
        await until(partial(_is_told, stage.friend, ghost))
    await trio.sleep(2.0)  # for dials and pings
    await stage.honest_peers_go_on()


def _is_told(peer: Peer, ghost: Author) -> bool:
    return bool(peer.membership.addresses_of(ghost.identity.peer_id))
