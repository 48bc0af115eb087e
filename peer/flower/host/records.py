"""Reads and replaces the arrays and metrics in the content of Flower's messages, of both its APIs."""

from __future__ import annotations

import copy
from collections.abc import Iterator

import numpy as np
from flwr.app import Array, ArrayRecord, RecordDict

from peer.flower.host.support import UnsupportedError
from peer.flower.wire import Arrays, NamedArrays

PROBE_SPREAD = 100.0  # far enough that a rule with clipping or outliers reacts


class ArrayOrder:
    """The order of the initial arrays. A later record may have their names in another order, or other names."""

    def __init__(self, initial: RecordDict) -> None:
        self._names = list(_record_in(initial))

    def read(self, content: RecordDict) -> NamedArrays:
        record = _record_in(content)
        return {name: record[name].numpy() for name in self._names_in(record)}

    def replaced(self, content: RecordDict, arrays: Arrays) -> RecordDict:
        """Return a copy of `content` with other arrays."""
        content = copy.deepcopy(content)
        record = _record_in(content)
        for name, array in zip(self._names_in(record), arrays, strict=True):
            record[name] = Array(np.asarray(array))
        return content

    def _names_in(self, record: ArrayRecord) -> list[str]:
        return self._names if set(record) == set(self._names) else list(record)


def _record_in(content: RecordDict) -> ArrayRecord:
    records = list(content.array_records.values())
    if len(records) != 1:
        raise UnsupportedError(f"a message has {len(records)} ArrayRecords; a swarm averages exactly one")
    if not records[0] or not all(array.data for array in records[0].values()):
        raise UnsupportedError("a message has no arrays; the strategy needs initial arrays, and training returns them")
    return records[0]


def metrics_in(content: RecordDict) -> dict[str, float]:
    """Return the numbers that a reply reports."""
    legacy = [record for name, record in content.config_records.items() if name.endswith("res.metrics")]
    items = [item for record in (*legacy, *content.metric_records.values()) for item in record.items()]
    return {name: float(value) for name, value in items if isinstance(value, int | float)}


def unlike_replies(reply: RecordDict, order: ArrayOrder, weight_key: str, count: int) -> Iterator[RecordDict]:
    """Yield replies with different sizes, metrics and arrays. Their weighted mean has the arrays of `reply`."""
    sizes = np.arange(1, count + 1)
    offsets = PROBE_SPREAD * (sizes / count) ** 8
    offsets -= np.average(offsets, weights=sizes)
    arrays = order.read(reply).values()
    for size, offset in zip(sizes.tolist(), offsets, strict=True):
        content = order.replaced(reply, [array.astype(np.float64) + offset for array in arrays])
        for record in (*content.metric_records.values(), *content.config_records.values()):
            for name, value in list(record.items()):
                if name == weight_key:
                    record[name] = value * size
                elif isinstance(value, float):
                    record[name] = value / size
        yield content


def are_close(found: Arrays, expected: Arrays) -> bool:
    """Return whether two models differ only by the rounding of a mean."""
    if [one.shape for one in found] != [one.shape for one in expected]:
        return False
    for one, other in zip(found, expected, strict=True):
        if one.dtype.kind == "f":
            precision = max(1e-5, 16 * float(np.finfo(one.dtype).eps))
            if not np.allclose(one, other, rtol=precision, atol=precision / 100):
                return False
    return True
