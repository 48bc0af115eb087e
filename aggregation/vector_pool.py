"""Reuses the memory of large vectors, because the page faults of new memory cost more than a pass over it.

A round needs one vector besides the model: first for the gradient, then for the result of mixing. The previous model
then becomes the next gradient. A message has a few smaller vectors. So the pool keeps only the memory that was freed
last, of each of a few sizes. The system may take that memory back at any time, and it counts as resident until then.

A method may keep further copies of the model that it needs only once a round. After a shell has called `use_files`, a
large one *rests* in a mapping of its own, and the shell decides whether that is a file. `release_files` drops the pages
of the files from the process until the next access.
"""

import contextlib
import math
import mmap
import sys
import weakref
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate

from aggregation.lazy_torch import Tensor, torch

LARGE_BYTES = 32 << 20  # the C library reuses smaller blocks itself
PIECE_ENTRIES = 1 << 18  # for each thread of a pass whose intermediate results should stay in the cache
GPU_PIECE_ENTRIES = 1 << 23  # each operation on a smaller piece would take longer to start than to run
NUM_SIZES = 3  # in the pool
RELEASE_ENTRIES = 1 << 22  # that a pass reads before it drops the pages of the files
LINUX_ADVICE = {"MADV_FREE": 8} if sys.platform == "linux" else {}  # uv's builds of Python lack this name

NewFile = Callable[[int], mmap.mmap | None]
"""Returns a shared mapping of a new file with this many zero bytes, or None if memory is ample. Raises `OSError`."""

_free: dict[int, mmap.mmap] = {}  # by their size, oldest first
_files: weakref.WeakValueDictionary[int, mmap.mmap] = weakref.WeakValueDictionary()  # by their address
_in_memory: weakref.WeakValueDictionary[int, object] = weakref.WeakValueDictionary()  # the other resting ones
_new_file: NewFile | None = None


