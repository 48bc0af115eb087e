"""Lightning moves its model to the CPU at the end of `fit`."""

import warnings
from functools import partial

import pytest
import torch

import murmuration
from murmuration import callbacks
from peer.evaluation.metrics import name_of
from peer.script.scores import function_name
from peer.script.session import ScriptSession
from peer.script.state import LoopState


@pytest.mark.parametrize("gpu", ["cuda"])
def test_evaluate_gets_the_model_on_its_gpu_without_a_step_and_after_fit(gpu, monkeypatch):
    warnings.simplefilter("ignore")
    import lightning

    class Line(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 1)

        def training_step(self, batch):
            return self.layer(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def val_loss(model, seen):
        seen.append(model.layer.weight.device.type)

    def join_swarm(model, _samples, evaluate, *_, **__):
        assert (name_of(evaluate), function_name(evaluate)) == ("metric", "val_loss")
        swarm.finish = partial(evaluate, model)
        return swarm

    devices, swarm, model = [], ScriptSession(LoopState()), Line()
    monkeypatch.setattr(callbacks, "join_swarm", join_swarm)
    callback = murmuration.lightning_callback(evaluate=partial(val_loss, seen=devices))
    trainer = lightning.Trainer(max_epochs=0, accelerator="cuda", devices=1, barebones=True, callbacks=[callback])
    trainer.fit(model, torch.utils.data.DataLoader(torch.ones(2, 2)))
    swarm.finish()  # as for a version, after the script's last line
    assert devices == ["cuda", "cuda"]
    assert model.layer.weight.device.type == "cpu"
