"""The shortcuts of local steps and evaluation change no result."""

import pytest
import torch
from safetensors.torch import load_file

from peer.config.peer_file import DataSettings
from peer.train.client.settings import TrainConfig
from peer.train.oracles.binding import Binding
from peer.train.trainer.rounds import Trainer
from topology.registry import ComponentSpec

TASK = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv, self.head = nn.Conv2d(1, 2, 3), nn.Linear(8, 2)

    def forward(self, x):
        x = self.conv(x)
        {line}
        return self.head(x.flatten(1))

def model():
    return Net()

def data(path):
    x = torch.randn(600, 1, 4, 4, generator=torch.Generator().manual_seed(1))
    return torch.utils.data.TensorDataset(x, (x.sum((1, 2, 3)) > 0).long())
"""
OWN_LOSS = """
def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])
"""


def trained(folder, code):
    folder.mkdir()
    (file := folder / "task.py").write_text(code)
    task, data = ComponentSpec("file", {"file": str(file)}), DataSettings(path=file)
    config = TrainConfig(swarm=bytes(32), seed=1, node="a", task=task, data=data, folder=folder / "state" / "snapshots")
    written = Trainer(config).train(0)
    return load_file(written.path)["x"], written.accuracy


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "line",
    [
        "pass",
        "x = x.view(len(x), -1)",
        "assert x.is_contiguous()",
        "x = x + torch.zeros(32, 2, 2, 2)[: len(x)]",
        "self.head.weight.data = self.head.weight.data.renorm(2, 0, 0.5)",
        "self.zero_grad()",
    ],
)
def test_a_model_learns_the_same_without_them(tmp_path, monkeypatch, line):
    fast = trained(tmp_path / "fast", TASK.format(line=line))
    monkeypatch.setattr(Binding, "begin_round", lambda self: None)
    torch.testing.assert_close(fast, trained(tmp_path / "plain", TASK.format(line=line) + OWN_LOSS))
