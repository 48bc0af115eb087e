"""Describes a job's failure for other members. An error's text can quote records, so only known words are taken."""

import builtins
import re
import signal
from collections.abc import Iterable
from pathlib import Path

import click
from msgspec.structs import replace

from peer.core.jobs.posts import MAX_MESSAGE, MAX_NAME, MAX_PLACES, JobFailure, Place
from peer.errors import Cause
from peer.jobs.code import Code
from peer.train.failures import EXIT_CODE, LACKS_GUARD, TracebackEntry, tracebacks_in
from peer.train.out_of_memory import OUT_OF_MEMORY


def failure_of(
    error: str, cause: Cause, output: Iterable[str], code: Code, folder: Path, *, shares: bool
) -> JobFailure:
    """Describe a failure from its `cause`, and from the trainer's last output. The job's `code` runs in `folder`.

    The result has the message only if the site `shares` it.
    """
    kind = ""
    places: list[Place] = []
    for frames, last_line in tracebacks_in(output):
        found = [place for frame in frames if (place := _place_of(frame, code, folder))]
        if found or not places:
            kind, places = _type_in(last_line, code), found
    if not places:
        namesakes = [name for name in code if Path(name).name == cause.file]
        places = [place for name in namesakes if (place := _checked(name, cause.line, code))][:1]
    if not kind or cause.kind in (OUT_OF_MEMORY, LACKS_GUARD.kind):
        kind = cause.kind
    return JobFailure(
        kind=kind[:MAX_NAME],
        places=tuple(places[-MAX_PLACES:]),
        signal=cause.signal if cause.signal in list(signal.Signals) else 0,
        message=error.encode(errors="replace")[:MAX_MESSAGE].decode(errors="ignore") if shares else "",
    )


def with_errors(failure: JobFailure, output: Iterable[str], errors: bytes, *, has_noise: bool) -> JobFailure:
    """Return a shared failure whose message is the end of standard error, if the script has left no traceback.

    With noise, such a failure has no message, because that would quote the script's last line of output.
    """
    if not (failure.signal or failure.kind.startswith(EXIT_CODE)) or any(tracebacks_in(output)):
        return failure
    plain = click.unstyle(errors.decode(errors="replace")).strip()
    end = plain.encode()[-MAX_MESSAGE:].decode(errors="ignore")
    return replace(failure, message="" if has_noise else end or failure.message)


def _type_in(last_line: str, code: Code) -> str:
    """Another process may have printed that line, so it must begin with the name of an exception."""
    name = last_line.partition(":")[0].rpartition(".")[2]
    if not name.isidentifier():
        return ""
    is_defined = any(re.search(rb"\bclass %b\(" % name.encode(), file.content) for file in code.values())
    is_builtin = isinstance(getattr(builtins, name, None), type)
    return name if is_defined or is_builtin or name.endswith(("Error", "Exception")) else ""


def _place_of(frame: TracebackEntry, code: Code, folder: Path) -> Place | None:
    path, root = (folder / frame.file).resolve(), folder.resolve()
    return _checked(path.relative_to(root).as_posix(), frame.line, code) if path.is_relative_to(root) else None


def _checked(name: str, line: int, code: Code) -> Place | None:
    is_real = name in code and 0 < line <= code[name].content.count(b"\n") + 1
    return Place(name[-MAX_NAME:], line) if is_real else None
