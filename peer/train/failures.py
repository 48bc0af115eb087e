"""Describes in one line why a trainer or a team's code has failed. Imports no torch."""

import re
import signal
import sysconfig
import traceback
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from peer.errors import PACKAGES, Cause, MurmurationError, TrainerError, not_installed
from peer.train.out_of_memory import OUT_OF_MEMORY, describe_shortage, is_out_of_memory
from topology.errors import TopologyError
from topology.registry import plug_in_points

_HINTS = {
    signal.SIGKILL: "out of memory?",
    signal.SIGBUS: "a mapped file shrank, or the disk under it is full",
    signal.SIGSEGV: "a fault in native code",
    signal.SIGABRT: "native code aborted; its last message is in the log",
    signal.SIGILL: "torch was built for another processor",
}
_MAX_LINE = 500
BY_SIGNAL = 128  # shells and launchers add a signal's number to this exit code

GUARD = 'if __name__ == "__main__":'
NO_GUARD = f"each worker process of the script runs it again; put its top-level code under `{GUARD}`"
EXIT_CODE = "exit code"  # begins the kind of such a cause
LACKS_GUARD = Cause("no guard for __main__")
WORKER_TRAINS = f"a worker process has run the script's top level up to a training step; it needs `{GUARD}`"
_WORKER_STARTS_WORKERS = "An attempt has been made to start a new process before the"  # Python's words

_BROUGHT_BY = {"huggingface_hub": "transformers", "scipy": "sklearn", "threadpoolctl": "sklearn"}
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
_TYPE = re.compile(r"[A-Z]\w*(Error|Exception)")
_RANK = re.compile(r"^\[rank\d+\]: ")
_KILLED_RANK = re.compile(r"^Root Cause .*(?:\n .*|\n\[.*)*\n +traceback : (Signal (\d+) .*)", re.MULTILINE)  # torchrun
_SYNTAX_ERROR = re.compile(r"(Syntax|Indentation|Tab)Error(?=: )")  # Python prints it without a traceback
_CHAINED = ("During handling of the above exception", "The above exception was the direct cause")


class TracebackEntry(NamedTuple):
    """One entry of a traceback."""

    file: str
    line: int
    function: str


class Attempt:
    """Ignores an error of the team's code in its block, unless memory has run out.

    Keep our own analysis outside the block, because its errors must show.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _at: object) -> bool:
        return isinstance(error, Exception) and not is_out_of_memory(error)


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


def cause_of_exit(returncode: int) -> Cause:
    """Return the facts that `describe_exit` names."""
    number = -returncode if returncode < 0 else returncode - BY_SIGNAL
    return Cause(f"{EXIT_CODE} {returncode}" if returncode >= 0 else "", signal=max(number, 0))


def describe_error(error: BaseException) -> str:
    """Describe an exception in one line, with its place in the team's code."""
    return str(summary_of(error))


def summary_of(error: BaseException) -> TrainerError:
    """Return an exception as one line with its cause. torch's errors are recognised by name."""
    if isinstance(error, MurmurationError):
        return TrainerError(_first_line(error), error.cause)
    if isinstance(error, ModuleNotFoundError) and (module := _BROUGHT_BY.get(error.name or "", error.name)) in PACKAGES:
        instead = " (or set train.enabled = false)" if module == "torch" else ""
        return TrainerError(not_installed([module]) + instead)
    if shortage := describe_shortage(type(error).__name__, str(error)):
        return TrainerError(shortage, Cause(OUT_OF_MEMORY))
    if isinstance(error, TopologyError) or "CUDA error" in str(error):
        return TrainerError(_first_line(error))
    if printed := _summary_of_traceback(str(error)):  # from a data loader process
        return printed
    is_placed = isinstance(error, SyntaxError) and error.filename  # its message has the place
    kind = type(error).__name__
    return _placed(f"{kind}: {_first_line(error)}", kind, [] if is_placed else _frames(error))


def script_error(script: Sequence[str], returncode: int, printed: Iterable[str]) -> TrainerError:
    """Return why a training script ended without a report, from the lines that it has `printed`."""
    name = next((Path(word).name for word in script if word.endswith(".py")), script[0])
    lines = [_RANK.sub("", line) for line in printed]
    if killed := _KILLED_RANK.search("\n".join(lines)):
        return TrainerError(f"{name}: {killed[1]}", Cause(signal=int(killed[2])))
    if returncode > 0 and (raised := _summary_of_traceback("\n".join(lines))):
        return raised
    if returncode == 0:
        return TrainerError(f"{name} ended and never called murmuration.join", Cause("no call of murmuration.join"))
    says, cause = f"{name} {describe_exit(returncode)}", cause_of_exit(returncode)
    if not lines or returncode < 0:
        return TrainerError(says, cause)
    syntax = _SYNTAX_ERROR.match(lines[-1])
    return TrainerError(f"{says}: {lines[-1][:_MAX_LINE]}", Cause(syntax[0]) if syntax else cause)


