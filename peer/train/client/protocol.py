"""The messages between daemon and trainer process, and one-line descriptions of failures. Imports no torch.

    frame = 4 bytes length (big-endian) + MessagePack;   at most MAX_FRAME_BYTES

    daemon:  OpenTrainer | RunRequest | Release | Close   one at a time, by `id`; the other commands at any time
    worker:  CommandProgress* WorkerNotice*               a script may also send ScriptNews
             then CommandDone | CommandFailed             with the `id` of the command

Messages name model files and never contain models. The worker runs a team's code, so the daemon treats its frames like
those from the network: it limits their size and checks their types.
"""

import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Union

import msgspec

from peer.core.messages import Digest
from peer.core.run.position import Directions, Position
from peer.core.scores import SwarmScore
from peer.core.versions.buffers import BufferChecksum
from peer.errors import NO_CAUSE, Cause, TrainerError
from peer.train.client import app_requests, data_requests, event_requests, merge_requests, version_requests  # noqa: F401  they define requests
from peer.train.client.notices import Topic
from peer.train.client.outcome import ScriptEndRecord
from peer.train.client.requests import TrainerRequest
from peer.train.client.settings import TrainConfig

MAX_FRAME_BYTES = 1 << 21  # the longest answer has the hashes of 32,768 chunks
MAX_TEXT = 4000
_LENGTH = struct.Struct(">I")

if TYPE_CHECKING:
    KnownRequest = TrainerRequest[Any]
else:
    KnownRequest = Union[tuple(TrainerRequest.__subclasses__())]  # noqa: UP007  the decoder needs all request types


class Command(msgspec.Struct, frozen=True, tag=True):
    """Base class of the daemon's messages. `id` increases with each command to a worker."""

    id: int


class OpenTrainer(Command, frozen=True, tag=True):
    """Open the trainer, or switch an open one to other settings. The answer is `TrainerOpened`."""

    config: TrainConfig
    handover: bytes = b""  # of a script that has ended, for the worker that stands in


class RunRequest(Command, frozen=True, tag=True):
    """Run `request`."""

    request: KnownRequest
    directions: Directions = Directions()  # for a script
    score: SwarmScore = SwarmScore()  # likewise


class Hurry(Command, frozen=True, tag=True):
    """End the current or the next slice of local steps early. It has no answer."""


class WriteWhole(Command, frozen=True, tag=True):
    """Write a deferred snapshot in a thread, while other commands go on. The answer is an `OutgoingFile`."""

    snapshot: Digest


class ScoreAnswer(Command, frozen=True, tag=True):
    """Answers a script's `ScoreQuestion`."""

    value: float


class RoleAnswer(Command, frozen=True, tag=True):
    """Answers a script's `RoleQuestion`."""

    only_measures: bool


class EndTraining(Command, frozen=True, tag=True):
    """All rounds are done, so no more local steps follow. It has no answer."""

    awaits_version: bool = False  # a script only keeps the final model, and its last lines wait for a further command


class Release(Command, frozen=True, tag=True):
    """A script saves a checkpoint, answers for the last time, and runs to its end."""


class Close(Command, frozen=True, tag=True):
    """Save a checkpoint and exit. Only a script answers, because its exit code is its own."""

    is_urgent: bool = False  # it repeats an unanswered one, so a script must not wait for its next `swarm.step`


AnyCommand = OpenTrainer | RunRequest | WriteWhole | Hurry | ScoreAnswer | RoleAnswer | EndTraining | Release | Close


class WorkerMessage(msgspec.Struct, frozen=True, tag=True):
    """Base class of the worker's messages."""


class CommandProgress(WorkerMessage, frozen=True, tag=True):
    """A heartbeat during a long command. `total` is 0 if it is unknown."""

    stage: Annotated[str, msgspec.Meta(max_length=64)]
    done: int = 0
    total: int = 0


class WorkerNotice(WorkerMessage, frozen=True, tag=True):
    """A notice for the operator, or an event for the daemon's log. See `NoticeHook`."""

    event: Topic | Annotated[str, msgspec.Meta(max_length=64)]
    detail: Annotated[str, msgspec.Meta(max_length=MAX_TEXT)] = ""


class ScriptReport(WorkerMessage, frozen=True, tag=True):
    """How far a script has run. The daemon completes `end` in `end_file` when it knows the exit code."""

    end: ScriptEndRecord = ScriptEndRecord()
    end_file: Path = Path()
    has_begun_last_lines: bool = False
    failure: Annotated[str, msgspec.Meta(max_length=MAX_TEXT)] = ""
    handover: bytes = b""  # for `OpenTrainer`
    attempt: bytes = b""  # as in `ScriptFiles`
    lacks_exit_code: bool = False  # the script is ending, and has finished if the code is 0
    waypoint: int | None = None  # its steps
    pass_steps: int = 0  # as in `Place`
    needs_encore: bool = False  # its last lines have failed after an empty loop, and the next start avoids that
    cause: Cause = NO_CAUSE  # of `failure`


