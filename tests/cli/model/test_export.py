"""`murmuration export`: what is written gives the same outputs in programs that know nothing of us."""

import json
import re
import runpy
import sys
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
import safetensors.torch
import torch
from torch import nn

from peer.cli.main import EXIT_CONFIG, EXIT_FAILED, exit_code_of
from peer.cli.model.source import device_in
from peer.config.swarm_file import MethodSettings, RoundSettings
from peer.evaluation.metrics import ClassRow, EvaluationResult
from peer.export.card import Provenance, _readme
from peer.learning.trainer_setup import note_secret_mean
from peer.status.device import CommonStatus
from peer.store.content_index import EXCHANGE, newest_for
from peer.train.tensors import learned_values
from tests.cli.model.test_content import Says, says, store_of
from tests.cli.trained_device import file_task, make_device, output_of, trained
from tests.control.a_status import a_status
from topology.registry import ComponentSpec

__all__ = ["says"]

NET = """
import torch
from torch import nn

classes = ["no", "yes"]

class Tied(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm = nn.BatchNorm1d(4)
        self.into = nn.Linear(4, width, bias=False)
        self.back = nn.Linear(4, width, bias=False)
        self.back.weight = self.into.weight
        self.last = nn.Linear(2 * width, 2, dtype=torch.bfloat16)
        self.register_buffer("scale", torch.tensor([1.0, 2.0]))

    def forward(self, rows):
        rows = self.norm(rows)
        both = torch.cat([self.into(rows), self.back(rows).relu()], dim=1)
        return self.last(both.bfloat16()).float() * self.scale

def model(width=3):
    return Tied(width)

def data(path):
    rows = torch.randn(40, 4, generator=torch.Generator().manual_seed(1))
    return torch.utils.data.TensorDataset(rows, (rows.sum(1) > 0).long())
"""
ROWS = torch.randn(5, 4, generator=torch.Generator().manual_seed(2))


@pytest.fixture
def device(tmp_path: Path) -> tuple[Path, torch.Tensor]:
    """A device after two rounds of a model with tied weights, a counter, a buffer, and two types of numbers."""
    folder = tmp_path / "clinic"
    config = make_device(folder, file_task(folder, NET, width=5), data=tmp_path)
    return folder, output_of(trained(config, rounds=2), ROWS)


def loaded_by_readme(folder: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Run the lines that the README of an export shows, in its folder; return their variables."""
    (program,) = re.findall(r"```python\n(.*?)```", (folder / "README.md").read_text(), re.DOTALL)
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    (folder / "lines.py").write_text(program)
    for name in {path.stem for path in folder.glob("*.py")} & sys.modules.keys():
        del sys.modules[name]
    return runpy.run_path("lines.py")


@pytest.mark.parametrize(("form", "file"), [("safetensors", "model.safetensors"), ("state-dict", "model.pt")])
def test_a_folder_says_how_it_is_loaded(
    device: tuple[Path, torch.Tensor],
    form: str,
    file: str,
    says: Says,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    folder, expected = device
    assert says("export", folder, "-o", tmp_path / "out", "--as", form) == f"{tmp_path / 'out'}  {form}, round 2\n"
    names = {path.name for path in (tmp_path / "out").iterdir()}
    assert names == {"README.md", "murmuration.json", "team.py", file}
    provenance = json.loads((tmp_path / "out" / "murmuration.json").read_text())
    assert (provenance["swarm"], provenance["round"], provenance["classes"]) == ("clinic", 2, ["no", "yes"])
    assert provenance["measured"][0]["metric"] == "accuracy"
    model = loaded_by_readme(tmp_path / "out", monkeypatch)["model"]
    assert torch.equal(model(ROWS), expected)
    assert model.last.weight.dtype == torch.bfloat16
    assert model.norm.num_batches_tracked > 0
    assert model.into.weight is model.back.weight


SITE = """
import pathlib

import torch
from torch import nn

def model():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))

def data(path):
    pathlib.Path(path).stat()
    rows = 5 + 3 * torch.randn(200, 4, generator=torch.Generator().manual_seed(1))
    return torch.utils.data.TensorDataset(rows, (rows.sum(1) > 20).long())
