"""The choice of device and precision, on a machine without a GPU."""

import platform
import re
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from peer.errors import TrainerError
from peer.monitoring.notice_texts import note_report
from peer.train.hardware import drivers
from peer.train.hardware.devices import CPU, choose_device, with_gpu_notice
from peer.train.hardware.precision import converted, has_bfloat16, uses_bfloat16
from tests.gpu import nvidia_driver
from tests.train.team import opened, team

SEEING = """
    inside, outside = set(), set()
    class Seeing(nn.Sequential):
        def forward(self, x):
            scores = super().forward(x)
            inside.add(scores.dtype)
            return scores.sigmoid()[:, 0]
    def model(): return Seeing(nn.Linear(4, 400), nn.ReLU(), nn.Linear(400, 400), nn.Linear(400, 1))
    def loss(model, batch):
        chances = model(batch[0])
        outside.add((chances[None] @ chances).dtype)
        return nn.functional.binary_cross_entropy(chances, batch[1].float())
    def metric(model, batch):
        return ((model(batch[0]).cpu().numpy() > 0.5) == batch[1].cpu().numpy()).mean()
    def data(path): return TensorDataset(*pairs())
"""


@pytest.fixture
def fast_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_bf16": True}, raising=False)


@pytest.mark.parametrize("precision", ["float32", "bfloat16", "auto"])
def test_only_the_forward_pass_uses_bfloat16_and_only_on_request(
    precision: str, tmp_path: Path, fast_cpu: None
) -> None:
    trainer = opened(team(tmp_path, SEEING + f"    # {precision}", precision=precision, local_steps=30))
    module = trainer.learner.task._module  # type: ignore[union-attr]
    module.inside.clear()  # the outputs are recognised in float32
    trained = trainer.train(0)
    assert module.inside == {torch.bfloat16 if precision == "bfloat16" else torch.float32}
    assert module.outside == {parameter.dtype for parameter in trainer.learner.model.parameters()} == {torch.float32}
    assert trained.accuracy >= 0.8


def test_auto_needs_a_task_that_suits_it_and_a_large_model(fast_cpu: None) -> None:
    small, large = torch.nn.Linear(4, 4), torch.nn.Linear(400, 400)
    assert uses_bfloat16("auto", large, CPU, suits_task=True)
    assert not uses_bfloat16("auto", large, CPU, suits_task=False)
    assert not uses_bfloat16("auto", small, CPU, suits_task=True)


def test_nested_outputs_become_float32() -> None:
    narrow = torch.ones(2, dtype=torch.bfloat16)
    output = {"a": [narrow, torch.ones(1).long()], "b": SimpleNamespace(logits=narrow), "c": narrow.max(0)}
    wide = converted(output, torch.bfloat16, torch.float32)
    assert {wide["a"][0].dtype, wide["b"].logits.dtype, wide["c"].values.dtype} == {torch.float32}
    assert wide["a"][1].dtype == torch.int64
    assert output["b"].logits is narrow


def test_cpus_that_have_bfloat16(monkeypatch: pytest.MonkeyPatch) -> None:
    for found, has_it in (({}, False), ({"avx2": True, "amx_bf16": False}, False), ({"avx512_bf16": True}, True)):
        monkeypatch.setattr(torch.cpu, "get_capabilities", lambda found=found: found)
        assert has_bfloat16(CPU) == has_it
    monkeypatch.delattr(torch.cpu, "get_capabilities")
    assert not has_bfloat16(CPU)


