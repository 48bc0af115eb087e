"""Watch real daemons on this machine learn together, on digits or on your data."""

from __future__ import annotations

import shutil
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click
import msgspec
from rich.console import Console

from aggregation.recipes import recipe_name
from aggregation.store import Delivery
from netsim.demo.baselines import BaselineRequest, measure_baselines
from netsim.demo.outage import Outage
from netsim.demo.outcome import MissedTargetError
from netsim.demo.results import POLL_S, Display, PeerResult, Results, curve, plot_curves, summary, write_results
from netsim.local_swarm import (
    LocalDaemon,
    LocalSwarm,
    SwarmError,
    ends_all_on_second_interrupt,
    num_attackers,
)
from peer.config.peer_file import DataSettings, check_attack
from peer.config.protocols import traits_of
from peer.config.reading import settings_of
from peer.config.recipes import IN_SWARM
from peer.config.swarm_file import MembershipSettings, RoundSettings, SwarmFile
from peer.errors import ConfigError, need
from peer.planning.checks import check_components
from peer.quoting import short_id
from peer.status.device import Status
from peer.train.readers.changes import split_part
from topology.errors import ComponentError
from topology.registry import ComponentSpec

# Recipes have the settings of their papers. The values here fit the demo instead: fifty rounds of five epochs over a
# few hundred digits.

AGAINST_ATTACKS = "monna"
STEPS: Mapping[str, Mapping[str, Any]] = {
    "sgd": {"lr": 0.2, "momentum": 0.9, "decay": 0.93, "weight_decay": 0.0},
    "sam": {"lr": 0.1, "momentum": 0.9, "decay": 0.93, "weight_decay": 0.0},
    "momentum": {"lr": 0.5, "beta": 0.9, "hold": 15, "weight_decay": 0.0},
}
"""Parameters of local steps that fit the digits."""
ATTACKS: Mapping[str, Mapping[str, Any]] = {"alie": {"z": 1.5}}
"""Parameters for attacks whose defaults have no effect on so few peers."""
PAIRS_ROUND_S = 1.0
"""Shortest round with the protocol `pairs`. Digits train so fast that a round would have too few exchanges."""


@dataclass(frozen=True)
class DemoOptions:
    """The options of the demo."""

    num_peers: int = 8
    rounds: int = 50
    seed: int = 1
    kill_one: bool = False
    method: str = ""
    """A recipe from `murmuration methods`. Empty means plain averaging, or a robust method under attack."""
    attack: str = ""
    """The attack of a quarter of the peers. Empty means that all are honest."""
    out: Path = Path("demo-output")

    @property
    def num_attackers(self) -> int:
        return num_attackers(self.num_peers) if self.attack else 0

    @property
    def recipe(self) -> str:
        return self.method or (AGAINST_ATTACKS if self.attack else "d-psgd")


def demo_data(options: DemoOptions) -> DataSettings:
    """Return the split of the digits. Under attack it is more even, because robust rules reject unusual peers."""
    return DataSettings(how="dirichlet", alpha=5.0 if options.attack else 0.5, seed=options.seed)


def demo_attack(options: DemoOptions) -> ComponentSpec | None:
    """Return the attack, if any. Raises `ConfigError` for an unknown attack."""
    if not options.attack:
        return None
    attack = ComponentSpec(options.attack, dict(ATTACKS.get(options.attack, {})))
    try:
        check_attack(attack)
    except ComponentError as error:
        raise ConfigError(f"--attack: {error}") from error
    return attack


