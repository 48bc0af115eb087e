"""The messages between the trainer and the host of a Flower app. Both run as one user, so they use pickle.

    trainer: Launch                host: the first Instruction
    trainer: RunClient             host: ClientResult
    trainer: Proceed               host: the next Instruction

The host may answer `Failure` instead, and then exits.
"""

from __future__ import annotations

import io
import pickle
from typing import IO, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

TRAIN, EVALUATE, END = "train", "evaluate", "end"

Arrays = list[NDArray[Any]]
NamedArrays = dict[str, NDArray[Any]]


class Launch(NamedTuple):
    """Starts the app in `folder`. `server` and `client` are references such as "package.module:app"."""

    folder: str
    server: str
    client: str
    run_config: dict[str, Any]
    node_config: dict[str, Any]
    node_id: int


class StrategyFacts(NamedTuple):
    """The app's strategy. `name` includes all that must be the same at each site."""

    name: str
    is_custom: bool  # the app has changed Flower's classes
    min_nodes: int
    fraction: float  # of the nodes that Flower would train in a round
    learning_rate: float  # of the server
    momentum: float


class Instruction(NamedTuple):
    """The ServerApp's next wish: TRAIN, EVALUATE or END. Only the first one has the `initial` arrays."""

    kind: str
    strategy: StrategyFacts
    initial: Arrays


class RunClient(NamedTuple):
    """Gives the ClientApp the newest message of this kind, with these arrays and this pickled `context.state`."""

    kind: str
    arrays: Arrays
    state: bytes
    is_reply: bool = True  # the ServerApp will get the result


class ClientResult(NamedTuple):
    """The ClientApp's reply, and its `context.state` afterwards. After a failure, `examples` is 0."""

    arrays: NamedArrays
    examples: int
    metrics: dict[str, float]
    state: bytes
    report: str = ""  # see `host/reports.py`
    error: str = ""


class Proceed(NamedTuple):
    """Answers the ServerApp with the sites' `reports`, or else with the client's last reply. TRAIN gets `mixed`."""

    mixed: Arrays
    is_probe: bool = False  # the nodes' replies differ, and only their weighted mean is `mixed`
    reports: tuple[str, ...] = ()


class Failure(NamedTuple):
    """The reason why the app cannot run, in one line."""

    reason: str
    is_lasting: bool  # another start would not help


class _Pickler(pickle.Pickler):
    """Writes arrays in NumPy's file format, because pickles of NumPy 1 and 2 differ."""

    def reducer_override(self, value: Any) -> Any:
        if not isinstance(value, np.ndarray):
            return NotImplemented
        file = io.BytesIO()
        np.save(file, value, allow_pickle=False)
        return _array_from, (file.getvalue(),)


def _array_from(content: bytes) -> Any:
    return np.load(io.BytesIO(content))


def send(stream: IO[bytes], message: object) -> None:
    """Write one message."""
    _Pickler(stream, protocol=5).dump(message)
    stream.flush()


def receive(stream: IO[bytes]) -> Any:
    """Return the next message, or None if the other process has ended."""
    try:
        return pickle.load(stream)  # noqa: S301  from our parent or child
    except (EOFError, pickle.UnpicklingError, ConnectionError):
        return None
