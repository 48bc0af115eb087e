"""Find scenarios and run many of them: all seeds, or a grid of settings, on this machine or on a cluster.

A run is a scenario with a seed, and its folder is named by the scenario's hash and the seed. A folder gets this name
only when it is complete. So an interrupted campaign resumes where it stopped, and array jobs on a shared file system
need no coordination.

Progress is read from the measurements that a running run writes, so it needs no channel between processes. Cluster
workers may have another file system, so they return their files when a run ends.
"""

import contextlib
import fcntl
import gc
import itertools
import json
import re
import shlex
import shutil
import tempfile
import tomllib
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import BrokenExecutor, Executor, Future, wait
from importlib.resources import files
from pathlib import Path
from typing import Any

import msgspec

from netsim.experiments.workers import import_simulator
from netsim.results.run_folder import PART, TOTALS, TWINS, Files, note_settings, packed, read_record, unpack
from netsim.results.run_order import note_order
from netsim.scenario.checks import check_scenario, rejects_step
from netsim.scenario.reading import ADVICE, read_scenario, scenario_hash, with_settings
from netsim.scenario.scenario_file import BASELINES, HASH_DIGITS, Scenario
from netsim.scenario.twins import twin_name, twin_of
from peer.config.reading import read_text
from peer.config.toml_text import short_toml, toml_value
from peer.errors import ConfigError, MurmurationError, StoreError
from peer.release import VERSION
from peer.system.atomic import as_write_errors

FOLDER = Path(str(files("netsim"))) / "scenarios"
DISASTERS = Path(str(files("netsim"))) / "emulation" / "rehearsal" / "disasters.toml"
"""The bundled scenario for scripts. It is not among `scenario_names`, because `sim` cannot run it."""

Grid = Mapping[str, Sequence[Any]]
"""The values of settings by key path, such as "topology.family.m". All their combinations run."""


def scenario_names() -> tuple[str, ...]:
    """Return the sorted names of the bundled scenarios."""
    return tuple(sorted(_files()))


def _files() -> dict[str, Path]:
    return {path.stem: path for path in FOLDER.rglob("*.toml")}


def find_scenario(source: str) -> Path:
    """Return the file of a scenario, given a bundled name or a path. Raises `ConfigError`."""
    if found := _files().get(source):
        return found
    path = Path(source)
    if source == DISASTERS.stem and not path.is_file():
        return DISASTERS
    if not path.exists() and path.suffix != ".toml" and path.parent == Path():
        known = ", ".join([*scenario_names(), f"{DISASTERS.stem} (for a script)"])
        raise ConfigError(f"{source!r} is neither a file nor a bundled scenario; known: {known}")
    return path


def scenario_text(source: str) -> str:
    """Return the text of a scenario file. Raises `ConfigError`."""
    return read_text(find_scenario(source), advice=ADVICE)


def about_of(name: str) -> str:
    """Return the description of a bundled scenario on one line. Loading the scenario would also fit its variants."""
    return " ".join(tomllib.loads(scenario_text(name))["about"].split())


def load_scenario(source: str, seeds: Sequence[int] = (), grid: Grid | None = None) -> Scenario:
    """Read a scenario by name or path, without checking its components.

    `seeds` replace those of the file. `grid` is the one that `run_specs` will get.
    """
    grid = grid or {}
    scenario = read_scenario(find_scenario(source), grid, only=list(map(str, grid.get("variant", ()))))
    return msgspec.structs.replace(scenario, seeds=tuple(dict.fromkeys(seeds))) if seeds else scenario


POLL_S = 0.25
MAX_BYTES = 160
"""Limit for the scenario's name within a folder name. File systems allow 255 bytes in all."""


