"""The export of a script's weights loads where the model came from."""

import pytest
import safetensors.torch
import torch
from msgspec.structs import replace
from torch import nn

from peer.config.peer_file import PeerFile, StoreSettings
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.export.script_folder import prepare_script
from peer.inference.script_model import ScriptWeights, load_script
from peer.script.files import ScriptFiles, read_layout
from peer.script.resuming import SavedLoop
from peer.script.script import Script
from peer.script.trainer import ScriptTrainer
from peer.train.client.outcome import ScriptEndRecord
from peer.train.client.settings import TrainConfig
from tests.train.script.sites import Site, new_swarm
from tests.wording import mentions
from topology.registry import ComponentSpec


def stored_model(folder, model, adapter=None):
    swarm = SwarmFile(name="lab", task=ComponentSpec("script"))
    config = TrainConfig(
        swarm=swarm_id(swarm),
        seed=1,
        node="a",
        task=swarm.task,
        folder=folder / "snapshots",
        layout="canonical",
        edition=1,
        selector=ComponentSpec("trained"),
    )
    trainer = ScriptTrainer(config, Script(model, 1, adapter=adapter))
    trainer.trainer.saver.save()
    files = ScriptFiles(config.folder, b"script")
    files.open(has_checkpoint=True)
    files.write_layout(trainer.layout)
    return load_script(PeerFile(store=StoreSettings(folder=folder)), swarm)


def tied_network():
    model = nn.ModuleDict({"embedding": nn.Embedding(20, 8), "norm": nn.BatchNorm1d(8), "head": nn.Linear(8, 20)})
    model["head"].weight = model["embedding"].weight
    model["again"] = model["norm"]
    return model


in_each_form = pytest.mark.parametrize(
    ("form", "load"), [("state-dict", torch.load), ("safetensors", safetensors.torch.load_file)]
)


@in_each_form
def test_tied_weights_load_strictly(tmp_path, form, load):
    trained, fresh = tied_network(), tied_network()
    prepare_script(stored_model(tmp_path, trained), form).write_file(tmp_path / "model")
    fresh.load_state_dict(load(tmp_path / "model"))
    assert torch.equal(fresh["head"].weight, trained["embedding"].weight)


class FocalLoss(nn.Module):
    def __init__(self, weight):
        super().__init__()
        self.inner = nn.BCEWithLogitsLoss(pos_weight=weight.double())
        self.register_buffer("counts", weight.long())
        self.register_buffer("scratch", weight.clone(), persistent=False)


def with_losses(value):
    weight = torch.full((2,), value)
    model = nn.ModuleDict({"layer": nn.Linear(3, 2), "focal": FocalLoss(weight), "first": nn.NLLLoss(weight)})
    model.update({"same_weight": nn.CrossEntropyLoss(weight), "same_layer": model["focal"]})
    return model


@in_each_form
def test_the_export_has_this_sites_buffers_of_losses(tmp_path, form, load):
    trained = with_losses(7.0)
    stored = stored_model(tmp_path, nn.DataParallel(trained))
    assert [one.name for one in stored.space.segments] == ["layer.weight", "layer.bias"], "`swarm new --from` sends it"
    ready = prepare_script(stored, form)
    ready.write_file(tmp_path / "model")
    torch.testing.assert_close(dict(load(tmp_path / "model")), dict(trained.state_dict()), rtol=0, atol=0)
    assert mentions(ready.notice, "exporting site … first.weight … lacks … focal.scratch")


def test_a_checkpoint_saves_class_weights_that_the_loop_has_set(tmp_path):
    model = nn.ModuleDict({"layer": nn.Linear(3, 2), "criterion": nn.CrossEntropyLoss()})
    site = Site(tmp_path / "snapshots", new_swarm(), Script(model, 8), [])
    saved = SavedLoop(site.trainer, site.process, site.opened)
    model["criterion"].weight = torch.tensor([1.0, 3.0])
    saved.copy(ScriptEndRecord(), with_state=True)()
    weights = ScriptWeights(tmp_path / "snapshots")
    assert weights.exported(torch.zeros(8).numpy())["criterion.weight"].data.cast("f").tolist() == [1, 3]


def test_the_files_of_0_9_export_without_the_buffers_of_losses(tmp_path):
    stored_model(tmp_path, with_losses(7.0))
    folder = tmp_path / "snapshots"
    ScriptFiles(folder, b"script").write_layout(replace(read_layout(folder), losses=b""))
    assert mentions(ScriptWeights(folder).buffer_note, "lacks … first.weight … strict=False … next start")
