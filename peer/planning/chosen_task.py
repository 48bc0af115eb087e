"""The task of a new swarm with its files: a built-in task fitted to the founder's data, or a Python file."""

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from peer.config.column_map import category_key, code_of, key, numbered
from peer.errors import ConfigError
from peer.tasks.prompts import listed
from peer.train.failures import describe_error
from peer.train.local_task import Ask, note
from peer.train.task import tasks
from peer.train.team.modules import MAX_MODULES, hashes_of, modules_beside
from peer.train.team.task_files import (
    MAX_BYTES,
    MAX_MODULES_BYTES,
    MODULES,
    check_module_name,
    check_name,
    code_of_task,
    reads_local_data,
)
from topology.registry import ComponentSpec

INSTEAD = {
    "file": "install larger code on each device, as a package that registers a task",
    "test": "take fewer samples, or copy the file to each device and set data.test in its peer.toml",
    "public": "take fewer samples",
}
"""Advice for each kind of file that is too large to send."""


class Source(NamedTuple):
    """A file of the task on the founder's machine."""

    path: Path
    content: bytes

    @property
    def sha256(self) -> str:
        return hashlib.sha256(self.content).hexdigest()


class ChosenTask(NamedTuple):
    """A task with its files."""

    piece: ComponentSpec
    files: Mapping[str, Source] = {}  # by parameter; they are copied beside the swarm file
    data: Path | None = None  # this device's data, if the task reads local data
    modules: Mapping[str, bytes] = {}  # that the Python file imports from its folder, by name

    @property
    def in_place(self) -> ComponentSpec:
        """The task with the original paths of its files."""
        paths = {parameter: str(file.path.absolute()) for parameter, file in self.files.items()}
        return ComponentSpec(self.piece.name, {**self.piece.params, **paths})

    @property
    def classes(self) -> list[str]:
        """The classes in the task's parameters. A Python file names its classes in the code, so it has none here."""
        return names_in(self.piece.params.get("classes"))

    @property
    def code_sha256(self) -> str:
        """The hash of the team's code, or "" if there is none."""
        code = code_of_task(self.piece) if self.piece.name == "file" else None
        return "" if code is None else code.sha256


def names_in(value: object) -> list[str]:
    """Return a parameter's list as texts, or nothing if it is no list."""
    return list(map(str, value)) if isinstance(value, list | tuple) else []


class PresetAnswers:
    """An `Ask` that answers from the parameters `given`, and passes other questions on to `ask`.

    `suited` replaces a proposal, by its value or else by its parameter. `added` extends the proposed classes. `left`
    contains the given parameters that still apply after the questions.
    """

    def __init__(self, given: Mapping[str, Any], ask: Ask, suited: Mapping[str, str], added: Sequence[str]) -> None:
        self.left = dict(given)
        self._ask, self._suited, self._added = ask, suited, added

    def __call__(self, question: str, proposed: str, parameter: str = "") -> str:
        if parameter == "classes":
            named, more = listed(names_in(self.left.get(parameter))), f", {listed(self._added)}" if self._added else ""
            return named + more if named else self._ask(question, proposed + more)
        if parameter in self.left:
            return str(self.left.pop(parameter))
        return self._ask(question, self._suited.get(proposed) or self._suited.get(parameter, proposed))


def chosen_task(
    task: str,
    data: Path | None,
    test: str,
    given: Mapping[str, Any],
    ask: Ask | None,
    suited: Mapping[str, str] = MappingProxyType({}),
    added: Sequence[str] = (),
) -> ChosenTask:
    """Return the task that is named `task` or defined in the file `task`, with the parameters `given`.

    `ask` gets the questions that the data leave open; with None, the data are not inspected. `suited` are defaults
    that suit the method, and `added` are classes that only other devices have. Raises `ConfigError` for unusable
    files. The parameters are not validated here.
    """
    files: dict[str, Source] = {}
    modules: dict[str, bytes] = {}
    given = dict(given)
    public = str(given.pop("public", ""))
    if task == "file":
        raise ConfigError("--task file: name the Python file itself, such as --task patients.py")
    if is_file(task):
        files["file"] = code = _read(Path(task), "file")
        modules = _modules_beside(code.path)
        optional = {key: value for key, value in ((MODULES, hashes_of(modules)), ("params", given)) if value}
        spec = ComponentSpec("file", {"file": code.path.name, "sha256": code.sha256, **optional})
    else:
        spec = ComponentSpec(task, {**suited, **given})
        if data is not None and ask is not None and reads_local_data(spec):
            kind: Any = tasks.piece(task)
            answers = PresetAnswers(given, ask, {**kind.suited_to(given), **suited}, added)
            try:
                proposed = kind.propose(str(data), answers, test)
            except ModuleNotFoundError as error:
                raise ConfigError(describe_error(error)) from error
            spec = ComponentSpec(task, {**suited, **_without_given(proposed, answers.left), **answers.left})
        if data is not None and reads_local_data(spec):
            kind = tasks.piece(task)
            spec = ComponentSpec(task, dict(kind.completed(spec.params, str(data))))
    if added:
        spec = _with_added(spec, added)
    if not reads_local_data(spec):
        if (test or public or data is not None) and task in tasks.names():
            raise ConfigError(f"task {task!r} brings its own data: leave out --data, --test and public")
        return ChosenTask(spec)
    for parameter, name in (("test", test), ("public", public)):
        if not name:
            continue
        files[parameter] = common = _read(Path(name), parameter)
        if is_file(task) and common.path.name == Path(task).name:
            raise ConfigError(f"{name}: has the same name as the task's file; rename one")
        named = {parameter: common.path.name, f"{parameter}_sha256": common.sha256}
        spec = ComponentSpec(spec.name, {**spec.params, **named})
    return ChosenTask(spec, files, data, modules)