def empty_vector(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return `torch.empty(shape)`. A large single row on the CPU returns to the pool with its last view."""
    size_bytes = math.prod(shape) * dtype.itemsize
    if size_bytes >= LARGE_BYTES and device.type == "cpu" and math.prod(shape) == shape[-1]:
        with contextlib.suppress(OSError):  # torch reports a lack of memory
            memory = _take(size_bytes)
            view = memoryview(memory)  # the tensor's storage is its only owner
            weakref.finalize(view, _give_back, memory).atexit = False  # exit handlers may still read the vector
            return torch.frombuffer(view, dtype=dtype).view(tuple(shape))
    return torch.empty(tuple(shape), dtype=dtype, device=device)


def empty_like(vector: Tensor) -> Tensor:
    """Return a contiguous `empty_vector` with the shape, dtype and device of `vector`."""
    return empty_vector(vector.shape, vector.dtype, vector.device)


def result_for(vector: Tensor) -> Tensor | None:
    """Return the `out` of an operation whose result is like `vector`. None: torch's own memory is as fast."""
    return empty_like(vector) if _is_large(vector) else None


def copy_of(vector: Tensor) -> Tensor:
    """Return a copy that is needed only for a short time."""
    return empty_like(vector).copy_(vector) if _is_large(vector) else vector.clone()


def lasting_copy(vector: Tensor) -> Tensor:
    """Return a copy. A large one leaves the pool alone and gets huge pages, which cost fewer faults."""
    if _is_large(vector):
        with contextlib.suppress(OSError):  # torch reports a lack of memory
            return _vector_in(_new_memory(vector.nbytes), vector).copy_(vector)
    return vector.clone()


def copies_in_memory(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Copy tensors from any device into one block of huge pages. Each keeps the order of its axes. Raises `OSError`."""
    places = [0, *accumulate(-(-one.nbytes // mmap.PAGESIZE) * mmap.PAGESIZE for one in tensors)]
    memory, copies = memoryview(_new_memory(places[-1])), []
    for tensor, place in zip(tensors, places, strict=False):
        flat = torch.frombuffer(memory, dtype=tensor.dtype, count=tensor.numel(), offset=place)
        strides = torch.empty_like(tensor, device="meta").stride()
        copies.append(flat.as_strided(tensor.shape, strides).copy_(tensor.detach()))
    return copies


def use_files(new_file: NewFile | None) -> None:
    """Keep large resting vectors in such files from now on. With None, they are ordinary tensors."""
    global _new_file
    _new_file = new_file


def resting_zeros(like: Tensor) -> Tensor:
    """Return zeros with the shape of `like`, which rest if they are large and there is room."""
    zeros = _mapped_zeros(like)
    return like.new_zeros(like.shape) if zeros is None else zeros


def _mapped_zeros(like: Tensor) -> Tensor | None:
    if _new_file is None or not _is_large(like):
        return None
    try:
        file = _new_file(like.nbytes)
        memory = file or _new_memory(like.nbytes)
    except OSError:
        return None
    zeros = _vector_in(memory, like)
    if file:
        _files[zeros.data_ptr()] = memory
    else:
        _in_memory[zeros.data_ptr()] = memory
        zeros.view(-1).view(torch.uint8)[:: mmap.PAGESIZE] = 0  # only written pages count as used memory
    return zeros


def resting(vector: Tensor) -> Tensor:
    """Return `vector`, or a resting copy if it needs one."""
    zeros = None if is_resting(vector) else _mapped_zeros(vector)
    return vector if zeros is None else zeros.copy_(vector)


def rest_in_place(vector: Tensor) -> Tensor:
    """Return `vector`, which counts as resting from now on. It keeps its memory, which may be pinned."""
    _in_memory[vector.data_ptr()] = vector.untyped_storage()
    return vector


def is_resting(vector: Tensor) -> bool:
    """Return whether `vector` is a resting one, or a span of it."""
    return is_in_file(vector) or (vector.is_cpu and vector.untyped_storage().data_ptr() in _in_memory)


def is_in_file(vector: Tensor) -> bool:
    """Return whether `vector` is a resting one in a file, or a span of it."""
    return vector.is_cpu and vector.untyped_storage().data_ptr() in _files


def release_files() -> None:
    """Drop the pages of all resting vectors from this process. Their values stay."""
    for memory in _files.valuerefs() if _files else ():
        if (mapped := memory()) is not None:
            _advise(mapped, "MADV_DONTNEED")


def piece_entries(device: torch.device | None = None) -> int:
    """Return the size of a piece that keeps `device` busy. By default, that is the CPU with torch's threads."""
    is_cpu = device is None or device.type == "cpu"
    return PIECE_ENTRIES * torch.get_num_threads() if is_cpu else GPU_PIECE_ENTRIES


def in_pieces(*spans: slice, device: torch.device | None = None) -> Iterator[slice]:
    """Cut `spans` into pieces for a pass that may read resting vectors, and release those as it goes."""
    size, num_read = piece_entries(device), 0
    for span in spans:
        for start in range(span.start, span.stop, size):
            yield slice(start, min(start + size, span.stop))
            if (num_read := num_read + size) >= RELEASE_ENTRIES:
                num_read = 0
                release_files()
    release_files()


def _take(size_bytes: int) -> mmap.mmap:
    return _free.pop(size_bytes, None) or _new_memory(size_bytes)


def _is_large(vector: Tensor) -> bool:
    return vector.is_cpu and vector.nbytes >= LARGE_BYTES


def _vector_in(memory: mmap.mmap, like: Tensor) -> Tensor:
    return torch.frombuffer(memoryview(memory), dtype=like.dtype).view(like.shape)


def _new_memory(size_bytes: int) -> mmap.mmap:
    memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
    _advise(memory, "MADV_HUGEPAGE")
    return memory


def _give_back(memory: mmap.mmap) -> None:
    if _advise(memory, "MADV_FREE"):
        _free[len(memory)] = memory
        for size_bytes in list(_free)[:-NUM_SIZES]:
            _free.pop(size_bytes, None)


def _advise(memory: mmap.mmap, advice: str) -> bool:
    """Return whether the system knows this advice and has accepted it."""
    try:
        memory.madvise((LINUX_ADVICE | vars(mmap))[advice])
    except KeyError, OSError:
        return False
    return True
