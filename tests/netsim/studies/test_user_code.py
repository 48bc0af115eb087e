"""A researcher's own code gets its own results, true values, and errors with their place."""

import importlib
import sys
from pathlib import Path

import numpy as np
import pytest

from aggregation.algorithms import registry
from netsim.experiments.campaign import load_scenario
from netsim.scenario.reading import scenario_hash
from netsim.scenario.user_code import code_digest
from peer.errors import MurmurationError

RING = 'peers.count = 4\ntopology.family = { name = "ring" }\nrounds.total = 2\n'
OWN = RING + 'method.algorithm = { name = "own" }\n'
HEAD = """
import torch
from aggregation.algorithms.gossip import Gossip
from lab_helpers import RATE

class Own(Gossip):
"""
TASK = """
import random, numpy as np, torch

class Signals(torch.utils.data.Dataset):
    def __len__(self):
        return 200

    def __getitem__(self, place):
        return torch.tensor(place % 2 * random.random() + np.random.normal(size=4)).float(), place % 2

def model():
    return torch.nn.Linear(4, 2)

def data(path):
    return Signals()
"""


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that installs the algorithm "own" with a body, as pip does. It imports a module of the user."""
    site, lab = tmp_path / "site-packages", tmp_path / "lab"
    info = site / "own-1.0.dist-info"
    info.mkdir(parents=True)
    lab.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: own\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[murmuration.algorithms]\nown = own_algorithm:Own\n")
    (lab / "lab_helpers.py").write_text("RATE = 1\n")
    for folder in (site, lab):
        monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(registry, "_loaded", {})

    def install(body="    pass"):
        (site / "own_algorithm.py").write_text(f"{HEAD}{body}\n")
        importlib.invalidate_caches()

    yield install
    for name in ("own_algorithm", "lab_helpers"):
        sys.modules.pop(name, None)


def hash_of(study, text):
    return scenario_hash(load_scenario(study.write("study.toml", f'name = "own"\n{text}')))


def test_the_hash_follows_a_plug_in_and_its_imports_only_if_the_scenario_uses_it(study, install, tmp_path):
    install()
    plain, hashes = hash_of(study, RING), [hash_of(study, OWN)]
    install("    factor = 2")
    hashes.append(hash_of(study, OWN))
    (tmp_path / "lab" / "lab_helpers.py").write_text("RATE = 2\n")
    hashes.append(hash_of(study, OWN))
    assert len(set(hashes)) == 3
    assert hash_of(study, RING) == plain


def test_the_hash_follows_the_modules_beside_a_task(study):
    study.write("task.py", "import net\n")
    hashes = set()
    for width in (8, 16):
        study.write("net.py", f"WIDTH = {width}\n")
        hashes.add(hash_of(study, 'task = { name = "file", file = "task.py" }'))
    assert len(hashes) == 2


def test_a_package_is_searched_once_and_counts_whole(tmp_path, monkeypatch):
    files = {"task/task.py": "import lab_net.a", "lab_net/__init__.py": "from lab_net import a, b", "lab_rate.py": ""}
    files |= {"lab_net/a.py": "import lab_net.b", "lab_net/b.py": "import lab_net.a, lab_rate"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    rglob, searched = Path.rglob, []
    monkeypatch.setattr(Path, "rglob", lambda folder, pattern: searched.append(folder.name) or rglob(folder, pattern))
    lines = code_digest([], [tmp_path / "task" / "task.py"]).decode().splitlines()
    assert {line.split()[0] for line in lines} == files.keys() - {"task/task.py"}
    assert searched.count("lab_net") == 1


def test_the_record_names_the_plug_in(study, install):
    install()
    assert study.run(OWN).record.versions.plug_ins["algorithms/own"].startswith("own_algorithm:Own, own 1.0, code ")


@pytest.mark.parametrize(
    ("body", "said"),
    [
        ("    def direction(self, st, g, ctx):\n        return g / ctx.neighbours[:, None]", "ctx.neighbours.*py:8"),
        ("    def init(self, st, ctx):\n        torch.ones(1) + ctx.neighbours", "ctx.neighbours.*py:8"),
        ("    def outbox(self, st, ctx, k_out):\n        return {'x': st['x'] / k_out}", "k_out of `outbox`.*py:8"),
        ("    def outbox(self, st, ctx, k_out):\n        return {'x': st['x'][:, None]}", r"Own.outbox \(\w+.py:7"),
        ("    def outbox(self, st, ctx, k_out):\n        return {'x': st['x'] + 1}", "py:7. changes the message x"),
        ("    def outbox(self, st, ctx, k_out):\n        return {}", "no tensor for the channel 'x'"),
        ("    def finish(self, st, ctx):\n        st['x'] @ st['x']", "own_algorithm.py:8 in finish"),
        ("    def finish(self, st, ctx):\n        st.state('x', ctx.t)", "own_algorithm.py:8 in finish"),
        ("    def __init__(self, config):\n        config.rate", "own_algorithm.py:8"),
        ("    rate = 1 / 0", "own_algorithm.py:7"),
        ("    def mix(:", "own_algorithm.py:7"),
    ],
)
def test_an_error_in_an_installed_plug_in_has_its_place(study, install, body, said):
    install(body)
    with pytest.raises(MurmurationError, match=said):
        study.run(OWN)


def test_the_seed_covers_augmentation_by_random_and_numpy(study, tmp_path):
    study.write("task.py", TASK)
    study.write("signals", "any")
    text = RING + 'task = { name = "file", file = "task.py" }\ndata = { path = "signals", holdout = 0.3 }'
    first = study.run(text)
    first.folder.rename(tmp_path / "first")
    np.random.random()  # noqa: NPY002
    assert study.run(text).totals == first.totals
