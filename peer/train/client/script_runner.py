"""Runs `python FILE` or `python -m MODULE` so that the process can answer its daemon after the script's last line.

An exit handler is a poor place for that. Python hides the exit code from it, and has closed all thread pools before.
The script's own Python runs this file by its path, so the file imports only the standard library.

`runpy.run_path` is not enough. It restores `__main__` at the script's end, when `evaluate` may still pickle the
script's classes. It also gives `sys.argv[0]` and `__file__` one value, although Python makes only the second absolute.
"""

from __future__ import annotations

import builtins
import importlib.util
import os
import re
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

LISTENER = "peer.script.observer.interpreter"  # it is imported if the script has joined a swarm
_PYTHON = re.compile(r"python(3(\.\d+)?t?)?")
_OPTION = re.compile(r"-[bBdEIOPqRsSuv]*(?:[WX](?P<value>.*))?")


def is_python(program: str) -> bool:
    """Return whether a command's first word names an interpreter."""
    return bool(_PYTHON.fullmatch(Path(program).name))


def place_of_file(command: Sequence[str]) -> int | None:
    """Return the place of FILE in `python [OPTION...] FILE [ARGUMENT...]`, or None for any other command."""
    place = _end_of_options(command)
    has_file = place < len(command) and command[place].endswith(".py")
    return place if has_file and is_python(command[0]) else None


def _end_of_options(command: Sequence[str]) -> int:
    place = 1
    while place < len(command) and (option := _OPTION.fullmatch(command[place])):
        place += 2 if option["value"] == "" else 1
    return place


def with_runner(command: Sequence[str], folder: Path | None = None) -> list[str]:
    """Put this file before the FILE or `-m` of a command that runs in `folder`. Leave any other command as it is."""
    place = _end_of_options(command)
    has_file = place_of_file(command) is not None and Path(folder or "", command[place]).is_file()
    has_module = place + 1 < len(command) and command[place] == "-m" and is_python(command[0])
    return [*command[:place], __file__, *command[place:]] if has_file or has_module else list(command)


def main() -> None:
    """Run the script, report its end to its session, and end as the script would have."""
    sys.orig_argv = [word for word in sys.orig_argv if word != sys.argv[0]]
    del sys.argv[0]
    code, error = _run(_module_as_main if sys.argv[0] == "-m" else _file_as_main)
    if (listener := sys.modules.get(LISTENER)) is not None:
        listener.note_last_line(code, error)
    if error is None:
        sys.exit(code)
    sys.excepthook = lambda *_: None  # the traceback is printed already
    raise error  # Python then chooses the exit code, or ends by SIGINT


def _file_as_main(module: ModuleType) -> CodeType:
    """Give the process the import path and the `__main__` of `python FILE`. Return the code of that file."""
    file = os.path.join(Path.cwd(), sys.argv[0])  # noqa: PTH118  Python keeps a "./"
    if not sys.flags.safe_path:
        sys.path[0] = str(Path(file).resolve().parent)
    vars(module).update(__file__=file, __cached__=None, __loader__=SourceFileLoader("__main__", file))
    return compile(Path(file).read_bytes(), file, "exec", dont_inherit=True)


def _module_as_main(module: ModuleType) -> CodeType:
    """Do the same for `python -m MODULE`."""
    name = sys.argv.pop(1)
    if not sys.flags.safe_path:
        sys.path[0] = str(Path.cwd())
    spec = importlib.util.find_spec(name)
    if spec is not None and spec.submodule_search_locations is not None:
        name += ".__main__"
        spec = importlib.util.find_spec(name)
    if spec is None:
        sys.exit(f"{sys.executable}: No module named {name}")
    vars(module).update(__file__=spec.origin, __cached__=spec.cached, __loader__=spec.loader)
    vars(module).update(__spec__=spec, __package__=spec.parent)
    sys.argv[0] = str(spec.origin)
    code: CodeType = spec.loader.get_code(name)  # type: ignore[union-attr]  # each loader of Python code has it
    return code


def _run(as_main: Callable[[ModuleType], CodeType]) -> tuple[int, BaseException | None]:
    """Return the script's exit code and its uncaught error. Print them as Python does."""
    module = sys.modules["__main__"] = ModuleType("__main__")
    vars(module).update(__builtins__=builtins)
    if "__mp_main__" in sys.modules:  # a file that Python runs at its start has imported multiprocessing
        sys.modules["__mp_main__"] = module
    try:
        exec(as_main(module), vars(module))  # noqa: S102
    except SystemExit as end:
        if end.code is None or isinstance(end.code, int):
            return (end.code or 0) % 256, None
        sys.stderr.write(f"{end.code}\n")
        return 1, None
    except BaseException as error:  # `main` raises it again
        while error.__traceback__ and error.__traceback__.tb_frame.f_globals is globals():  # without this file
            error.__traceback__ = error.__traceback__.tb_next
        uncaught = error
    else:
        return 0, None
    sys.excepthook(type(uncaught), uncaught, uncaught.__traceback__)
    return 1, uncaught


if __name__ == "__main__":
    main()
