"""Differences of public copies that must not be added, sent to a whole daemon of a swarm that learns by them.

The attacker is that of `test_hostile_snapshots`; what it offers are differences, and what it asks for are whole copies.
"""

import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from safetensors.numpy import save

from aggregation.codecs import registry as codecs
from peer.config.swarm_file import MethodSettings, RoundSettings
from peer.core.messages import FileHeader, FileRequest, Queued
from peer.core.rounds.stream import MAX_WHOLES, DeltaOffer, StreamDelta
from peer.daemon import Daemon
from peer.net.content.protocol import CONTENT_PROTOCOL
from peer.net.link import MessageReader, encode_frame
from peer.net.links import MessageReceived
from peer.net.transport import Stream
from peer.store.dag import Root, encode_root, root_digest
from tests.system.attacks import test_hostile_snapshots as stage_of
from tests.system.attacks.test_hostile_snapshots import Attacker, counter, stage, two_more_rounds, vector, width
from tests.waiting import until
from topology.registry import ComponentSpec

CODEC = {"name": "top-k", "ratio": 0.1}
CHOCO = msgspec.structs.replace(
    stage_of.SWARM, method=MethodSettings(batch_size=64, algorithm=ComponentSpec("choco", {"codec": CODEC}))
)
ELSEWHERE = b"e" * 32


@pytest.fixture(autouse=True)
def _with_public_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stage_of, "SWARM", CHOCO)
    monkeypatch.setattr(stage_of, "Attacker", Liar)


class Liar(Attacker):
    """Offers differences, and gives out whatever object is asked for by its name."""

    def __init__(self, victim: Daemon) -> None:
        super().__init__(victim)
        self.objects: dict[bytes, tuple[bytes, int, int]] = {}  # what follows the header, and the sizes in that

    def put(self, content: bytes) -> bytes:
        block = encode_root(Root(size_bytes=len(content), chunks=(hashlib.sha256(content).digest(),)))
        self.objects[root_digest(block)] = block + content, len(content), len(block)
        return root_digest(block)

    def move(self, difference: bytes, *, state: bytes = ELSEWHERE, seq: int = 1, **step: Any) -> None:
        """Offer a whole copy, and the difference that is said to lead there from what all begin with."""
        whole = vector(width(self.victim), 0.01 * seq)
        self._say(whole, seq, state, StreamDelta(self.initial, self.put(difference), len(difference)), **step)

    def _say(self, whole: bytes, seq: int, state: bytes, step: StreamDelta, **changes: Any) -> None:
        send, self.links.send = self.links.send, lambda *_: True  # type: ignore[method-assign]  # the offer alone
        self.offer(whole, seq=seq)
        self.links.send = send  # type: ignore[method-assign]
        self.put(whole)
        assert self.offered is not None
        (peer,) = self.links.peers()
        assert send(peer, DeltaOffer(self.offered, state, (msgspec.structs.replace(step, **changes),)))

    @property
    def initial(self) -> bytes:
        assert self.victim.current.learning is not None
        assert self.victim.current.learning.progress.opened is not None
        return self.victim.current.learning.progress.opened.initial

    async def _give(self, stream: Stream) -> None:
        want = await MessageReader[FileRequest](stream, FileRequest).receive()
        assert want is not None
        answer, size_bytes, root_bytes = self.objects[want.sha256]
        await stream.send_all(encode_frame(FileHeader(want.request_id, want.sha256, size_bytes, root_bytes)) + answer)
        await stream.aclose()

    async def ask(self, digest: bytes) -> None:
        """Ask the victim for an object, and hang up."""
        (peer,) = self.links.peers()
        stream = await self.transport.open_stream(peer, CONTENT_PROTOCOL)
        await stream.send_all(encode_frame(FileRequest(1, digest)))
        reader = MessageReader[Any](stream, FileHeader | Queued)
        while isinstance(await reader.receive(), Queued):
            pass  # the one before it has not noticed yet that we hung up
        await stream.aclose()


