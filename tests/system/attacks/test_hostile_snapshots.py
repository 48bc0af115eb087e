"""Snapshots that must not be mixed, sent by a member over the real transport to a whole daemon.

The attacker has a valid key, the right swarm file and a sound link: everything but a sound model. Each attack costs it
the connection, is counted once, and the victim goes on.
"""

import hashlib
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import numpy as np
import pytest
import structlog
import trio
from safetensors.numpy import save

from peer.config.net_settings import NetSettings
from peer.config.peer_file import (
    ControlSettings,
    DataSettings,
    IdentitySettings,
    PeerFile,
    StoreSettings,
    SwarmSettings,
)
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile, swarm_id
from peer.control.server import ControlAddress
from peer.core.layouts import ModelLayout, TensorSpec
from peer.core.messages import FileHeader, FileRequest, Hello, Manifest, Offer, PeerRecord, Records
from peer.core.rounds.exchange import ExchangeCore
from peer.daemon import Daemon
from peer.identity import Identity, signed
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.trainer_setup import train_config
from peer.net.content.protocol import CONTENT_PROTOCOL
from peer.net.libp2p_host import Libp2pTransport
from peer.net.link import MessageReader, encode_frame
from peer.net.links import LinkDown, Links, LinkUp
from peer.net.transport import Stream
from peer.node.layouts import LAYOUT_PROTOCOL
from peer.store.content import ContentStore
from peer.store.dag import Root, encode_root, root_digest
from tests.doubles.inline_executor import InlineExecutor
from tests.waiting import until
from topology.registry import ComponentSpec

GUARD_S = 60  # only reached when something hangs
SWARM = SwarmFile(
    name="attacked",
    task=ComponentSpec("digits-mlp", {"hidden": 8}),
    topology=ComponentSpec("complete"),
    method=MethodSettings(batch_size=64),
    rounds=RoundSettings(deadline_s=0.2, quorum=1.0, start_members=2),
)
ATTACKER = Identity(b"m" * 32)


def peer_file(folder: Path) -> PeerFile:
    return PeerFile(
        identity=IdentitySettings(key=folder / "identity.key"),
        swarm=SwarmSettings(file=folder / "swarm.toml"),
        net=NetSettings(profile="local"),
        store=StoreSettings(folder=folder / "state"),
        data=DataSettings(of=8, index=0),
        control=ControlSettings(socket=folder / "control.sock"),
    )


@asynccontextmanager
async def victim(folder: Path) -> AsyncIterator[Daemon]:
    """Run a whole daemon, with the trainer in this process."""
    identity = Identity(b"v" * 32)
    peer = peer_file(folder)
    transport = Libp2pTransport(identity.seed, ["/ip4/127.0.0.1/tcp/0"])
    daemon = Daemon(peer, SWARM, identity, transport, InlineExecutor(train_config(peer, SWARM, identity)))
    async with trio.open_nursery() as nursery:
        address: ControlAddress = await nursery.start(daemon.run)
        assert address.unix_socket.exists()
        await until(lambda: core_of(daemon) is not None)
        yield daemon
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def stage(folder: Path) -> AsyncIterator[tuple[Daemon, Attacker]]:
    """Run a whole daemon and an attacker that it takes for a neighbour."""
    with trio.fail_after(GUARD_S):
        async with victim(folder) as daemon, trio.open_nursery() as nursery:
            attacker = Attacker(daemon)
            await nursery.start(attacker.run)
            await until(lambda: ATTACKER.peer_id in neighbours(daemon))
            yield daemon, attacker
            nursery.cancel_scope.cancel()


