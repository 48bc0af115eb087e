"""Fine-tuning of real pretrained models at three unlike sites, with and without momentum and shared squares.

    python -m benchmarks.tuning --fashion FOLDER --texts FOLDER [--cases all lora ...] [--seeds 1] [--ways new ...]

Each site has its own third of the classes. The models come from Hugging Face. `--texts` has `test.csv` and further
files, with the columns `text` and `category`. All ways get `--rounds` rounds of `STEPS` steps, so equal gradients.
The ways in one process have the same first weights and batches.

    all, head         ResNet-18 on Fashion-MNIST in 32 × 32 pixels: all weights, or the last layer
    lora, sentence    MiniLM on the texts: adapters, or one layer on sentence embeddings
    language          DistilGPT2 on the texts: all weights. The figure is exp(−loss), and no accuracy

    new        trainers in one process, with the settings of `swarm new`
    whole      the same, always with whole models
    changes    the same, always with changes in four bits. The swarm must have the codec `half`
    plain      the same as `whole`, without momentum and squares
    one-place  one trainer has all data, and batches of three times the size
    daemons    three real daemons with the settings of `swarm new`. One is killed and started again. The figure is
               that of their version

All sites are honest. `largest_ratio` is the largest change of a model beside the usual one, and `outliers` counts the
models that `method.max_change` has taken for broken.

The published figures use ten classes of BANKING77 (Casanueva et al. 2020, CC BY 4.0) as the texts.
"""

import argparse
import gzip
import json
import tempfile
import time
from pathlib import Path

import numpy as np
import pandas as pd
from msgspec.structs import replace
from PIL import Image

from benchmarks.gossip import Settings
from benchmarks.launcher import joined, on_loopback, output_of, wait_for_rounds
from benchmarks.real_data import new_swarm
from netsim.local_swarm import LocalDaemon
from peer.config.changes import changed
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.sites import site_rule
from peer.config.template import peer_toml
from peer.core.messages import Manifest
from peer.core.rounds.influence import ModelChange
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.train.client.requests import Slot, SnapshotWritten
from peer.train.client.version_requests import WriteModel
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer

SITES, ROUNDS, STEPS, BATCH = 3, 12, 10, 16
IMAGES, TESTS = 150, 50  # of each class
RESNET, MINILM = "microsoft/resnet-18", "sentence-transformers/all-MiniLM-L6-v2"
CASES = {  # the task and its parameters
    "all": ("images", f"model={RESNET}", "size=32", "train=all"),
    "head": ("images", f"model={RESNET}", "size=32", "train=head"),
    "lora": ("text", f"model={MINILM}", "train=lora"),
    "sentence": ("text", f"model={MINILM}", "train=sentence"),
    "language": ("language", "model=distilbert/distilgpt2", "text=text", "block=16", "train=all"),
}
PLAIN: Settings = {"method.round_momentum": 0.0, "method.squares_every": 0, "method.changes": False}
WAYS: dict[str, Settings] = {
    "new": {},
    "whole": {"method.changes": False},
    "changes": {"method.changes": True},
    "plain": PLAIN,
    "one-place": PLAIN | {"method.batch_size": SITES * BATCH},
}


def write_images(fashion: Path, folder: Path, seed: int) -> None:
    """Write the folders `site-N`, `all` and `test`."""
    site_of = np.random.default_rng(seed).permutation(10) % SITES
    for part, count in (("train", IMAGES), ("t10k", TESTS)):
        pixels = np.frombuffer(gzip.decompress((fashion / f"{part}-images-idx3-ubyte.gz").read_bytes())[16:], np.uint8)
        labels = np.frombuffer(gzip.decompress((fashion / f"{part}-labels-idx1-ubyte.gz").read_bytes())[8:], np.uint8)
        for label in range(10):
            for name in (f"site-{site_of[label]}", "all") if part == "train" else ("test",):
                (target := folder / name / f"class-{label}").mkdir(parents=True)
                for row in np.flatnonzero(labels == label)[:count]:
                    Image.fromarray(pixels.reshape(-1, 28, 28)[row]).save(target / f"{row}.png")


def write_texts(texts: Path, folder: Path, seed: int) -> None:
    """Write the files `site-N.csv`, `all.csv` and `test.csv`."""
    rows = pd.concat(pd.read_csv(file) for file in sorted(texts.glob("*.csv")) if file.name != "test.csv")
    classes = np.random.default_rng(seed).permutation(sorted(set(rows.category)))
    for site in range(SITES):
        rows[rows.category.isin(classes[site::SITES])].to_csv(folder / f"site-{site}.csv", index=False)
    rows.to_csv(folder / "all.csv", index=False)
    pd.read_csv(texts / "test.csv").to_csv(folder / "test.csv", index=False)


def found(folder: Path, case: str, suffix: str, rounds: int) -> None:
    """Create the swarm in `folder`/founder."""
    task, *params = CASES[case]
    chosen = {"method.local_steps": STEPS, "method.batch_size": BATCH, "rounds.total": rounds}
    options = ["--task", task, "--admission", "open", "--start-members", str(SITES)]
    options += [word for param in params for word in ("--param", param)]
    options += [word for path, value in chosen.items() for word in ("--set", f"{path}={value}")]
    new_swarm(folder / "founder", folder / f"all{suffix}", [*options, "--listen", "/ip4/127.0.0.1/tcp/0"])


