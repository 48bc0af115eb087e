"""Reuses the memory of large vectors, because the page faults of new memory cost more than a pass over it.

A round needs one vector besides the model: first for the gradient, then for the result of mixing. The previous model
then becomes the next gradient. So the pool keeps only the memory that was freed last. The system may take that memory
back at any time, and it counts as resident until then.

A method may keep further copies of the model that it needs only once a round. After a shell has called `use_files`, a
large one *rests* in a mapping of its own, and the shell decides whether that is a file. `release_files` drops the pages
of the files from the process until the next access.
"""

import contextlib
import math
import mmap
import sys
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from aggregation.lazy_torch import Tensor, torch

LARGE_BYTES = 32 << 20  # the C library reuses smaller blocks itself
PIECE_ENTRIES = 1 << 18  # of a pass whose intermediate results should stay in the cache
PIECES_PER_RELEASE = 16
LINUX_ADVICE = {"MADV_FREE": 8} if sys.platform == "linux" else {}  # uv's builds of Python lack this name

NewFile = Callable[[int], mmap.mmap | None]
"""Returns a shared mapping of a new file with this many zero bytes, or None if memory is ample. Raises `OSError`."""

_free: deque[mmap.mmap] = deque(maxlen=1)
_files: weakref.WeakValueDictionary[int, mmap.mmap] = weakref.WeakValueDictionary()  # by their address
_in_memory: weakref.WeakValueDictionary[int, mmap.mmap] = weakref.WeakValueDictionary()  # the other resting ones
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


def lasting_copy(vector: Tensor) -> Tensor:
    """Return a copy. A large one leaves the pool alone and gets huge pages, which cost fewer faults."""
    if _is_large(vector):
        with contextlib.suppress(OSError):  # torch reports a lack of memory
            return _vector_in(_new_memory(vector.nbytes), vector).copy_(vector)
    return vector.clone()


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


def in_pieces(*spans: slice) -> Iterator[slice]:
    """Cut `spans` into pieces for a pass that may read resting vectors, and release those as it goes."""
    for span in spans:
        for number, start in enumerate(range(span.start, span.stop, PIECE_ENTRIES)):
            yield slice(start, min(start + PIECE_ENTRIES, span.stop))
            if number % PIECES_PER_RELEASE == PIECES_PER_RELEASE - 1:
                release_files()
    release_files()


def _take(size_bytes: int) -> mmap.mmap:
    with contextlib.suppress(IndexError):
        if len(memory := _free.pop()) == size_bytes:
            return memory
    return _new_memory(size_bytes)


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
        _free.append(memory)


def _advise(memory: mmap.mmap, advice: str) -> bool:
    """Return whether the system knows this advice and has accepted it."""
    try:
        memory.madvise((LINUX_ADVICE | vars(mmap))[advice])
    except KeyError, OSError:
        return False
    return True
