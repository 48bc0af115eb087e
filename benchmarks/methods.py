"""The named methods beside the default, with the settings that `swarm new` writes.

    python -m benchmarks.methods --fashion FOLDER --housing FILE [--cases 8 24 table cnn] [--methods modest ...]

FOLDER has the four files of Fashion-MNIST (Debian: dataset-fashion-mnist). FILE is California housing as a CSV file.

    8, 24     a perceptron at that many sites, with 300 images on average, as `benchmarks.gossip` deals them
    cnn       a small CNN at four such sites
    table     three classes of house prices at eight sites, with 500 rows on average and unequal classes
    attacks   the sites of `8` under MoNNA with f = 1, with and without the gate; one random site attacks

Each run ends with its first version, or after `GRADIENTS_PER_ROW` gradients for each row of the swarm. Its figure is
the accuracy of that version on rows that no site has. The settings were tuned on the seeds 1 and 2.
"""

import argparse
import json
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from torch import Tensor

import murmuration
from aggregation import Component, attacks
from aggregation.neighbourhood import Ctx
from aggregation.store import Store
from benchmarks.gossip import ALPHA, Settings, read_images, unequal_sites, write_sites
from benchmarks.launcher import LISTEN
from benchmarks.real_data import new_swarm
from benchmarks.tasks import gossip_task
from netsim.experiments.campaign import load_scenario
from netsim.scenario.reading import with_settings
from netsim.virtual.run import run_scenario

METHODS = ("hops", "dfedsam-mgs", "modest", "vc-average", "monna", "dadao")
SEEDS = {"8": (11, 12, 13), "24": (11,), "table": (11,), "cnn": (11,), "attacks": (11, 12, 13)}
MEMBERS = {"8": 8, "24": 24, "table": 8, "cnn": 4, "attacks": 8}
ATTACKS = ("", "sign-flip", "alie", "reversed-progress")  # the last two only with the first seed
GRADIENTS_PER_ROW = 1000
IMAGES, TEST_IMAGES = 300, 4000
ROWS, TEST_ROWS = 500, 3000
TABLE_FOUNDER = 2  # this site has all classes

SCENARIO = """
swarm = "swarm.toml"
data.path = "../site-*"
world.step_s = { name = "constant", value = 0.01 }
measure.every_rounds = 50
"""


class Sites(NamedTuple):
    """The files of a case. `options` are those of `swarm new`."""

    founder: Path
    options: tuple[str, ...]
    rows: int


class ReversedProgress(attacks.Attack, Component):
    """Send the last honest mean, moved three times as far as the honest members have moved, the opposite way."""

    def craft(self, view: attacks.AttackView, ctx: Ctx, st: Store) -> Tensor:  # noqa: ARG002  the interface
        mean_W, _ = view.moments()
        last_W = st.get("last", mean_W[None])[0]
        st["last"] = mean_W[None]
        return view.to_all(last_W - 3 * (mean_W - last_W))


