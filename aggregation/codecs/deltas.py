"""Models that can be sent as their change in one round, in four bits. The setting `method.changes` chooses this.

Under hops, all members begin a round with the same model b, its *base*. A member sends its model x as

    v = half(b + Q(x + e − b)),    e ← x + e − v

Q is `BlockQuant` with 4 bits and blocks of 64. The error e is sent in the next round, so none accumulates. A receiver
with the same base needs only the *change* Q(...) to compute v. Any other receiver gets v itself, in half precision. So
the result never depends on who gets which. Running statistics and exact tensors (`exact_tensors.py`) are sent whole,
in float32.

Each member mixes its own v too, and `ExactMean` has the same bits in any order. So all members end the round with the
same model, also if they began with different ones. The sum s of a later hop is sent as v = half(b + Q(s − b)), and its
error s − v is added to e. A sum with a model of another base is sent as half(s), so that its members agree on v.

Source: error feedback as in [Karimireddy, Rebjock, Stich & Jaggi 2019, Error Feedback Fixes SignSGD].
"""

import hashlib
import math
from collections.abc import Iterator
from typing import NamedTuple

from aggregation.codecs.base import Field
from aggregation.codecs.packing import cut_blocks, num_blocks
from aggregation.codecs.quantizers import block_values, converted, paired, scaled_blocks, unpaired
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.param_space import ParamSpace, chunk_norm
from aggregation.store import ITERATE, Store
from aggregation.vector_pool import empty_vector, in_pieces, release_files

# B nodes, D entries of the model, P rounded parameters, M blocks, C entries of a piece

BLOCK, LEVELS = 64, 7  # as in changes.c
MAX_HALF = 65_504.0
PIECE_ENTRIES = 1 << 21  # enough for several threads
NAME_ENTRIES = 1024  # whose bits are added up before they are hashed
NORM_ENTRIES = 1 << 17  # as many as `chunk_norm` takes

BASE = "changes.base"  # only if the state has no `ITERATE`, which is the same vector
ERROR = "changes.error"
STAGE = "changes.stage"  # of x in this round, int64 [B]
OWN_MODEL, SUM, SUM_OF_OTHER_BASES = range(3)


