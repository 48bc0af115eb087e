"""What the simulator must know about pieces before it has any values (`aggregation.stages.pieces`)."""

from typing import NamedTuple

from aggregation.stages.pieces import Piece, Turns
from peer.train.tensors import packet_layout
from peer.train.trainer.parts.deltas import half_codec, mark_of, message_layouts


class FileSizes(NamedTuple):
    """The bytes of the files of one piece, each without and with the squares. These count as uncompressed."""

    snapshots: list[int]
    changes: list[int]
    empty: int


def file_sizes(piece: Piece, turns: Turns, *, has_squares: bool) -> FileSizes:
    """Return the sizes of a trainer's files for `piece`, which may be the whole model."""
    mark = (mark_of(piece),) if turns.has_pieces else ()
    layouts = message_layouts(half_codec(piece.space), piece.space, has_squares=has_squares)
    snapshots, changes = ([packet_layout(fields + mark).size_bytes for fields in kind] for kind in layouts)
    return FileSizes(snapshots, changes, packet_layout((mark_of(piece),)).size_bytes)
