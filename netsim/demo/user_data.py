"""The demo on the user's data: splits it over local daemons, and compares them with devices that train alone.

    read ─▶ hold out a test set, split the rest ─▶ plan on all samples ─▶ daemons, and trainers alone
         ─▶ the version, its figure on the test set, and its report

Both sides have the same test set. If its classes are unequal, they are compared by AUC at the end. The daemons have it
as their common test set, so it does not decide on the version.
"""

import contextlib
import dataclasses
import hashlib
import io
import json
import re
import shlex
import shutil
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from textwrap import shorten
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace
from rich.console import Console
from rich.table import Table
from rich.text import Text

from netsim.demo.outcome import (
    REPORT_FILE,
    MissedTargetError,
    activation_line,
    await_version,
    has_learned,
    main_figure,
    measure_model,
    version_lines,
)
from netsim.demo.results import say
from netsim.demo.run import DemoRun, plan_demo, show_notes, with_versions
from netsim.demo.samples import MIN_SAMPLES, DataOptions, Share, divide, given_test, read_samples
from netsim.local_swarm import (
    LocalDaemon,
    LocalSwarm,
    SwarmError,
    log_events,
    round_lines,
)
from peer.cli.init import quoted
from peer.cli.swarm.chosen_task import parameters
from peer.cli.swarm.versions import write_version_report
from peer.config.column_map import category_key, key
from peer.config.peer_file import DataSettings
from peer.config.protocols import traits_of
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.evaluation.metrics import ACCURACY, AUC, format_metric, uncertainty
from peer.planning.chosen_task import Source
from peer.planning.plan import SwarmPlan, SwarmRequest
from peer.quoting import escape_unprintable
from peer.status.device import Status
from peer.status.history import finite
from peer.status.versions import VersionRow
from peer.system.atomic import atomic_write
from topology.registry import ComponentSpec

MAX_SAMPLES = {"table": 200_000, "text": 5_000, "images": 1_000}
"""Larger data is sampled, because a pretrained model must compute each text or image in the first rounds."""
ROUND_LIMIT_S, MIN_LIMIT_S = 1.2, 60.0  # a slow machine stops after this time for each planned round
RESTART_LIMIT_S = 120.0  # more time, for a killed daemon to load again
ROUNDS, DADAO_ROUNDS = 50, 200  # a round of DADAO is one short step
LARGE_TABLE, SHORT_ROUNDS = 3000, 300  # from this number of rows, the network needs this many rounds
UNTIMED_ROUNDS = 5  # they load the model, and a pretrained one computes each sample once
DEADLINE_S = 3600.0  # devices on one busy machine wait for each other
LONGEST_LIST = 60  # characters of a list of names in a message or a command


def founder_plan(data: Path, task: str, options: DataOptions, members: int | None = None) -> SwarmPlan:
    """Return the plan of an open swarm for `data`. Without `members`, the task is not tried. Raises `ConfigError`."""
    request = SwarmRequest(
        name="demo",
        task=task,
        data=data.absolute(),
        params=parameters(options.params),
        method=options.method or None,
        start_members=members,
    )
    try:
        with contextlib.redirect_stderr(io.StringIO()):  # remarks on the columns, which `_task_line` sums up
            plan = plan_demo(request, options.seed, tries=members is not None)
    except ConfigError as error:
        cause = str(error).replace("--task language", "`swarm new --task language`")  # the demo needs labels
        raise ConfigError(f"{cause} ({data} is a copy of {options.data})" if str(data) in cause else cause) from error
    return with_versions(plan)


def _usual_rounds(swarm: SwarmFile, num_samples: int) -> int:
    if swarm.task.params.get("embeds") and num_samples >= LARGE_TABLE:
        return SHORT_ROUNDS
    return DADAO_ROUNDS if swarm.recipe == "dadao" else ROUNDS


def _swarm_options(options: DataOptions) -> list[str]:
    """Return the options that the demo passes on to `swarm new`."""
    method = ["--method", options.method] if options.method else []
    return method + [word for param in options.params for word in ("--param", param)]


class DeviceResult(msgspec.Struct, frozen=True):
    """One device, and its metric on the test set. None: not measured."""

    name: str
    data: str
    samples: int
    alone: float | None = None
    together: float | None = None
    alternative: str = ""  # for a table: the kind of scikit-learn's model that gives `alone`


