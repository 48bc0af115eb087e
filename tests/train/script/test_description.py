"""A script describes itself as it was at the start of its run."""

import hashlib
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from peer.script.description import ScriptDescriber
from peer.script.files import PeftAdapter, ScriptFiles, ScriptLayout, read_description
from peer.script.observer.optimizers import ScriptOptimizers


@pytest.fixture
def files(tmp_path):
    files = ScriptFiles(tmp_path, b"one")
    files.open(has_checkpoint=False)
    return files


def described(files):
    return read_description(files.folder.parent)


def test_command_hash_and_libraries(files, tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text("pass")
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__=tmp_path / "train.py", pt=pytest, sys=sys))
    monkeypatch.setattr(sys, "orig_argv", ["/venv/bin/python", "train.py", "--token", "abc", "caf\udce9"])
    ScriptDescriber(files.about, list)
    script, libraries = described(files).script, described(files).libraries
    assert script.command == ("python", "train.py", "--token", "***", r"caf\udce9")
    assert (script.file, script.sha256) == ("train.py", hashlib.sha256(b"pass").hexdigest())
    assert (libraries["pytest"], libraries["numpy"]) == (pytest.__version__, np.__version__)
    assert "trio" not in libraries


def test_a_restart_keeps_the_first_rates_and_another_script_removes_them(files):
    model = torch.nn.Linear(1, 1)
    groups = [{"params": [model.weight], "own": object()}, {"params": [model.bias], "lr": torch.tensor(0.3)}]
    optimizer = torch.optim.SGD(groups, np.float64(0.1))
    ScriptDescriber(files.about, lambda: [optimizer])
    optimizer.param_groups[0]["lr"] = 0.001
    files.open(has_checkpoint=True)
    ScriptDescriber(files.about, lambda: [optimizer])
    (found,) = described(files).script.optimizers
    assert (found.name, [group["lr"] for group in found.groups]) == ("SGD", [0.1, 0.3])
    assert "own" not in found.groups[0]
    ScriptFiles(files.folder.parent, b"other").open(has_checkpoint=True)
    assert described(files) is None


def test_an_optimizer_after_join_is_described_at_its_first_step(files):
    model = torch.nn.Linear(1, 1)
    describer = ScriptDescriber(files.about, ScriptOptimizers(model).working)
    optimizer = torch.optim.Adam(model.parameters(), 0.5)
    for _ in range(2):
        optimizer.step()
        optimizer.param_groups[0]["lr"] = 0.25
    del describer
    (found,) = described(files).script.optimizers
    assert (found.name, found.groups[0]["lr"], found.groups[0]["betas"]) == ("Adam", 0.5, [0.9, 0.999])


def test_an_unused_optimizer_is_left_out_and_one_of_other_parameters_stays(files):
    model = torch.nn.Linear(1, 1)
    unused, adam = torch.optim.SGD([model.weight], 0.1), torch.optim.Adam([model.weight], 0.5)
    later = torch.optim.RMSprop([model.bias], 0.2)
    describer = ScriptDescriber(files.about, ScriptOptimizers(model).working_or_waiting)
    adam.param_groups[0]["lr"] = 0.25  # a late site skips a part of its schedule
    adam.step()
    del describer, unused, later
    found = [(one.name, one.groups[0]["lr"]) for one in described(files).script.optimizers]
    assert found == [("Adam", 0.5), ("RMSprop", 0.2)]


@pytest.mark.parametrize(("base", "public"), [('"/home/ann/bert"', "null"), ('"google/bert"', '"google/bert"')])
def test_other_members_get_no_local_folder_of_a_base_model(base, public):
    config = '{{"base_model_name_or_path": {}, "r": 8}}'.format
    assert ScriptLayout((), adapter=PeftAdapter(config(base), ())).public.adapter.config == config(public)
