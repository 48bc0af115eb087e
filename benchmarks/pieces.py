"""What `method.pieces` saves in time, and what it costs in quality. The swarms are simulated.

    python -m benchmarks.pieces --fashion FOLDER --text FILE [--cases text unlike] [--seeds 1 2 3]

Four sites train small networks, whose files take as long as those of 25 million parameters. They have the settings of
`swarm new`, and mix each weight `ROUNDS` times, after `STEPS` local steps each.

The figure is the final loss on the text, or the final accuracy on the unlike sites. `s` is the virtual time until the
figure that the swarm without pieces has after half of its rounds, and `training` the share of time in local steps.
"""

import argparse
import json
import math
import tempfile
from pathlib import Path
from types import ModuleType

import numpy as np
import torch

from aggregation.param_space import ParamSpace
from aggregation.stages.pieces import cut
from benchmarks import changes
from benchmarks.gossip import Settings
from benchmarks.pace import SEEDS, TimedWorld
from benchmarks.tasks import deep_task, next_letter

SITES, ROUNDS, STEPS = 4, 12, 400
PLACES = 200_000  # of each site's text, so that no model overfits


def played(folder: Path, task: ModuleType, samples: int, seed: int, *, has_pieces: bool) -> TimedWorld:
    """Play one swarm."""
    space = ParamSpace.from_module(task.model())
    count = len(cut(space)) if has_pieces else 1
    assert count > 1 or not has_pieces, "this network is sent whole"
    settings = changes.settings_of("new", samples, space.width) | {"task": {"name": "file", "file": task.__file__}}
    settings["method"] |= {"local_steps": STEPS, "pieces": has_pieces}
    settings["method"].pop("step_count", None)
    settings["rounds.total"] = (ROUNDS + 1) * count - 1  # the last ones of a swarm with pieces have no steps
    with changes.files_larger_by(changes.LARGE / space.width):
        return TimedWorld(folder, settings, seed).played()


def compare(folder: Path, task: ModuleType, samples: int, seed: int) -> Settings:
    """Return the figures without and with pieces."""
    figures: Settings = {}
    target = None
    for name in ("whole", "pieces"):
        world = played(folder, task, samples, seed, has_pieces=name == "pieces")
        rows = [row for row in world.rows if row.accuracy_merged is not None]
        times_s, scores = [row.at_s for row in rows], [row.accuracy_merged or 0.0 for row in rows]
        target = target or next(row.accuracy_merged for row in rows if row.round_median >= ROUNDS // 2)
        assert target is not None
        reached_s = float(np.interp(target, np.maximum.accumulate(scores), times_s, right=math.inf))
        figures[name] = {
            "figure": round(-math.log(scores[-1]) if task is next_letter else scores[-1], 4),
            "s": round(reached_s) if math.isfinite(reached_s) else None,
            "training": round(sum(duration_s for _, duration_s in world.trainings) / SITES / times_s[-1], 3),
        }
    return figures


def main() -> None:
    """Print one JSON line for each case and seed, and one with the means of each case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--text", type=Path, required=True, help="a text in ASCII of about a megabyte")
    parser.add_argument("--cases", nargs="+", choices=("text", "unlike"), default=("text", "unlike"))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    given = parser.parse_args()
    torch.set_num_threads(1)
    for case in given.cases:
        found = []
        for seed in given.seeds:
            with tempfile.TemporaryDirectory(prefix="pieces-") as parent:
                folder = Path(parent, "sites")
                if case == "text":
                    changes.write_texts(given.text, folder, SITES, seed, PLACES)
                    found.append(compare(folder, next_letter, PLACES, seed))
                else:
                    changes.write_images(given.fashion, folder, SITES, seed)
                    found.append(compare(folder, deep_task, changes.IMAGES, seed))
            print(json.dumps({"case": case, "seed": seed, **found[-1]}), flush=True)
        print(json.dumps({"case": case, **changes.means(found)}), flush=True)


if __name__ == "__main__":
    main()
