"""The messages between daemon and trainer process, and one-line descriptions of failures. Imports no torch.

    frame = 4 bytes length (big-endian) + MessagePack;   at most MAX_FRAME_BYTES

    daemon:  Open | Do | Close                           one at a time, numbered by `id`; Hurry, Over at any time
    worker:  Progress* Notice*  then  Done | Failed      with the `id` of the command; a script may also send LoopEnded

Messages name model files and never contain models. The worker runs a team's code, so the daemon treats its frames like
those from the network: it limits their size and checks their types.
"""

from __future__ import annotations

import os
import re
import signal
import struct
import sysconfig
import traceback
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec

from peer.errors import PACKAGES, MurmurationError, TrainerError, not_installed
from peer.train.hardware.memory import describe_shortage
from peer.train.requests import AnyRequest
from peer.train.settings import TrainConfig
from topology.errors import TopologyError

MAX_FRAME_BYTES = 1 << 21  # the longest answer has the hashes of 32,768 chunks
MAX_TEXT = 4000
_LENGTH = struct.Struct(">I")


class Command(msgspec.Struct, frozen=True, tag=True):
    """Base class of the daemon's messages. `id` increases with each command to a worker."""

    id: int


class Open(Command, frozen=True, tag=True):
    """Open the trainer, or switch an open one to other settings. The answer is `Opened`."""

    config: TrainConfig


class Do(Command, frozen=True, tag=True):
    """Run `request`."""

    request: AnyRequest


class Hurry(Command, frozen=True, tag=True):
    """End the current or the next slice of local steps early. It has no answer."""


class Over(Command, frozen=True, tag=True):
    """All rounds are done, so no more local steps follow. It has no answer."""


class Close(Command, frozen=True, tag=True):
    """Save a checkpoint and exit. It has no answer."""


AnyCommand = Open | Do | Hurry | Over | Close


class Report(msgspec.Struct, frozen=True, tag=True):
    """Base class of the worker's messages."""


class Progress(Report, frozen=True, tag=True):
    """A heartbeat during a long command. `total` is 0 if it is unknown."""

    stage: Annotated[str, msgspec.Meta(max_length=64)]
    done: int = 0
    total: int = 0


class Notice(Report, frozen=True, tag=True):
    """An event for the daemon's log, such as a damaged checkpoint."""

    event: Annotated[str, msgspec.Meta(max_length=64)]
    detail: Annotated[str, msgspec.Meta(max_length=MAX_TEXT)] = ""


class LoopEnded(Report, frozen=True, tag=True):
    """A script has left its training loop after `steps` steps. It answers all further commands without local steps."""

    steps: int


class Done(Report, frozen=True, tag=True):
    """The answer to command `id`. `result` is encoded separately."""

    id: int
    result: msgspec.Raw


class Failed(Report, frozen=True, tag=True):
    """Command `id` failed."""

    id: int
    message: Annotated[str, msgspec.Meta(max_length=MAX_TEXT)]
    is_disk: bool = False  # a write failed, and the worker is still usable; any other failure ends it
    traceback: Annotated[str, msgspec.Meta(max_length=MAX_TEXT)] = ""
    is_unfit: bool = False  # the operator has to correct a local file


AnyReport = Progress | Notice | LoopEnded | Done | Failed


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


def encode_frame(message: Command | Report) -> bytes:
    """Return `message` as one frame. Raises `ValueError` if it is too long."""
    body = _encoder.encode(message)
    if len(body) > MAX_FRAME_BYTES:
        raise ValueError(f"a frame of {len(body)} bytes; at most {MAX_FRAME_BYTES} are allowed")
    return _LENGTH.pack(len(body)) + body


def encode_result(result: msgspec.Struct) -> msgspec.Raw:
    """Encode an answer for `Done`."""
    return msgspec.Raw(_encoder.encode(result))


def decode_result(raw: msgspec.Raw, kind: Any) -> Any:
    """Decode the answer in `Done` as a `kind`. Raises `TrainerError` for another type."""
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


class Frames:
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


_HINTS = {
    signal.SIGKILL: "out of memory?",
    signal.SIGBUS: "a mapped file shrank, or the disk under it is full",
    signal.SIGSEGV: "a fault in native code",
    signal.SIGABRT: "native code aborted; its last message is in the log",
    signal.SIGILL: "torch was built for another processor",
}
_MAX_LINE = 500

_BROUGHT_BY = {"huggingface_hub": "transformers"}
_PACKAGES = ("aggregation", "murmuration", "netsim", "peer", "topology")
_NOT_OF_TEAM = (
    *(f"{Path(__file__).parents[2] / name}/" for name in _PACKAGES),
    f"{sysconfig.get_path('stdlib')}/",
    "<",
)
_INSTALLED = ("/site-packages/", "/dist-packages/")
_COMPILED = (".pyx", ".pxi", ".pxd")  # Cython libraries report source paths from their build machine
_TRACEBACK = re.compile(r"Traceback \(most recent call last\):\n(?P<frames>(?:[ \t]+.*\n)+)(?P<error>\S.*)")
_FRAME = re.compile(r'File "(?P<file>[^"\n]+)", line (?P<line>\d+), in (?P<function>\S+)')
_RANK = re.compile(r"^\[rank\d+\]: ")
_KILLED_RANK = re.compile(r"^Root Cause .*(?:\n .*|\n\[.*)*\n +traceback : (Signal \d+ .*)", re.MULTILINE)  # torchrun's
_CHAINED = ("During handling of the above exception", "The above exception was the direct cause")