def difference(width: int, size: float = 0.01) -> dict[str, np.ndarray]:
    packet = codecs.build("top-k", {"ratio": 0.1}).encode(torch.full((1, width), size), None)  # type: ignore[arg-type]
    return {name: field[0].numpy() for name, field in packet.fields.items()}


def with_nan(width: int) -> bytes:
    tensors = difference(width)
    tensors["values"][3] = np.nan
    return save(tensors)


def beyond_the_end(width: int) -> bytes:
    tensors = difference(width)
    tensors["index"][...] = 255
    return save(tensors)


ATTACKS: dict[str, tuple[Callable[[int], bytes], dict[str, Any], str]] = {
    "one NaN among few numbers": (with_nan, {}, "not_finite"),
    "entries that are not there": (beyond_the_end, {}, "bad_file"),
    "of a model with an entry more": (lambda width: save(difference(width + 10)), {}, "wrong_shape"),
    "far away": (lambda width: save(difference(width, 1e30)), {}, "norm_too_large"),
    "nothing that anybody would call a difference": (lambda width: b"\xff" * width, {}, "bad_file"),
}


@pytest.mark.parametrize("how", ATTACKS)
async def test_a_bad_difference_costs_its_sender_the_connection_and_nothing_else(how: str, tmp_path: Path) -> None:
    content, changes, kind = ATTACKS[how]
    async with stage(tmp_path) as (daemon, attacker):
        assert isinstance(attacker, Liar)
        attacker.move(content(width(daemon)), **changes)
        await until(attacker.was_dropped)
        status = daemon.reporting.status()
        assert status.faults == {kind: 1}
        assert status.events.get("models_mixed", 0) == 0
        await two_more_rounds(daemon)


async def test_a_difference_that_leads_elsewhere_is_not_used_and_the_whole_copy_fetched(tmp_path: Path) -> None:
    async with stage(tmp_path) as (daemon, member):
        assert isinstance(member, Liar)
        member.move(save(difference(width(daemon))))
        await until(lambda: counter(daemon, "models_mixed") > 0)
        assert (counter(daemon, "copies_strayed"), counter(daemon, "copies_fetched")) == (1, 1)
        assert daemon.reporting.status().faults == {}


async def test_a_repeated_difference_is_not_added_twice(tmp_path: Path) -> None:
    async with stage(tmp_path) as (daemon, member):
        assert isinstance(member, Liar)
        member.move(save(difference(width(daemon))), seq=2)
        await until(lambda: counter(daemon, "models_admitted") == 1)
        member.move(save(difference(width(daemon))), seq=1)
        await until(lambda: counter(daemon, "offers_replayed") == 1)
        await two_more_rounds(daemon)
        assert counter(daemon, "models_received") == 1


async def test_who_asks_for_whole_copies_without_end_loses_its_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    patient = msgspec.structs.replace(CHOCO, rounds=RoundSettings(deadline_s=300.0, quorum=1.0, start_members=2))
    monkeypatch.setattr(stage_of, "SWARM", patient)  # so that one copy stays the newest
    async with stage(tmp_path) as (daemon, attacker):
        assert isinstance(attacker, Liar)
        await until(lambda: any(isinstance(_said(event), DeltaOffer) for event in attacker.heard))
        whole = next(said.manifest.sha256 for event in attacker.heard if isinstance(said := _said(event), DeltaOffer))
        await until(lambda: whole in daemon.node.public)
        del daemon.node.public[whole]  # one copy a minute is for newcomers, and anybody may fetch it
        for _ in range(MAX_WHOLES):
            await attacker.ask(whole)
        assert not attacker.was_dropped()
        assert counter(daemon, "copies_served") == MAX_WHOLES
        with pytest.RaisesExc(Exception):  # it is refused, or cut off already
            await attacker.ask(whole)
        await until(attacker.was_dropped)
        assert daemon.reporting.status().faults == {"too_many_requests": 1}


def _said(event: object) -> object:
    return event.message if isinstance(event, MessageReceived) else None