class Change(NamedTuple):
    """The tensors of one change. Each run of parameters in the model begins a new block."""

    scale: Tensor  # float32 [M]
    levels: Tensor  # uint8 [M·BLOCK/2]

    def blocks(self, first: int, num_entries: int) -> Change:
        """Return the blocks from `first` on that have this many entries."""
        end = first + num_blocks(num_entries, BLOCK)
        return Change(self.scale[first:end], self.levels[first * BLOCK // 2 : end * BLOCK // 2])


class RoundedModel(NamedTuple):
    """The parameters of v, float16 [P], and the change that leads to them. None: they must be sent whole."""

    values: Tensor
    change: Change | None


class BaseSummary(NamedTuple):
    """Describes the parameters of a base."""

    name: bytes  # 32 bytes that differ between two bases, unless they were made to collide
    norm: float


class _Run(NamedTuple):
    """Adjacent parameters: their columns in the model, and their first place among the parameters and the blocks."""

    columns: slice
    place: int
    block: int

    @property
    def size(self) -> int:
        return int(self.columns.stop - self.columns.start)


def change_fields(space: ParamSpace) -> tuple[Field, Field]:
    """Return the layout of a `Change`."""
    count = sum(num_blocks(span.stop - span.start, BLOCK) for span in space.in_half.parameters)
    return Field("scale", "float32", (count,)), Field("levels", "uint8", (count * BLOCK // 2,))


def base_of(st: Store) -> Tensor | None:
    """Return the base [B, D], or None in the first round after the setting was switched on."""
    name = ITERATE if ITERATE in st else BASE
    return st.resting(name) if name in st else None


def summary_of(base_D: Tensor, space: ParamSpace) -> BaseSummary:
    """Read a base once."""
    digest = hashlib.sha256()
    norms: list[float] = []
    for piece in in_pieces(*space.in_half.parameters):
        bits_1C = base_D[None, piece].view(torch.int32)
        is_ragged = bits_1C.shape[1] % NAME_ENTRIES  # `cut_blocks` copies
        bits_1Mn = cut_blocks(bits_1C, NAME_ENTRIES) if is_ragged else bits_1C.view(1, -1, NAME_ENTRIES)
        digest.update(bits_1Mn.sum(dim=2, dtype=torch.int32).numpy().data)
        norms += map(chunk_norm, torch.split(base_D[piece], NORM_ENTRIES))
    return BaseSummary(digest.digest(), math.hypot(*norms))


def rounded_model(st: Store, row: int, space: ParamSpace) -> RoundedModel:
    """Return the v of one node. The state keeps its values."""
    stage, base_D = _stage_and_base(st, row)
    x_D, error_D = st["x"][row], st.resting(ERROR)[row]
    values_P = empty_vector((sum(run.size for run in _runs(space)),), torch.float16, x_D.device)
    change = None
    if base_D is not None:
        scale, levels = change_fields(space)
        change = Change(x_D.new_empty(scale.shape), empty_vector(levels.shape, torch.uint8, x_D.device))
    for run in _runs(space):
        blocks = None if change is None else change.blocks(run.block, run.size)
        out = RoundedModel(values_P[run.place : run.place + run.size], blocks)
        error_C = error_D[run.columns] if stage == OWN_MODEL else None
        _round(x_D[run.columns], error_C, None if base_D is None else base_D[run.columns], out)
    return RoundedModel(values_P, change)


def take_rounded(
    st: Store, mixes_B: Tensor, has_other_base_B: Tensor, space: ParamSpace, sent_BP: Tensor | None = None
) -> None:
    """Replace x with the v that was sent, and keep the error. Call it before each mix.

    A node keeps its exact model as long as it `mixes_B` no other. `has_other_base_B` marks the nodes that mix a model
    which they could not fetch as a change. `sent_BP` are the `rounded_model` values, if the caller still has them.
    """
    stage_B = st.state(STAGE, torch.zeros(st.num_nodes, dtype=torch.int64))
    for row in (mixes_B | (stage_B != OWN_MODEL)).nonzero()[:, 0].tolist():
        values_P = rounded_model(st, row, space).values if sent_BP is None else sent_BP[row]
        _take_values(st["x"][row], st.resting(ERROR)[row], values_P, space)
        _, base_D = _stage_and_base(st, row)
        stage_B[row] = SUM_OF_OTHER_BASES if base_D is None or has_other_base_B[row] else SUM


def _take_values(x_D: Tensor, error_D: Tensor, values_P: Tensor, space: ParamSpace) -> None:
    place = 0
    for piece in in_pieces(*space.in_half.parameters):
        x_C, error_C = x_D[piece], error_D[piece]
        error_C += x_C
        error_C -= converted(values_P[place : place + len(x_C)], out=x_C)
        place += len(x_C)


def changed_parameters(base_D: Tensor, change: Change, space: ParamSpace, columns: slice, out_C: Tensor) -> None:
    """Write the parameters of v within `columns` to `out_C`. The scales must be finite."""
    block = 0
    for span in space.in_half.parameters:
        begin, end = max(span.start, columns.start), min(span.stop, columns.stop)
        if begin < end:
            num_before, offset = divmod(begin - span.start, BLOCK)
            blocks = change.blocks(block + num_before, end - begin + offset)
            part_C = out_C[begin - columns.start : end - columns.start]
            base_C = base_D[begin - offset : end]
            if offset:
                part_C.copy_(_add_change(base_C, blocks, torch.empty_like(base_C))[offset:])
            else:
                _add_change(base_C, blocks, part_C)
        block += num_blocks(span.stop - span.start, BLOCK)


def _stage_and_base(st: Store, row: int) -> tuple[int, Tensor | None]:
    stage, base_BD = int(st[STAGE][row]) if STAGE in st else OWN_MODEL, base_of(st)
    return stage, None if base_BD is None or stage == SUM_OF_OTHER_BASES else base_BD[row]


def _runs(space: ParamSpace) -> Iterator[_Run]:
    place = block = 0
    for span in space.in_half.parameters:
        for start in range(span.start, span.stop, PIECE_ENTRIES):
            run = _Run(slice(start, min(start + PIECE_ENTRIES, span.stop)), place, block)
            yield run
            place += run.size
            block += num_blocks(run.size, BLOCK)


def _round(x_C: Tensor, error_C: Tensor | None, base_C: Tensor | None, out: RoundedModel) -> None:
    """Round one run of x, with the error if there is one."""
    if not kernels.round_change(x_C, error_C, base_C, (out.values, *(out.change or ()))):
        _round_in_torch(x_C if error_C is None else x_C + error_C, base_C, out)
    release_files()


def _round_in_torch(exact_C: Tensor, base_C: Tensor | None, out: RoundedModel) -> None:
    if base_C is None or out.change is None:
        converted(_in_half(exact_C), out=out.values)
        return
    scale_1M, levels_1C = scaled_blocks((exact_C - base_C)[None], BLOCK, LEVELS)
    out.change.scale.copy_(scale_1M[0])
    out.change.levels.copy_(paired(levels_1C.round().to(torch.int8))[0])
    converted(_add_change_in_torch(base_C, out.change), out=out.values)


def _add_change(base_C: Tensor, change: Change, out_C: Tensor) -> Tensor:
    if not kernels.add_change(base_C, change.scale, change.levels, out_C):
        out_C.copy_(_add_change_in_torch(base_C, change))
    return out_C


def _add_change_in_torch(base_C: Tensor, change: Change) -> Tensor:
    levels_1Mn = unpaired(change.levels[None], 2 * len(change.levels)).view(1, -1, BLOCK)
    return _in_half(base_C + block_values(levels_1Mn, change.scale[None], LEVELS)[0, : len(base_C)])


def _in_half(values_C: Tensor) -> Tensor:
    """Return the nearest float16 numbers, as float32."""
    half_C = converted(values_C.clamp(-MAX_HALF, MAX_HALF), out=torch.empty_like(values_C, dtype=torch.float16))
    return converted(half_C, out=torch.empty_like(values_C))