class RunSpec(msgspec.Struct, frozen=True):
    """One planned run."""

    scenario: Scenario
    seed: int
    folder: str
    """The name of its folder: scenario name, scenario hash, seed."""
    source: str
    """The scenario as the command line named it."""
    settings: dict[str, Any]
    """The overridden settings, by key path."""
    replay: str
    """The command that repeats it."""
    same: tuple[str, ...] = ()
    """Other requested settings that give the same run, each formatted like `overrides`."""
    sweep: tuple[str, ...] = ()
    """The hashes of all scenarios that were requested with it, in their order."""
    brings_twin: bool = False
    """Whether it is the first run that needs its twin. So only one of several shards runs that twin."""
    purpose: str = ""
    """What it serves, if it is no result itself."""

    @property
    def overrides(self) -> str:
        """Its overridden settings on one line."""
        return " ".join(f"{key}={short_toml(value)}" for key, value in self.settings.items())

    @property
    def title(self) -> str:
        """A label that distinguishes it from the other runs."""
        title = f"{self.overrides} seed {self.seed}".lstrip()
        return f"{title}, {self.purpose}" if self.purpose else title

    @property
    def is_variant(self) -> bool:
        """Whether it gives the result of a variant."""
        return bool(self.scenario.variant) and not self.purpose

    @property
    def same_lines(self) -> list[str]:
        """A line for each entry of `same`."""
        return [f"{other} seed {self.seed}: the same run as {self.title}" for other in self.same]

    def twin(self) -> RunSpec:
        """Return the run of its undisturbed twin."""
        folder = f"{TWINS}/{twin_name(self.scenario, self.seed)}"
        return RunSpec(
            twin_of(self.scenario), self.seed, folder, self.source, self.settings, self.replay, purpose="twin"
        )


class Shard(msgspec.Struct, frozen=True):
    """Part `number` (1 .. `of`) of the runs, for array jobs."""

    number: int = 1
    of: int = 1


WHOLE = Shard()


def run_specs(scenario: Scenario, grid: Grid, source: str, *, shard: Shard = WHOLE) -> list[RunSpec]:
    """Return the runs for all combinations of a grid and all seeds. Equal runs appear once (see `RunSpec.same`).

    `source` is the scenario as the command line named it. Raises `ConfigError` for a scenario that cannot be run.
    """
    tasks: dict[str, RunSpec] = {}
    hashes = []
    if scenario.variants and "variant" not in grid:
        has_baselines = all(grid.get("baselines", ()))
        names = [name for name in scenario.variants if has_baselines or name not in BASELINES]
        grid = {"variant": [scenario.variant] if scenario.variant else names, **grid}
    for values in itertools.product(*grid.values()):
        settings = dict(zip(grid, values, strict=True))
        with _advising_variants(grid):
            changed = with_settings(scenario, settings) if settings else scenario
            if changed.fitted and rejects_step(changed):  # only now, because a grid may choose the algorithm
                changed = _with_step_of_task(source, scenario.seeds, settings)
            check_scenario(changed, f"{source}, variant {changed.variant!r}" if changed.variant else source)
        options = "".join(f" --set {shlex.quote(f'{key}={toml_value(value)}')}" for key, value in settings.items())
        hashes.append(scenario_hash(changed)[:HASH_DIGITS])
        for seed in changed.seeds:
            replay = f"murmuration sim {shlex.quote(source)} --seed {seed}{options}"
            task = RunSpec(changed, seed, folder_name(changed, seed, hashes[-1]), source, settings, replay)
            first = tasks.setdefault(task.folder, task)
            if task.overrides not in (first.overrides, *first.same):
                tasks[task.folder] = msgspec.structs.replace(first, same=(*first.same, task.overrides))
    sweep, bringers = tuple(hashes), _first_of_each_twin(tasks.values())
    chosen = list(tasks.values())[shard.number - 1 :: shard.of]
    return [msgspec.structs.replace(task, sweep=sweep, brings_twin=task.folder in bringers) for task in chosen]


def _first_of_each_twin(tasks: Iterable[RunSpec]) -> set[str]:
    """Return the folder of the first task that needs each twin."""
    firsts: dict[str, str] = {}
    for task in tasks:
        if task.scenario.twins and (name := twin_name(task.scenario, task.seed)):
            firsts.setdefault(name, task.folder)
    return set(firsts.values())


