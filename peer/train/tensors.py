"""Moves tensors between torch and files without copying a whole model, and checks received models. Imports torch.

Shapes: D exchanged parameters, W entries of a message, K slots, C columns of a piece, N bytes.
"""

import copy
import ctypes
import errno
import math
import mmap
import os
import shutil
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO

import psutil
import safetensors.torch
import torch
from torch import Tensor, nn

from aggregation import vector_pool
from aggregation.codecs.base import Field, Packet
from aggregation.codecs.models import ModelCodec
from aggregation.neighbourhood import Ctx, Dense, Values, VectorValues, block
from aggregation.param_space import ParamSpace, chunk_norm
from aggregation.store import MessageLayout, Store
from peer.errors import Cause, TrainerError
from peer.store.tensor_file import FileLayout, TensorData, TensorFile, TensorShape, snapshot_size
from peer.system.memory import is_ample
from peer.train.hardware.devices import CPU
from peer.train.models.layout import unwrapped
from peer.train.models.statistics import BoundedSpace

PIECE_BYTES = 16 << 20
FREE_FILES = 32  # free disk space for a resting vector, so that checkpoints of all of them still fit
WRITING_IN_PLACE = ("ext2", "ext3", "ext4", "xfs", "tmpfs", "overlay")  # unlike btrfs, ZFS, APFS and network disks


class OutsideMemory:
    """Reads a tensor from a GPU or from its file in pieces, so that main memory never needs a whole copy of it.

    `tensor` must not change until it is read.
    """

    def __init__(self, tensor: Tensor) -> None:
        self._bytes_N = tensor.detach().contiguous().reshape(-1).view(torch.uint8)

    @property
    def nbytes(self) -> int:
        return len(self._bytes_N)

    def __iter__(self) -> Iterator[memoryview]:
        for piece in torch.split(self._bytes_N, PIECE_BYTES):
            yield piece.cpu().numpy().data
            vector_pool.release_files()


PIECE_ENTRIES = 1 << 17  # entries read at once from a mapped file; they fit in the L2 cache
MANY_ENTRIES = 10_000_000
_WORDS = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}


def tensor_file(tensors: Mapping[str, Tensor]) -> TensorFile:
    """Return `tensors` as the content of a file. They must not change until it is written."""
    return TensorFile(tensor_data(tensors))


def tensor_data(tensors: Mapping[str, Tensor]) -> dict[str, TensorData]:
    """Return the parts of a `tensor_file`, for a file that has further ones."""
    return {name: _data(tensor) for name, tensor in tensors.items()}


def copy_to_file(store: Store, folder: Path, unchanged: Collection[str] = ()) -> Store:
    """Copy the CPU tensors of `store` into an unnamed file in `folder`, and map the copies. Raises `OSError`.

    The file disappears with the last of the copies, or with the process. The `unchanged` tensors are not copied.
    """
    resting = {name: tensor for name, tensor in store.items() if name in unchanged}
    store = Store({name: tensor for name, tensor in store.items() if name not in resting})
    content = tensor_file(store)
    with tempfile.TemporaryFile(dir=folder) as file:
        file.writelines(content.pieces())
        file.flush()
        return Store(map_copies(store, file, content.layout) | resting)


def new_mapped_file(folder: Path, size_bytes: int) -> mmap.mmap | None:
    """Map a new file of zeros in `folder`, which has no name. Raises `OSError` unless the disk has ample room.

    Return None if memory is ample, because the system writes a mapped file to the disk again and again.

    If a write to a mapped file needs a block of a full disk, the process dies of SIGBUS. So all blocks are reserved,
    and a file system that needs new ones for each write is refused.
    """
    if is_ample(size_bytes):
        return None
    if shutil.disk_usage(folder).free < FREE_FILES * size_bytes:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    if _file_system_of(folder) not in WRITING_IN_PLACE:
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        zeros = memoryview(bytes(PIECE_BYTES))
        while (missing := size_bytes - file.tell()) > 0:
            file.write(zeros[:missing])
        return mmap.mmap(file.fileno(), size_bytes)


def _file_system_of(folder: Path) -> str:
    """Return the type of the file system that has `folder`, or ""."""
    real = folder.resolve()
    types = {Path(one.mountpoint): one.fstype for one in psutil.disk_partitions(all=True)}
    return next((types[one] for one in (real, *real.parents) if one in types), "")


