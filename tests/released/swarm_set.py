"""Records the commands `swarm set` that a release accepts in its new swarms. Run it for each release:

    python -m tests.released.swarm_set

It adds them to `swarm-set.json`, by kind of swarm and by setting.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import trio

from aggregation import mixers, step_counts, steps, weights
from peer.admission.settings import LiveSettings, RoundPace
from peer.config.reading import read_swarm_file
from peer.errors import ConfigError
from topology import families

RECORDED = Path(__file__).with_name("swarm-set.json")
VALUES = (0, 0.5, 1, 6, 60, True, False, "equal", "off", "cosine")
COMPONENTS = {
    "topology": families.registry,
    "method.step": steps.registry,
    "method.step_count": step_counts.registry,
    "method.mixer": mixers.registry,
    "method.weights": weights.registry,
}
TASK = """
import torch

def model():
    return torch.nn.Linear(2, 2)

def data(path):
    return [(torch.tensor([i / 99, i % 2]), i % 2) for i in range(99)]
"""


class Documents:
    """Accepts each revision, and keeps none."""

    def revisions(self):
        return []

    def timestamp(self):
        return 1

    def check_limit(self, limit):
        pass

    async def say(self, changes):
        pass


async def swarm_set(swarm, path, value):
    """Return the revision that the founder's daemon publishes. Raises `ConfigError`."""
    settings = LiveSettings(swarm, swarm.membership.founder, Documents(), is_founder=lambda: True)
    return await settings.set({path: value}, RoundPace(0, 1.0, counts_rounds=False))


def kinds_of_swarms(folder):
    """Write a table and a task into `folder`, and return the options of `swarm new` for each kind."""
    table, task = folder / "ill.csv", folder / "task.py"
    table.write_text("age,ill\n" + "".join(f"{20 + i % 47},{'yes' if i % 3 else 'no'}\n" for i in range(200)))
    task.write_text(TASK)
    return {"digits": {}, "table": {"data": table}, "file": {"data": table, "task": str(task)}}


def commands(swarm):
    tables = msgspec.to_builtins(swarm, enc_hook=str)
    paths = [f"{table}.{name}" for table in ("rounds", "method", "limits", "membership") for name in tables[table]]
    for path, registry in COMPONENTS.items():
        for name in registry.names():
            yield path, {"name": name}
            yield f"{path}.name", name
            paths += [f"{path}.{field}" for field in registry.piece(name).Config.__struct_fields__]
    yield from ((path, value) for path in dict.fromkeys(paths) for value in VALUES)


async def add_accepted(swarm, accepted):
    for path, value in commands(swarm):
        try:
            await swarm_set(swarm, path, value)
        except ConfigError:
            continue
        if value not in accepted.setdefault(path, []):
            accepted[path].append(value)


def main():
    recorded = json.loads(RECORDED.read_text())
    with tempfile.TemporaryDirectory() as folder:
        for kind, options in kinds_of_swarms(Path(folder)).items():
            words = ["swarm", "new", f"{folder}/{kind}", "-y", *(f"--{name}={one}" for name, one in options.items())]
            subprocess.run([sys.executable, "-c", "from peer.cli.main import main; main()", *words], check=True)
            trio.run(add_accepted, read_swarm_file(Path(folder, kind, "swarm.toml")), recorded.setdefault(kind, {}))
    RECORDED.write_text(json.dumps(recorded, sort_keys=True).replace("], ", "],\n ") + "\n")


if __name__ == "__main__":
    main()