class DemoComparison(msgspec.Struct, frozen=True, kw_only=True):
    """The honest devices after `rounds` rounds, alone and together. This is the content of results.json."""

    swarm: SwarmFile
    test: str
    test_samples: int
    devices: tuple[DeviceResult, ...]
    rounds: int = 0
    metric: str = ACCURACY
    attack: ComponentSpec | None = None
    attackers: tuple[DeviceResult, ...] = ()
    version: VersionRow | None = None  # None: the demo ended early, or the method has no common model


def run_on_data(options: DataOptions, console: Console) -> None:
    """Run the demo in the empty folder `options.out`. Raises `SwarmError`, `MissedTargetError` or `ConfigError`."""
    samples, folder = read_samples(options), options.out / "data"
    folder.mkdir()
    numbers = np.sort(np.random.default_rng(options.seed).permutation(samples.size)[: MAX_SAMPLES[samples.task]])
    sampled = f" The demo uses a random {len(numbers):,} of them." if len(numbers) < samples.size else ""
    say(console, f"{options.data} has {samples.size:,} {samples.noun}.{sampled} Choosing a model ...")
    whole = samples.write(numbers, folder / "all")
    task = founder_plan(whole, samples.task, options).swarm.task
    say(console, _task_line(task.params, samples.columns))
    labels = samples.labels(task.params)
    tested, shares = divide(numbers, labels, samples.groups, options)
    say(console, _split_lines(shares, options))
    test_set, tested = (samples, tested) if options.test is None else given_test(options, task)
    origin = "drawn at random" if options.test is None else f"from {options.test}"
    say(console, f"The test set has {len(tested):,} {samples.noun}, {origin}. No device trains on them.")

    plan = founder_plan(whole, samples.task, options, len(shares))
    swarm = alone = plan.swarm
    if options.method:
        members = None if samples.task == "table" else len(shares)  # scikit-learn needs no trial
        alone = founder_plan(whole, samples.task, dataclasses.replace(options, method=""), members).swarm
    show_notes(plan, console)

    devices = []
    for place, share in enumerate(shares, 1):
        stem = "-".join([str(place), *re.findall(r"\w+", " ".join(share.values), re.ASCII)])[:40]
        data = samples.write(share.numbers, folder / (stem if share.values else f"device-{place}"))
        devices.append(DeviceResult(share.name, str(data), len(share.numbers)))
    total = options.rounds or _usual_rounds(swarm, len(numbers))
    rounds = replace(swarm.rounds, total=total, deadline_s=DEADLINE_S)
    num_honest = options.num_honest(len(devices))
    start = DemoComparison(
        swarm=replace(swarm, rounds=rounds),
        test=str(test_set.write(tested, folder / "test")),
        test_samples=len(tested),
        devices=tuple(devices[:num_honest]),
        attack=options.attack,
        attackers=tuple(devices[num_honest:]),
    )
    if options.method:
        say(console, _method_lines(start))
    alone = replace(alone, rounds=replace(alone.rounds, total=total, versions=False))
    local = _local_swarm(start, plan.task.files.values(), options)
    run = DemoRun(local, [device.name for device in devices], options, console)
    found, ending = _train(start, alone, run, options)
    if found.rounds:
        atomic_write(options.out / "results.json", msgspec.json.format(msgspec.json.encode(found)) + b"\n")
        if not console.is_terminal:
            console.print(comparison_table(found))
        if found.rounds < total and ending is None:
            say(console, f"This machine is slow, so the demo stopped after {found.rounds} of {total} rounds.")
        if found.rounds < total:
            say(console, "The models may still improve. A larger --rounds extends the time limit.")
        say(console, f"Results: {options.out / 'results.json'}\n\n{verdict(found)}.\n{caveat(found)}")
        if found.version is not None:
            say(console, version_lines(found.version, options.out))
        first = {category_key(labels[number]) for number in shares[0].numbers}
        if not isinstance(ending, MissedTargetError):
            say(console, real_commands(found, options, first) + activation_line())
    if ending is not None:
        raise ending


def _task_line(params: Mapping[str, Any], columns: Sequence[str]) -> str:
    target, classes = params.get("target") or params.get("label"), params.get("classes", ())
    names = ", ".join(classes)
    kind = "an amount" if not classes else names if len(names) <= LONGEST_LIST else f"{len(classes)} classes"
    model = f" It starts from {params['model']}." if "model" in params else ""
    inputs = {key(name) for content in ("numbers", "dates", "categories") for name in params.get(content, ())}
    others = ", ".join(name for name in columns if key(name) not in {*inputs, key(str(target))})
    ignores = f" It ignores {shorten(others, 300)}, as `swarm new -y` does." if inputs and others else ""
    return escape_unprintable(f"The model predicts {target or 'the class'} ({kind}).{model}{ignores}")