"""


def test_an_export_is_as_good_as_its_device_with_batch_normalisation(
    says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After one round, the running statistics are still nearly those of the new model: they fit no data."""
    folder, out = tmp_path / "clinic", tmp_path / "out"
    method = MethodSettings(step=ComponentSpec("adam", {"lr": 0.02}))
    trained(make_device(folder, file_task(folder, SITE), data=tmp_path, method=method))
    told = json.loads(says("evaluate", folder, tmp_path, "--json"))
    says("export", folder, "-o", out)
    provenance = json.loads((out / "murmuration.json").read_text())
    assert provenance["statistics"] == "local"
    assert "update_bn(batches, model)" in (out / "README.md").read_text()
    model = loaded_by_readme(out, monkeypatch)["model"]
    rows, labels = runpy.run_path(str(folder / "team.py"))["data"](tmp_path).tensors
    assert float((model(rows).argmax(1) == labels).double().mean()) == pytest.approx(told["value"])
    model[1].reset_running_stats()
    torch.optim.swa_utils.update_bn(rows.split(50), model)
    assert float((model(rows).argmax(1) == labels).double().mean()) >= told["value"] - 0.05


@pytest.mark.parametrize("choice", ["shared", "local"])
def test_a_device_chooses_its_running_statistics(choice: str, says: Says, tmp_path: Path) -> None:
    folder = tmp_path / "clinic"
    trainer = trained(make_device(folder, file_task(folder, SITE), data=tmp_path))
    settings = folder / "peer.toml"
    settings.write_text(settings.read_text().replace('#statistics = "auto"', f'statistics = "{choice}"'))
    says("export", folder, "-o", tmp_path / "model.pt")
    averages = trainer.learner.x[trainer.learner.space.spans("buffer")[0]]
    written = torch.load(tmp_path / "model.pt")["1.running_mean"]
    assert torch.equal(written, averages[: len(written)]) == (choice == "shared")


def test_the_readme_has_the_figure_of_all_members(device, says: Says, tmp_path: Path, monkeypatch) -> None:
    running = a_status(round=2, common=CommonStatus(value=37 / 43, members=3, rows=43))
    monkeypatch.setattr("peer.cli.model.export.status_of", lambda _: running)
    says("export", device[0], "-o", tmp_path / "model")
    line = "- accuracy 0.8605 on the held-out data of 3 members, in a recent round (43 samples), likely 73 to 93 %"
    assert line in (tmp_path / "model" / "README.md").read_text().splitlines()


@pytest.mark.parametrize(("healthy", "is_shown"), [(1, False), (10, True)])
def test_the_readme_has_no_auc_of_a_few_samples(healthy: int, is_shown: bool) -> None:
    sizes = {"no": healthy, "yes": 90}
    rows = tuple(ClassRow(name=name, samples=size, precision=1.0, recall=1.0, f1=1.0) for name, size in sizes.items())
    found = EvaluationResult(
        data="held-out data", samples=90 + healthy, metric="accuracy", value=0.9, classes=rows, auc=0.11
    )
    readme = _readme(Provenance(swarm="heart", swarm_id="", round=1, form="onnx", measured=(found,)), [])
    assert ("AUC" in readme) == is_shown


def test_another_swarm_begins_with_the_averages_of_all_members(tmp_path: Path) -> None:
    """Its first model goes to every newcomer."""
    folder = tmp_path / "clinic"
    trainer = trained(make_device(folder, file_task(folder, SITE), data=tmp_path))
    device = device_in(folder, None, None)
    assert device.load_fitted().statistics == "local"
    newest = device.load()
    values = safetensors.torch.load(learned_values(newest.space, [newest.space.flatten(newest.model)]))
    averages = trainer.learner.x
    assert torch.equal(torch.cat([value.flatten() for value in values.values()]).sort()[0], averages.sort()[0])


def test_the_averages_are_taken_where_the_data_is_gone(says: Says, tmp_path: Path) -> None:
    folder, data = tmp_path / "clinic", tmp_path / "data"
    data.touch()
    trained(make_device(folder, file_task(folder, SITE), data=data))
    assert says("export", folder, "-o", tmp_path / "out")
    assert json.loads((tmp_path / "out" / "murmuration.json").read_text())["statistics"] == "local"
    data.unlink()
    assert says("export", folder, "-o", tmp_path / "out", "--overwrite")
    assert json.loads((tmp_path / "out" / "murmuration.json").read_text())["statistics"] == "shared"