def in_one_process(folder: Path, way: str, suffix: str, seed: int) -> Settings:
    """Let a trainer for each site play all rounds without a network. Return the figures of their model."""
    founder = folder / "founder"
    swarm, peer = changed(read_swarm_file(founder / "swarm.toml"), WAYS[way]), read_peer_file(founder / "peer.toml")
    config = train_config(peer, swarm, Identity.load(founder / "identity.key"))
    config = replace(config, seed=seed, swarm=bytes(32))  # the id of a way's swarm would change its random numbers

    def trainer_for(name: str) -> Trainer:
        data = replace(config.data, path=folder / f"{name}{suffix}")
        train = replace(config.train, checkpoint_every_s=3600.0)
        return new_trainer(replace(config, node=name, data=data, train=train, folder=folder / way / name / "snapshots"))

    names = ["all"] if way == "one-place" else [f"site-{site}" for site in range(SITES)]
    trainers = [trainer_for(name) for name in names]
    rows = [trainer.learner.oracle.num_samples for trainer in trainers]
    rule = site_rule(swarm)
    assert rule is not None
    sites = [rule.weighting(count, rule.sizes(rows), is_complete=True) for count in rows]
    changes: list[ModelChange] = []
    for step in range(swarm.rounds.total):
        written = [trainer.train(step, site) for trainer, site in zip(trainers, sites, strict=True)]
        slots = [slot_of(one, place, rows[place], step) for place, one in enumerate(written)]
        for place, (trainer, site) in enumerate(zip(trainers, sites, strict=True)):
            mixed = trainer.mix(step, step + 1, len(slots) - 1, slots[:place] + slots[place + 1 :], site)
            changes += mixed.outliers.values()
    model = trainers[0].do(WriteModel(None))
    return {
        "accuracy": evaluated(founder, folder / f"test{suffix}", "--snapshot", str(model.path)),
        "largest_ratio": round(max((one.ratio for one in changes), default=0.0), 1),
        "outliers": sum(one.is_outlier for one in changes),
    }


def slot_of(written: SnapshotWritten, place: int, rows: int, round: int) -> Slot:
    """Return a snapshot as the other sites get it."""
    blank, author = bytes(32), bytes([place]) * 32
    manifest = Manifest(blank, blank, author, round, round, written.steps, rows, SITES - 1, written.size_bytes, blank)
    return Slot(written.path, manifest, 0)


def evaluated(device: Path, test: Path, *model: str) -> float:
    """Return the accuracy that `murmuration evaluate` prints."""
    answer = output_of("evaluate", device, test, *model, "--json")
    return round(float(json.loads(answer.splitlines()[0])["value"]), 4)


def with_daemons(folder: Path, suffix: str) -> float:
    """Return the accuracy of the version that three real daemons make, through one kill."""
    daemons = joined([folder / "founder", *(folder / f"member-{site}" for site in range(1, SITES))], folder)
    for site, daemon in enumerate(daemons):
        peer = read_peer_file(daemon.folder / "peer.toml")
        data = replace(peer.data, path=folder / f"site-{site}{suffix}")
        (daemon.folder / "peer.toml").write_text(peer_toml(replace(peer, data=data)))
    with on_loopback(daemons):
        wait_for_rounds(daemons, ROUNDS // 3)
        daemons[-1].cut_power()
        daemons[-1].start()
        while not has_version(daemons[0]):
            time.sleep(1.0)
    return evaluated(folder / "founder", folder / f"test{suffix}", "--version", "1")


def has_version(daemon: LocalDaemon) -> bool:
    """Return whether the members have agreed on a version. Raises `SystemExit` if the daemon has ended."""
    if not daemon.is_running:
        raise SystemExit(f"a daemon has ended:\n{daemon.log_tail()}")
    return b'"event": "version_agreed"' in daemon.log_path.read_bytes()


def main() -> None:
    """Print one JSON line for each case, seed and way."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--texts", type=Path, required=True, help="folder with labelled texts")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--seeds", type=int, nargs="+", default=(1, 2, 3))
    parser.add_argument("--ways", nargs="+", choices=(*WAYS, "daemons"), default=("plain", "new", "one-place"))
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    given = parser.parse_args()
    for case in given.cases:
        suffix = "" if CASES[case][0] == "images" else ".csv"
        for seed in given.seeds:
            with tempfile.TemporaryDirectory(prefix="tuning-") as name:
                folder = Path(name)
                if suffix:
                    write_texts(given.texts, folder, seed)
                else:
                    write_images(given.fashion, folder, seed)
                found(folder, case, suffix, given.rounds)
                for way in given.ways:
                    if way == "daemons":
                        figures = {"accuracy": with_daemons(folder, suffix)}
                    else:
                        figures = in_one_process(folder, way, suffix, seed)
                    print(json.dumps({"case": case, "seed": seed, "way": way, **figures}), flush=True)


if __name__ == "__main__":
    main()