def demo_swarm(options: DemoOptions) -> SwarmFile:
    """Return the swarm of the demo. Raises `ConfigError` for a method that it cannot run."""
    if options.recipe == "dadao":
        raise ConfigError("--method dadao needs a table: add --data FILE, or use --method a2cid2")
    table = {"name": "digits-demo", "task": {"name": "digits-mlp"}, "seed": options.seed, "recipe": options.recipe}
    swarm = settings_of(table, SwarmFile, f"--method {options.recipe}", places=IN_SWARM)
    method, protocol, interval_s = swarm.method, swarm.protocol, 0.0
    step = ComponentSpec(method.step.name, {**method.step.params, **STEPS.get(method.step.name, {})})
    mixer, is_robust = method.mixer, "f" in method.mixer.params
    if is_robust:
        mixer = ComponentSpec(mixer.name, {**mixer.params, "f": max(1, options.num_attackers)})
    if traits_of(protocol.name).delivery is Delivery.PAIR:
        protocol, interval_s = ComponentSpec(protocol.name, {"rate": 2.0}), PAIRS_ROUND_S
    elif not traits_of(protocol.name).all_members_train:
        timing = {"ping_timeout_s": 2.0, "aggregation_timeout_s": 10.0, "watchdog_s": 15.0}
        protocol = ComponentSpec(protocol.name, {"sample": max(2, options.num_peers // 2), **timing})
    is_dense = is_robust or bool(options.attack)
    degree = min(4, options.num_peers - 1)
    chosen: SwarmFile = msgspec.structs.replace(
        swarm,
        topology=ComponentSpec("complete") if is_dense else ComponentSpec("regular", {"degree": degree}),
        protocol=protocol,
        method=msgspec.structs.replace(method, step=step, mixer=mixer, local_steps=0, local_epochs=5, batch_size=16),
        rounds=RoundSettings(
            total=options.rounds,
            start_members=options.num_peers,
            interval_s=interval_s,
            quorum=1.0,
            deadline_s=5.0,
            max_age_rounds=3,
        ),
        membership=MembershipSettings(probe_interval_s=1.0, probe_timeout_s=0.5),
    )
    check_components(chosen, Path(f"--method {options.recipe}"))
    return chosen


STALL_S = 300.0  # the demo stops early if no daemon changes its state or round for this long
MARKER = ".murmuration-demo"  # a folder without it is not ours to empty


@dataclass
class SwarmMonitor:
    """The observed state of the running swarm."""

    began: float = field(default_factory=time.monotonic)
    statuses: list[Status | None] = field(default_factory=list)
    answered: dict[int, Status] = field(default_factory=dict)  # the last status of each daemon, by index
    changed_s: float = 0.0  # when a daemon last changed its state or round
    outage: Outage | None = None

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self.began

    def update(self, statuses: list[Status | None]) -> None:
        self.statuses = statuses
        for index, status in enumerate(statuses):
            if status is not None:
                before, self.answered[index] = self.answered.get(index), status
                if before is None or (before.state, before.round) != (status.state, status.round):
                    self.changed_s = self.elapsed_s

    def is_killed(self, daemon: LocalDaemon) -> bool:
        return self.outage is not None and self.outage.is_down(daemon)

    def highest_round(self) -> int:
        return max((status.round for status in self.statuses if status), default=0)


def run_demo(options: DemoOptions, console: Console) -> Results:
    """Run the whole demo and return its results. Raises `SwarmError` or `ConfigError`.

        prepare ─▶ start ─▶ watch (kill one, restart it) ─▶ stop ─▶ baselines ─▶ results.json, curves.png, summary

    The live table is read from the daemons' control sockets, and the curves from their logs.
    """
    swarm_file, attack = demo_swarm(options), demo_attack(options)
    _prepare(options.out)
    watch = SwarmMonitor()
    console.print(f"Starting {options.num_peers} daemons in {options.out} ...", markup=False)
    with ends_all_on_second_interrupt() as ended:
        swarm = LocalSwarm(options.out / "peers", swarm_file, options.num_peers, data=demo_data(options))
        ended.append(swarm)
        honest = swarm.daemons[: options.num_peers - options.num_attackers]
        outage = Outage(honest[-1], short_id(honest[-1].peer_id), options.rounds)
        watch.outage = outage if options.kill_one else None
        if attack is not None:
            swarm.make_attacker(range(len(honest), options.num_peers), attack)
        with swarm:
            bootstrap = swarm.start()
            console.print(f"Each has one bootstrap address: {bootstrap}")
            if attack is not None:
                console.print(f"{options.num_attackers} of {options.num_peers} send hostile models: {attack.name}")
            _watch_until_done(swarm, watch, options, console)
            learning_s = watch.elapsed_s
        console.print("Training the same model alone and on all honest data in one place, to compare ...")
        shares = tuple(swarm.data_of(daemon.index) for daemon in honest)
        baselines = measure_baselines(BaselineRequest(swarm_file, shares, options.rounds))
    results = Results(
        swarm=swarm_file,
        seed=options.seed,
        seconds=learning_s,
        centralised=baselines.centralised,
        killed_peer="" if outage.killed_at_round is None else outage.victim.peer_id,
        killed_at_round=outage.killed_at_round,
        restarted_at_round=outage.restarted_at_round,
        peers=tuple(
            _peer_result(daemon, watch.answered[daemon.index], alone)
            for daemon, alone in zip(honest, baselines.alone, strict=True)
        ),
        attack=attack,
        num_attackers=options.num_attackers,
    )
    write_results(results, options.out / "results.json")
    plot_curves(results, options.out / "curves.png")
    console.print(summary(results, options.out))
    return results


def _prepare(out: Path) -> None:
    if out.exists() and not (out / MARKER).exists() and (not out.is_dir() or any(out.iterdir())):
        raise ConfigError(f"{out} exists and is not the output of a demo; choose another folder with --out")
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    (out / MARKER).write_text("Made by `murmuration demo`, which empties this folder when it runs again.\n")


def _watch_until_done(swarm: LocalSwarm, watch: SwarmMonitor, options: DemoOptions, console: Console) -> None:
    with ThreadPoolExecutor(max_workers=len(swarm.daemons)) as pool, Display(console, watch.began) as display:
        while True:
            watch.update(list(pool.map(LocalDaemon.status, swarm.daemons)))
            if watch.outage is not None:
                watch.outage.advance(watch.statuses, console)
            _show(display, watch, swarm)
            if all(status is not None and status.state == "done" for status in watch.statuses):
                return
            _raise_if_one_died(swarm, watch)
            if watch.elapsed_s > watch.changed_s + STALL_S:
                stalled = f"no progress for {STALL_S:.0f} s; logs are in {options.out / 'peers'}"
                if len(watch.answered) < len(swarm.daemons) or not watch.highest_round():
                    raise SwarmError(stalled)
                console.print(f"Stopped in round {watch.highest_round()}: {stalled}", markup=False)
                return
            time.sleep(POLL_S)


def _raise_if_one_died(swarm: LocalSwarm, watch: SwarmMonitor) -> None:
    for daemon in swarm.daemons:
        if not daemon.is_running and not watch.is_killed(daemon):
            raise SwarmError(f"the daemon in {daemon.folder} ended; its log ends with:\n{daemon.log_tail()}")


def _show(display: Display, watch: SwarmMonitor, swarm: LocalSwarm) -> None:
    rows = [
        (daemon.peer_id, status, "starting" if daemon.is_running else "killed" if watch.is_killed(daemon) else "down")
        for daemon, status in zip(swarm.daemons, watch.statuses, strict=True)
    ]
    accuracies = [s.accuracy_mixed for s in watch.statuses if s is not None and s.accuracy_mixed is not None]
    mean = f", mean accuracy {100 * sum(accuracies) / len(accuracies):.1f} %" if accuracies else ""
    num_up = sum(status is not None for status in watch.statuses)
    line = f"{watch.elapsed_s:5.1f} s: {num_up} of {len(swarm.daemons)} peers up, round {watch.highest_round()}{mean}"
    display.show(rows, watch.outage.note if watch.outage else "", line)


def _peer_result(daemon: LocalDaemon, status: Status, alone: float) -> PeerResult:
    return PeerResult(
        peer=daemon.peer_id,
        accuracy=status.accuracy_mixed or 0.0,
        alone=alone,
        bytes_in=status.bytes_in,
        bytes_out=status.bytes_out,
        num_starts=daemon.num_starts,
        rounds=curve(daemon.log_path),
    )


def _existing(_ctx: click.Context, _param: click.Parameter, path: Path | None) -> Path | None:
    """Check a path, which may name a sheet."""
    if path is not None and not split_part(path)[0].exists():
        raise click.BadParameter(f"Path {str(path)!r} does not exist.")
    return path


@click.command()
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    callback=_existing,
    help="Your table, table of texts, or folder of images.",
)
@click.option("--by", default="", metavar="COLUMN", help="Split --data by this column; default: at random.")
@click.option(
    "--test",
    type=click.Path(path_type=Path),
    callback=_existing,
    help="A test set for --data; default: a fifth of --data.",
)
@click.option("--task", type=click.Choice(["table", "text", "images"]), help="The kind of --data; default: guessed.")
@click.option("--param", multiple=True, metavar="KEY=VALUE", help="Parameter of the task, e.g. target=price.")
@click.option(
    "--peers",
    type=click.IntRange(2, 64),
    help="Number of daemons; default: 8, or one for each site of --by, up to 8. Without --by, --data has 3 or 4.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 100_000),
    help="Number of rounds; default: 50; 200 with dadao; 300 for a large table.",
)
@click.option(
    "--seed", default=1, show_default=True, type=click.IntRange(0), help="Seed of the data split and the initial model."
)
@click.option("--kill-one", is_flag=True, help="Kill -9 one daemon in the middle, and start it again.")
@click.option("--method", default="", metavar="NAME", help="A published method (`murmuration methods recipes`).")
@click.option("--attack", default="", metavar="NAME", help="Attack that a quarter of the daemons run, e.g. sign-flip.")
@click.option(
    "--out", default="demo-output", show_default=True, type=click.Path(path_type=Path), help="Folder for all files."
)
def demo(
    data: Path | None,
    by: str,
    test: Path | None,
    task: str | None,
    param: tuple[str, ...],
    peers: int | None,
    rounds: int | None,
    seed: int,
    kill_one: bool,
    method: str,
    attack: str,
    out: Path,
) -> None:
    """Watch real daemons on this machine learn together, on digits or on your data.

    With --data, each daemon gets a part of your data, such as one site. The demo compares each device alone with all
    together, on samples that no device trains on:

      murmuration demo --data patients.csv --by hospital

    --by file splits a folder of tables by file. --by folder splits images in SITE/CLASS/IMAGE by site. The demo ends
    with a version and its report. The exit code is 0 if the model is clearly better than a constant answer.

    Without --data, eight daemons each get a private share of scikit-learn's digits. The exit code is 0 if every honest
    peer is within 2 points of the model trained on all data in one place.

    With --attack, the default method is MoNNA, which withstands attacks if the devices have similar data. Add --method
    d-psgd to see plain averaging under attack.
    """
    method = recipe_name(method)
    usual_rounds = 200 if method == "dadao" else 50  # a round of DADAO is one short step
    if data is not None:
        for path in filter(None, (data, test)):
            if path.resolve().is_relative_to(out.resolve()):
                raise ConfigError(f"{path} is in {out}, which the demo empties; choose another folder with --out")
        from netsim.demo.samples import MAX_SITES, DataOptions
        from netsim.demo.user_data import run_on_data

        hostile = demo_attack(DemoOptions(attack=attack))
        method = method or (AGAINST_ATTACKS if attack else "")
        peers = peers or (MAX_SITES if by else 4 if attack else 3)
        _prepare(out)
        chosen = DataOptions(
            data, out, by, task or "", param, peers, rounds or usual_rounds, seed, method, hostile, test, kill_one
        )
        run_on_data(chosen, Console(), may_extend=rounds is None)
        return
    if by or test or task or param:
        raise click.UsageError("--by, --test, --task and --param need --data FILE")
    need("torch", "sklearn", "matplotlib")
    options = DemoOptions(
        num_peers=peers or 8,
        rounds=rounds or usual_rounds,
        seed=seed,
        kill_one=kill_one,
        method=method,
        attack=attack,
        out=out,
    )
    results = run_demo(options, Console())
    if not (results.all_are_close and results.all_gained):
        raise MissedTargetError("the swarm did not reach its target (see the table above)")
