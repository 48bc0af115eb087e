"""The largest form of each message fits into its frame, and its receiver accepts it."""

import random
from typing import get_args

import msgspec
import pytest
from trio.testing import MemoryReceiveStream

from peer.core.admission.messages import MAX_ANSWER_BYTES, MAX_SWARM_FILE_BYTES, JoinAnswer, JoinRequest
from peer.core.app_turns import MAX_REPORT
from peer.core.layouts import MAX_NAME, MAX_TENSORS, ModelLayout
from peer.core.membership.suspicion import in_messages
from peer.core.merge.secret_member import MergeReply, MergeRequest
from peer.core.messages import Message, Records
from peer.core.replication.chains import MAX_BODY_BYTES, MAX_ENTRIES, Entries, Envelope, within_batch
from peer.core.versions.log import MAX_VOTERS, LogEntry, SignedEvaluation
from peer.core.wire import AnyMessage
from peer.learning.parts import flower_app
from peer.net import probes
from peer.net.link import MAX_FRAME_BYTES, MessageReader, encode_frame
from peer.node import layouts
from peer.script.files import ScriptLayout
from peer.state.schema import MAX_PACKED_LENGTH
from peer.versions import layouts as script_layouts
from peer.versions.files import MAX_ENTRY_BYTES
from tests.limits.largest import largest

FRAMES = {
    **dict.fromkeys(
        [*get_args(AnyMessage), JoinRequest, flower_app.AppQuestion, script_layouts.LayoutQuestion], MAX_FRAME_BYTES
    ),
    **dict.fromkeys(get_args(JoinAnswer), MAX_ANSWER_BYTES),
    **dict.fromkeys([MergeRequest, MergeReply], probes.MAX_FRAME_BYTES),
    ModelLayout: layouts.MAX_BYTES,
    script_layouts.LayoutAnswer: script_layouts.MAX_BYTES,
    flower_app.AppAnswer: flower_app.MAX_BYTES,
}
IN_BATCHES = (Records, Entries)
NUM_FLOWER_SITES = 127  # the manual's limit for the longest reports


async def received(message):
    stream, max_bytes = MemoryReceiveStream(), FRAMES[type(message)]
    stream.put_data(encode_frame(message, max_bytes))
    return await MessageReader(stream, type(message), max_bytes).receive()


def test_each_message_is_tested():
    assert {kind for kind in Message.__subclasses__() if kind.__module__.startswith("peer.")} <= FRAMES.keys()


@pytest.mark.parametrize("kind", [kind for kind in FRAMES if kind not in IN_BATCHES], ids=lambda kind: kind.__name__)
async def test_the_largest_message_arrives(kind):
    reports = dict.fromkeys((f"{site:052}" for site in range(NUM_FLOWER_SITES)), "x" * MAX_REPORT)
    layout = ScriptLayout((("x" * MAX_NAME, (2**31,) * 4, "parameter"),) * MAX_TENSORS)
    message = largest(kind, random.Random(1), {"AppAnswer.reports": reports, "LayoutAnswer.layout": layout})
    assert await received(message) == message


async def test_the_largest_records_arrive_in_batches():
    records = largest(Records, random.Random(1)).records
    assert [one for batch in in_messages(records, ()) for one in (await received(batch)).records] == list(records)


@pytest.mark.parametrize("body_bytes", [0, 300, MAX_BODY_BYTES // 2, MAX_BODY_BYTES])
async def test_a_full_batch_of_entries_arrives(body_bytes):
    rng = random.Random(body_bytes)
    entry = largest(Envelope, rng, {"Envelope.body": rng.randbytes(body_bytes)})
    message = largest(Entries, rng, {"Entries.entries": tuple(within_batch([entry] * 2 * MAX_ENTRIES))})
    assert await received(message) == message


def test_the_largest_entry_of_the_version_log_can_be_fetched():
    rng = random.Random(1)
    evaluation = largest(SignedEvaluation, rng, {"SignedEvaluation.figures": bytes(MAX_PACKED_LENGTH)})
    given = {
        "Version.settings": bytes(MAX_SWARM_FILE_BYTES),
        "Coverage.data": {f"{site:052}": bytes(8) for site in range(10_000)},
        "LogEntry.evaluations": (evaluation,) * MAX_VOTERS,
    }
    entry = largest(LogEntry, rng, given)
    content = msgspec.msgpack.encode(entry)
    assert len(content) <= MAX_ENTRY_BYTES
    assert msgspec.msgpack.decode(content, type=LogEntry) == entry
