"""What `method.max_change` gains against a broken member, and what it costs honest swarms.

    python -m benchmarks.broken_members [--out runs/broken-members] [--seeds 31 32 33] [CASE ...]

Each case runs the default method with the settings of `swarm new`, without the bound and with it. The table has the
mean accuracy of the honest peers. Its last column is the least share of its weight that an honest peer has kept under
the bound, divided by that share without the bound. Finished runs are not repeated.
"""

import argparse
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

from rich.console import Console

from aggregation.stages.bound import OUTLIER_RATIO
from benchmarks.comparison import FAULTS, write_scenario
from netsim.experiments.campaign import load_scenario, run_specs
from netsim.experiments.running import run_with_progress
from netsim.results.run_folder import Run, read_run

CNN = """
def model() -> nn.Module:
    convolutions = nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 8, 3), nn.ReLU()
    return nn.Sequential(nn.Unflatten(1, (1, 8, 8)), *convolutions, nn.Flatten(), nn.Linear(128, 10))
"""
COMMON = """
name = "broken-members"
fitted = true
paired = true
recipe = "hops"
links.latency_s = { name = "lognormal", median = 0.02, sigma = 0.5 }
world = { step_s = { name = "constant", value = 0.05 }, step_samples = 32 }
stop.time_s = 60.0
measure.every_s = 30.0
"""
DIGITS = """
task = {{ name = "file", file = "{task}" }}
data = {{ path = "digits.npz", holdout = 0.2, how = "dirichlet", alpha = 0.3 }}
peers.count = 16
"""
TABLE = """
task = {{ name = "table", target = "disease" }}
data = {{ path = "{folder}/[bclz]*.csv", test = "{folder}/test.csv", how = "groups" }}
peers.count = 4
"""
HEART = Path(__file__).parents[1] / "examples" / "heart"


def sites(*rows: int) -> dict[str, Any]:
    """Return the settings for sites of these sizes."""
    return {"peers.count": len(rows), "peers.sites": [{"name": f"s{i}", "rows": n} for i, n in enumerate(rows)]}


def event(name: str, at_s: float = 15.0, **parameters: Any) -> dict[str, Any]:
    """Return the settings for one event."""
    return {"timeline": [{"at_s": at_s, "event": {"name": name, **parameters}}]}


def broken(count: int, **attack: Any) -> dict[str, Any]:
    """Return the settings for so many broken peers."""
    return {"attack": {"attack": attack, "who": {"name": "random", "count": count}}}


FOUR = {"peers.count": 4}
RARE = {"peers.classes": [{"name": "rare", "who": {"name": "random", "count": 1}, "labels": [9]}]}
LONG = {"stop.time_s": 180.0}  # so that the small or early sites have learned their rows by heart
LAST = {"name": "listed", "peers": ["s3"]}
NEW_CLASS = sites(0, 0, 0, 0) | {"data.how": "iid", "peers.classes": [{"name": "new", "who": LAST, "labels": [9]}]}
CASES: Mapping[str, Mapping[str, Any]] = {
    "16 honest": {},
    "table": {"stop.time_s": 20.0},
    "CNN": FOUR | {"stop.time_s": 30.0},
    "sizes 1:30": sites(900, 300, 100, 30, 30) | {"data.how": "iid"},
    "one large site": sites(900, 30, 30, 30) | LONG | {"data.how": "iid"},
    "two sites": sites(900, 30) | LONG | {"data.how": "iid"},
    "new class": NEW_CLASS | LONG | event("join", 120.0, who=LAST),
    "rare class of 4": FOUR | RARE,
    "rare class of 16": RARE,
    "newcomer": FOUR | event("join", who={"name": "random", "count": 1}),
    "churn": FAULTS["churn"],
    "slow devices": FAULTS["slow devices"],
    "partition": event("partition", shares=[0.5, 0.5], for_s=20.0),
    "1 of 4 flips its signs": FOUR | broken(1, name="sign-flip", factor=1.0, of="own"),
    "3 of 16 attack": FAULTS["attackers"],
}


def write_scenarios(folder: Path) -> dict[str, str]:
    """Write the files of all cases, and return the scenario of each."""
    write_scenario(folder)
    (folder / "cnn.py").write_text((folder / "comparison_task.py").read_text(encoding="utf-8") + CNN, encoding="utf-8")
    texts = {
        "digits": DIGITS.format(task="comparison_task.py"),
        "CNN": DIGITS.format(task="cnn.py"),
        "table": TABLE.format(folder=HEART),
    }
    for name, text in texts.items():
        (folder / f"{name}.toml").write_text(COMMON + text, encoding="utf-8")
    return {case: str(folder / f"{case if case in texts else 'digits'}.toml") for case in CASES}


def least_weight(without: Run, bounded: Run) -> float:
    """Return the least share of its weight that the bound has left to an honest peer."""
    pairs = zip(without.record.peers, bounded.record.peers, strict=True)
    weights = [(one.weights, other.weights) for one, other in pairs if not one.is_byzantine]
    return min((after.got or 0.0) / before.got for before, after in weights if before and after and before.got)


def line(case: str, without: list[Run], bounded: list[Run]) -> str:
    """Return a row of the table."""
    accuracies = [100 * fmean(run.totals[-1].accuracy_mean or 0.0 for run in runs) for runs in (without, bounded)]
    least = min(map(least_weight, without, bounded, strict=False))
    return f"| {case} | {accuracies[0]:.1f} | {accuracies[1]:.1f} | {least:.2f} |"


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("cases", nargs="*", default=list(CASES), metavar="CASE")
    parser.add_argument("--out", type=Path, default=Path("runs/broken-members"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[31, 32, 33])
    parser.add_argument("--workers", type=int, default=0, help="processes; default: one for each core")
    options = parser.parse_args()
    sources = write_scenarios(options.out)
    print("| case | without the bound | with it | least weight |\n|---|--:|--:|--:|")
    for case in options.cases:
        scenario = load_scenario(sources[case], options.seeds)
        results = []
        for bound in (0.0, OUTLIER_RATIO):
            grid = {key: [value] for key, value in {**CASES[case], "method.max_change": bound}.items()}
            tasks = run_specs(scenario, grid, sources[case])
            console = Console(quiet=True)
            run_with_progress(tasks, options.out, workers=options.workers, threads=1, dask="", console=console)
            results.append([read_run(options.out / task.folder) for task in tasks])
        print(line(case, *results), flush=True)


if __name__ == "__main__":
    main()
