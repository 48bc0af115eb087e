"""A script with another model is rejected, and the files of the earlier one stay."""

import shutil
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from peer.errors import ConfigError, TrainerError
from peer.inference.script_model import ScriptWeights
from peer.script.files import forget_script, read_layout
from peer.script.resuming import SavedLoop
from peer.script.script import Script
from peer.script.trainer import ScriptTrainer
from peer.train.client.outcome import ScriptEndRecord
from peer.versions.until_done import UntilDone
from tests.train.script.sites import Site, new_swarm, play
from tests.wording import mentions


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "snapshots"


def net(seed=0, **widths):
    torch.manual_seed(seed)
    model = nn.ModuleDict({name: nn.Linear(3, width, bias=False) for name, width in widths.items()})
    model["base"].requires_grad_(False)
    return model


def start(folder, model, *, unfreezes=False, version=b""):
    def new_trainer(config, *script, **hooks):
        return ScriptTrainer(replace(config, version_space=version), *script, **hooks)

    site = Site(folder, new_swarm(), Script(model, 8, unfreezes=unfreezes), [1.0] * 3, new_trainer=new_trainer)
    site.saved = SavedLoop(site.trainer, site.process, site.opened)
    return site


def trained(folder):
    """Train the first model, and return the hash of its layout."""
    site = start(folder, net(base=4, body=4, head=2))
    play([site], new_swarm())
    site.trainer.close()
    site.saved.copy(ScriptEndRecord(steps=3, has_loop_ended=True), with_state=True)()
    return site.opened.space


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize(
    ("model", "words"),
    [
        (
            {"base": 4, "body": 8, "head": 3},
            "body.weight was [4, 3] and is [8, 3], head.weight was [2, 3] and is [3, 3]",
        ),
        ({"base": 4, "body": 4, "head": 2, "more": 1}, "more.weight [1, 3] is new"),
        ({"base": 4, "head": 2}, "body.weight [4, 3] is gone"),
        ({"base": 4, "body": 4, "top": 2}, "head.weight [2, 3] is gone, top.weight [2, 3] is new"),
        ({"base": 5, "body": 4, "head": 2}, "base.weight was [4, 3] and is [5, 3]"),
        ({"base": 4, "body": 4, "head": 2, "seed": 1}, "the frozen weights have other values"),
    ],
)
def test_the_error_names_the_tensors_and_changes_no_file(folder, model, words, is_deleted):
    version = trained(folder)
    if is_deleted:
        shutil.rmtree(folder)
    before = contents(folder.parent)
    forget_script(folder)  # as --new-run does
    with pytest.raises(ConfigError) as caught:
        start(folder, net(**model), version=version)
    assert mentions(str(caught.value), f"{words} … swarm new NEW")
    assert "delete" not in str(caught.value)
    assert contents(folder.parent) == before
    assert ScriptWeights(folder, version).space.space_hash == version
    assert start(folder, net(base=4, body=4, head=2), version=version).saved.end.has_loop_ended != is_deleted


def test_a_layout_of_0_9_is_compared_and_kept(folder):
    version = trained(folder)
    site = start(folder, net(base=4, body=4, head=2))
    site.saved.files.write_layout(replace(read_layout(folder), frozen=None, losses=b""))
    shutil.rmtree(folder.parent / "layouts")
    with pytest.raises(ConfigError, match=r"checkpoint: head.weight was \[2, 3\] and is \[3, 3\]\. "):
        start(folder, net(base=4, body=4, head=3))
    shutil.rmtree(folder)
    assert ScriptWeights(folder, version).space.space_hash == version


def test_a_model_can_be_corrected_before_its_training(folder):
    start(folder, net(base=4, head=2)).trainer.close()
    assert start(folder, net(base=4, head=3)).opened.width == 9


def test_a_site_that_has_trained_a_wrong_model_deletes_its_checkpoints(folder, tmp_path):
    trained(folder)
    version = start(tmp_path / "other/snapshots", net(base=4, head=2)).opened.space
    with pytest.raises(TrainerError, match="another site"):
        ScriptWeights(folder, version)
    for known in (b"", version):
        with pytest.raises(ConfigError, match=r"delete .*snapshots"):
            start(folder, net(base=4, head=2), version=known)
    shutil.rmtree(folder)
    assert start(folder, net(base=4, head=2), version=version).opened.space == version


def test_unfreezing_continues_and_keeps_the_earlier_version_readable(folder):
    version = trained(folder)
    opened = start(folder, net(base=4, body=4, head=2), unfreezes=True, version=version).opened
    assert opened.resumed
    assert opened.space != version
    assert ScriptWeights(folder, version).space.space_hash == version


def test_a_version_of_another_model_is_no_success():
    board = SimpleNamespace(settings=SimpleNamespace(genesis=new_swarm()))
    run = SimpleNamespace(supervisor=SimpleNamespace(progress=SimpleNamespace(opened=SimpleNamespace(space=b"wide"))))
    saved = SimpleNamespace(newest=None, space_of=lambda _: b"narrow")
    end = UntilDone(board, run, None, None, None, lambda: saved, None)._judge(
        SimpleNamespace(title="Version 1"), is_default=True
    )
    assert end.result == "unfit"
    assert mentions(end.says, "another model … swarm new NEW")
