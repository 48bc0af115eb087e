"""Calls the C code in this folder, which does passes over float32 vectors on the CPU.

    kernels.c    mixing rules
    changes.c    the rounding of changes
    entries.c    Adam, momentum, the running mean and shared squares

Each function returns None or False if C cannot do the work, also for NaN and infinity. The caller then uses torch,
which gives the same bits. The C code uses as many threads as torch, and their number changes no bit.

This package does no I/O, so a shell compiles the library and passes it to `use`: `peer.system.native.speed_up_mixing`.
"""

import ctypes
from array import array
from collections.abc import Callable, Iterable, Sequence

from aggregation import vector_pool
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Dense, Gathered, Neighbourhood, VectorValues, pieces

# B nodes, K slots, W width of the channel, C columns of a piece

MAX_SLOTS = 1024
SLOT_ENTRIES = 1 << 18
PIECE_ENTRIES = 1 << 21
"""Values in files, or computed ones, are read in pieces of this many entries a thread: per slot, and in all slots."""

Piece = tuple[slice, slice]
"""Rows and columns."""

_library: ctypes.CDLL | None = None


def use(library: ctypes.CDLL | None) -> None:
    """Use this compiled library from now on. With None, torch does all the work."""
    global _library
    _library = library


def mean(h: Neighbourhood, a_BK: Tensor) -> Tensor | None:
    """Return the result of `base.combine`, if the coefficients are those of a mean."""
    if _library is None or not _fits(h) or not a_BK.is_cpu or a_BK.shape != h.v.shape[:2]:
        return None
    a_BK, out_BW = a_BK.double().contiguous(), vector_pool.empty_like(h.own)
    return out_BW if _run(_library.mean, h, _chunks(h), out_BW, a_BK.data_ptr()) else None


def exact_mean(h: Neighbourhood, counts_BM: Tensor) -> bool:
    """Do `averaging.ExactMean`. `counts_BM`, float64, has the weights with the local one first."""
    if _library is None or not _fits(h) or not h.own.is_contiguous():
        return False
    counts_BM = counts_BM.contiguous()
    torch.autograd.graph.increment_version(h.own)
    return _run(_library.exact_mean, h, _chunks(h), h.own, counts_BM.data_ptr())


def round_change(x_C: Tensor, error_C: Tensor | None, base_C: Tensor | None, results: Sequence[Tensor]) -> bool:
    """Do `codecs.deltas._round`. `results` are the contiguous values, and with a base the scales and levels."""
    if _library is None or not all(_is_plain(one) for one in (x_C, error_C, base_C) if one is not None):
        return False
    outputs = (*(one.data_ptr() for one in results), 0, 0)[:3]
    inputs = (0 if one is None else one.data_ptr() for one in (x_C, error_C, base_C))
    return bool(_library.round_change(_change(len(x_C), *inputs, *outputs)))


def add_change(base_C: Tensor, scale_M: Tensor, levels: Tensor, out_C: Tensor) -> bool:
    """Write the result of `codecs.deltas._add_change_in_torch` to `out_C`."""
    if _library is None or not all(map(_is_plain, (base_C, scale_M, out_C))) or not levels.is_contiguous():
        return False
    pointers = out_C.data_ptr(), 0, base_C.data_ptr(), 0, scale_M.data_ptr(), levels.data_ptr()
    return bool(_library.add_change(_change(len(base_C), *pointers)))


def _change(num_entries: int, *fields: int) -> bytes:
    """Return the struct `change` of the C code."""
    return array("q", (num_entries, torch.get_num_threads(), *fields)).tobytes()


def takes_entries(*vectors: Tensor) -> bool:
    """Return whether `on_entries` accepts these vectors. The first axis is that of the nodes, and C does only one."""
    is_possible = _library is not None and vectors[0].shape[0] == 1
    return is_possible and all(one.dtype is torch.float32 and one.is_cpu and one.is_contiguous() for one in vectors)


def on_entries(
    name: str,
    vectors: Sequence[Tensor],
    numbers: Sequence[Tensor | float] = (),
    *,
    exponents: Tensor | None = None,
    models: Sequence[Tensor] = (),
) -> bool:
    """Run the pass `name` over the entries of the first vector. `entries.c` lists the `vectors` and `numbers` of each.

    `exponents` is a further, last vector of bytes. `models` are the changed vectors whose norm or name may be cached.
    """
    if not takes_entries(*vectors) or not (exponents is None or exponents.is_contiguous()):
        return False
    for model in models:
        torch.autograd.graph.increment_version(model)
    pointers = [one.data_ptr() for one in (*vectors, exponents) if one is not None]
    given = array("q", (vectors[0].numel(), torch.get_num_threads(), *pointers, 0, 0, 0)[:7])
    factors = array("d", (*map(float, numbers), 0, 0, 0, 0)[:4])
    return bool(getattr(_library, name)(given.tobytes() + factors.tobytes()))


