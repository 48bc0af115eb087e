"""Memory, waits, the choice of a GPU, and `doctor`."""

import json
import math

import pytest
import torch

from benchmarks.gpu import config_in, our_cost, plain_cost
from peer.cli.device.doctor_gpu import compared_with_cpu, gpu_findings
from peer.config.peer_file import TrainSettings
from peer.errors import TrainerError
from peer.train.client.event_requests import BeginSteps, ContinueSteps, FinishSteps
from peer.train.client.requests import Mix
from peer.train.failures import describe_error
from peer.train.hardware.devices import choose_device
from peer.train.models.frozen_statistics import FREE_ROUNDS
from peer.train.oracles.local import USUAL_NORM
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer
from tests.train.team import team
from tests.wording import mentions
from topology.registry import ComponentSpec


def limit_memory(monkeypatch, size_bytes):
    import gc

    import pretend_gpu

    gc.collect()
    monkeypatch.setattr(pretend_gpu.limit, "value", pretend_gpu.used.value + size_bytes)


@pytest.mark.quick_cases(1)
def test_memory_waits_and_copies_are_those_of_a_plain_loop(gpu, tmp_path):
    plain = plain_cost(config_in(tmp_path / "plain"))
    ours = our_cost(config_in(tmp_path / "ours", outer=ComponentSpec("diloco")))
    assert 0.8 * plain.peak_bytes < ours.peak_bytes <= 1.3 * plain.peak_bytes
    assert ours.waits <= plain.waits
    assert ours.copied_bytes <= 1.1 * plain.copied_bytes  # the batch


FROZEN = """
    statistics = "frozen"
    def model(): return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
    def data(path): return TensorDataset(*pairs(512))
"""


@pytest.mark.parametrize("gpu", ["cuda"])
def test_frozen_statistics_add_no_wait_to_a_step(gpu, tmp_path):
    import pretend_gpu

    trainer = Trainer(team(tmp_path, FROZEN, device=gpu, local_steps=4))
    trainer.open()
    waits = []
    trainer.learner.model.register_forward_pre_hook(lambda *_: waits.append(pretend_gpu.counts["waits"]))
    norms = []
    for number in range(FREE_ROUNDS + 1):
        waits.clear()
        trainer.train(number)
        assert waits[3] - waits[2] == 2, "for the inputs and the targets"
        norms.append(float(trainer.learner.state.store[USUAL_NORM]))
        trainer.do(Mix(number, number + 1, 0, ()))
    assert 0 < norms[0] != norms[-2] == norms[-1]


WIDE = """
    def model(): return nn.Sequential(nn.Linear(4, 2000), nn.ReLU(), nn.Linear(2000, 2))
    def data(path): return TensorDataset(*pairs(512))
"""
WIDE_BYTES = 4 * 14_002


@pytest.mark.parametrize("work", ["training", "judging"])
@pytest.mark.parametrize("gpu", ["cuda"])
def test_a_large_batch_is_cut(work, gpu, tmp_path, monkeypatch):
    trainer = Trainer(team(tmp_path, WIDE, device=gpu, batch_size=256))
    trainer.open()
    limit_memory(monkeypatch, 10 * WIDE_BYTES)  # a batch needs 36 times the model
    if work == "training":
        trainer.train(0)
    else:
        trainer.learner.oracle.evaluator(torch.Generator()).loss(trainer.learner.x[None, None])
    assert trainer.learner.oracle._at_once < 64


@pytest.mark.parametrize("models", [0.5, 1.5, 3.5], ids=["model", "steps", "optimizer"])
@pytest.mark.parametrize("gpu", ["cuda"])
def test_a_lack_of_memory_names_remedies(models, gpu, tmp_path, monkeypatch):
    limit_memory(monkeypatch, int(models * WIDE_BYTES))
    with pytest.raises(torch.OutOfMemoryError) as caught:
        Trainer(team(tmp_path, WIDE, device=gpu, step=ComponentSpec("adam"))).train(0)
    assert mentions(describe_error(caught.value), "GPU is out of memory … train.device … smaller")


