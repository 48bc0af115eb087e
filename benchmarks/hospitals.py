"""Whether each recipe, as `swarm new` fits it, helps the four hospitals of `examples/heart`.

    python -m benchmarks.hospitals [--seed 1] [--swap SITE] [RECIPE ...]

Cleveland creates the swarm, and the simulator plays its settings. A recipe passes if the mean accuracy of the sites on
test.csv is above that of the sites alone. If `swarm new` rejects a recipe, the option that it names must pass instead.
The exit code is 1 if a recipe fails. With `--swap`, one site has its two classes swapped when the sites train together.
"""

import argparse
import contextlib
import csv
import io
import json
import re
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np

from aggregation.recipes import RECIPES
from benchmarks.wrong_labels import with_wrong_labels
from netsim.experiments.running import results_in
from netsim.scenario.reading import scenario_from_swarm
from netsim.virtual.run import run_scenario
from peer.cli.main import exit_code_of
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.train.team.task_files import with_absolute_paths

HEART = Path(__file__).parents[1] / "examples" / "heart"
SITES = ("budapest", "cleveland", "long-beach", "zurich")
FOUNDER = HEART / "cleveland.csv"
ONE_STEP_ROUNDS, MAX_ROUNDS, MIN_ROUNDS, MAX_STEPS = 120, 30, 4, 800


def created(options: Sequence[str], folder: Path) -> SwarmFile:
    """Return the swarm that `swarm new` writes into `folder`. Raises `ConfigError` with its message."""
    command = ["swarm", "new", str(folder), "--data", str(FOUNDER), "--no-train", "-y", *options]
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()) as errors:
        code = exit_code_of(command)
    if code:
        raise ConfigError(errors.getvalue().rpartition("murmuration: ")[2].strip())
    swarm: SwarmFile = read_swarm_file(folder / "swarm.toml")
    return msgspec.structs.replace(swarm, task=with_absolute_paths(swarm.task, folder))


def remedy_in(message: str) -> list[str]:
    """Return the last option in an error message. Its FILE is the founder's table."""
    option, value = re.findall(r"(--[a-z]+) ([\w=-]+)", message)[-1]
    return [option, value.replace("FILE", str(FOUNDER))]


def rounds_of(swarm: SwarmFile) -> int:
    """Return the length of a run: fewer rounds if each has many local steps."""
    steps = swarm.method.local_steps
    return ONE_STEP_ROUNDS if steps == 1 else max(MIN_ROUNDS, min(MAX_ROUNDS, MAX_STEPS // max(steps, 1)))


def accuracies(swarm: SwarmFile, files: Path, count: int, seed: int, folder: Path) -> list[float]:
    """Simulate `count` sites with the `files`, and return the final accuracy of each that has a model."""
    total = rounds_of(swarm)
    tables = {
        "peers": {"count": count},
        "data": {"path": str(files), "test": str(HEART / "test.csv"), "how": "groups" if count > 1 else "iid"},
        "topology": {"upkeep": "static"},
        "rounds": {"total": total, "patience": 0},
        "stop": {"version": False},  # some recipes have no common model
        "measure": {"every_rounds": total, "merged": False},
    }
    scenario = scenario_from_swarm(swarm, HEART, tables)
    with contextlib.redirect_stderr(io.StringIO()):  # notes about the tables
        run_scenario(scenario, seed, folder)
    final = results_in([folder])[0].peers()["accuracy"].to_pylist()[-count:]
    return [value for value in final if value is not None and np.isfinite(value)]


def alone(seed: int, folder: Path) -> float:
    """Return the mean accuracy of the sites if each trains alone, with the default method."""
    swarm = created([], folder / "device")
    return float(np.mean([accuracies(swarm, HEART / f"{site}.csv", 1, seed, folder / site) for site in SITES]))


def swap_classes(table: Path) -> None:
    """Swap the two classes in the last column of the file."""
    header, *rows = csv.reader(table.read_text().splitlines())
    with table.open("w", newline="") as file:
        csv.writer(file).writerows([header, *with_wrong_labels(rows, [rows])])


def together(recipe: str, seed: int, folder: Path, tables: Path = HEART) -> tuple[list[float], list[str]]:
    """Return the accuracies of the sites, and the remedy that was followed if the recipe was rejected."""
    options, remedy = ["--method", recipe], []
    try:
        swarm = created(options, folder / "device")
    except ConfigError as error:
        remedy = remedy_in(str(error))
        swarm = created([*options, *remedy], folder / "device")
    return accuracies(swarm, tables / "[bclz]*.csv", len(SITES), seed, folder / "run"), remedy


def main() -> None:
    """Parse the command line, measure, print a line for each recipe."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.hospitals", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--swap", choices=SITES, help="the site with wrong labels")
    parser.add_argument("recipes", nargs="*", default=sorted(RECIPES), help="default: all")
    options = parser.parse_args()
    means = {}
    with tempfile.TemporaryDirectory() as folder:
        tables = shutil.copytree(HEART, Path(folder, "tables"))
        if options.swap:
            swap_classes(tables / f"{options.swap}.csv")
        baseline = alone(options.seed, Path(folder, "alone"))
        print(f"{'alone':<20} mean {baseline:.1%}", flush=True)
        for recipe in options.recipes:
            found, remedy = together(recipe, options.seed, Path(folder, recipe), tables)
            means[recipe] = float(np.mean(found))
            rejected = f"  rejected; with {' '.join(remedy)}" if remedy else ""
            print(f"{recipe:<20} mean {means[recipe]:.1%}, worst {min(found):.1%}{rejected}", flush=True)
    failed = [recipe for recipe, mean in means.items() if not mean > baseline]
    print(json.dumps({"benchmark": "hospitals", "alone": baseline, "together": means, "failed": failed}))
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