def lengths(h: Neighbourhood, block: int) -> Tensor | None:
    """Return ‖v_j − x‖², float64 [B, K], summed in blocks of `block` columns as in `stats`."""
    if _library is None or not _fits(h):
        return None
    sum_BK = torch.zeros(h.v.shape[:2], dtype=torch.float64, device="cpu")
    return sum_BK if _run(_library.add_lengths, h, _chunks(h, block), sum_BK) else None


def differences(h: Neighbourhood, piece: Piece, out_BKC: Tensor) -> bool:
    """Write v_j − x of one piece to the contiguous float64 `out_BKC`, with zeros for empty slots."""
    return _library is not None and _fits(h) and _run(_library.differences, h, [piece], out_BKC)


def middle(h: Neighbourhood, wires: array[int], trim: int) -> Tensor | None:
    """Return the mean without the `trim` smallest and largest values of each coordinate, [B, W].

    `wires` (int32) has the two wires of each comparator of a sorting network. No slot may be empty.
    """
    if _library is None or not _fits(h) or not bool(h.meta.ok.all()):
        return None
    out_BW = vector_pool.empty_like(h.own)
    return out_BW if _run(_library.middle, h, _chunks(h), out_BW, *wires.buffer_info(), trim) else None


def _fits(h: Neighbourhood) -> bool:
    b, k, w = h.v.shape
    return h.cov is None and b * w > 0 and 0 < k <= MAX_SLOTS and _is_plain(h.own) and h.meta.ok.is_cpu


def _is_plain(vectors: Tensor) -> bool:
    """Return whether the last axis is contiguous float32 in main memory."""
    return vectors.dtype is torch.float32 and vectors.is_cpu and vectors.stride()[-1] == 1


def _is_in_memory(h: Neighbourhood) -> bool:
    """Return whether C reads the values in place. That includes mapped files that fit into one piece."""
    _, k, w = h.v.shape
    return type(h.v) in (Gathered, Dense, VectorValues) or (w <= _chunk_entries(k) and isinstance(h.v, VectorValues))


def _chunk_entries(k: int) -> int:
    return min(SLOT_ENTRIES, PIECE_ENTRIES // k) * torch.get_num_threads()


def _chunks(h: Neighbourhood, block: int = 1) -> Iterable[Piece]:
    """Return one piece if all values are in memory. Otherwise cut rows only at multiples of `block` columns."""
    b, k, w = h.v.shape
    if _is_in_memory(h):
        return [(slice(0, b), slice(0, w))]
    return pieces(h, _chunk_entries(k) // block * block)


def _run(function: Callable[[bytes], int], h: Neighbourhood, some: Iterable[Piece], out: Tensor, *given: int) -> bool:
    """Call a pass of the C code with the struct `neighbourhood` of each piece, and return whether all calls succeeded.

    `out` is contiguous. `given` are the pass's own fields of the struct, at most three.
    """
    ok_BK, (_, k, w) = h.meta.ok.contiguous(), h.v.shape
    whole = k, w, torch.get_num_threads(), out.data_ptr(), *(*given, 0, 0, 0)[:3], ok_BK.data_ptr()
    own, own_stride = h.own.data_ptr(), h.own.stride()[0]
    for rows, columns in some:
        top, left = rows.start, columns.start
        alive, slots = _slots(h, rows, columns)
        piece = top, left, rows.stop - top, columns.stop - left, own + 4 * (top * own_stride + left), own_stride
        if not slots or not function(array("q", (*whole, *piece, *slots)).tobytes()):
            return False
        del alive  # frees this piece before the next one is read
    return True


def _slots(h: Neighbourhood, rows: slice, columns: slice) -> tuple[object, Sequence[int]]:
    """Return the tensors that must stay alive, and the fields of `neighbourhood` from `rows` on.

    No fields: C cannot read.
    """
    v, (b, k, _) = h.v, h.v.shape
    if type(v) is Gathered:
        ids_BK = (v.ids if rows.stop - rows.start == b else v.ids[rows]).cpu().long().contiguous()
        (stride, _), first = v.matrix.stride(), v.matrix.data_ptr() + 4 * columns.start
        return ids_BK, (ids_BK.data_ptr(), v.matrix.shape[0], stride, 0, 0, first) if _is_plain(v.matrix) else ()
    if type(v) is Dense:
        stride, step, _ = v.tensor.stride()
        first = v.tensor.data_ptr() + 4 * (rows.start * stride + columns.start)
        return None, (0, 0, stride, step, 0, first) if _is_plain(v.tensor) else ()
    if isinstance(v, VectorValues) and _is_in_memory(h):
        read, left, width = v.vectors, 4 * columns.start, 0
    else:
        some, cpu, left, width = v.rows(rows), torch.device("cpu"), 0, columns.stop - columns.start
        read = tuple(some.slot(j, columns, cpu).contiguous() for j in range(k))
        assert all(v_BC.shape == (rows.stop - rows.start, width) for v_BC in read), "a slot does not fit its piece"
    return read, (0, 0, width, 0, 1, *[one.data_ptr() + left for one in read]) if all(map(_is_plain, read)) else ()