def with_twins(tasks: Sequence[RunSpec], out: Path) -> list[RunSpec]:
    """Return the tasks, followed by their twins. A finished run of another release gets none, as it may differ."""
    return [*tasks, *(task.twin() for task in tasks if task.brings_twin and not other_release(out / task.folder))]


def other_release(folder: Path) -> str:
    """Return the release that has made a finished run, unless that is this one."""
    try:
        release = read_record(folder).versions.murmuration
    except ConfigError:  # there is no run yet, or the report names its fault
        return ""
    return "" if release == VERSION else release


def folder_name(scenario: Scenario, seed: int, digits: str = "") -> str:
    """Return the name of a run's folder. `digits` are those of the scenario's hash, if they are known."""
    return f"{file_name(scenario.name)}-{digits or scenario_hash(scenario)[:HASH_DIGITS]}-s{seed}"


def _with_step_of_task(source: str, seeds: tuple[int, ...], settings: Mapping[str, Any]) -> Scenario:
    """Return the scenario with a fit that keeps the task's local step. A step that the user has named still applies."""
    only = [str(settings["variant"])] if "variant" in settings else []
    scenario = read_scenario(find_scenario(source), settings, only=only, keeps_step=True)
    return with_settings(msgspec.structs.replace(scenario, seeds=seeds), settings)


@contextlib.contextmanager
def _advising_variants(grid: Grid) -> Iterator[None]:
    """Extend an error about one of several recipes, because `--set` would change all of them."""
    try:
        yield
    except ConfigError as error:
        if len(grid.get("recipe", ())) < 2:
            raise
        advice = "recipes get their own settings as variants, as in `murmuration sim five-methods-hub-loss --show`"
        raise ConfigError(f"{error}; {advice}") from error


def file_name(name: str) -> str:
    """Return a scenario's name for use in file names: other characters than letters and digits become "-"."""
    plain = re.sub(r"[^\w.-]+", "-", unicodedata.normalize("NFC", name)).lstrip("-.") or "scenario"
    return plain.encode()[:MAX_BYTES].decode(errors="ignore")


class Failure(msgspec.Struct, frozen=True):
    """The one-line reason why a run has no folder."""

    error: str
    is_refusal: bool = False
    """Whether the scenario is at fault. Some faults appear only when a worker loads the data and builds the world."""


Answer = Failure | Files | None
"""A worker's result: a failure, the files of the run, or None if the worker wrote the folder itself."""


class RunResult(msgspec.Struct, frozen=True):
    """The outcome of a task: a folder or a failure."""

    task: RunSpec
    folder: Path
    failure: Failure | None = None
    was_there: bool = False


def run_task(task: RunSpec, out: Path, threads: int = 1) -> Failure | None:
    """Do one run in this process. Return its failure, or None."""
    import_simulator()
    from netsim.virtual.run import run_scenario

    try:
        run_scenario(task.scenario, task.seed, out / task.folder, threads=threads, replay=task.replay)
    except ConfigError as error:
        return Failure(f"{task.source}: {error}", is_refusal=True)
    except MurmurationError as error:
        return Failure(str(error))
    finally:
        gc.collect()  # a world has cycles, and the collector does not know how large its tensors are
    return None


def run_task_elsewhere(task: RunSpec, threads: int = 1) -> Failure | Files:
    """Do one run on a machine that may have another file system. Return its files or its failure."""
    with tempfile.TemporaryDirectory(prefix="murmuration-run-") as home:
        return run_task(task, Path(home), threads) or packed(Path(home, task.folder))


Watcher = Callable[[Mapping[int, float]], None]
"""Receives the progress (0..1) of each running task, by the task's index."""


