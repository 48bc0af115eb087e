"""A backup has all that only this site has learned."""

from pathlib import Path

import pytest
import torch

from peer.cli.device.backup import pack_backup
from peer.cli.terminal import peer_file_in
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import MethodSettings
from peer.errors import TrainerError
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.script.files import ScriptFiles, ScriptLayout
from peer.store.state_files import PERSONAL_FILE
from tests.cli.trained_device import file_task, make_device, trained
from tests.train.team import HEADER, opened
from tests.wording import mentions
from topology.registry import ComponentSpec

CODE = f"""{HEADER}
def model(): return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
def data(path): return pairs()
"""
NORTH = Path("north")


def device(**method):
    return make_device(NORTH, file_task(NORTH, CODE), data=Path.cwd(), method=MethodSettings(**method))


def excluding(pattern):
    return ComponentSpec("regex", {"exclude": pattern, "trains_excluded": True})


def trainer_in(folder):
    peer = peer_file_in(Path(folder))
    return opened(train_config(peer, read_swarm_file(peer.swarm.file), Identity.load(peer.identity.key)))


def layers_of(trainer):
    return {name: tensor.tolist() for name, tensor in trainer.learner.local.items()}


@pytest.mark.parametrize("pattern", [r"2\..*", ".*running_.*"])
def test_personal_layers_outlast_restores_a_version_a_restart_and_further_rounds(says, pattern):
    original = trained(device(selector=excluding(pattern)), 2)
    assert mentions(says("backup", "north", "first"), "personal layers … can reveal records")
    says("restore", "first", "between")
    says("backup", "between", "second")  # before it has run
    assert "warning" not in says("restore", "second", "new")
    assert not list(Path("new/state/snapshots").glob("checkpoint-*")), "the members supply the shared model"

    restored = trainer_in("new")
    assert layers_of(restored) == layers_of(original)
    restored.adopt(original.snapshot().path, 2)
    restarted = trainer_in("new")
    assert layers_of(restarted) == layers_of(original)
    assert not Path("new/state/snapshots", PERSONAL_FILE).exists()
    for trainer in (original, restarted):
        trainer.train(2)
    assert layers_of(restarted) == layers_of(original)


def test_a_damaged_checkpoint_is_passed_over(says):
    trainer = trained(device(selector=excluding(r"2\..*")), 2)
    newest = max(Path("north/state/snapshots").glob("checkpoint-*.safetensors"))
    newest.write_bytes(newest.read_bytes()[:-1])
    says("backup", "north", "file")
    says("restore", "file", "new")
    assert layers_of(trainer) != layers_of(trainer_in("new")) == layers_of(trainer_in("north"))


def test_damaged_personal_layers_are_named(says):
    trained(device(selector=excluding(r"2\..*")))
    says("backup", "north", "file")
    says("restore", "file", "new")
    Path("new/state/snapshots", PERSONAL_FILE).write_bytes(b"damaged")
    with pytest.raises(TrainerError, match="restore the backup again"):
        trainer_in("new")


@pytest.mark.parametrize("method", [{"step": ComponentSpec("apfl")}, {"algorithm": ComponentSpec("fedcac")}], ids=str)
def test_a_personal_model_is_kept_whole(says, method):
    original = trained(device(**method)).learner.state.store
    assert "can reveal records" in says("backup", "north", "file")
    says("restore", "file", "new")
    restored = trainer_in("new").learner.state.store
    assert all(torch.equal(restored[name], tensor) for name, tensor in original.items())


@pytest.mark.parametrize(("keeps_layers", "options"), [(True, ()), (False, ("--with-model",)), (False, ())])
def test_the_state_of_a_script_goes_with_the_checkpoint(says, keeps_layers, options):
    files = ScriptFiles(trained(device()).learner.config.folder, b"script")
    files.write_states([b"a head"])
    files.write_layout(ScriptLayout((), keeps_layers=keeps_layers))
    says("backup", "north", "file", *options)
    says("restore", "file", "new")
    expected = [b"a head"] if keeps_layers or options else []
    assert ScriptFiles(Path("new/state/snapshots"), b"script").read_states() == expected


def test_a_shared_model_has_no_personal_layers(says):
    trained(device())
    assert "personal" not in says("backup", "north", "file")


def test_an_older_backup_is_said_to_lack_them(says):
    device(selector=excluding(r"2\..*"))
    files = {name: (NORTH / name).read_bytes() for name in ("identity.key", "peer.toml", "swarm.toml")}
    Path("file").write_bytes(pack_backup(files | {"state/backup.json": b'{"made_s":1.0}'}, None))
    assert mentions(says("restore", "file", "new"), "warning … lacks any personal layers … back it up again")
