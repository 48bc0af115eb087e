"""The export of a script's weights loads where the model came from."""

import pytest
import safetensors.torch
import torch
from torch import nn

from peer.config.peer_file import PeerFile, StoreSettings
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.train.client.settings import TrainConfig
from peer.train.export.writing import prepare_export, write_file
from peer.train.script.files import ScriptFiles
from peer.train.script.script import Script
from peer.train.script.trainer import ScriptTrainer
from peer.train.stored.model import load_model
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
        selector=ComponentSpec("trained"),
    )
    trainer = ScriptTrainer(config, Script(model, 1, adapter=adapter))
    trainer.trainer.saver.save()
    files = ScriptFiles(config.folder, b"script")
    files.open(has_checkpoint=True)
    files.write_layout(trainer.layout)
    return load_model(PeerFile(store=StoreSettings(folder=folder)), swarm)


def tied_network():
    model = nn.ModuleDict({"embedding": nn.Embedding(20, 8), "norm": nn.BatchNorm1d(8), "head": nn.Linear(8, 20)})
    model["head"].weight = model["embedding"].weight
    model["again"] = model["norm"]
    return model


@pytest.mark.parametrize(("form", "load"), [("state-dict", torch.load), ("safetensors", safetensors.torch.load_file)])
def test_tied_weights_load_strictly(tmp_path, form, load):
    trained, fresh = tied_network(), tied_network()
    write_file(prepare_export(stored_model(tmp_path, trained), form, merge=False), tmp_path / "model", ())
    fresh.load_state_dict(load(tmp_path / "model"))
    assert torch.equal(fresh["head"].weight, trained["embedding"].weight)