def run_campaign(
    tasks: Sequence[RunSpec],
    out: Path,
    executor: Executor,
    *,
    threads: int = 1,
    is_cluster: bool = False,
    on_result: Callable[[RunResult], None],
    on_progress: Watcher,
) -> list[RunResult]:
    """Run the tasks that have no folder yet on `executor`. Return the results of all tasks, in order.

    `is_cluster` means that workers may have other file systems. An interrupt cancels the tasks that have not begun.
    Raises `StoreError` if `out` cannot be created.
    """
    is_new = not out.exists()
    with as_write_errors(out):
        out.mkdir(parents=True, exist_ok=True)
    results: dict[int, RunResult] = {}
    waiting: dict[Future[Answer], int] = {}

    def finish(place: int, result: RunResult) -> None:
        if result.failure is None:
            note_settings(result.folder, result.task.overrides, result.task.same)
        results[place] = result
        on_result(result)

    try:
        for place, task in enumerate(tasks):
            if (out / task.folder).exists():
                finish(place, RunResult(task, out / task.folder, was_there=True))
            elif is_cluster:
                waiting[executor.submit(run_task_elsewhere, task, threads)] = place
            else:
                waiting[executor.submit(run_task, task, out, threads)] = place
        while waiting:
            ended, left = wait(waiting, timeout=POLL_S, return_when="FIRST_COMPLETED")
            on_progress({waiting[one]: _share_done(tasks[waiting[one]], out) for one in left if one.running()})
            for done in sorted(ended, key=waiting.__getitem__):
                place = waiting.pop(done)  # frees the files that it holds
                task, folder = tasks[place], out / tasks[place].folder
                finish(place, RunResult(task, folder, _failure(done, task, folder, is_cluster)))
    except BaseException:
        for future in waiting:
            future.cancel()
        raise
    finally:
        if is_new:
            with contextlib.suppress(OSError):  # it is not empty
                out.rmdir()
    note_order(out, itertools.chain(*dict.fromkeys(task.sweep for task in tasks)))
    return [results[place] for place in range(len(tasks))]


def _failure(done: Future[Answer], task: RunSpec, folder: Path, is_cluster: bool) -> Failure | None:
    """Return the failure of a finished task, or None. Write its folder if a cluster sent the files."""
    try:
        answer = done.result()
    except BrokenExecutor:
        return Failure(f"a worker process died, perhaps for lack of memory; to repeat it: {task.replay}")
    except Exception as error:
        if not is_cluster:
            raise
        why = (str(error).splitlines() or [""])[0]
        return Failure(f"the run failed on the cluster: {type(error).__name__}: {why}; to run it here: {task.replay}")
    if answer is None or isinstance(answer, Failure):
        return answer
    try:
        unpack(answer, folder)
    except StoreError as error:
        return Failure(str(error))
    return None


def _share_done(task: RunSpec, out: Path) -> float:
    """Return the progress of a run, from the last line that it has written."""
    try:
        with (out / f"{task.folder}{PART}" / TOTALS).open("rb") as file:
            file.seek(max(0, file.seek(0, 2) - 4096))
            lines = file.read().splitlines()
        row = json.loads(lines[-1])
    except OSError, IndexError, ValueError:
        return 0.0
    shares = [0.0]
    if task.scenario.rounds.total:
        shares.append(row["round_median"] / task.scenario.rounds.total)
    if task.scenario.stop.time_s:
        shares.append(row["at_s"] / task.scenario.stop.time_s)
    return min(1.0, max(shares))


def remove_parts(tasks: Sequence[RunSpec], out: Path) -> None:
    """Remove the partial folders of interrupted runs, except those that other processes are writing.

    Call it only after all local workers have ended.
    """
    for task in tasks:
        part = out / f"{task.folder}{PART}"
        if not _is_being_written(part):
            shutil.rmtree(part, ignore_errors=True)


def _is_being_written(part: Path) -> bool:
    """Return whether a `RunWriter` holds the run's lock."""
    try:
        with (part / TOTALS).open("ab") as totals:
            fcntl.flock(totals, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False