def image_sites(fashion: Path, folder: Path, case: str, seed: int) -> Sites:
    """Write the sites into the new `folder`. The founder has the median size."""
    _, labels = read_images(fashion, "train")
    sites = unequal_sites(labels, MEMBERS[case], seed, IMAGES)
    write_sites(fashion, folder, sites, TEST_IMAGES)
    founder = np.argsort([len(rows) for rows in sites])[len(sites) // 2]
    task = Path(gossip_task.__file__).read_text().replace("bool = False", f"bool = {case == 'cnn'}")
    (folder / "task.py").write_text(task)
    options = ("--task", f"{folder}/task.py", "--test", f"{folder}/test.npz")
    return Sites(folder / f"site-{founder:03}.npz", options, IMAGES * len(sites))


def table_sites(housing: Path, folder: Path, seed: int) -> Sites:
    """Write the sites into the new `folder`. Their sizes span a factor of 10."""
    rng = np.random.default_rng(seed)
    table = pd.read_csv(housing).sample(frac=1, random_state=seed)
    table["price"] = pd.qcut(table.pop("median_house_value"), 3, labels=["low", "middle", "high"])
    folder.mkdir()
    table[:TEST_ROWS].to_csv(folder / "test.csv", index=False)
    sizes = np.geomspace(10, 1, MEMBERS["table"])
    wanted = rng.dirichlet([ALPHA] * 3, len(sizes))
    wanted[TABLE_FOUNDER] = 1 / 3
    for _ in range(50):
        wanted /= wanted.sum(axis=0)
        wanted *= (ROWS * sizes / sizes.mean() / wanted.sum(axis=1))[:, None]
    left = table[TEST_ROWS:]
    for number, counts in enumerate(wanted.round().astype(int)):
        site = left[left.groupby("price", observed=True).cumcount() < counts[left.price.cat.codes]]
        site.to_csv(folder / f"site-{number:03}.csv", index=False)
        left = left.drop(site.index)
    return Sites(folder / f"site-{TABLE_FOUNDER:03}.csv", ("--test", f"{folder}/test.csv"), ROWS * len(sizes))


def linear_accuracy(folder: Path) -> float:
    """Return the accuracy of scikit-learn's logistic regression on the rows of all sites, in percent."""
    table = pd.concat(map(pd.read_csv, [folder / "test.csv", *sorted(folder.glob("site-*"))]))
    prices = table.pop("price")
    inputs = pd.get_dummies(table)
    model = make_pipeline(SimpleImputer(), StandardScaler(), LogisticRegression(max_iter=1000))
    model.fit(inputs[TEST_ROWS:], prices[TEST_ROWS:])
    return round(100 * float(model.score(inputs[:TEST_ROWS], prices[:TEST_ROWS])), 1)


def founded(sites: Sites, name: str, *options: str) -> Path:
    """Run `swarm new`, and return the file of the swarm's scenario."""
    folder = sites.founder.parent / name
    new_swarm(folder, sites.founder, [*sites.options, *LISTEN, *options])
    (folder / "sites.toml").write_text(f"{SCENARIO}stop.gradients = {GRADIENTS_PER_ROW * sites.rows}\n")
    return folder / "sites.toml"


def first_version(file: Path, seed: int, changes: Settings) -> Settings:
    """Simulate the scenario, and return the figures of its end. Megabytes are those that one member has sent."""
    with tempfile.TemporaryDirectory() as out:
        record = run_scenario(with_settings(load_scenario(str(file)), changes), seed, Path(out, "run"))
        last = murmuration.results(Path(out, "run")).totals().sort_values("at_s", kind="stable").iloc[-1]
    return {
        "accuracy": round(100 * last.accuracy_mean, 1),
        "rounds": int(last.round_median),
        "mb": round(last.bytes_sent / len(record.peers) / 1e6, 1),
        "end": record.outcome.reason,
    }


def compare_methods(sites: Sites, seed: int, methods: Sequence[str]) -> Iterator[Settings]:
    """Yield the figures of each method."""
    for method in methods:
        yield {"method": method, **first_version(founded(sites, method, "--method", method), seed, {})}
    if sites.founder.suffix == ".csv":
        yield {"method": "scikit-learn, linear", "accuracy": linear_accuracy(sites.founder.parent)}


def compare_attacks(sites: Sites, seed: int) -> Iterator[Settings]:
    """Yield the figures of the paper's rule and of the gate under each attack."""
    file = founded(sites, "monna", "--method", "monna", "--attackers", "1")
    for attack in ATTACKS if seed == SEEDS["attacks"][0] else ATTACKS[:2]:
        attacker = {"attack.attack": attack, "attack.who": {"name": "random", "share": 1 / MEMBERS["attacks"]}}
        for gate in (False, True):
            changes = {"method.mixer.gate": gate, **(attacker if attack else {})}
            yield {"attack": attack, "gate": gate, **first_version(file, seed, changes)}


def main() -> None:
    """Print one JSON line for each run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--housing", type=Path, required=True, help="California housing as a CSV file")
    parser.add_argument("--cases", nargs="+", choices=SEEDS, default=list(SEEDS))
    parser.add_argument("--methods", nargs="+", help="default: all named ones, and a2cid2 too for the table")
    given = parser.parse_args()
    attacks.registry.register("reversed-progress")(ReversedProgress)
    for case in given.cases:
        methods = given.methods or ((*METHODS, "a2cid2") if case == "table" else METHODS)
        for seed in SEEDS[case]:
            with tempfile.TemporaryDirectory(prefix="methods-") as name:
                if case == "table":
                    sites = table_sites(given.housing, Path(name, "sites"), seed)
                else:
                    sites = image_sites(given.fashion, Path(name, "sites"), case, seed)
                runs = compare_attacks(sites, seed) if case == "attacks" else compare_methods(sites, seed, methods)
                for figures in runs:
                    print(json.dumps({"case": case, "seed": seed, **figures}), flush=True)


if __name__ == "__main__":
    main()
