"""The task of a new swarm: a built-in task, the founder's Python file, or the task and model of an old swarm."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import click
import msgspec

from peer.cli.model.commands import ModelSource, running_user_code
from peer.config.column_map import category_key, code_of, key, numbered
from peer.config.disclosure import Disclosure
from peer.config.peer_file import PeerFile
from peer.config.protocols import traits_of
from peer.config.reading import settings_of
from peer.config.swarm_file import SwarmFile, swarm_id, whole_numbers_as_int
from peer.control.calls import SETTINGS
from peer.control.client import NoDaemonError
from peer.errors import ConfigError
from peer.quoting import escape_unprintable
from peer.train.failures import describe_error
from peer.train.local_task import Ask, note
from peer.train.task import task_traits, tasks
from peer.train.tasks.prompts import for_other_classes, listed
from peer.train.team.modules import MAX_MODULES, hashes_of, modules_beside
from peer.train.team.task_files import (
    HASHES,
    MAX_BYTES,
    MAX_MODULES_BYTES,
    MODULES,
    check_module_name,
    check_name,
    code_of_task,
    reads_local_data,
    task_files,
)
from topology.nesting import TooDeepError, check_depth
from topology.registry import ComponentSpec

INSTEAD = {
    "file": "install larger code on each device, as a package that registers a task",
    "test": "take fewer samples, or copy the file to each device and set data.test in its peer.toml",
    "public": "take fewer samples",
}
"""Advice for each kind of file that is too large to send."""

OPTIONS = {"test": "--test", "public": "--param public"}
"""The task's files that contain data, and the option that names each."""

MAX_COLUMNS = 30  # listed by name
SHOWN_ROWS, SHOWN_CHARS = 3, 110  # of a table that all members get
START_FILE = "start.safetensors"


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
        return _names(self.piece.params.get("classes"))

    @property
    def code_sha256(self) -> str:
        """The hash of the team's code, or "" if there is none."""
        code = code_of_task(self.piece) if self.piece.name == "file" else None
        return "" if code is None else code.sha256


def _names(value: object) -> list[str]:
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
            named, more = listed(_names(self.left.get(parameter))), f", {listed(self._added)}" if self._added else ""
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
    """Read and list the modules that all members will get with the task's file. Raises `ConfigError`."""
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
    if modules:
        click.echo(f"code    every member gets {file.name} and its modules: {', '.join(modules)}")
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
    classes = _names(task.params.get("classes"))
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


def parameters(texts: Iterable[str]) -> dict[str, Any]:
    """Parse the options `--param KEY=VALUE`. Raises `click.UsageError`."""
    return dict(map(_parameter, texts))


def _parameter(text: str) -> tuple[str, Any]:
    """Return a key and its value in the canonical form that other members read: 2.0 becomes 2."""
    name, is_pair, value = text.partition("=")
    if not is_pair or not name.isidentifier():
        raise click.UsageError(f"--param {text}: write KEY=VALUE, such as hidden=32")
    try:
        found = msgspec.json.decode(value)
        check_depth(found)
    except (TooDeepError, RecursionError):
        raise click.UsageError(f"--param {name}: the value {TooDeepError()}") from None
    except (msgspec.DecodeError, ValueError):
        return name, value  # a text without quotes
    if found is None:
        raise click.UsageError(f"--param {text}: null is not a value; leave the parameter out")
    return name, whole_numbers_as_int(found)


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


def show_data(chosen: ChosenTask, *, is_successor: bool) -> None:
    """Show what a task reads from the founder's data. Raises `ConfigError` if it cannot read them.

    The table of a successor is not shown, because the old device's settings may rename its columns.
    """
    from peer.train.tasks.pretrained.tasks import PretrainedTask

    spec = chosen.in_place
    if chosen.data is not None and issubclass(tasks.piece(spec.name), PretrainedTask):
        task: Any = tasks.build(spec.name, spec.params)
        for line in task.described(str(chosen.data), is_new=True):
            note(line)
    elif chosen.data is not None and task_traits(spec.name).has_columns and not is_successor:
        task = tasks.build(spec.name, spec.params)
        note(task.described(str(chosen.data)))


def agree_to_copies(chosen: ChosenTask, *, asks: bool) -> None:
    """List the data files that every member will get. With `asks`, raise `ConfigError` unless the founder agrees."""
    for parameter, option in OPTIONS.items():
        if (source := chosen.files.get(parameter)) is None:
            continue
        click.echo(f"copies  {source.path} to every member: {_extent(source)}")
        if asks and not click.confirm("May all members have these data?"):
            raise ConfigError(f"nothing was written; leave out {option} to keep {source.path} on this device")


def _extent(source: Source) -> str:
    """Describe a table by its columns, first rows and free text. Describe any other file by its size."""
    size = f"{len(source.content)} bytes"
    try:
        from peer.train.readers.files import suffix_of
        from peer.train.readers.formats.detection import ALL_SUFFIXES

        if suffix_of(source.path) not in set(ALL_SUFFIXES) - {".txt"}:
            return size
        from peer.train.readers.profile import profiles
        from peer.train.readers.tables import read_table

        pieces = [spec.rows for spec in read_table(str(source.path))]
        texts = [column.name for column in profiles(str(source.path)) if column.has_free_text]
    except (ConfigError, ImportError):  # the trial of the task reports the cause
        return size
    rows, names = sum(map(len, pieces)), pieces[-1].schema.names if pieces else []
    more = f" and {len(names) - MAX_COLUMNS} more" if len(names) > MAX_COLUMNS else ""
    lines = [f"{rows} rows, {len(names)} columns: {', '.join(names[:MAX_COLUMNS])}{more}"]
    for row in zip(*(column[:SHOWN_ROWS].to_pylist() for column in pieces[0].columns), strict=True):
        line = listed("" if cell is None else str(cell) for cell in row)
        lines.append(f"        {line[:SHOWN_CHARS]}{'…' if len(line) > SHOWN_CHARS else ''}")
    if texts:
        lines.append(f"warning All members can read the free text in: {listed(texts)}")
    return "\n".join(map(escape_unprintable, lines))