class Attacker:
    """A member that offers what it likes."""

    def __init__(self, victim: Daemon) -> None:
        self.victim = victim
        self.transport = Libp2pTransport(ATTACKER.seed, ["/ip4/127.0.0.1/tcp/0"])
        self.links = Links(self.transport, Hello(swarm_id(SWARM)), random.Random(1))
        self.offered: Manifest | None = None
        self.answer = b""  # root block and content, as they follow the header
        self.root_bytes = 0
        self.heard: list[object] = []

    @property
    def space(self) -> bytes:
        core = core_of(self.victim)
        assert core is not None
        return core.config.space

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            await nursery.start(self.links.run)
            self.transport.set_handler(CONTENT_PROTOCOL, self._give)
            self.links.add_bootstrap(self.victim.reporting.status().addresses)
            async for event in self.links.events:
                self.heard.append(event)
                if isinstance(event, LinkUp):
                    record = PeerRecord(ATTACKER.public_key, swarm_id(SWARM), 1, 1)
                    self.links.send(event.peer, Records((signed(ATTACKER, record),)))
                    task_status.started()

    def offer(self, content: bytes, **changes: object) -> None:
        block = encode_root(Root(size_bytes=len(content), chunks=(hashlib.sha256(content).digest(),)))
        self.answer, self.root_bytes = block + content, len(block)
        manifest = Manifest(
            swarm=swarm_id(SWARM),
            space=self.space,
            author=ATTACKER.public_key,
            seq=1,
            round=0,
            steps=1,
            samples=100,
            degree=1,
            size_bytes=len(content),
            sha256=root_digest(block),
        )
        manifest = msgspec.structs.replace(manifest, **changes)
        self.offered = manifest if manifest.signature else signed(ATTACKER, manifest)
        (peer,) = self.links.peers()
        assert self.links.send(peer, Offer(self.offered))

    async def _give(self, stream: Stream) -> None:
        want = await MessageReader[FileRequest](stream, FileRequest).receive()
        assert want is not None
        assert self.offered is not None
        head = FileHeader(want.request_id, self.offered.sha256, self.offered.size_bytes, self.root_bytes)
        await stream.send_all(encode_frame(head) + self.answer)
        await stream.aclose()

    def was_dropped(self) -> bool:
        return any(isinstance(event, LinkDown) for event in self.heard)


def vector(width: int, fill: float = 0.01) -> bytes:
    return save({"x": np.full(width, fill, dtype=np.float32)})