def proves_missing_guard(line: str) -> bool:
    """Return whether a printed line is the error of a worker process that has run its script's main part again."""
    return _WORKER_STARTS_WORKERS in line or WORKER_TRAINS in line


def tracebacks_in(printed: Iterable[str]) -> Iterator[tuple[list[TracebackEntry], str]]:
    """Yield the entries and the last line of each traceback in a process's output."""
    for found in _TRACEBACK.finditer("\n".join(_RANK.sub("", line) for line in printed)):
        yield _entries_in(found["frames"]), found["error"]


def as_trainer_error(error: Exception) -> MurmurationError:
    """Return `error` if it is one of ours. Otherwise wrap it in a `TrainerError`."""
    return error if isinstance(error, MurmurationError) else summary_of(error)


def traceback_tail(error: BaseException, max_chars: int) -> str:
    """Return the end of the traceback. Return "" for our errors, whose message is enough."""
    if isinstance(error, MurmurationError | TopologyError):
        return ""
    return "".join(traceback.format_exception(error))[-max_chars:]


def user_traceback(error: BaseException, max_chars: int) -> str:
    """Return only the traceback entries in the team's files."""
    own = [place for place, frame in enumerate(_frames(error)) if _is_user_code(frame)]
    stack = traceback.TracebackException.from_exception(error).stack
    return "".join(traceback.StackSummary.from_list([stack[place] for place in own]).format())[-max_chars:]


def user_place(error: BaseException) -> str:
    """Return the last file and line of the user's code that led to an error, in brackets, or ""."""
    return str(_placed("", "", list(filter(_is_user_code, _frames(error)))))


def _first_line(error: BaseException) -> str:
    return (str(error).strip() or "no message").splitlines()[0][:_MAX_LINE]


def _summary_of_traceback(text: str) -> TrainerError | None:
    """Describe the first traceback in `text` that includes team code, or else the first one."""
    described: list[tuple[bool, TrainerError]] = []
    end = 0
    for found in _TRACEBACK.finditer(text):
        frames = _entries_in(found["frames"])
        if described and any(words in text[end : found.start()] for words in _CHAINED):
            del described[-1]  # this exception is chained to the previous one and replaces it
        error = found["error"][:_MAX_LINE].removeprefix("peer.errors.TrainerError: ")  # its message is enough
        kind, _, message = error.partition(": ")
        if shortage := describe_shortage(kind, message):
            error, kind = shortage, OUT_OF_MEMORY
        described.append((any(map(_is_user_code, frames)), _placed(error, kind, frames)))
        end = found.end()
    return max(described, key=lambda one: one[0])[1] if described else None


def _entries_in(text: str) -> list[TracebackEntry]:
    return [TracebackEntry(at["file"], int(at["line"]), at["function"]) for at in _FRAME.finditer(text)]


def _placed(says: str, kind: str, frames: Sequence[TracebackEntry]) -> TrainerError:
    """Add the last place in the team's files, or else the place that raised the exception."""
    kind = kind if _TYPE.fullmatch(kind) else ""  # any other text may quote a record
    if not frames:
        return TrainerError(says, Cause(kind))
    file, line, function = next(filter(_is_user_code, reversed(frames)), frames[-1])
    name, inside = Path(file).name, "" if function == "<module>" else f" in {function}"
    return TrainerError(f"{says} ({name}:{line}{inside})", Cause(kind, name, line))


def _frames(error: BaseException) -> list[TracebackEntry]:
    return [TracebackEntry(at.filename, at.lineno or 0, at.name) for at in traceback.extract_tb(error.__traceback__)]


def _is_user_code(frame: TracebackEntry) -> bool:
    return is_user_file(frame.file)


def is_user_file(file: str) -> bool:
    """Return whether a file belongs to the user's own code or to a plug-in, and not to a library."""
    if file.endswith(_COMPILED):
        return False
    if folder := next((folder for folder in _INSTALLED if folder in file), ""):
        package = re.split(r"[/.]", file.rpartition(folder)[2])[0]
        return package not in _PACKAGES and any(one.module.partition(".")[0] == package for one in plug_in_points())
    return not file.startswith(_NOT_OF_TEAM)