def successor_task(
    devices: Sequence[ModelSource],
    task: str | None,
    data: Path | None,
    test: str,
    given: Mapping[str, Any],
    added: Sequence[str],
    ask: Ask,
    folder: Path,
    *,
    keeps_optimizer: bool = False,
) -> ChosenTask:
    """Return the old swarm's task with the given changes. It starts from the mean model of `devices`, kept in `folder`.

    Raises `MurmurationError` if the old device has no model yet, or a file is unusable. Classes can be `added` before
    the old device's first start, too.
    """
    old = devices[0]
    for other in devices:
        if swarm_id(other.swarm) != swarm_id(old.swarm):
            raise ConfigError(f"--from: {other.peer.swarm.file.parent} is a device of another swarm than the first")
    why = "the model gets new classes" if added else Disclosure.for_swarm(old.swarm).why_hidden
    if keeps_optimizer and why:
        raise ConfigError(f"--keep-optimizer: leave it out, because {why}")
    before, place = old.swarm.task, old.peer.swarm.file.parent
    files = {file.parameter: str(file.path_in(place)) for file in task_files(before)}
    word = task or files.get("file") or before.name
    is_same = before.name == ("file" if is_file(word) else word)
    kept = before.params.get("params", {}) if before.name == "file" else before.params
    known = {name: value for name, value in kept.items() if name not in {*HASHES, *HASHES.values()}} if is_same else {}
    data, test = data or old.peer.data.path, test or files.get("test", "")
    chosen = chosen_task(word, data, test, {**known, **given}, None if is_same else ask, added=added)
    if added and chosen.classes == _names(before.params.get("classes")):
        raise ConfigError(f"--add-class: the swarm already has {listed(added)}")
    if added and "start" not in files and not (old.peer.store.folder / "snapshots").exists():
        return chosen
    return _with_start(chosen, _learned(devices, chosen, folder, keeps_optimizer=keeps_optimizer))


def _learned(devices: Sequence[ModelSource], chosen: ChosenTask, folder: Path, *, keeps_optimizer: bool) -> Source:
    """Write the mean of the devices' trained parameters to a file in `folder`."""
    old, *others = devices
    with running_user_code():
        from peer.train.stored.model import load_moments
        from peer.train.tensors import learned_values
        from peer.train.trainer.optimizer_state import mean_moments

        stored = old.load()
        loaded = chain([stored], (device.load() for device in others))
        has_other_classes = stored.task.classes and chosen.classes and len(chosen.classes) != len(stored.task.classes)
        kept = devices if keeps_optimizer and not has_other_classes else ()
        moments = mean_moments(stored.space, (load_moments(device.peer, device.swarm) for device in kept))
        content = learned_values(stored.space, (one.space.flatten(one.model) for one in loaded), moments)
        if has_other_classes:
            model = tasks.build(chosen.piece.name, chosen.in_place.params).model()
            content = for_other_classes(content, stored.task.classes, chosen.classes, model)
        source = Source(folder / START_FILE, content)
    source.path.write_bytes(source.content)
    model_of = f"mean model of {len(devices)} devices" if others else "model"
    if keeps_optimizer:
        model_of += " and the optimizer's state" if moments else " (the optimizer has no state to keep)"
    click.echo(f"begins  with the {model_of} of {old.swarm.name!r}, round {stored.round}", err=True)
    return source


def starting_from(chosen: ChosenTask, path: Path) -> ChosenTask:
    """Return the task with the model in the file `path` as its first model. Raises `ConfigError`."""
    if path.suffix != ".safetensors":
        raise ConfigError(f"--start: {path} is not a .safetensors file")
    return _with_start(chosen, _read(path, "start"))


def _with_start(chosen: ChosenTask, start: Source) -> ChosenTask:
    if len(start.content) > MAX_BYTES["start"]:
        click.echo(f"{start.path.name} is too large to be sent to newcomers: copy it to each device", err=True)
    params = {**chosen.piece.params, "start": start.path.name, "start_sha256": start.sha256}
    return chosen._replace(piece=ComponentSpec(chosen.piece.name, params), files={**chosen.files, "start": start})


def settings_now(peer: PeerFile) -> SwarmFile | None:
    """Return the current settings of a device's swarm, or None if its daemon is not running."""
    try:
        return settings_of(SETTINGS.send(peer).settings, SwarmFile, "the old swarm")
    except NoDaemonError:
        click.echo(
            "note    settings that were changed with `murmuration swarm set` are copied only while the old daemon runs",
            err=True,
        )
        return None


def successor_settings(old: SwarmFile, task: ComponentSpec, method: SwarmFile | None) -> SwarmFile:
    """Return the old settings with another task, and with the method of `method` if that is given."""
    if method is not None:
        patience = (
            old.rounds.patience if traits_of(method.protocol.name).mixes_in_rounds else 0
        )  # other protocols have no pauses
        rounds = msgspec.structs.replace(old.rounds, patience=patience, versions=False)  # `swarm new` decides again
        old = msgspec.structs.replace(
            old, recipe=method.recipe, method=method.method, protocol=method.protocol, rounds=rounds
        )
    return msgspec.structs.replace(old, task=task)