def _method_lines(start: DemoComparison) -> str:
    line = f"Together, the devices use the method {start.swarm.recipe}."
    line += "" if start.swarm.task.name == "table" else " Alone, each uses the default method."
    if start.attack is None:
        return line
    names = ", ".join(device.name for device in start.attackers)
    line += f"\nThe attack {start.attack.name} comes from {names}. The results show only the honest devices."
    if start.swarm.recipe == "monna" and len(start.devices) < 3 * len(start.attackers):
        line += "\nMoNNA protects only swarms of 4 or more devices."
    return line


def _split_lines(shares: Sequence[Share], options: DataOptions) -> str:
    if not options.by and options.attack is not None:
        return f"Split at random over {len(shares)} devices, with similar data on each."
    if not options.by:
        return f"Split at random over {len(shares)} devices, with very different mixes of the labels."
    line = f"Split by {options.by} over {len(shares)} devices."
    num_values = sum(len(share.values) for share in shares)
    if num_values == len(shares):
        return line
    more = "--peers sets the number of devices"
    if len(shares) < options.num_devices:
        more = f"A device needs at least {MIN_SAMPLES} samples"
    return f"{line} It has {num_values} values, so some share a device.\n{more}."


def _train(
    start: DemoComparison, alone: SwarmFile, run: DemoRun, options: DataOptions
) -> tuple[DemoComparison, BaseException | None]:
    """Run the daemons and the trainers alone. Return the last comparison, and the error or interrupt that ended it."""
    total, display, kill_one = start.swarm.rounds.total, run.display, run.kill_one
    limit_s = max(MIN_LIMIT_S, ROUND_LIMIT_S * total) + options.kill_one * RESTART_LIMIT_S
    found, stop_s = start, float("inf")
    logs = [daemon.log_path for daemon in run.swarm.daemons]
    try:
        display.draw(comparison_table(found, "starting"), f"Starting {len(logs)} daemons ...")
        with display, run.started(alone, start.test):
            for statuses in run.polls():
                behind = kill_one.victim.index if kill_one.is_behind(statuses) else None
                found = compare(start, logs, run.alone_log, behind)
                if found.rounds >= min(UNTIMED_ROUNDS, total):
                    stop_s = min(stop_s, display.elapsed_s + limit_s)
                now = f"round {found.rounds} of {total}" if found.rounds else _first_round(logs)
                now = f"{display.elapsed_s:.0f} s, {now}"
                states = [_state(statuses[daemon.index], kill_one.is_down(daemon)) for daemon in run.honest]
                table = comparison_table(found, f"{now}\n{kill_one.note}".strip(), states)
                display.draw(table, f"{now}. {verdict(found)}" if found.rounds else now)
                if (found.rounds >= total and behind is None) or display.elapsed_s > stop_s:
                    break
            if behind is not None:
                raise SwarmError(f"{run.names[behind]} has not caught up after its kill; see {logs[behind]}")
            if start.swarm.rounds.versions:
                display.draw(comparison_table(found, "agreeing on a version", states), "Agreeing on a version ...")
                found = replace(found, version=await_version(run, ends_early=found.rounds < total))
            run.swarm.stop()
            found, ending = _conclude(found, run.honest, run.alone_log, options.out)
            display.finish(comparison_table(found, kill_one.note))
            return found, ending
    except (KeyboardInterrupt, SwarmError) as error:
        return found, error


def _local_swarm(start: DemoComparison, files: Iterable[Source], options: DataOptions) -> LocalSwarm:
    """Write the devices. Each gets the task's `files` and the test set, as with `swarm new --test`."""
    test = Path(start.test)
    if test.is_dir():
        test = Path(shutil.make_archive(str(test), "zip", test))
    copies = {file.path.name: file.path for file in files}
    test_name = f"common-{test.name}" if test.name in copies else test.name
    copies[test_name] = test
    common = {"test": test_name, "test_sha256": hashlib.sha256(test.read_bytes()).hexdigest()}
    task = ComponentSpec(start.swarm.task.name, {**start.swarm.task.params, **common})
    devices = start.devices + start.attackers
    data = [DataSettings(path=Path(device.data).absolute()) for device in devices]
    names = [device.name for device in devices]
    settings = replace(start.swarm, task=task)
    saving_s = 5.0 if options.kill_one else 60.0  # a killed daemon resumes from its checkpoint
    swarm = LocalSwarm(options.out / "peers", settings, len(data), data=data, names=names, checkpoint_every_s=saving_s)
    for name, path in copies.items():
        for daemon in swarm.daemons:
            shutil.copy(path, daemon.folder / name)
    return swarm