def test_one_file_has_the_tensors_by_name(device: tuple[Path, torch.Tensor], says: Says, tmp_path: Path) -> None:
    folder, expected = device
    net = runpy.run_path(str(folder / "team.py"))["model"](width=5).eval()
    says("export", folder, "-o", tmp_path / "model.pt")
    state = torch.load(tmp_path / "model.pt")
    assert state["into.weight"].data_ptr() == state["back.weight"].data_ptr()
    net.load_state_dict(state)
    assert torch.equal(net(ROWS), expected)
    says("export", folder, "-o", tmp_path / "model.safetensors")
    names = set(safetensors.torch.load_file(tmp_path / "model.safetensors"))
    assert len(state.keys() - names) == 1, "one of the two that are tied"


def test_a_bundled_task_loads_with_torch_alone(says: Says, tmp_path: Path) -> None:
    config = make_device(tmp_path / "digits", ComponentSpec("digits-mlp", {"hidden": 8}))
    trainer = trained(config)
    says("export", tmp_path / "digits", "-o", tmp_path / "out")
    net = nn.Sequential(nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10))
    safetensors.torch.load_model(net, tmp_path / "out" / "model.safetensors")
    pixels = torch.rand(3, 64)
    assert torch.equal(net(pixels), output_of(trainer, pixels))


def test_export_takes_a_model_from_the_store_or_a_file(says: Says, tmp_path: Path) -> None:
    """What `fetch` writes is a nameless vector; it says how it becomes a model."""
    own, other = (
        make_device(tmp_path / name, ComponentSpec("digits-mlp", {"hidden": 8}), seed=3) for name in ("own", "other")
    )
    trainer = trained(other)
    trainer.train(1)
    with store_of(tmp_path / "own") as store:
        outline = partial(msgspec.structs.replace, kind="snapshot", round=1, swarm=own.swarm)
        cid = store.add_file(trainer.snapshot().path, outline, in_place=False).cid
    assert says("fetch", cid, tmp_path / "own", "-o", tmp_path / "x.safetensors", "--json")
    pixels = torch.rand(3, 64)
    for source in (["--cid", cid], ["--snapshot", tmp_path / "x.safetensors"]):
        says("export", tmp_path / "own", "-o", tmp_path / "model.pt", "--overwrite", *source)
        net = nn.Sequential(nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10))
        net.load_state_dict(torch.load(tmp_path / "model.pt"))
        assert torch.equal(net(pixels), output_of(trainer, pixels))
    refused = says("export", tmp_path / "own", "-o", "y.pt", "--snapshot", tmp_path / "model.pt", code=EXIT_FAILED)
    assert "model.pt: no model of this swarm" in refused


def test_a_device_without_checkpoints(says: Says, tmp_path: Path) -> None:
    """Members that are sampled keep the newest average of any of them."""
    folder = tmp_path / "digits"
    trainer = trained(
        make_device(folder, ComponentSpec("digits-mlp", {"hidden": 8}), protocol=ComponentSpec("modest")), rounds=0
    )
    assert "no model yet" in says("export", folder, "-o", tmp_path / "model.pt", code=EXIT_FAILED)
    trainer.train(0)
    with store_of(folder) as store:
        outline = partial(msgspec.structs.replace, kind="snapshot", round=5)
        store.add_file(trainer.snapshot().path, outline, in_place=False, pinned=newest_for(EXCHANGE))
    assert "round 4" in says("export", folder, "-o", tmp_path / "model.pt")
    assert torch.equal(torch.load(tmp_path / "model.pt")["0.bias"], trainer.learner.model[0].bias)


def test_a_script_has_its_model_itself(says: Says, tmp_path: Path) -> None:
    make_device(tmp_path, ComponentSpec("script"))
    assert "murmuration export" in says("evaluate", tmp_path, code=EXIT_CONFIG)
    assert "start it once" in says("export", tmp_path, "-o", tmp_path / "x", code=1)
    assert "start it once" in says("export", tmp_path, "-o", tmp_path / "x", "--as", "huggingface", code=1)


