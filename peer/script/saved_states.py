"""Writes the states of a script's processes as a pickled list of bytes, without those bytes in memory."""

import pickle
from collections.abc import Callable, Sequence
from typing import Any

from peer.system.atomic import HashingWriter

SavedState = bytes | Callable[[Any], None]
"""The bytes of one state, or a function that writes the same bytes to a file in each call."""

PROTOCOL = 4  # the first one with long strings of bytes


class _File:
    """Counts bytes, and passes them to `sink`. It keeps the first error, because `torch.save` would replace it."""

    def __init__(self, sink: HashingWriter | None = None) -> None:
        self.size_bytes = 0
        self.error: OSError | None = None
        self._sink = sink

    def write(self, data: memoryview) -> None:
        self.size_bytes += len(data)
        if self._sink is not None and self.error is None:
            try:
                self._sink.write(data)
            except OSError as error:
                self.error = error

    def flush(self) -> None:
        """Do nothing, because the owner of the sink flushes it."""


def write_pickled(states: Sequence[SavedState], sink: HashingWriter) -> None:
    """Write what `pickle.load` reads as a list of bytes. Raises `OSError`."""
    sink.write(pickle.PROTO + bytes([PROTOCOL]) + pickle.EMPTY_LIST)
    for state in states:
        sink.write(pickle.BINBYTES8 + _write(state, None).to_bytes(8, "little"))
        _write(state, sink)
        sink.write(pickle.APPEND)
    sink.write(pickle.STOP)


def _write(state: SavedState, sink: HashingWriter | None) -> int:
    """Return the size of `state`, and write it if there is a `sink`."""
    file = _File(sink)
    if isinstance(state, bytes):
        file.write(memoryview(state))
    else:
        state(file)
    if file.error is not None:
        raise file.error
    return file.size_bytes
