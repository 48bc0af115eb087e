"""The time to 77 % of ten real daemons on unequal lines, with the settings of `swarm new` and with those of 0.5.0.

    python -m benchmarks.pace_daemons --fashion FOLDER [--seed 1]

Each daemon has a network namespace, so this needs root. The sites are those of `benchmarks.gossip`, the model has 1 MB,
and a local step takes at least 50 ms. The lines are ten quantiles of the long tail of `benchmarks.pace`.
In round 4, the host of the slowest member is killed. The run with the settings of 0.5.0 loses the same member.
"""

import argparse
import json
import math
import tempfile
from pathlib import Path
from statistics import NormalDist

import murmuration
from benchmarks import gossip
from benchmarks.gossip import Settings
from benchmarks.pace import HIDDEN, STEP_S, TARGET, constant, of_0_5_0
from netsim.emulation.run import Emulation
from peer.core.messages import PeerId

COUNT, KILL_ROUND, UNTIL_S = 10, 4, 1200.0
MEDIAN_BYTES_S = 1.25e6


def line_of(peer: int) -> Settings:
    """Return the class of one peer. The first has the slowest line."""
    rate = constant(MEDIAN_BYTES_S * math.exp(NormalDist().inv_cdf((peer + 0.5) / COUNT)))
    who = {"name": "listed", "peers": [f"peer-{peer:04}"]}
    return {"name": f"line-{peer}", "who": who, "up_bytes_s": rate, "down_bytes_s": rate}


class HostKiller:
    """Kills the same member in each run: the host of the slowest member in the first one."""

    def __init__(self) -> None:
        self.host: int | None = None

    def __call__(self, run: Emulation) -> None:
        status = run.devices[0].status
        if status is None or status.round_time is None or status.round < KILL_ROUND:
            return
        is_leaf = len(status.neighbours) <= 2
        if self.host is None and is_leaf:
            self.host = run.population.index_of.get(PeerId(status.round_time.waited_for))
        if self.host is not None and run.devices[self.host].is_wanted:
            run.devices[self.host].stop()
            run.devices[self.host].kill()


def time_to_target(sites: Path, settings: Settings, seed: int, killer: HostKiller) -> Settings:
    """Return the figures of one run. A run that misses the target counts with its whole length."""
    scenario = gossip.run_of(sites, settings, seed).scenario
    with tempfile.TemporaryDirectory() as name:
        Emulation(scenario, seed, "namespaces", Path(name, "run"), replay="", watch=killer).play()
        rows = murmuration.results(Path(name, "run")).totals().sort_values("at_s")
    reached = rows[rows.accuracy_mean >= TARGET]
    last = rows.iloc[-1] if reached.empty else reached.iloc[0]
    return {key: round(float(last[key]), 3) for key in ("at_s", "round_median", "accuracy_mean", "num_alive")}


def main() -> None:
    """Print one JSON line for each run, and one with their ratio."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    rows = gossip.unequal_sites(gossip.read_images(given.fashion, "train")[1], COUNT, given.seed)
    with tempfile.TemporaryDirectory(prefix="pace-") as name:
        sites = gossip.write_sites(given.fashion, Path(name, "sites"), rows)
        ours = gossip.founded(Path(name, "founder"), sites / "test.npz", "--param", f"hidden={HIDDEN}")
        ours["task"]["params"] = {"hidden": HIDDEN}
        ours |= {"peers.classes": list(map(line_of, range(COUNT))), "world.step_s": constant(STEP_S)}
        ours |= {"topology.upkeep": "overlay", "rounds.total": 0, "stop.accuracy": TARGET, "stop.time_s": UNTIL_S}
        killer, found = HostKiller(), {}
        for title, settings in {"new": ours, "0.5.0": of_0_5_0(ours)}.items():
            found[title] = time_to_target(sites, settings, given.seed, killer)
            print(json.dumps({"settings": title, "killed": killer.host, **found[title]}), flush=True)
    print(json.dumps({"ratio": round(found["new"]["at_s"] / found["0.5.0"]["at_s"], 3), "aim": 0.5}))


if __name__ == "__main__":
    main()
