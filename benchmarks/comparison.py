"""The manual's comparison: the default and the five named methods, without a fault and under four kinds of faults.

    python -m benchmarks.comparison [--out runs/comparison] [--workers N]

It plays the bundled scenario `six-methods` with a team's Python file, so that `swarm new` fits each method by a trial.
It prints two tables, and draws `comparison.png`. Finished runs are not repeated.

Sixteen peers learn the digits (Dirichlet 0.3) with a perceptron, so `dadao` runs A²CiD². No setting was tuned on the
five seeds. The figures are those of training, and not of versions. Seconds and bytes are medians, measured every 2 s.

    hub loss       a physical network loses its three hubs after 5 s. Other paths remain, and forwarded bytes count
    churn          sessions last 40 s on average, and absences 20 s
    slow devices   four peers have a tenth of the speed
    attackers      three peers send the negated mean, four times as large
"""

import argparse
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from statistics import median_high
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from rich.console import Console
from sklearn.datasets import load_digits

from netsim.experiments.campaign import RunSpec, load_scenario, run_specs, scenario_text
from netsim.experiments.report.curves import column, common_grid, estimate, straight
from netsim.experiments.running import run_with_progress
from netsim.results.run_folder import Run, read_run
from netsim.scenario.scenario_file import ALONE, ONE_PLACE

TASK = """\
task = { name = "file", file = "comparison_task.py" }
data.path = "digits.npz"
data.holdout = 0.2
"""
TARGET = 0.9
SEEDS = range(201, 206)  # no setting was tuned on these
NAMES = {"DADAO": "A²CiD²"}  # the method that this variant runs with a network
FAULTS: Mapping[str, Mapping[str, Any]] = {
    "no fault": {},
    "hub loss": {  # four edges for each peer leave other paths, and the methods repair their graphs as daemons do
        "topology.family": {"name": "barabasi-albert", "m": 4},
        "topology.network": "physical",
        "timeline": [{"at_s": 5.0, "event": {"name": "hub-loss", "share": 3 / 16}}],
    },
    "churn": {
        "churn": {
            "name": "renewal",
            "session": {"name": "exponential", "mean": 40.0},
            "absence": {"name": "exponential", "mean": 20.0},
        }
    },
    "slow devices": {"peers.classes": [{"name": "slow", "share": 0.25, "speed": 0.1}]},
    "attackers": {"attack": {"attack": {"name": "sign-flip"}, "who": {"name": "random", "count": 3}}},
}

Case = tuple[str, str]
"""A method and a fault."""


def write_scenario(folder: Path) -> Path:
    """Write the scenario with its task and data."""
    folder.mkdir(parents=True, exist_ok=True)
    pixels, labels = load_digits(return_X_y=True)
    np.savez(folder / "digits.npz", x=(pixels / 16).astype(np.float32), y=labels)
    shutil.copy(Path(__file__).parent / "tasks" / "comparison_task.py", folder)
    path = folder / "comparison.toml"
    path.write_text(TASK + scenario_text("six-methods"), encoding="utf-8")
    return path


def planned(source: str) -> dict[Case, list[RunSpec]]:
    """Return the runs of each case."""
    scenario = load_scenario(source, SEEDS)
    return {
        (NAMES.get(method, method), fault): run_specs(
            scenario, {"variant": [method]} | {key: [one[key]] for key in one}, source
        )
        for method in scenario.variants
        for fault, one in FAULTS.items()
        if method != ONE_PLACE
    }


def accuracy(runs: list[Run]) -> str:
    """Return the mean accuracy of the honest online peers at the end, with its 95 % interval."""
    found = estimate([run.totals[-1].accuracy_mean for run in runs])
    return f"{100 * found.mean:.1f} ± {100 * found.half_width:.1f}"


def cost(runs: list[Run]) -> str:
    """Return the median time until `TARGET`, and the median traffic of all peers."""
    seconds, sent_bytes = _until_target(runs, "at_s"), _until_target(runs, "bytes_sent")
    return f"{seconds:.3g}, {sent_bytes / 1e6:.3g}" if np.isfinite(seconds) else "never"


def _until_target(runs: list[Run], field: str) -> float:
    reached = (column(run.totals, field)[column(run.totals, "accuracy_mean") >= TARGET] for run in runs)
    return float(median_high(min(values, default=np.inf) for values in reached))


def table(title: str, results: Mapping[Case, list[Run]], cell: Callable[[list[Run]], str]) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    yield f"| {title} | {' | '.join(FAULTS)} |"
    yield "|---|" + "--:|" * len(FAULTS)
    for method in dict.fromkeys(method for method, _ in results):
        cells = (cell(results[method, fault]) for fault in FAULTS)
        yield f"| {method} | {' | '.join(cells)} |"


def plot(results: Mapping[Case, list[Run]]) -> Figure:
    """Return the mean accuracy over time, with a panel for each fault."""
    figure = Figure(figsize=(10, 3), layout="constrained")
    panels = dict(zip(FAULTS, figure.subplots(1, len(FAULTS), sharey=True), strict=True))
    methods = list(dict.fromkeys(method for method, _ in results))
    for (method, fault), runs in results.items():
        at_s = common_grid([column(run.totals, "at_s") for run in runs])
        curves = [straight(column(run.totals, "at_s"), column(run.totals, "accuracy_mean"), at_s) for run in runs]
        style = "k:" if method == ALONE else f"C{methods.index(method)}"
        panels[fault].plot(at_s, 100 * np.mean(curves, axis=0), style, label=method)
    for fault, panel in panels.items():
        panel.set(title=fault, xlabel="seconds", ylim=(0, 100))
        panel.grid(alpha=0.3)
    first = figure.axes[0]
    first.set_ylabel("accuracy in %")
    figure.legend(handles=first.lines, loc="outside lower center", ncols=len(methods), frameon=False)
    return figure


def main(arguments: list[str] | None = None) -> None:
    """Run, print and draw."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--out", type=Path, default=Path("runs/comparison"))
    parser.add_argument("--workers", type=int, default=0, help="processes; default: one for each core")
    options = parser.parse_args(arguments)
    cases = planned(str(write_scenario(options.out)))
    tasks = {task.folder: task for some in cases.values() for task in some}
    console = Console(stderr=True)
    run_with_progress(list(tasks.values()), options.out, workers=options.workers, threads=1, dask="", console=console)
    results = {case: [read_run(options.out / task.folder) for task in some] for case, some in cases.items()}
    target = f"to {100 * TARGET:.0f} %"
    for title, cell in (("accuracy in %", accuracy), (f"seconds, MB {target}", cost)):
        print(*table(title, results, cell), "", sep="\n")
    plot(results).savefig(options.out / "comparison.png", dpi=150)
    print(f"Plot: {options.out / 'comparison.png'}")


if __name__ == "__main__":
    main()
