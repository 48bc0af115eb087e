"""What worker threads decode was prepared before they start."""

import gc

import msgspec
import pytest

from peer.core.merge.journal import GroupJournal
from peer.core.merge.secret_member import SecretJournal
from peer.core.messages import decoded_in_threads
from peer.core.replication import chains
from peer.learning.protocols.events import PairRecord, PushRecord
from peer.state.journal import OwnCopy
from peer.store import dag, snapshots, tensor_file


def is_prepared(kind: type[msgspec.Struct]) -> bool:
    """Say whether msgspec has worked out how to decode this struct."""
    return any(type(what).__name__ == "StructInfo" for what in gc.get_referents(kind))


def test_a_struct_is_prepared_at_its_definition() -> None:
    class Plain(msgspec.Struct):
        number: int = 0

    assert not is_prepared(Plain)
    assert is_prepared(decoded_in_threads(Plain))


@pytest.mark.parametrize(
    "kind",
    [
        dag.Root,
        dag.TensorEntry,
        tensor_file._HeaderEntry,
        snapshots.SnapshotHeader,
        snapshots._Format,
        chains.EntryHeader,
        chains.Envelope,
        OwnCopy,
        GroupJournal,
        SecretJournal,
        PairRecord,
        PushRecord,
    ],
)
def test_structs_that_threads_decode_are_prepared(kind: type[msgspec.Struct]) -> None:
    assert is_prepared(kind)