def test_fetching_a_model_tells_how_to_use_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    make_device(tmp_path, ComponentSpec("digits-mlp"))
    (tmp_path / "file").write_bytes(b"1")
    with store_of(tmp_path) as store:
        model = store.add_file(tmp_path / "file", partial(msgspec.structs.replace, kind="snapshot"), in_place=False).cid
        file = store.add_file(tmp_path / "file", in_place=False).cid
    for cid, hint in ((model, f"murmuration export {tmp_path} --cid {model} -o model\n"), (file, "")):
        assert exit_code_of(["fetch", cid, str(tmp_path)]) == 0
        assert capsys.readouterr().err.endswith(hint)


def test_export_keeps_existing_files(device: tuple[Path, torch.Tensor], says: Says, tmp_path: Path) -> None:
    folder, _ = device
    out = tmp_path / "out"
    out.mkdir()
    (out / "thesis.txt").write_text("mine")
    assert "is not an earlier export" in says("export", folder, "-o", out, code=EXIT_CONFIG)
    assert "is not an earlier export" in says("export", folder, "-o", out, "--overwrite", code=EXIT_CONFIG)
    (out / "thesis.txt").rename(tmp_path / "thesis.txt")
    says("export", folder, "-o", out)
    (out / "__pycache__").mkdir()
    (out / "__pycache__" / "team.pyc").touch()
    says("export", folder, "-o", out, "--as", "state-dict")
    assert not (out / "model.safetensors").exists()
    (tmp_path / "thesis.txt").rename(out / "thesis.txt")
    assert "other files than an export; --overwrite" in says("export", folder, "-o", out, code=EXIT_CONFIG)
    assert (out / "thesis.txt").exists()
    says("export", folder, "-o", out, "--overwrite")


@pytest.mark.parametrize("name", ["model.pt", "model.safetensors"])
def test_only_an_exported_file_is_replaced(
    device: tuple[Path, torch.Tensor], name: str, says: Says, tmp_path: Path
) -> None:
    folder, file = device[0], tmp_path / name
    save = torch.save if name.endswith(".pt") else safetensors.torch.save_file
    for write in (file.touch, partial(file.write_text, "my notes on it"), partial(save, {"mine": ROWS}, file)):
        write()
        before = file.read_bytes()
        assert "--overwrite replaces it" in says("export", folder, "-o", file, code=EXIT_CONFIG)
        assert file.read_bytes() == before
    says("export", folder, "-o", file, "--overwrite")
    assert "round 2" in says("export", folder, "-o", file)


def test_a_model_before_the_secret_merge_is_not_that_of_all_members(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder, out = tmp_path / "digits", tmp_path / "out"
    secret = ComponentSpec("rounds", {"group": True, "secret": True})
    rounds = RoundSettings(total=2, start_members=3)
    trained(make_device(folder, ComponentSpec("digits-mlp", {"hidden": 4}), protocol=secret, rounds=rounds), rounds=2)
    device = device_in(folder, None, None)
    for merged, is_of_all in ((None, False), (1, False), (2, True)):
        if merged is not None:
            note_secret_mean(device.peer.store.folder, device.swarm, merged)
        assert exit_code_of(["export", str(folder), "-o", str(out)]) == 0
        assert ("by the members" in (out / "README.md").read_text()) == is_of_all
        assert json.loads((out / "murmuration.json").read_text())["awaits_merge"] != is_of_all
        assert ("has not ended" in capsys.readouterr().err) != is_of_all


def test_export_includes_tensors_that_are_not_exchanged(says: Says, tmp_path: Path) -> None:
    """Under a codec that sends a part, and with a layer that stays here, only the checkpoint has all."""
    method = MethodSettings(
        selector=ComponentSpec("head", {"layers": ["2"]}), codec=ComponentSpec("random-k", {"ratio": 0.3})
    )
    trainer = trained(make_device(tmp_path / "digits", ComponentSpec("digits-mlp", {"hidden": 8}), method=method))
    snapshot = trainer.snapshot().path
    says("export", tmp_path / "digits", "-o", tmp_path / "model.pt")
    net = nn.Sequential(nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10))
    net.load_state_dict(torch.load(tmp_path / "model.pt"))
    pixels = torch.rand(3, 64)
    assert torch.equal(net(pixels), output_of(trainer, pixels))
    refused = says("export", tmp_path / "digits", "-o", "x.pt", "--snapshot", snapshot, code=EXIT_FAILED)
    assert "only checkpoints do" in refused
