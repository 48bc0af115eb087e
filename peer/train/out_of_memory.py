"""Recognises a lack of memory, and names the remedies. Imports no torch."""

import re

OUT_OF_MEMORY = "MemoryError"  # the kind of a `Cause`
ON_CPU = "choose the CPU (train.device or --device)"
SMALLER = 'use smaller batches or a smaller model (for a pretrained one: base = "4bit" and checkpointing = true)'

_OF_GPU = re.compile(r"(CUDA|HIP|XPU|MPS backend)( error:)? out of memory|_STATUS_ALLOC_FAILED|OUT_OF_DEVICE_MEMORY")
_OF_MACHINE = re.compile(r"can't allocate memory|^\w*MemoryError\b")
_WANTED = re.compile(r"ried to allocate ([\d.]+ \w+)")


def describe_shortage(kind: str, message: str) -> str:
    """Return the cause and the remedies if an exception with this class name and message means a lack of memory."""
    wanted = _WANTED.search(message)
    detail = f" ({wanted[1]} more were needed)" if wanted else ""
    if kind.endswith("OutOfMemoryError") or _OF_GPU.search(message):
        return f"the GPU is out of memory{detail}; end other programs on it, {ON_CPU}, or {SMALLER}"
    if _OF_MACHINE.search(f"{kind}: {message}"):
        return f"the machine is out of memory{detail}; end other programs, or {SMALLER}"
    return ""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether `error` means that the GPU or the machine ran out of memory."""
    return bool(describe_shortage(type(error).__name__, str(error)))
