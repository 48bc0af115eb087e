"""Describes a job's failure for other members. An error's text can quote records, so only known words are taken."""

import builtins
import re
import signal
from collections.abc import Iterable
from pathlib import Path

from peer.core.jobs.posts import MAX_MESSAGE, MAX_NAME, MAX_PLACES, JobFailure, Place
from peer.jobs.code import Code
from peer.train.failures import NO_GUARD, TracebackEntry, tracebacks_in
from peer.train.out_of_memory import reports_shortage

BY_SHELL = 128  # a shell adds a signal's number to this exit code
_SIGNAL = re.compile(r"(?:killed by signal|: Signal) (\d{1,2})\b")
_EXIT_CODE = re.compile(r"exited with code (\d{3})\b")
_PLACE = re.compile(r"\((?P<file>[^()\s]+\.py):(?P<line>\d+)(?: in \S+)?\)")
CAUSES = {
    r": ((?:Syntax|Indentation|Tab)Error): ": r"\1",  # Python prints it without a traceback
    r"exited with code (\d{1,3})\b": r"exit code \1",
    r"(?:^|: )([A-Z]\w*(?:Error|Exception))(?=: | \(|$)": r"\1",
    r"never called murmuration\.join": "no call of murmuration.join",
    r"is of another model": "another model than its starting one",
    r"model differs from another site's": "another model than another site",
    r"no sign of life": "a hang",
    r"a correction of this device's data": "data that do not fit",
}
"""Our own messages, and the words that take the place of a type if there is no traceback."""


def failure_of(error: str, output: Iterable[str], code: Code, folder: Path, *, shares: bool) -> JobFailure:
    """Describe a failure from its message, and from the trainer's last output. The job's `code` runs in `folder`.

    The result has the message only if the site `shares` it.
    """
    kind = ""
    places: list[Place] = []
    for frames, last_line in tracebacks_in(output):
        found = [place for frame in frames if (place := _place_of(frame, code, folder))]
        if found or not places:
            kind, places = _type_in(last_line, code), found
    if not places:
        places = _places_in(error, code)
    if reports_shortage(error):
        kind = MemoryError.__name__
    elif NO_GUARD in error:
        kind = "no guard for __main__"
    return JobFailure(
        kind=(kind or _cause_in(error))[:MAX_NAME],
        places=tuple(places[-MAX_PLACES:]),
        signal=_signal_in(error),
        message=error.encode(errors="replace")[:MAX_MESSAGE].decode(errors="ignore") if shares else "",
    )


def _cause_in(error: str) -> str:
    return next((found.expand(words) for form, words in CAUSES.items() if (found := re.search(form, error))), "")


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


def _places_in(error: str, code: Code) -> list[Place]:
    """Our own message ends with the name of a file, without its folder."""
    for found in reversed(list(_PLACE.finditer(error))):
        for name in code:
            if Path(name).name == found["file"] and (place := _checked(name, int(found["line"]), code)):
                return [place]
    return []


def _checked(name: str, line: int, code: Code) -> Place | None:
    is_real = name in code and 0 < line <= code[name].content.count(b"\n") + 1
    return Place(name[-MAX_NAME:], line) if is_real else None


def _signal_in(error: str) -> int:
    number = 0
    if found := _SIGNAL.search(error):
        number = int(found[1])
    elif found := _EXIT_CODE.search(error):
        number = int(found[1]) - BY_SHELL
    return number if number in list(signal.Signals) else 0
