"""A training script with real daemons, beside the same network as a Python file in simulation.

python -m benchmarks.scripts --fashion FOLDER [--methods hops monna] [--steps 1000] [--seed 1]

Four sites have 8,000 images of Fashion-MNIST. Seven in ten images of a class are at its home site. Both forms get the
settings of `swarm new`, the same optimizer, and the same number of steps in batches of 32. Only the default method and
DiLoCo get `method.local_steps`, so that both forms have the same rounds.
"""

import argparse
import json
import re
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch

import murmuration
from benchmarks.gossip import read_images
from benchmarks.launcher import LISTEN, MURMURATION, Processes, output_of, processes
from benchmarks.tasks import scripts_task
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile

METHODS = ("hops", "dfedsam-mgs", "modest", "vc-average", "monna", "dadao", "diloco")
OWN_STEPS = {"hops": 20, "diloco": 50}
SITES, ROWS, AT_HOME = 4, 8000, 0.7
LOCAL = (*LISTEN, "-y")
PATIENCE_S = 900.0


def write_sites(fashion: Path, folder: Path, seed: int) -> None:
    """Write site-N.pt for each site, and test.pt."""
    rng = np.random.default_rng(seed)
    images, labels = _small_images(fashion, "train", ROWS)
    home = rng.permutation(10)[labels.numpy()] % SITES
    site_of = torch.tensor(np.where(rng.random(ROWS) < AT_HOME, home, rng.integers(SITES, size=ROWS)))
    for site in range(SITES):
        torch.save((images[site_of == site], labels[site_of == site]), folder / f"site-{site}.pt")
    torch.save(_small_images(fashion, "t10k", 10_000), folder / "test.pt")


def _small_images(fashion: Path, part: str, count: int) -> tuple[torch.Tensor, torch.Tensor]:
    pixels, labels = (torch.tensor(values[:count]) for values in read_images(fashion, part))
    return pixels.view(-1, 1, 14, 14), labels


def _options(method: str) -> list[str]:
    own_steps = ["--set", f"method.local_steps={OWN_STEPS[method]}"] if method in OWN_STEPS else []
    return ["--method", method, *own_steps, *LOCAL]


def as_file(folder: Path, method: str, steps: int, seed: int) -> tuple[SwarmFile, float]:
    """Return the settings of the Python file, and its accuracy after `steps`."""
    device = folder / f"file-{method}"
    task = ["--task", scripts_task.__file__, "--data", str(folder / "site-0.pt")]
    output_of("swarm", "new", device, *task, *_options(method))
    swarm = read_swarm_file(device / "swarm.toml")
    rounds = steps // swarm.method.local_steps
    scenario = folder / f"{method}.toml"
    scenario.write_text(
        f'swarm = "{device.name}/swarm.toml"\ndata = {{ path = "site-*.pt", test = "test.pt" }}\nstop.version = false\n'
        f"rounds.total = {rounds}\nmeasure.every_rounds = {rounds}\n"
    )
    runs = murmuration.simulate(scenario, seeds=[seed], out=folder / "runs", workers=1, progress=False)
    last = runs.totals().sort_values("at_s").iloc[-1]
    return swarm, float(np.nanmax([last.accuracy_mean, last.get("accuracy_merged", np.nan)]))


def as_script(folder: Path, method: str, steps: int, file: SwarmFile) -> list[float]:
    """Return the accuracy of the model that each site's script has saved."""
    step = json.dumps({"name": file.method.step.name, **file.method.step.params})
    saved = [folder / f"{method}-{site}.pt" for site in range(SITES)]
    scripts = [
        [sys.executable, scripts_task.__file__, str(folder / f"site-{site}.pt"), str(steps), step, str(saved[site])]
        for site in range(SITES)
    ]
    devices = folder / f"script-{method}"
    devices.mkdir()
    with processes(devices, PATIENCE_S) as run:
        logs = _start_sites(run, scripts, _options(method))
        run.until(lambda: all("version_agreed" in log.read_text() for log in logs) and all(map(Path.exists, saved)))
    images, labels = torch.load(folder / "test.pt")
    network = scripts_task.model()
    accuracies = []
    for path in saved:
        network.load_state_dict(torch.load(path))
        accuracies.append(float((network(images).argmax(dim=1) == labels).float().mean()))
    return accuracies


def _start_sites(run: Processes, scripts: Sequence[Sequence[str]], options: Sequence[str]) -> list[Path]:
    """Start a device for each script, and return their logs."""
    new = ["swarm", "new", "site-0", "--run", "--start-members", len(scripts), *options]
    logs = [run.start("site-0", *MURMURATION, *new, "--", *scripts[0])]
    ticket = run.until(lambda: re.search(r"murmuration join (\S{40,})", logs[0].read_text()))[1]
    for site, script in enumerate(scripts[1:], 1):
        logs.append(run.start(f"site-{site}", *MURMURATION, "join", ticket, f"site-{site}", *LOCAL, "--", *script))
    return logs


def main() -> None:
    """Print one JSON line for each method."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="scripts-") as name:
        folder = Path(name)
        write_sites(given.fashion, folder, given.seed)
        for method in given.methods:
            swarm, of_file = as_file(folder, method, given.steps, given.seed)
            of_script = [round(one, 4) for one in as_script(folder, method, given.steps, swarm)]
            print(json.dumps({"method": method, "file": round(of_file, 4), "script": of_script}), flush=True)


if __name__ == "__main__":
    main()
