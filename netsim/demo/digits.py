"""The demo on scikit-learn's digits: compares each daemon with itself alone, and with all data in one place."""

import dataclasses
from collections.abc import Sequence

from msgspec.structs import replace
from rich.console import Console

from netsim.demo.outcome import REPORT_FILE, await_version, version_lines
from netsim.demo.results import PeerResult, Results, curve, plot_curves, say, summary, write_results
from netsim.demo.run import DemoOptions, DemoRun, plan_demo, show_notes, with_versions
from netsim.local_swarm import LocalDaemon, LocalSwarm, SwarmError, round_lines
from peer.cli.swarm.versions import write_version_report
from peer.config.peer_file import DataSettings
from peer.config.protocols import traits_of
from peer.planning.plan import SwarmPlan, SwarmRequest
from peer.quoting import short_id
from peer.status.device import Status

ROUNDS = 50
SHORT_ROUNDS = 150  # if a round has fewer than `SHORT_STEPS` local steps
SHORT_STEPS, EPOCH_STEPS = 10, 5  # an epoch of one of eight devices has about five steps
STALL_S = 300.0  # the demo stops early if no daemon changes its state or round for this long


def plan_digits(options: DemoOptions) -> SwarmPlan:
    """Return the plan of `swarm new`, without pauses and with figures for each round. Raises `ConfigError`."""
    request = SwarmRequest(name="digits-demo", method=options.method or None, start_members=options.num_devices)
    plan = plan_demo(request, options.seed)
    steps = plan.swarm.method.local_steps or EPOCH_STEPS * plan.swarm.method.local_epochs
    usual = SHORT_ROUNDS if steps < SHORT_STEPS else ROUNDS
    rounds = replace(plan.swarm.rounds, total=options.rounds or usual)
    if not traits_of(plan.swarm.protocol.name).is_asynchronous:  # those exchange during the pause
        rounds = replace(rounds, interval_s=0.0)
    method = replace(plan.swarm.method, evaluate_local_every=1)
    return dataclasses.replace(plan, swarm=replace(plan.swarm, rounds=rounds, method=method))


def run_on_digits(plan: SwarmPlan, options: DemoOptions, console: Console) -> Results:
    """Run the demo in the empty folder `options.out`, and return its results. Raises `SwarmError`."""
    alone = plan_digits(dataclasses.replace(options, method="")).swarm
    plan = with_versions(plan)
    show_notes(plan, console)
    if options.method:
        say(console, f"The peers use {plan.swarm.recipe}. The models alone and on all data use the default method.")
    say(console, f"Starting {options.num_devices} daemons in {options.out} ...")
    alpha = 0.5 if options.attack is None else 5.0  # robust rules reject unusual peers, so they get similar shares
    data = DataSettings(how="dirichlet", alpha=alpha, seed=options.seed)
    swarm = LocalSwarm(options.out / "peers", plan.swarm, options.num_devices, data=data, checkpoint_every_s=1.0)
    run = DemoRun(swarm, [short_id(daemon.peer_id) for daemon in swarm.daemons], options, console)
    num_attackers = options.num_devices - len(run.honest)
    with run.started(alone) as bootstrap:
        say(console, f"Each has one bootstrap address: {bootstrap}")
        if options.attack is not None:
            say(console, f"{num_attackers} of {options.num_devices} send hostile models: {options.attack.name}")
        with run.display:
            statuses = _last_statuses(run, console)
        learning_s = run.display.elapsed_s
        has_version = plan.swarm.rounds.versions and all(status.state == "done" for status in statuses.values())
        version = await_version(run, ends_early=False) if has_version else None
        swarm.stop()
        say(console, "Training the same model alone and on all honest data in one place, to compare ...")
        run.check_alone(waits=True)
    *_, last = round_lines(run.alone_log)
    *each_alone, centralised = last["alone"]
    results = Results(
        swarm=plan.swarm,
        seed=options.seed,
        seconds=learning_s,
        centralised=centralised,
        killed_peer="" if run.kill_one.killed_at_round is None else run.kill_one.victim.peer_id,
        killed_at_round=run.kill_one.killed_at_round,
        restarted_at_round=run.kill_one.restarted_at_round,
        peers=tuple(_peer_result(daemon, statuses[daemon.index], each_alone[daemon.index]) for daemon in run.honest),
        attack=options.attack,
        num_attackers=num_attackers,
    )
    write_results(results, options.out / "results.json")
    plot_curves(results, options.out / "curves.png")
    console.print(summary(results, options.out))
    if version is not None:
        write_version_report(run.honest[0].folder, None, options.out / REPORT_FILE)
        say(console, version_lines(version, options.out))
    return results


def _last_statuses(run: DemoRun, console: Console) -> dict[int, Status]:
    """Show the daemons until all are done or stalled. Return the last status of each, by its index."""
    last: dict[int, Status] = {}
    changed_s = 0.0
    for statuses in run.polls():
        _show(run, statuses)
        before = [(status.state, status.round) for status in last.values()]
        last |= {index: status for index, status in enumerate(statuses) if status is not None}
        if all(status is not None and status.state == "done" for status in statuses):
            return last
        if before != [(status.state, status.round) for status in last.values()]:
            changed_s = run.display.elapsed_s
        if run.display.elapsed_s > changed_s + STALL_S:
            break
    stalled = f"no progress for {STALL_S:.0f} s; logs are in {run.honest[0].folder.parent}"
    highest = max((status.round for status in last.values()), default=0)
    if len(last) < len(run.names) or not highest:
        raise SwarmError(stalled)
    say(console, f"Stopped in round {highest}: {stalled}")
    return last


def _show(run: DemoRun, statuses: Sequence[Status | None]) -> None:
    rows = [
        (daemon.peer_id, status, "killed" if run.kill_one.is_down(daemon) else "starting")
        for daemon, status in zip(run.swarm.daemons, statuses, strict=True)
    ]
    online = [status for status in statuses if status is not None]
    highest = max((status.round for status in online), default=0)
    line = f"{run.display.elapsed_s:5.1f} s: {len(online)} of {len(statuses)} peers up, round {highest}"
    if accuracies := [status.accuracy_mixed for status in online if status.accuracy_mixed is not None]:
        line += f", mean accuracy {100 * sum(accuracies) / len(accuracies):.1f} %"
    run.display.show(rows, run.kill_one.note, line)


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
