"""Runs `python FILE` so that the process can answer its daemon after the script's last line.

An exit handler is no place for that. Python hides the exit code from it, and has closed all thread pools before.
The script's own Python runs this file by its path, so the file imports only the standard library.

`runpy.run_path` is not enough. It restores `__main__` at the script's end, when `evaluate` may still pickle the
script's classes. It also gives `sys.argv[0]` and `__file__` one value, although Python makes only the second absolute.
"""

from __future__ import annotations

import builtins
import os
import re
import sys
from collections.abc import Sequence
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType

LISTENER = "peer.script.observer.interpreter"  # it is imported if the script has joined a swarm
_PYTHON = re.compile(r"python(3(\.\d+)?t?)?")
_OPTION = re.compile(r"-[bBdEIOPqRsSuv]*(?:[WX](?P<value>.*))?")


def is_python(program: str) -> bool:
    """Return whether a command's first word names an interpreter."""
    return bool(_PYTHON.fullmatch(Path(program).name))


def place_of_file(command: Sequence[str]) -> int | None:
    """Return the place of FILE in `python [OPTION...] FILE [ARGUMENT...]`, or None for any other command."""
    place = 1
    while place < len(command) and (option := _OPTION.fullmatch(command[place])):
        place += 2 if option["value"] == "" else 1
    has_file = place < len(command) and command[place].endswith(".py")
    return place if has_file and is_python(command[0]) else None


def with_runner(command: Sequence[str], folder: Path | None = None) -> list[str]:
    """Put this file before the FILE of a `python FILE` that runs in `folder`. Leave any other command as it is."""
    place = place_of_file(command)
    if place is not None and Path(folder or "", command[place]).is_file():
        return [*command[:place], __file__, *command[place:]]
    return list(command)


def main() -> None:
    """Run the script, report its end to its session, and end as the script would have."""
    code, error = _run(_new_main())
    if (listener := sys.modules.get(LISTENER)) is not None:
        listener.note_last_line(code, error)
    if error is None:
        sys.exit(code)
    sys.excepthook = lambda *_: None  # the traceback is printed already
    raise error  # Python then chooses the exit code, or ends by SIGINT


def _new_main() -> str:
    """Give the process the arguments, the import path and the empty `__main__` of `python FILE`. Return that file."""
    sys.orig_argv = [word for word in sys.orig_argv if word != sys.argv[0]]
    del sys.argv[0]
    file = os.path.join(Path.cwd(), sys.argv[0])  # noqa: PTH118  Python keeps a "./"
    if not sys.flags.safe_path:
        sys.path[0] = str(Path(file).resolve().parent)
    module = sys.modules["__main__"] = ModuleType("__main__")
    loader = SourceFileLoader("__main__", file)
    vars(module).update(__file__=file, __cached__=None, __loader__=loader, __builtins__=builtins)
    return file


def _run(file: str) -> tuple[int, BaseException | None]:
    """Return the script's exit code and its uncaught error. Print them as Python does."""
    try:
        compiled = compile(Path(file).read_bytes(), file, "exec", dont_inherit=True)
        exec(compiled, vars(sys.modules["__main__"]))  # noqa: S102
    except SystemExit as end:
        if end.code is None or isinstance(end.code, int):
            return (end.code or 0) % 256, None
        sys.stderr.write(f"{end.code}\n")
        return 1, None
    except BaseException as error:  # `main` raises it again
        error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # without this function
        uncaught = error
    else:
        return 0, None
    sys.excepthook(type(uncaught), uncaught, uncaught.__traceback__)
    return 1, uncaught


if __name__ == "__main__":
    main()