def map_copies(store: Store, file: IO[bytes], layout: FileLayout, prefix: str = "") -> Store:
    """Memory-map the copies of `store` in `file`, where their names begin with `prefix`. Raises `OSError`.

    The copies need no memory until they are read, and a write to them does not change the file. The limits of
    `map_snapshot` apply.
    """
    whole_N = torch.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY), dtype=torch.uint8)
    return Store(
        {
            name: whole_N[slice(*layout.place(prefix + name))].view(t.dtype).view(t.shape) if t.numel() else t.clone()
            for name, t in store.items()
        }
    )


def trim_heap() -> None:
    """Return the free parts of the heap to the system. Only glibc keeps them, and only glibc has this call."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))


def map_snapshot(path: Path, width: int) -> Tensor:
    """Memory-map the `x` [D] of a snapshot that passed `FileLayout.check`.

    The file may be unlinked while it is mapped. It must not be truncated, because a read past its end kills the
    process. safetensors' `safe_open` is not used, because it leaks about 30 bytes per call, and a device makes millions
    of calls.
    """
    size_bytes = snapshot_size(width)
    whole = torch.from_file(str(path), shared=False, size=size_bytes, dtype=torch.uint8)
    return whole[size_bytes - 4 * width :].view(torch.float32)


def packet_layout(fields: Sequence[Field]) -> FileLayout:
    """Return the layout of a file with one row of a packet."""
    return FileLayout({field.name: TensorShape(_WORDS[getattr(torch, field.dtype)], field.shape) for field in fields})


def packet_file(packet: Packet) -> TensorFile:
    """Return the first row of `packet` as the content of a file, in the layout of `packet_layout`."""
    return tensor_file({name: tensor[0] for name, tensor in packet.fields.items()})


class _FieldChunks:
    """The bytes of one field of the encoded `x` [1, W]. Each piece is encoded when it is read."""

    def __init__(self, field: Field, codec: ModelCodec, x: Tensor, ctx: Ctx) -> None:
        self.nbytes = field.num_bytes
        self._chunks = partial(codec.field_pieces, field.name, x, ctx)

    def __iter__(self) -> Iterator[memoryview]:
        return (piece.view(-1).view(torch.uint8).numpy().data for piece in self._chunks())


def encoded_file(codec: ModelCodec, st: Store, x: Tensor, ctx: Ctx) -> TensorFile:
    """Encode `x` [1, W] as the content of a file. `x` must not change until the file is written."""
    if not codec.by_piece:
        return packet_file(codec.encode(st, x, ctx))
    words = {field: _WORDS[getattr(torch, field.dtype)] for field in codec.fields}
    return TensorFile(
        {field.name: TensorData(word, field.shape, _FieldChunks(field, codec, x, ctx)) for field, word in words.items()}
    )


def map_packet(path: Path, fields: Sequence[Field], width: int, layout: FileLayout) -> Packet:
    """Memory-map the packet in a file that passed `layout.check`. The limits of `map_snapshot` apply."""
    whole = torch.from_file(str(path), shared=False, size=layout.size_bytes, dtype=torch.uint8)
    return packet_in(whole, fields, width, layout)


def packet_in(whole: Tensor, fields: Sequence[Field], width: int, layout: FileLayout) -> Packet:
    """Return views of the tensors in `whole`, the bytes of a file."""
    tensors = {}
    for field in fields:
        begin, end = layout.place(field.name) if field.num_bytes else (0, 0)  # an empty tensor is not aligned
        tensors[field.name] = whole[begin:end].view(getattr(torch, field.dtype)).view(1, *field.shape)
    return Packet(width, tensors)


def mean_of(models_KC: Tensor, weights: Sequence[float] = ()) -> Tensor:
    """Return the mean [C] of K models in float64, or the only one. `weights` sum to 1, and default to equal ones."""
    if len(models_KC) == 1:
        return models_KC[0]
    wide_KC = models_KC.double()
    if not weights:
        return wide_KC.mean(dim=0)
    total_C = torch.zeros_like(wide_KC[0])
    for weight, model_C in zip(weights, wide_KC, strict=True):  # one by one, so that every processor gets the same bits
        total_C += weight * model_C
    return total_C


def norm(x: Tensor, spans: Sequence[slice] | None = None) -> float:
    """Return the Euclidean norm of `x` [D], or of its `spans`. It is not finite if any entry is not."""
    return _norm_of(VectorValues([x], len(x)), (slice(0, len(x)),) if spans is None else spans)


def _norm_of(models: Values, spans: Sequence[slice]) -> float:
    """Return the norm of the first slot of `models`, read in pieces."""
    return math.sqrt(_sum_of_squares(models.slot(0, piece, CPU) for piece in _chunks(spans)))


def _sum_of_squares(parts: Iterable[Tensor]) -> float:
    """Return the sum of all squared entries."""
    return sum((chunk_norm(part) ** 2 for part in parts), 0.0)


def _chunks(spans: Sequence[slice]) -> Iterator[slice]:
    for span in spans:
        for start in range(span.start, span.stop, PIECE_ENTRIES):
            yield slice(start, min(start + PIECE_ENTRIES, span.stop))


def check_model(model: Tensor | Values, space: ParamSpace) -> tuple[str, float]:
    """Check a received model, [D] or the first slot. Return the reason to reject it, or "", and its norm.

    The norm excludes running statistics, because they have the scale of the data.
    """
    models = VectorValues([model], len(model)) if isinstance(model, Tensor) else model
    size = _norm_of(models, space.parameters)
    return check_statistics(models, space) if math.isfinite(size) else "not_finite", size


def check_statistics(models: Values, space: ParamSpace) -> str:
    """Check the running statistics of the first slot. Return the reason to reject it, or ""."""
    if not math.isfinite(_norm_of(models, space.spans("buffer"))):
        return "not_finite"
    bounds = space.bounds if isinstance(space, BoundedSpace) else ()
    if any(float(models.slot(0, span, CPU).abs().max()) > bound for span, bound in bounds):
        return "norm_too_large"
    is_negative = any(bool((models.slot(0, span, CPU) < 0).any()) for span in space.variances)
    return "negative_variance" if is_negative else ""


def check_message(row: Tensor, form: MessageLayout, space: ParamSpace) -> tuple[str, float]:
    """Check a received message `row` [W]. Return the reason to reject it, or "", and its largest model norm."""
    if form.is_model:
        return check_model(row, space)
    row = form.filled(row)
    reason, size = check_model(row[form.spans["x"]], space) if form.has_model else ("", 0.0)
    if not math.isfinite(norm(row)):
        reason = "not_finite"
    return reason, max([size, *(norm(row[span], space.parameters) for span in form.like_models)])


class Snapshots(VectorValues):
    """Memory-mapped snapshots as the slots of one node. The limits of `map_snapshot` apply.

    Reading a piece releases the slot's previous piece. So mixing needs memory for only one piece per neighbour. A
    released page that is still in use is read from the file again.
    """

    def __init__(self, paths: Sequence[Path], width: int) -> None:
        size_bytes = snapshot_size(width)
        self._begin = size_bytes - 4 * width
        self._maps = [mapped_file(path, size_bytes) for path in paths]
        super().__init__([_vector(whole, self._begin, width) for whole in self._maps], width)

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        self._maps[k].madvise(mmap.MADV_DONTNEED)  # the whole file, because the kernel maps more than was read
        return super().slot(k, columns, device)


class EncodedSnapshots:
    """Like `Snapshots`, for a codec that decodes in pieces."""

    dtype = torch.float32

    def __init__(self, paths: Sequence[Path], codec: ModelCodec, layout: FileLayout) -> None:
        self._codec = codec
        self._columns = slice(0, codec.width)
        self._maps = [mapped_file(path, layout.size_bytes) for path in paths]
        bytes_of = [torch.frombuffer(whole, dtype=torch.uint8) for whole in self._maps]
        self._packets = [packet_in(whole, codec.fields, codec.width, layout) for whole in bytes_of]

    @property
    def shape(self) -> tuple[int, int, int]:
        return 1, len(self._packets), self._columns.stop - self._columns.start

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        self._maps[k].madvise(mmap.MADV_DONTNEED)
        begin, end, _ = columns.indices(self.shape[2])
        start = self._columns.start
        return self._codec.piece(self._packets[k], slice(start + begin, start + end)).to(device)

    def rows(self, rows: Tensor | slice) -> Values:
        if (list(range(*rows.indices(1))) if isinstance(rows, slice) else rows.tolist()) == [0]:
            return self
        return Dense(block(self, slice(None), torch.device("cpu"))[rows])

    def columns(self, columns: slice) -> EncodedSnapshots:
        narrower = copy.copy(self)
        begin, end, _ = columns.indices(self.shape[2])
        # A copy of self.
        narrower._columns = slice(self._columns.start + begin, self._columns.start + end)  # noqa: SLF001
        return narrower


def distances(x: Tensor, others: Values, spans: Sequence[slice] | None = None, *, num_parts: int = 1) -> list[float]:
    """Return ||v - x|| for each slot v of `others`.

    Only the contiguous `spans` count, if given. Above `MANY_ENTRIES`, an eighth of the entries gives an estimate.
    That limit applies to the whole model, if `x` is one of its `num_parts`.
    """
    pieces = list(_chunks(spans if spans is not None else (slice(0, len(x)),)))
    num_entries = sum(piece.stop - piece.start for piece in pieces)
    if num_entries * num_parts > MANY_ENTRIES:
        pieces = [slice(piece.start, (piece.start + piece.stop + 1) // 2) for piece in pieces[::4]]
    seen = sum(piece.stop - piece.start for piece in pieces)
    found = []
    for k in range(others.shape[1]):
        total = _sum_of_squares(others.slot(k, piece, CPU)[0] - x[piece] for piece in pieces)
        found.append(math.sqrt(total * num_entries / max(1, seen)))
    return found


def mapped_file(path: Path, size_bytes: int) -> mmap.mmap:
    """Map a file. A write to the mapping does not change it."""
    with path.open("rb") as file:
        return mmap.mmap(file.fileno(), size_bytes, access=mmap.ACCESS_COPY)  # torch warns about read-only buffers


def _vector(whole: mmap.mmap, begin: int, width: int) -> Tensor:
    return torch.frombuffer(whole, dtype=torch.float32, count=width, offset=begin) if width else torch.empty(0)


def _data(tensor: Tensor) -> TensorData:
    data = _bytes_of(tensor) if tensor.is_cpu and not vector_pool.is_in_file(tensor) else OutsideMemory(tensor)
    return TensorData(_WORDS[tensor.dtype], tuple(tensor.shape), data)


def _bytes_of(tensor: Tensor) -> memoryview:
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8).numpy().data


def learned_values(space: ParamSpace, models: Iterable[Tensor], moments: dict[str, Tensor] | None = None) -> bytes:
    """Return the mean of `models`, each [D], as a safetensors file with one tensor for each parameter's name.

    The file does not depend on the number of devices, the method or the codec, so any swarm can start from it.
    `moments` are added to it (`peer.train.trainer.optimizer_state`).
    """
    total, count = torch.zeros(space.width, dtype=torch.float64), 0
    for x in models:
        total, count = total.add_(x.cpu()), count + 1
    total /= count
    values = {part.shared_name: total[part.span].view(part.shape).float() for part in space.segments}
    return safetensors.torch.save(values | (moments or {}))


@torch.no_grad()
def take_values(model: nn.Module, content: bytes, name: str) -> None:
    """Copy the tensors in `content`, the file `name`, into `model`. Raises `TrainerError` if they do not fit."""
    trees = (unwrapped(model), model)  # the file has canonical or written names
    tensors = {key: one for tree in trees for key, one in (*tree.named_parameters(), *tree.named_buffers())}
    _copy_by_name(tensors, content, name)


def take_flat_values(x_D: Tensor, space: ParamSpace, content: bytes, name: str, local: Mapping[str, Tensor]) -> None:
    """Do the same for a flat model with the layout `space`. The file may have `local` tensors, which are ignored."""
    views = {key: x_D[one.span].view(one.shape) for one in space.segments for key in (one.shared_name, one.name)}
    ignored = {key: torch.empty_like(tensor) for key, tensor in local.items()}
    _copy_by_name(ignored | views, content, name)


def _copy_by_name(tensors: dict[str, Tensor], content: bytes, name: str) -> None:
    try:
        found = safetensors.torch.load(content)
    except safetensors.SafetensorError as error:
        raise TrainerError(f"{name}: is not a safetensors file ({error})") from error
    for key, value in sorted(found.items()):
        if key not in tensors and "/" in key:  # the state of an optimizer
            continue
        if key not in tensors or tensors[key].shape != value.shape:
            has = f"has {list(tensors[key].shape)}" if key in tensors else "has none"
            says = f"{name}: is of another model: {key} is {list(value.shape)} there, and the task's {has}"
            raise TrainerError(says, Cause("another model than its starting one"))
        tensors[key].copy_(value)