@pytest.mark.parametrize("gpu", ["cuda"])
def test_auto_skips_a_full_gpu_and_doctor_says_so(gpu, monkeypatch):
    assert choose_device("auto").type == gpu
    limit_memory(monkeypatch, 1)
    notices = []
    assert choose_device("auto", lambda *notice: notices.append(notice)).type == "cpu"
    assert [event for event, _ in notices] == ["gpu_not_used"]
    for name, level in (("auto", "note"), ("cuda", "problem")):
        (finding,) = gpu_findings(TrainSettings(device=name), None)
        assert finding.level == level
        assert "out of memory" in finding.says


@pytest.mark.parametrize("gpu", ["mps"])
def test_a_model_in_float64_leaves_a_gpu_that_lacks_it(gpu, tmp_path):
    source = """
        def model(): return nn.Linear(4, 2).double()
        def data(path): return TensorDataset(pairs()[0].double(), pairs()[1])
    """
    notices = []
    trainer = Trainer(team(tmp_path / "auto", source, device="auto"), on_notice=lambda *notice: notices.append(notice))
    assert trainer.open().device == "cpu"
    assert "float64" in dict(notices)["gpu_not_used"]
    with pytest.raises(TrainerError, match=r"float64.*train\.device"):
        Trainer(team(tmp_path / "chosen", source, device=gpu)).open()


@pytest.mark.parametrize("gpu", ["cuda:1"])
def test_nothing_uses_the_first_gpu(gpu, tmp_path):
    """The steps of `pairs` and the pinning of batches have their own threads."""
    source = "def data(path): return TensorDataset(*pairs())"
    settings = {"protocol": "pairs", "algorithm": ComponentSpec("ad-psgd"), "precision": "bfloat16"}
    trainer = new_trainer(team(tmp_path, source, device=gpu, **settings))
    assert trainer.open().device == gpu
    for request in (BeginSteps(0, 0.0), ContinueSteps(math.inf)):
        trainer.do(request)
    assert trainer.do(FinishSteps(0.5)).steps > 0
    trainer.close()
    assert {finding.level for finding in compared_with_cpu(gpu)} == {"fine"}


def test_the_comparison_with_the_cpu_finds_a_wrong_kernel(gpu, monkeypatch):
    assert {finding.level for finding in compared_with_cpu("auto")} == {"fine"}
    right = torch.nn.functional.gelu
    monkeypatch.setattr(torch.nn.functional, "gelu", lambda x, **how: right(x if x.is_cpu else 1.2 * x, **how))
    _, in_float32, *_ = compared_with_cpu("auto")
    assert in_float32.level == "problem"


@pytest.mark.slow
@pytest.mark.processes
def test_doctor_compares_an_intel_gpu_without_a_device(add_gpu, devices):
    add_gpu("xpu")
    report = json.loads(devices.does("doctor", "--gpu", "--json").stdout)
    assert report["ok"], report
    assert report["findings"][0]["says"] == "xpu:0 works."
    assert len(report["findings"]) == 3


FROZEN_LSTM_ON_MOVED_BATCHES = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.adapter, self.head = nn.Linear(3, 8), nn.Linear(8, 2)
        self.pretrained = nn.LSTM(8, 8, num_layers=2, dropout=0.5, batch_first=True).requires_grad_(False)

    def forward(self, x):
        inputs = self.adapter(x)
        states = self.pretrained(inputs)[0]
        assert torch.equal(states, self.pretrained(inputs)[0]), "a frozen layer has no dropout"
        return self.head(states[:, -1])

def model():
    return Net()

def data(path):
    x = torch.randn(40, 2, 3, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, (x[:, -1, 0] > 0).long())

def collate(samples):
    return [part.to("cuda") for part in torch.utils.data.default_collate(samples)]
"""


@pytest.mark.parametrize("gpu", ["cuda"])
def test_a_frozen_lstm_trains_on_batches_that_are_on_the_gpu_already(gpu, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "is_acceptable", lambda _: False)  # a CPU build warns there
    trainer = Trainer(team(tmp_path, FROZEN_LSTM_ON_MOVED_BATCHES, device=gpu))
    assert math.isfinite(trainer.train(0).loss)
