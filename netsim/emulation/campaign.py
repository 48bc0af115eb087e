"""The work of `murmuration emulate`: run a scenario with real daemons, or write it as a compose project."""

import shlex
import shutil
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from rich.console import Console

from netsim.containers import engine
from netsim.containers.compose_file import NETWORKS, ROUTER, ComposeService, Program, compose_file
from netsim.containers.plug_ins import check_portable, copy_plug_ins, requirements_of
from netsim.demo.results import Display, live_table
from netsim.emulation.backends import (
    LIVE_WORLDS,
    address_of,
    links_of,
    net_at,
    reads_of,
    write_router_setup,
)
from netsim.emulation.differences import differences, refusals
from netsim.emulation.graphs import LiveGraph
from netsim.emulation.population import LivePopulation, make_folders
from netsim.emulation.run import Emulation, fill_folders
from netsim.emulation.stage import NUM_BOOTSTRAP, LivePeer
from netsim.experiments.campaign import RunSpec, load_scenario, run_specs
from netsim.experiments.report.curves import pools_of
from netsim.experiments.report.page import read_runs
from netsim.experiments.running import final_figure, parse_setting, print_line, print_losses, run_with_progress, tuned
from netsim.local_swarm import SwarmError
from netsim.namespaces.plan import PUBLIC
from netsim.results.pace import RETURN_HEADINGS, pace_warnings, return_rows
from netsim.results.remarks import missed_events
from netsim.results.run_folder import PART, RECORD, TWINS, RunRecord, read_record
from netsim.results.run_order import note_order
from netsim.scenario.reading import warn_once
from netsim.scenario.scenario_file import BASELINES, Scenario
from netsim.virtual.event_queue import EventQueue
from peer.cli.formatting import plain_table
from peer.config.template import peer_toml
from peer.config.toml_text import toml_value
from peer.errors import ConfigError
from peer.planning.checks import check_components

FILE = "compose.yaml"
DATA = "data"
PLUG_INS = "plug-ins"
PROGRAM = Program("murmuration", "python3")
HEAD = """\
# The devices of {title}, and the network between them. Build the image first, in a checkout of Murmuration:
#
#   docker build -t murmuration {packages}.
#   docker compose up --detach                                    # in this folder; older: docker-compose
#   docker compose exec {first} murmuration status /device
#   docker compose kill {first}                                 # a crash
#   docker compose exec internet python3 -m netsim.containers.wires '{{"sides": {sides}}}'         # a partition
#   docker compose exec internet python3 -m netsim.containers.wires '{{"lines": {{"0": {{"loss": 0.3}}}}}}'
#   docker compose down --volumes
#
# Only `murmuration emulate --in compose` plays the timeline, cuts physical paths and adds the edges of "repair".
"""


def write_network(task: RunSpec, folder: Path) -> None:
    """Write the compose project of a task that needs no script. Raises `ConfigError`."""
    population = LivePopulation(task.scenario, task.seed)
    write_project(population, folder, partial(fill_folders, population))