def nan(width: int) -> bytes:
    values = np.full(width, 0.01, dtype=np.float32)
    values[width // 2] = np.nan
    return save({"x": values})


Content = Callable[[int], bytes]

ATTACKS: list[tuple[str, Content, dict[str, object], str]] = [
    ("one NaN among many numbers", nan, {}, "not_finite"),
    ("infinite", lambda width: vector(width, float("inf")), {}, "not_finite"),
    ("a parameter too many", lambda width: vector(width + 1), {}, "wrong_shape"),
    ("a parameter too few", lambda width: vector(width - 1), {}, "wrong_shape"),
    ("huge norm", lambda width: vector(width, 1e30), {}, "norm_too_large"),
    ("not a safetensors file", lambda width: b"\xff" * (4 * width), {}, "bad_file"),
    ("a header of 8 GB", lambda width: (8 << 30).to_bytes(8, "little") + bytes(4 * width), {}, "bad_file"),
    ("other bytes than the hash says", vector, {"sha256": b"h" * 32}, "wrong_hash"),
    ("from another swarm file", vector, {"swarm": b"o" * 32}, "wrong_swarm"),
    ("said to be larger than allowed", vector, {"size_bytes": 2**40}, "model_too_large"),
    ("in another's name", vector, {"author": b"o" * 32, "signature": b"x" * 64}, "not_authentic"),
    ("with a signature that does not hold", vector, {"signature": b"x" * 64}, "not_authentic"),
]


@pytest.mark.parametrize(
    ("content", "changes", "kind"), [attack[1:] for attack in ATTACKS], ids=[attack[0] for attack in ATTACKS]
)
async def test_bad_snapshot_costs_its_sender_the_connection_and_nothing_else(
    tmp_path: Path, content: Content, changes: dict[str, object], kind: str
) -> None:
    with structlog.testing.capture_logs() as logs:
        async with stage(tmp_path) as (daemon, attacker):
            attacker.offer(content(width(daemon)), **changes)
            await until(attacker.was_dropped)

            status = daemon.reporting.status()
            assert status.faults == {kind: 1}
            assert status.events.get("models_mixed", 0) == 0
            assert not daemon.node.links.is_linked(ATTACKER.peer_id)
            assert f'murmuration_faults_total{{kind="{kind}"}} 1.0' in daemon.reporting.metrics.render().decode()
            await two_more_rounds(daemon)
    assert [line["kind"] for line in logs if line["event"] == "peer_misbehaved"] == [kind]
    left = [stored.root for stored in opened_again(daemon).objects()]
    assert all(root.author == Identity(b"v" * 32).public_key for root in left), "nothing of it is left"


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (None, ""),
        (ModelLayout(b"o" * 32, (TensorSpec("\x1b[2J", (1,), "bias"),)), r"\x1b[2J [1] exists"),
    ],
    ids=["no answer", "a hostile name"],
)
async def test_another_layout_is_not_mixed_and_costs_no_link(
    tmp_path: Path, answer: ModelLayout | None, said: str
) -> None:
    async def reply(stream: Stream) -> None:
        await MessageReader[ModelLayout](stream, ModelLayout).receive()
        await stream.send_all(encode_frame(answer))
        await stream.aclose()

    async with stage(tmp_path) as (daemon, member):
        if answer is not None:
            member.transport.set_handler(LAYOUT_PROTOCOL, reply)
        member.offer(vector(width(daemon)), space=b"o" * 32)
        if answer is not None:
            await until(lambda: any(said in notice.says for notice in daemon.notices.all()))
        await two_more_rounds(daemon)
        assert daemon.node.links.is_linked(ATTACKER.peer_id)
        assert (daemon.reporting.status().faults, counter(daemon, "models_mixed")) == ({}, 0)


def opened_again(daemon: Daemon) -> ContentStore:
    return ContentStore(daemon.store.folder, max_bytes=1 << 30)


async def test_sound_snapshot_is_mixed(tmp_path: Path) -> None:
    """The attacker's tools work: with a sound model it is no attacker."""
    async with stage(tmp_path) as (daemon, member):
        member.offer(vector(width(daemon)))
        await until(lambda: counter(daemon, "models_mixed") > 0)
        assert daemon.reporting.status().faults == {}


async def test_replayed_snapshot_is_not_fetched_again(tmp_path: Path) -> None:
    async with stage(tmp_path) as (daemon, member):
        member.offer(vector(width(daemon), 0.02), seq=2)
        await until(lambda: counter(daemon, "models_admitted") == 1)
        member.offer(vector(width(daemon), 0.01), seq=1)
        await until(lambda: counter(daemon, "offers_replayed") == 1)
        await two_more_rounds(daemon)
        assert counter(daemon, "models_received") == 1
        assert daemon.reporting.status().faults == {}


async def two_more_rounds(daemon: Daemon) -> None:
    before = daemon.reporting.status().round
    await until(lambda: daemon.reporting.status().round >= before + 2)


def width(daemon: Daemon) -> int:
    assert daemon.current.learning is not None
    assert daemon.current.learning.progress.opened is not None
    return daemon.current.learning.progress.opened.width


def neighbours(daemon: Daemon) -> tuple[str, ...]:
    core = core_of(daemon)
    return core.neighbours if core is not None else ()


def core_of(daemon: Daemon) -> ExchangeCore | None:
    """Return what decides whose models are taken, once the trainer is up."""
    assert isinstance(daemon.current.learning, RoundLearning)
    return daemon.current.learning.exchange.core if daemon.current.learning.exchange is not None else None


def counter(daemon: Daemon, name: str) -> int:
    return daemon.reporting.status().events.get(name, 0)