def _conclude(
    found: DemoComparison, honest: Sequence[LocalDaemon], alone_log: Path, out: Path
) -> tuple[DemoComparison, MissedTargetError | None]:
    """Write the report. Return the comparison of the final models, and an error unless they have learned."""
    if found.version is None:
        results = [measure_model(daemon) for daemon in honest]
    else:
        write_version_report(honest[0].folder, None, out / REPORT_FILE)
        results = [measure_model(honest[0])] * len(honest)
    metrics, together = zip(*map(main_figure, results), strict=True)
    *_, alone = (line for line in round_lines(alone_log) if line["round"] < found.rounds)
    found = _with_figures(found, metrics[0], together, alone)
    if any(map(has_learned, results)):
        return found, None
    return found, MissedTargetError(
        f"the model is not clearly better than a constant answer on {found.test_samples:,} test samples; "
        "check the column to predict, or try more --rounds or more data"
    )


def _state(status: Status | None, is_killed: bool) -> Text:
    """Return what a daemon is doing, for the live table."""
    if is_killed:
        return Text("killed", "red")
    if status is None or not status.round:
        return Text("starting", "yellow")
    return Text("done" if status.state == "done" else f"round {status.round}")


def _first_round(daemon_logs: Sequence[Path]) -> str:
    have_mixed = all(any(round_lines(path)) for path in daemon_logs)
    return "the daemons train; waiting for the models alone" if have_mixed else "loading the model and the data"


def compare(
    start: DemoComparison, daemon_logs: Sequence[Path], alone_log: Path, behind: int | None = None
) -> DemoComparison:
    """Return the comparison after the last round that all devices have finished, both alone and together.

    The device with the index `behind` does not hold the comparison back. Its figure is that of its last round.
    """
    logs = [list(round_lines(alone_log)), *_rounds_together(start, daemon_logs)]
    if not all(logs):
        return start
    awaited = [lines[-1] for index, lines in enumerate(logs, -1) if index != behind]
    rounds = min(line.get("next_round", line["round"] + 1) for line in awaited)  # a late device skips rounds
    alone, *mixed = (next((line for line in reversed(lines) if line["round"] < rounds), None) for lines in logs)
    together = [line for line in mixed if line is not None]
    if alone is None or len(together) < len(mixed):
        return start
    values = [line["accuracy_mixed"] for line in together]
    return _with_figures(replace(start, rounds=rounds), together[0]["metric"], values, alone)


def _with_figures(
    found: DemoComparison, metric: str, together: Sequence[float | None], alone: Mapping[str, Any]
) -> DemoComparison:
    """Fill in each device's figures. Those of the log line `alone` count only if they have the same metric."""
    is_comparable = alone.get("is_auc", False) == (metric == AUC)
    kinds = alone.get("alternatives", [""] * len(together))
    devices = tuple(
        replace(device, alone=own if is_comparable else None, together=finite(value), alternative=kind)
        for device, own, kind, value in zip(found.devices, alone["alone"], kinds, together, strict=True)
    )
    return replace(found, devices=devices, metric=metric)


def _rounds_together(start: DemoComparison, daemon_logs: Sequence[Path]) -> list[list[dict[str, Any]]]:
    """Return the `round` lines of each honest device. With MoDeST all share one model, which they average in turns."""
    if traits_of(start.swarm.protocol.name).all_members_train:
        return [list(round_lines(path)) for path in daemon_logs[: len(start.devices)]]
    means = [line for path in daemon_logs for line in log_events(path, ("averaged",))]
    lines = [
        {**line, "round": line["round"] - 1, "accuracy_mixed": line["accuracy"]}
        for line in sorted(means, key=lambda line: line["round"])
    ]
    return [lines] * len(start.devices)


def comparison_table(found: DemoComparison, caption: str = "", states: Sequence[Text] = ()) -> Table:
    """Return the table of all devices, alone and together. `states` adds a column with the state of each daemon."""
    title = f"{found.metric[0].upper()}{found.metric[1:]} on the test set" if found.rounds else "On the test set"
    table = Table(title=title, caption=Text(caption, "dim") or None, title_justify="left", caption_justify="left")
    table.add_column("device", overflow="fold")
    if states:
        table.add_column("daemon", min_width=10)
    for name in ("samples", "alone", "together"):
        table.add_column(name, justify="right", min_width=8)
    for place, device in enumerate(found.devices):
        gains = device.alone is not None and device.together is not None and device.together > device.alone
        together = Text(format_metric(found.metric, device.together), "green" if gains else "")
        figures = (f"{device.samples:,}", format_metric(found.metric, device.alone), together)
        table.add_row(Text(device.name), *states[place : place + 1], *figures)
    return table