class Frame(NamedTuple):
    """One entry of a traceback."""

    file: str
    line: int
    function: str


def describe_exit(returncode: int) -> str:
    """Describe how a process ended. A negative `returncode` is the signal that killed it."""
    if returncode >= 0:
        return f"exited with code {returncode}"
    number = -returncode
    try:
        name = signal.Signals(number).name
    except ValueError:
        return f"killed by signal {number}"
    hint = _HINTS.get(signal.Signals(number))
    return f"killed by signal {number} ({name}{'; ' + hint if hint else ''})"


def describe_error(error: BaseException) -> str:
    """Describe an exception in one line, with its place in the team's code. torch's errors are recognised by name."""
    if isinstance(error, MurmurationError | TopologyError):
        return _first_line(error)
    if isinstance(error, ModuleNotFoundError) and (module := _BROUGHT_BY.get(error.name or "", error.name)) in PACKAGES:
        instead = " (or set train.enabled = false)" if module == "torch" else ""
        return not_installed([module]) + instead
    if shortage := describe_shortage(type(error).__name__, str(error)):
        return shortage
    if "CUDA error" in str(error):
        return _first_line(error)
    if described := _describe_traceback(str(error)):  # from a data loader process
        return described
    is_placed = isinstance(error, SyntaxError) and error.filename  # its message has the place
    return f"{type(error).__name__}: {_first_line(error)}{'' if is_placed else _place(_frames(error))}"


def describe_script_end(script: Sequence[str], returncode: int, printed: Iterable[str]) -> str:
    """Describe why a training script ended without a report, from the lines that it has `printed`."""
    name = next((Path(word).name for word in script if word.endswith(".py")), script[0])
    lines = [_RANK.sub("", line) for line in printed]
    if killed := _KILLED_RANK.search("\n".join(lines)):
        return f"{name}: {killed[1]}"
    if returncode > 0 and (described := _describe_traceback("\n".join(lines))):
        return described
    if returncode == 0:
        return f"{name} ended and never called murmuration.join"
    words = f": {lines[-1][:_MAX_LINE]}" if lines and returncode > 0 else ""
    return f"{name} {describe_exit(returncode)}{words}"


def as_trainer_error(error: Exception) -> MurmurationError:
    """Return `error` if it is one of ours. Otherwise wrap it in a `TrainerError`."""
    return error if isinstance(error, MurmurationError) else TrainerError(describe_error(error))


def traceback_tail(error: BaseException, max_chars: int) -> str:
    """Return the end of the traceback. Return "" for our errors, whose message is enough."""
    if isinstance(error, MurmurationError | TopologyError):
        return ""
    return "".join(traceback.format_exception(error))[-max_chars:]


def traceback_of_team(error: BaseException, max_chars: int) -> str:
    """Return only the traceback entries in the team's files."""
    own = [place for place, frame in enumerate(_frames(error)) if _is_of_team(frame)]
    stack = traceback.TracebackException.from_exception(error).stack
    return "".join(traceback.StackSummary.from_list([stack[place] for place in own]).format())[-max_chars:]


def _first_line(error: BaseException) -> str:
    return (str(error).strip() or "no message").splitlines()[0][:_MAX_LINE]


def _describe_traceback(text: str) -> str:
    """Describe the first traceback in `text` that includes team code, or else the first one. "" if there is none."""
    described: list[tuple[bool, str]] = []
    end = 0
    for found in _TRACEBACK.finditer(text):
        frames = [Frame(at["file"], int(at["line"]), at["function"]) for at in _FRAME.finditer(found["frames"])]
        if described and any(words in text[end : found.start()] for words in _CHAINED):
            del described[-1]  # this exception is chained to the previous one and replaces it
        error = found["error"][:_MAX_LINE].removeprefix("peer.errors.TrainerError: ")  # its message is enough
        kind, _, message = error.partition(": ")
        error = describe_shortage(kind, message) or error
        described.append((any(map(_is_of_team, frames)), f"{error}{_place(frames)}"))
        end = found.end()
    return max(described, key=lambda one: one[0], default=(False, ""))[1]


def _place(frames: Sequence[Frame]) -> str:
    """Return the last place in the team's files, or else the place that raised the exception."""
    if not frames:
        return ""
    file, line, function = next(filter(_is_of_team, reversed(frames)), frames[-1])
    return f" ({Path(file).name}:{line}{'' if function == '<module>' else f' in {function}'})"


def _frames(error: BaseException) -> list[Frame]:
    return [Frame(at.filename, at.lineno or 0, at.name) for at in traceback.extract_tb(error.__traceback__)]


def _is_of_team(frame: Frame) -> bool:
    is_library = any(folder in frame.file for folder in _INSTALLED) or frame.file.endswith(_COMPILED)
    return not is_library and not frame.file.startswith(_NOT_OF_TEAM)