def _modules_beside(file: Path) -> dict[str, bytes]:
    """Read the modules that all members will get with the task's file. Raises `ConfigError`."""
    try:
        modules = modules_beside(file)
    except OSError as error:
        raise ConfigError(f"{error.filename}: cannot be read: {error.strerror}") from error
    sizes = [len(content) for content in modules.values()]
    if len(sizes) > MAX_MODULES or sum(sizes) > MAX_MODULES_BYTES or max(sizes, default=0) > MAX_BYTES["file"]:
        raise ConfigError(
            f"{file}: imports {len(sizes)} modules with {sum(sizes)} bytes; newcomers are sent at most {MAX_MODULES}, "
            f"with {MAX_BYTES['file']} bytes each and {MAX_MODULES_BYTES} in all; {INSTEAD['file']}"
        )
    for name in modules:
        check_module_name(name)
    return modules


def _without_given(proposed: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a proposal without the columns whose type the founder has given."""
    types = ("numbers", "dates", "categories")
    taken = {key(name) for one in types if isinstance(given.get(one), list | dict) for name in given[one]}
    kept = dict(proposed)
    for one in proposed.keys() & types:
        free = [name for name in proposed[one] if key(name) not in taken]
        kept[one] = {name: proposed[one][name] for name in free} if one == "categories" else free
    return kept


def _with_added(task: ComponentSpec, added: Sequence[str]) -> ComponentSpec:
    """Append the classes that the task does not have yet. Raises `ConfigError`."""
    classes = names_in(task.params.get("classes"))
    if not classes:
        advice = "; change the classes in its Python file" if task.name == "file" else ""
        raise ConfigError(f"--add-class: this task has no list of classes{advice}")
    for name in added:
        if not category_key(name):
            raise ConfigError(f"--add-class {name!r}: this marks a missing value; choose another name")
        if code_of(name, numbered(classes)) < 0:
            classes.append(name.strip())
    return ComponentSpec(task.name, {**task.params, "classes": classes})


def is_file(task: str) -> bool:
    """Return whether `task` is the path of a Python file and not the name of a task."""
    return task.endswith(".py") or "/" in task


def _read(path: Path, parameter: str) -> Source:
    """Read a file that all members will get. Raises `ConfigError`."""
    check_name(path.name)
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file") from None
    except IsADirectoryError:
        raise ConfigError(f"{path}: is a folder; all members get one file, such as a ZIP archive of it") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    if len(content) > MAX_BYTES[parameter] and parameter in INSTEAD:
        raise ConfigError(
            f"{path}: {len(content)} bytes; newcomers are sent {MAX_BYTES[parameter]} at most; {INSTEAD[parameter]}"
        )
    return Source(path, content)


def starting_from(chosen: ChosenTask, path: Path) -> ChosenTask:
    """Return the task with the model in the file `path` as its first model. Raises `ConfigError`."""
    if path.suffix != ".safetensors":
        raise ConfigError(f"--start: {path} is not a .safetensors file")
    return with_start(chosen, _read(path, "start"))


def with_start(chosen: ChosenTask, start: Source) -> ChosenTask:
    """Return the task with `start` as its first model."""
    if len(start.content) > MAX_BYTES["start"]:
        note(f"{start.path.name} is too large to be sent to newcomers: copy it to each device")
    params = {**chosen.piece.params, "start": start.path.name, "start_sha256": start.sha256}
    return chosen._replace(piece=ComponentSpec(chosen.piece.name, params), files={**chosen.files, "start": start})
