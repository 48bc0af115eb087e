"""The default method with real daemons on loopback. The data are those of `benchmarks.gossip`.

python -m benchmarks.gossip_daemons --fashion FOLDER [--seeds 1 2 3] [--rounds 40] killed|skew

killed   20 daemons, of which four are killed in round 10, beside their simulation
skew     4 daemons with a CNN and three classes each; the first version, at most after `--rounds` rounds
"""

import argparse
import contextlib
import hashlib
import json
import tempfile
import time
from pathlib import Path

import numpy as np

import murmuration
from benchmarks.gossip import Settings, dealt, founded, read_images, run_of, simulated, unequal_sites, write_sites
from benchmarks.launcher import LISTEN
from benchmarks.tasks import gossip_task
from netsim.emulation.run import Emulation

KILL = {"at_round": 10, "event": {"name": "crash", "who": {"name": "random", "share": 0.2}}}
SITES, CLASSES_EACH, ROWS_OF_CLASS = 4, 3, 600
PATIENCE_S = 1800.0


def killed(fashion: Path, folder: Path, seed: int, rounds: int) -> Settings:
    """Return the mean and the worst accuracy of the survivors, real and simulated."""
    write_sites(fashion, folder, unequal_sites(read_images(fashion, "train")[1], 20, seed))
    settings = founded(folder / "founder", folder / "test.npz")
    settings |= {"timeline": [KILL], "rounds.total": rounds, "measure.every_rounds": 10}
    scenario = run_of(folder, settings, seed).scenario
    Emulation(scenario, seed, "processes", folder / "real", replay="", watch=lambda *_: None).play()
    real = murmuration.results(folder / "real").totals().sort_values("at_s")
    shown = ["accuracy_mean", "accuracy_min", "num_alive", "round_min"]
    runs = {"real": real, "simulated": simulated(folder, settings, seed)}
    return {name: totals[shown].iloc[-1].round(4).to_dict() for name, totals in runs.items()}


def skew(fashion: Path, folder: Path, seed: int, rounds: int) -> Settings:
    """Return the round of the first version, and its accuracy on the test set."""
    rng = np.random.default_rng(seed)
    has_class = np.zeros((SITES, 10))
    has_class[np.arange(SITES).repeat(CLASSES_EACH), np.resize(rng.permutation(10), SITES * CLASSES_EACH)] = 1
    wanted = ROWS_OF_CLASS * has_class / has_class.sum(axis=0)
    write_sites(fashion, folder, dealt(read_images(fashion, "train")[1], wanted, rng))
    first, *others = sorted(folder.glob("site-*.npz"))
    task, listen = Path(gossip_task.__file__), [LISTEN[1]]
    options: Settings = {"task": str(task), "convolves": True, "start_members": SITES, "listen": listen}
    founder = murmuration.Device.create(first.with_suffix(""), first, **options)
    with contextlib.ExitStack() as running:
        running.enter_context(founder.running())
        ticket, trust = founder.invite(len(others)), hashlib.sha256(task.read_bytes()).hexdigest()[:16]
        for file in others:
            device = murmuration.Device.join(ticket, file.with_suffix(""), file, trust=trust, listen=listen)
            running.enter_context(device.running())
        ends_at = time.monotonic() + PATIENCE_S
        while founder.versions().empty and founder.status().round < rounds and time.monotonic() < ends_at:
            time.sleep(2.0)
        if founder.versions().empty:
            founder.finish()
        version = founder.wait(members=SITES, timeout=PATIENCE_S)
    images, labels = gossip_task.data(f"{folder}/test.npz").tensors
    accuracy = float((founder.model()(images).argmax(dim=1) == labels).float().mean())
    return {"round": version.round, "stated": version.value, "accuracy": round(accuracy, 4)}


def main() -> None:
    """Print one JSON line for each seed."""
    runs = {"killed": killed, "skew": skew}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=runs)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--rounds", type=int, default=40)
    given = parser.parse_args()
    for seed in given.seeds:
        with tempfile.TemporaryDirectory(prefix="gossip-") as name:
            figures = runs[given.what](given.fashion, Path(name, "sites"), seed, given.rounds)
        print(json.dumps({"seed": seed, **figures}), flush=True)


if __name__ == "__main__":
    main()