class PositionReport(WorkerMessage, frozen=True, tag=True):
    """The position of a script's loop."""

    position: Position


class BufferReport(WorkerMessage, frozen=True, tag=True):
    """The local buffers that a script's steps have not changed."""

    constant: tuple[BufferChecksum, ...]


class ScriptRestart(WorkerMessage, frozen=True, tag=True):
    """The script has saved and ends, because its loop can reach the swarm's position only at its start."""


class ScriptReturn(WorkerMessage, frozen=True, tag=True):
    """The script's files have gone back. It restarts, unless it later reports that its loop `has_arrived` there."""

    has_arrived: bool = False


class ScoreQuestion(WorkerMessage, frozen=True, tag=True):
    """The script waits for the sites' mean score. `round` is that of its `SwarmScore`."""

    round: int | None


class RoleQuestion(WorkerMessage, frozen=True, tag=True):
    """The script has joined with `samples=0`. It opens its trainer when it knows whether it only measures."""


class CommandDone(WorkerMessage, frozen=True, tag=True):
    """The answer to command `id`. `result` is encoded separately."""

    id: int
    result: msgspec.Raw


class CommandFailed(WorkerMessage, frozen=True, tag=True):
    """Command `id` failed."""

    id: int
    message: Annotated[str, msgspec.Meta(max_length=MAX_TEXT)]
    is_disk: bool = False  # a write failed, and the worker is still usable; any other failure ends it
    traceback: Annotated[str, msgspec.Meta(max_length=MAX_TEXT)] = ""
    is_unfit: bool = False  # the operator has to correct a local file
    cause: Cause = NO_CAUSE


ScriptNews = ScriptReport | PositionReport | BufferReport | ScriptRestart | ScriptReturn | ScoreQuestion | RoleQuestion
AnyReport = CommandProgress | WorkerNotice | ScriptNews | CommandDone | CommandFailed


def _from_path(value: Any) -> Any:
    if isinstance(value, Path):
        return os.fsencode(value)  # not every path is valid text
    raise NotImplementedError


def _to_path(kind: type, value: Any) -> Any:
    if kind is Path and isinstance(value, bytes):
        return Path(os.fsdecode(value))
    raise NotImplementedError


_encoder = msgspec.msgpack.Encoder(enc_hook=_from_path)
_commands = msgspec.msgpack.Decoder(AnyCommand, dec_hook=_to_path)
_reports = msgspec.msgpack.Decoder(AnyReport, dec_hook=_to_path)


def encode_frame(message: Command | WorkerMessage) -> bytes:
    """Return `message` as one frame. Raises `ValueError` if it is too long."""
    body = _encoder.encode(message)
    if len(body) > MAX_FRAME_BYTES:
        raise ValueError(f"a frame of {len(body)} bytes; at most {MAX_FRAME_BYTES} are allowed")
    return _LENGTH.pack(len(body)) + body


def encode_result(result: msgspec.Struct) -> msgspec.Raw:
    """Encode an answer for `CommandDone`."""
    return msgspec.Raw(_encoder.encode(result))


def decode_result(raw: msgspec.Raw, kind: Any) -> Any:
    """Decode the answer in `CommandDone` as a `kind`. Raises `TrainerError` for another type."""
    return _decode(msgspec.msgpack.Decoder(kind, dec_hook=_to_path), bytes(raw))


def decode_command(body: bytes) -> AnyCommand:
    """Decode the body of a frame in the worker. Raises `TrainerError`."""
    return _decode(_commands, body)  # type: ignore[no-any-return]  # the decoder's type is erased by the union


def decode_report(body: bytes) -> AnyReport:
    """Decode the body of a frame in the daemon. Raises `TrainerError`."""
    return _decode(_reports, body)  # type: ignore[no-any-return]  # ditto


def _decode(decoder: msgspec.msgpack.Decoder[Any], body: bytes) -> Any:
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, NotImplementedError) as error:
        raise TrainerError(f"the trainer's pipe carries an invalid message: {error}") from error


class FrameDecoder:
    """Splits a byte stream into frame bodies. It buffers at most one frame."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Add bytes and yield each complete body. Raises `TrainerError` for a frame that is too long."""
        self._buffer += data
        while len(self._buffer) >= _LENGTH.size:
            (size,) = _LENGTH.unpack_from(self._buffer)
            if size > MAX_FRAME_BYTES:
                raise TrainerError(f"the trainer's pipe carries a frame of {size} bytes")
            end = _LENGTH.size + size
            if len(self._buffer) < end:
                return
            body = bytes(self._buffer[_LENGTH.size : end])
            del self._buffer[:end]
            yield body