@pytest.mark.parametrize("name", ["cuda:77", "xpu:77"])
def test_a_missing_gpu_is_named(name: str) -> None:
    with pytest.raises(TrainerError, match=f"{name}.*torch finds .*auto"):
        choose_device(name)


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU that works")
def test_auto_skips_a_gpu_that_cannot_compute(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
    notices: list[tuple[str, str]] = []
    assert choose_device("auto", lambda *notice: notices.append(notice)).type != "cuda"
    assert [event for event, _ in notices] == ["gpu_not_used"]
    with pytest.raises(TrainerError, match="cuda:0 cannot compute"):
        choose_device("cuda")


@pytest.mark.parametrize(
    ("machine", "driver", "capability", "installed", "advice"),
    [
        ("x86_64", "550.54.15", "8.0", "2.12.1", "torch==2.12.1+cu126"),
        ("x86_64", "550.54.15", "8.0", "2.16.0", "torch==2.14.1+cu126"),
        ("x86_64", "550.54.15", "8.0", "2.13.0a0+git1234", "torch==2.14.1+cu126"),
        ("x86_64", "580.65.06", "12.0", "2.9.0+cu126", "torch==2.16.0+cu132"),
        ("x86_64", "580.65.06", "8.9", "2.13.0+cu130", "That build suits this GPU"),
        ("x86_64", "580.65.06", "9.0", "2.16.0+cu132", "That build suits this GPU"),
        ("x86_64", "580.65.06", "9.0", "2.14.1+cu126", "That build suits this GPU"),
        ("aarch64", "595.45.04", "8.7", "2.14.1+cu130", "torch==2.14.1+cu132"),
        ("x86_64", "470.256.02", "6.1", "2.13.0", "from 470 to 525"),
        ("x86_64", "470.256.02", "3.7", "2.13.0", "No known build"),
        ("aarch64", "580.65.06", "7.5", "2.13.0", "No known build"),
        ("aarch64", "540.4.0", "8.7", "2.13.0+cu126", "JetPack"),
        ("aarch64", "580.65.06", "12.1", "2.13.0", "torch==2.13.0+cu132"),
    ],
)
def test_the_advice_names_a_build_that_exists(tmp_path, monkeypatch, machine, driver, capability, installed, advice):
    monkeypatch.setenv("PATH", nvidia_driver(tmp_path, driver, capability)["PATH"])
    monkeypatch.setattr(platform, "machine", lambda: machine)
    monkeypatch.setattr(drivers, "version", lambda _: installed.partition("+")[0])  # as PyPI's metadata have it
    monkeypatch.setattr(drivers, "installed_build", lambda: installed.partition("+")[2])
    monkeypatch.setattr(drivers, "OLDEST_TORCH", "2.9.0")
    assert advice in drivers.remedy("NVIDIA")


@pytest.mark.parametrize(
    ("driver", "capability", "advice"),
    [
        ("550.54.15", "8.0", "from 550 to 580 or newer, or use Python 3.14."),
        ("470.256.02", "8.0", "from 470 to 580 or newer."),
        ("580.65.06", "7.0", "Use Python 3.14"),
    ],
)
def test_python_3_15_has_no_build_for_cuda_12(tmp_path, monkeypatch, driver, capability, advice):
    monkeypatch.setenv("PATH", nvidia_driver(tmp_path, driver, capability)["PATH"])
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(drivers, "OLDEST_TORCH", "2.15.0")
    assert advice in drivers.remedy("NVIDIA")


def test_the_installed_build_is_the_one_that_torch_reports():
    assert drivers.installed_build() == torch.__version__.partition("+")[2]


@pytest.mark.skipif(not hasattr(torch.cuda, "PYTORCH_RELEASES_CODE_CC"), reason="this torch has no table of kernels")
@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
@pytest.mark.parametrize(
    ("build", "cuda"), [(drivers.CUDA_12_6, "12.6"), (drivers.CUDA_13_0, "13.0"), (drivers.CUDA_13_2, "13.2")]
)
def test_the_kernels_of_a_build_are_those_that_torch_lists(monkeypatch, machine, build, cuda):
    monkeypatch.setattr(platform, "machine", lambda: machine)
    built = torch.cuda.PYTORCH_RELEASES_CODE_CC[cuda][machine]
    runs_on = torch.cuda.DEVICE_REQUIREMENT
    if cuda == "13.2":
        runs_on = torch.cuda.DEVICE_REQUIREMENT_POST_JETSON_SBSA_UNIFICATION
    for card in (35, 50, 52, 53, 60, 61, 62, 70, 72, 75, 80, 86, 87, 89, 90, 100, 103, 110, 120, 121):
        assert build.supports(card) == any(card in runs_on[one] for one in built), card


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU that works")
@pytest.mark.parametrize(
    ("driver", "capability", "remedy"),
    [
        ("580.65.06", "8.6", "pip install torch==.*cu132 --index-url"),
        ("550.163.01", "8.6", "whl/cu126"),
        ("580.65.06", "6.1", "whl/cu126"),
        ("470.256.02", "7.0", "Update the driver"),
        ("570.133.07", "12.0", r"torch==2.11.0\+cu128"),
    ],
)
def test_status_names_the_torch_for_a_gpu_that_is_not_found(tmp_path, monkeypatch, driver, capability, remedy):
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setenv("PATH", nvidia_driver(tmp_path, driver, capability)["PATH"])
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(drivers, "installed_build", lambda: "cpu")
    monkeypatch.setattr(drivers, "OLDEST_TORCH", "2.9.0")
    said = []
    notices = SimpleNamespace(say=lambda topic, says, do: said.append(says))
    assert choose_device("auto", with_gpu_notice(partial(note_report, notices))).type == "cpu"
    assert re.search(remedy, said[0])
    with pytest.raises(TrainerError, match=remedy):
        choose_device("cuda")