def verdict(found: DemoComparison) -> str:
    """Return a line such as "Together 87 %, alone 54 to 71 %". Together is the mean of the devices."""
    together = [device.together for device in found.devices if device.together is not None]
    alone = [device.alone for device in found.devices if device.alone is not None]
    if not together:
        return f"The {found.metric} cannot be measured on this test set"
    if not alone:
        figure = format_metric(found.metric, float(np.mean(together)))
        return f"Together {figure} ({found.metric}), not yet compared with alone"
    form, unit = ("{:.0%}", " %") if found.metric == ACCURACY else ("{:.2f}", "")
    mean, low, high = (form.format(value).rstrip("%") for value in (np.mean(together), min(alone), max(alone)))
    line = f"Together {mean}{unit}, alone {low if low == high else f'{low} to {high}'}{unit}"
    return line if found.metric == ACCURACY else f"{line} ({found.metric})"


def caveat(found: DemoComparison) -> str:
    """Return lines that tell how much the comparison proves, or ""."""
    pairs = [(one.alone, one.together) for one in found.devices if one.alone is not None and one.together is not None]
    if not pairs:
        return ""
    lines = []
    if any(one.alternative for one in found.devices):
        lines.append(
            "Alone is the better of scikit-learn's gradient boosting and linear model, on that device's samples."
        )
    if margin := uncertainty(found.metric, float(np.mean([together for _, together in pairs])), found.test_samples):
        lines.append(f"Each figure is uncertain by {margin}, because the test set has {found.test_samples:,} samples.")
    if (gaining := sum(together > alone for alone, together in pairs)) < len(pairs):
        cause = "" if found.attack else " A site with enough varied data may learn as well alone."
        lines.append(f"Devices that gained: {gaining} of {len(pairs)}.{cause}")
    if better := [
        one.name
        for one in found.devices
        if one.alone is not None and one.together is not None and one.alone > one.together
    ]:
        lines.append(f"Better alone: {shorten(', '.join(better), 200)}.")
    return "".join(f"{line}\n" for line in lines)


def real_commands(found: DemoComparison, options: DataOptions, first_classes: set[str]) -> str:
    """Return the quick start's commands for this data. They name the classes that `first_classes` lacks."""
    task = found.swarm.task
    first, *others = (Path(device.data) for device in found.devices + found.attackers)
    founder, *members = _folder_names([first, *others])
    words = ["murmuration", "swarm", "new", founder, "--data", str(first)]
    if options.test is not None and options.test.is_file():  # members get a copy, so never rows of the sites
        words += ["--test", str(options.test)]
    words += ["--start-members", str(1 + len(others)), "--run", "-y"]
    words += [*(["--task", task.name] if task.name != "table" else []), *_swarm_options(options)]
    new, classes = shlex.join(words), task.params.get("classes", ())
    if {category_key(name) for name in classes} - first_classes and "classes" not in parameters(options.params):
        listed = json.dumps(list(classes), separators=(",", ":"))
        if len(listed) <= LONGEST_LIST:
            new += f" --param {shlex.quote(f'classes={listed}')}"
        else:
            file = options.out / "data" / "classes.json"
            file.write_text(listed)
            new += f' --param classes="$(cat {shlex.quote(str(file))})"'
    joins = zip(members, others, strict=True)
    lines = [
        "To do the same at real sites, start the first one, which prints a TICKET:",
        f"  {new}",
        "Each other site joins:",
        *(f"  murmuration join TICKET {name} --data {quoted(data)} -y" for name, data in joins),
        "Then, in another terminal:",
        f"  murmuration status {founder}",
        f"  murmuration evaluate {founder} {quoted(options.test or Path(found.test))}",
    ]
    return "\n".join(lines)


def _folder_names(parts: Sequence[Path]) -> list[str]:
    """Return a folder for each part of the data: "zurich" for "4-zurich.csv", unless two would be equal."""
    names = [re.sub(r"^\d+-", "", part.stem) for part in parts]
    return names if len(set(map(str.lower, names))) == len(names) else [part.stem for part in parts]