def write_project(population: LivePopulation, folder: Path, fill: Callable[[Sequence[Path], int], object]) -> None:
    """Write a compose project into a new folder. All its devices start at once. Raises `ConfigError`.

    `fill(folders, num_first)` writes the devices' swarm files.
    """
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ConfigError(f"{folder} exists and is not empty; name another folder with --write")
    check_portable(population.plug_ins)
    folder.mkdir(parents=True, exist_ok=True)
    program, mounts = PROGRAM, []
    if population.plug_ins:
        copy_plug_ins(population.plug_ins, folder / PLUG_INS)
        program = PROGRAM._replace(environment={"PYTHONPATH": f"/{PLUG_INS}"})
        mounts.append(f"./{PLUG_INS}:/{PLUG_INS}")
    count = len(population.names)
    networks = NETWORKS[1 : count + 1]
    folders = make_folders(population, folder)
    fill(folders, count)
    graph = LiveGraph(population, folders, EventQueue())
    for peer in range(count):
        graph.start(peer)
    graph.settle()
    nats = population.roles.nats
    places = [address_of(network, nat) for network, nat in zip(networks, nats, strict=True)]
    known = [f"{place}/p2p/{one.peer_id}" for place, one in zip(places, population.identities, strict=True)]
    public = [address for address, nat in zip(known, nats, strict=True) if nat == PUBLIC]
    for peer, place in enumerate(places):
        others = tuple(address for address in public[: NUM_BOOTSTRAP + 1] if address != known[peer])[:NUM_BOOTSTRAP]
        (folders[peer] / "peer.toml").write_text(peer_toml(population.peer_file(peer, others, net_at(place))))
    write_router_setup(folder / ROUTER, networks, links_of(population))
    services = [
        ComposeService(
            name,
            f"./{folders[peer].name}",
            (*mounts, *_copied(reads_of(population, peer), folder / DATA)),
            nats[peer],
            population.script_of(peer),
        )
        for peer, name in enumerate(population.names)
    ]
    text = compose_file(program, services, networks, router_folder=f"./{ROUTER}", user=engine.user())
    sides = [int(peer >= count // 2) for peer in range(count)]
    title = f"{population.scenario.name!r}, seed {population.seed}"
    required = " ".join(requirements_of(population.plug_ins))
    packages = f"--build-arg PACKAGES={shlex.quote(required)} " if required else ""
    head = HEAD.format(title=title, packages=packages, first=population.names[0], sides=sides)
    (folder / FILE).write_text(f"{head}\n{text}")


def _copied(paths: Iterable[Path], data: Path) -> Iterable[str]:
    """Copy data next to the compose file, and yield a `source:target` mount for each copy."""
    for path in paths:
        copy = data / str(path).strip("/").replace("/", "_")
        if not copy.exists():
            data.mkdir(exist_ok=True)
            shutil.copytree(path, copy) if path.is_dir() else shutil.copy(path, copy)
        yield f"./{DATA}/{copy.name}:{path}"


NO_PUBLIC_PEER = "all peers are behind NATs and cannot find each other; leave one peer without `nat` as their relay"
MAX_RETURNS = 20  # that the command prints


def tasks_for(
    source: str, world: str, seeds: Sequence[int], settings: Sequence[str], *, runs_here: bool = True
) -> list[RunSpec]:
    """Return the runs of a scenario. The abilities of this machine are checked only if `runs_here`.

    Raises `ConfigError` with the path of the key for a setting that real daemons do not support.
    """
    changed: dict[str, Sequence[object]] = {key: (value,) for key, value in map(parse_setting, settings)}
    read = load_scenario(source, seeds, changed)
    if read.variants and not read.variant:
        changed.setdefault("variant", tuple(name for name in read.variants if name not in BASELINES))
    tasks = run_specs(read, changed, source)
    for task in tasks:
        check_backend(task.scenario, source, world, runs_here=runs_here)
        for path, effect in differences(task.scenario, world):
            warn_once(f"{path} differs from the simulation: {effect}")
        population = LivePopulation(task.scenario, task.seed)
        check_components(population.swarm_file(task.scenario.peers.count), Path(source))
        check_relay(population, source)
    return tasks


def check_backend(scenario: Scenario, source: str, world: str, *, runs_here: bool) -> None:
    """Raise `ConfigError` for a setting that real daemons do not support, or with `runs_here` this backend."""
    here = LIVE_WORLDS[world].refusals(scenario) if runs_here else ()
    for path, reason in (*refusals(scenario), *here):
        raise ConfigError(f"{source}: {path}: {reason}")


def check_relay(population: LivePopulation, source: str) -> None:
    """Raise `ConfigError` if no peer has a public address."""
    if PUBLIC not in population.roles.nats:
        raise ConfigError(f"{source}: peers.classes: {NO_PUBLIC_PEER}")


def emulate_all(tasks: Sequence[RunSpec], world: str, out: Path, console: Console, *, keeps: bool = False) -> None:
    """Do the runs in turn, each followed by its twin. `keeps` leaves their containers running, and so allows no twin.

    Raises `SwarmError` if a daemon ended unexpectedly, after the results are written.
    """
    died = []
    simulate = partial(run_with_progress, out=out, workers=0, threads=1, dask="", console=console, is_command=False)
    tasks = tuned(tasks, out, simulate, console)
    print_line(console, f"Unlike in the simulation, seconds are real; {LIVE_WORLDS[world].unlike_simulation}.")
    for task in tasks:
        folder = free_folder(out, f"{task.folder}-{world}")
        has_twin = task.scenario.twins and task.scenario.is_disturbed and not keeps
        twin_folder = free_folder(out / TWINS, folder.name)
        run = _play(task, world, folder, console, keeps=keeps, twin=twin_folder.name if has_twin else "")
        note_order(out, task.sweep)
        if run.kept:
            print_line(console, run.kept)
        died += run.died
        if has_twin:
            died += _play(task.twin(), world, twin_folder, console, num_first=run.num_first).died
            print_losses(pools_of(read_runs([folder])))
    if died:
        raise SwarmError(f"{len(died)} daemons ended by themselves; the log of the first ends with:\n{died[0]}")


def _play(task: RunSpec, world: str, folder: Path, console: Console, **options: Any) -> Emulation:
    """Do one run, and print its outcome. `options` are those of `Emulation`."""
    settings = "".join(f" --set {shlex.quote(f'{key}={toml_value(value)}')}" for key, value in task.settings.items())
    replay = f"murmuration emulate {shlex.quote(task.source)} --in {world} --seed {task.seed}{settings}"
    print_line(console, f"{task.title}: {task.scenario.peers.count} daemons start")
    with Display(console) as display:
        watch = partial(_show, display)
        run = Emulation(task.scenario, task.seed, world, folder, replay=replay, watch=watch, **options)
        try:
            run.play()
        finally:
            if folder.exists():
                print_line(console, f"{task.title}: {folder} ({run.reason})")
                print_line(console, f"{task.title}: {final_figure(folder)}")
                _print_pace(console, task.title, read_record(folder))
    return run


def _print_pace(console: Console, title: str, record: RunRecord) -> None:
    """Print the returns of a run, and the ways in which it has departed from its scenario."""
    if rows := return_rows(record):
        print_line(console, f"{title}: returns")
        console.print(plain_table(RETURN_HEADINGS, rows[:MAX_RETURNS], right=RETURN_HEADINGS[1:]))
    if len(rows) > MAX_RETURNS:
        print_line(console, f"and {len(rows) - MAX_RETURNS} more in {RECORD}")
    for line in (*(f"warning: {sentence}" for sentence in pace_warnings(record)), *missed_events(record)):
        print_line(console, f"{title}: {line}")


def free_folder(out: Path, name: str) -> Path:
    """Return the first unused folder for this name. Live runs are never reused, because each one differs."""
    names = (name if number == 1 else f"{name}-{number}" for number in count(1))
    return next(out / one for one in names if not (out / one).exists() and not (out / f"{one}{PART}").exists())


def _show(display: Display, run: Emulation) -> None:
    """Show the progress on the scenario's clock, which stays at 0 while the first daemons start."""
    clock = "starting" if run.now_s is None else f"{run.now_s:5.0f} s"
    line = f"{clock}: {progress_of(run.devices)}"
    rows = [(device.daemon.peer_id, device.status, _absent(device)) for device in run.devices]
    table = live_table(rows, elapsed_s=run.now_s or 0.0, note=run.note)
    display.draw(table, f"{line}. {run.note}" if run.note else line)


def progress_of(devices: Sequence[LivePeer]) -> str:
    """Return the number and the rounds of the daemons that are online and not frozen."""
    rounds = sorted(device.round for device in devices if device.is_online and not device.is_frozen)
    return f"{len(rounds)} online, rounds {rounds[0]} to {rounds[-1]}" if rounds else "0 online"


def _absent(device: LivePeer) -> str:
    return "frozen" if device.is_frozen else "starting" if device.is_wanted else "gone"
