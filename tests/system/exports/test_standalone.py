"""Each export works in an environment that has only the packages that its README names."""

import csv
import importlib.metadata
import importlib.util
import io
import json
import os
import re
import runpy
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from packaging.requirements import Requirement

from peer.cli.main import EXIT_CONFIG, EXIT_FAILED
from peer.config.swarm_file import MethodSettings
from peer.config.template import change_setting
from peer.planning.chosen_task import chosen_task
from peer.planning.plan import SwarmRequest, plan_swarm
from tests.cli.model.test_content import Says, says
from tests.cli.trained_device import file_task, make_device, output_of, trained
from tests.train.pretrained import image_model, language_model, text_model, write_digits, write_sentences
from topology.registry import ComponentSpec

__all__ = ["says"]

pytestmark = pytest.mark.processes
slow = pytest.mark.slow

ROOT = Path(__file__).parents[3]
HEART = ROOT / "examples" / "heart"
METHOD = MethodSettings(selector=ComponentSpec("trained"), step=ComponentSpec("adam", {"lr": 0.01}))
TORCH, RUNTIME = ("torch",), ("onnxruntime",)
TRANSFORMERS = (*TORCH, "transformers")


def with_requirements(names: tuple[str, ...], found: set[str]) -> Iterator[importlib.metadata.Distribution]:
    for name in names:
        if name not in found:
            found.add(name)
            yield (package := importlib.metadata.distribution(name))
            needed = map(Requirement, package.requires or ())
            yield from with_requirements(
                tuple(one.name for one in needed if not one.marker or one.marker.evaluate({"extra": ""})), found
            )


def run_with(packages: tuple[str, ...], folder: Path, *words: object) -> subprocess.CompletedProcess[str]:
    """Run Python in `folder`, with the standard library and what pip installs for `packages`."""
    site = folder.parent / "-".join(("site", *packages))
    site.mkdir(exist_ok=True)
    for package in with_requirements(packages, set()):
        for top in {Path(file).parts[0] for file in (package.read_text("RECORD") or "").replace(",", "/").split()}:
            if not (site / top).exists() and (place := Path(str(package.locate_file(top)))).exists():
                (site / top).symlink_to(place)
    assert not (site / "peer").exists()
    settings = {"PYTHONPATH": str(site), "HF_HOME": str(site / "cache"), "HF_HUB_OFFLINE": "1"}
    return subprocess.run(
        [sys.executable, "-S", *map(str, words)],
        cwd=folder,
        env={**os.environ, **settings},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )


def by_readme(packages: tuple[str, ...], folder: Path, expression: str) -> Any:
    """Run the program in the README of an export, and return the value of `expression` after it."""
    (program,) = re.findall(r"```python\n(.*?)```", (folder / "README.md").read_text(), re.DOTALL)
    done = run_with(packages, folder, "-c", f"{program}\nimport json\nprint(json.dumps({expression}))")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def export_apart(folder: Path, *words: object) -> None:
    """Export in another process, which keeps ONNX's libraries and their threads out of this one."""
    command = [sys.executable, "-m", "peer.cli.main", "export", folder, *words]
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def predicted(says: Says, *words: object) -> list[dict[str, Any]]:
    return list(map(json.loads, says("predict", *words, "--json").splitlines()))


def close_to(rows: list[dict[str, Any]]) -> list[Any]:
    def close(cell: Any) -> Any:
        return cell if isinstance(cell, str) else pytest.approx(cell, rel=1e-4, abs=1e-6)

    return [{name: close(cell) for name, cell in row.items()} for row in rows]


def hospital(tmp_path: Path, **given: object) -> Path:
    own = HEART / "cleveland.csv"
    task = chosen_task("table", own, "", given, lambda _question, proposed, _parameter="": proposed).piece
    trained(
        make_device(tmp_path / "clinic", task, data=own, method=msgspec.structs.replace(METHOD, site_weights="rows")),
        rounds=2,
    )
    return tmp_path / "clinic"


@pytest.mark.parametrize("target", ["disease", "max_heart_rate"])
def test_a_linear_model_takes_its_constant_scales_along(target: str, says: Says, tmp_path: Path) -> None:
    folder, out = hospital(tmp_path, ridge=0.1, target=target), tmp_path / "out"
    says("export", folder, "-o", out)
    found = runpy.run_path(str(out / "predict.py"))["predict"](HEART / "test.csv")
    column = "share" if target == "disease" else "value"
    expected = [row[column] for row in predicted(says, folder, HEART / "test.csv")]
    assert [row[column] for row in found] == pytest.approx(expected, rel=1e-4)
    assert len(set(expected)) > 100


def test_a_table_model_answers_with_torch_alone(says: Says, tmp_path: Path) -> None:
    folder, out = hospital(tmp_path), tmp_path / "out"
    says("export", folder, "-o", out)
    for options in ((), ("--id", "age")):
        done = run_with(TORCH, out, "predict.py", HEART / "test.csv", *options)
        assert done.stdout == says("predict", folder, HEART / "test.csv", *options), done.stderr
    assert len({file.stat().st_mode for file in out.iterdir()}) == 1, "whoever reads the program can read the weights"
    assert {row["label"] for row in csv.DictReader(io.StringIO(done.stdout))} == {"no", "yes"}
    assert (
        "| 6 | chest\\_pain | asymptomatic, atypical, non-anginal, typical, any other |"
        in (out / "README.md").read_text()
    )


def test_an_amount_from_a_data_frame_with_local_names(
    says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    import pandas as pd

    folder, new = hospital(tmp_path, target="cholesterol", with_linear=False), tmp_path / "new.csv"
    change_setting(folder / "peer.toml", "data", "columns", {"age": "months / 12", "thal": ""})
    frame = pd.read_csv(HEART / "test.csv").drop(columns="thal")
    frame["months"] = frame.pop("age") * 12
    frame.to_csv(new, index=False, sep=";", decimal=",", encoding="utf-16")
    says("export", folder, "-o", tmp_path / "out", "--as", "state-dict")
    program = runpy.run_path(str(tmp_path / "out" / "predict.py"))
    assert program["predict"](frame) == program["predict"](new) == predicted(says, folder, new)
    monkeypatch.setattr("sys.argv", ["predict.py", str(HEART / "test.csv")])
    with pytest.raises(SystemExit, match="2"):
        program["main"]()
    assert "test.csv: has no column 'months'" in capsys.readouterr().err


@slow
def test_a_table_model_answers_with_onnxruntime_alone(says: Says, tmp_path: Path) -> None:
    folder, out = hospital(tmp_path), tmp_path / "out"
    export_apart(folder, "-o", out, "--as", "onnx")
    found = by_readme(RUNTIME, out, f"predict({str(HEART / 'test.csv')!r})")
    assert found == close_to(predicted(says, folder, HEART / "test.csv"))
    assert str(ROOT).encode() not in (out / "model.onnx").read_bytes()
    assert b"\x42\x04\x0a\x00\x10\x14" in (out / "model.onnx").read_bytes(), "the field opset_import has version 20"


@pytest.mark.parametrize("form", ["safetensors", pytest.param("onnx", marks=slow)])
def test_a_network_with_dates_and_missing_cells_answers_alike(form: str, says: Says, tmp_path: Path) -> None:
    own, folder, out = tmp_path / "own.csv", tmp_path / "shop", tmp_path / "out"
    rows = [
        f"2024-{1 + n % 12:02}-{1 + n % 28:02} {n % 24:02}:00,{n % 9 or ''},{n % 12 + n / 7:.2f}" for n in range(90)
    ]
    own.write_text("\n".join(["seen,size,price", *rows, ",1,2.5"]))
    task = chosen_task("table", own, "", {}, lambda _question, proposed, _parameter="": proposed).piece
    assert (task.params["embeds"], task.params["dates"]) == (True, ["seen"])
    trained(make_device(folder, task, data=own, method=METHOD), rounds=2)
    export_apart(folder, "-o", out, "--as", form)
    found = by_readme(RUNTIME if form == "onnx" else TORCH, out, f"predict({str(own)!r})")
    assert found == close_to(predicted(says, folder, own))
    assert len({row["value"] for row in found}) > 80


@slow
@pytest.mark.parametrize("form", ["safetensors", "onnx"])
def test_a_classifier_with_ridges_and_no_categories_answers_alike(form: str, says: Says, tmp_path: Path) -> None:
    own, folder, out = tmp_path / "own.csv", tmp_path / "lab", tmp_path / "out"
    pairs = np.random.default_rng(0).normal(size=(150, 2))
    rows = [f"{level:.4f},{level + gap / 50:.4f},{'up' if gap > 0 else 'down'}" for level, gap in pairs]
    own.write_text("\n".join(["before,after,trend", *rows, ",1,up"]))
    task = plan_swarm(SwarmRequest(data=own), tries=False).swarm.task
    trainer = trained(make_device(folder, task, data=own, method=METHOD), rounds=3)
    assert trainer.learner.model.ridges.shares.max() > 0.1
    export_apart(folder, "-o", out, "--as", form)
    found = by_readme(RUNTIME if form == "onnx" else TORCH, out, f"predict({str(own)!r})")
    assert found == close_to(predicted(says, folder, own))


def test_onnx_names_the_missing_packages(says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "onnxscript", None)
    make_device(tmp_path, ComponentSpec("digits-mlp"))
    assert "onnxscript" in says("export", tmp_path, "-o", tmp_path / "model.onnx", code=EXIT_CONFIG)


TEXTS = ["the loan is due", "we ordered soup again " * 9, "rice"]


def desk(says: Says, tmp_path: Path, part: str) -> tuple[Path, list[dict[str, Any]]]:
    """Return a device with a text classifier, and its answers to `TEXTS`."""
    classes = ["food", "money", "sport"]
    params = {"model": str(text_model(tmp_path / "base")), "classes": classes, "train": part, "max_tokens": 8}
    own = write_sentences(tmp_path / "own.csv", classes)
    trained(make_device(tmp_path / "desk", ComponentSpec("text", params), data=own, method=METHOD), rounds=2)
    (tmp_path / "new.csv").write_text("\n".join(["text", *TEXTS]))
    return tmp_path / "desk", predicted(says, tmp_path / "desk", tmp_path / "new.csv", "--no-each-class")


def test_a_layer_on_sentence_embeddings_is_a_model_of_transformers(
    says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers import PreTrainedTokenizerFast

    (folder, expected), out = desk(says, tmp_path, "sentence"), tmp_path / "out"
    assert "huggingface" in says("export", folder, "-o", out)
    assert json.loads((out / "config.json").read_text())["id2label"] == {"0": "food", "1": "money", "2": "sport"}
    spec = importlib.util.spec_from_file_location("sentence_classifier", out / "sentence_classifier.py")
    assert spec is not None
    monkeypatch.setitem(sys.modules, spec.name, module := importlib.util.module_from_spec(spec))
    spec.loader.exec_module(module)  # type: ignore[union-attr]
    model = module.SentenceModel.from_pretrained(out)
    tokenizer = PreTrainedTokenizerFast.from_pretrained(out)
    scores = model(**tokenizer(TEXTS, padding=True, truncation=True, return_tensors="pt")).logits
    assert scores.softmax(1).amax(1).tolist() == pytest.approx([row["share"] for row in expected], rel=1e-4)


@slow
@pytest.mark.parametrize(
    ("part", "options", "more"),
    [
        ("sentence", (), ()),
        ("sentence", ("--as", "state-dict"), ()),
        ("head", ("--as", "safetensors"), ()),
        ("lora", (), ("peft",)),
        ("lora", ("--merge",), ()),
        ("lora", ("--as", "safetensors"), ("peft",)),
    ],
)
def test_a_text_classifier_names_its_classes(
    says: Says, tmp_path: Path, part: str, options: tuple[str, ...], more: tuple[str, ...]
) -> None:
    folder, expected = desk(says, tmp_path, part)
    says("export", folder, "-o", tmp_path / "out", *options)
    assert len({file.stat().st_mode for file in (tmp_path / "out").rglob("*") if file.is_file()}) == 1
    found = by_readme((*TRANSFORMERS, *more), tmp_path / "out", f"classify({TEXTS!r})")
    assert [{"label": one["label"], "share": one["score"]} for one in found] == close_to(expected)


@slow
@pytest.mark.parametrize("part", ["sentence", "lora"])
def test_a_text_classifier_as_onnx(says: Says, tmp_path: Path, part: str) -> None:
    folder, expected = desk(says, tmp_path, part)
    export_apart(folder, "-o", tmp_path / "out", "--as", "onnx")
    tokens = f"processor({TEXTS!r}, padding=True, truncation=True, return_tensors='np')"
    scores = f"session.run(None, {{name: {tokens}[name] for name in inputs}})[0].tolist()"
    shares = torch.tensor(by_readme((*RUNTIME, "transformers"), tmp_path / "out", scores)).softmax(1).amax(1)
    assert shares.tolist() == pytest.approx([row["share"] for row in expected], rel=1e-4)


@slow
def test_an_image_classifier(says: Says, tmp_path: Path) -> None:
    own, out = write_digits(tmp_path / "own", range(40), only=(0, 1)), tmp_path / "out"
    piece = ComponentSpec("images", {"model": str(image_model(tmp_path / "base")), "classes": ["0", "1"]})
    trained(make_device(tmp_path / "desk", piece, data=own, method=METHOD))
    expected = predicted(says, tmp_path / "desk", own)[0]
    says("export", tmp_path / "desk", "-o", out)
    found = by_readme((*TRANSFORMERS, "pillow"), out, f"classify({expected['file']!r})[0]")
    assert found == {"label": expected["label"], "score": pytest.approx(expected["share"], rel=1e-4)}
    export_apart(tmp_path / "desk", "-o", out, "--as", "onnx")
    pixels = (
        f"dict(processor(__import__('PIL.Image').Image.open({expected['file']!r}).convert('RGB'), return_tensors='np'))"
    )
    scores = by_readme((*RUNTIME, "transformers", "pillow"), out, f"session.run(None, {pixels})[0][0].tolist()")
    assert float(torch.tensor(scores).softmax(0).max()) == pytest.approx(expected["share"], rel=1e-4)


@slow
def test_a_language_model(says: Says, tmp_path: Path) -> None:
    own, out, ids = write_sentences(tmp_path / "own.csv", ["food"]), tmp_path / "out", [[2, 5, 7]]
    piece = ComponentSpec("language", {"model": str(language_model(tmp_path / "base")), "block": 16})
    expected = output_of(trained(make_device(tmp_path / "desk", piece, data=own, method=METHOD)), torch.tensor(ids))
    says("export", tmp_path / "desk", "-o", out)
    found = by_readme((*TRANSFORMERS, "peft"), out, f"model(__import__('torch').tensor({ids})).logits.tolist()")
    np.testing.assert_allclose(found, expected, atol=1e-4)
    export_apart(tmp_path / "desk", "-o", out, "--as", "onnx")
    inputs = {"input_ids": ids, "attention_mask": [[1, 1, 1]]}
    found = by_readme((*RUNTIME, "transformers"), out, f"session.run(None, {inputs})[0].tolist()")
    np.testing.assert_allclose(found, expected, atol=1e-4)


@slow
@pytest.mark.parametrize("hidden", [0, 8])
def test_a_built_in_model(says: Says, tmp_path: Path, hidden: int) -> None:
    trainer = trained(make_device(tmp_path / "digits", ComponentSpec("digits-mlp", {"hidden": hidden})))
    says("export", tmp_path / "digits", "-o", tmp_path / "out", "--as", "state-dict")
    found = by_readme(TORCH, tmp_path / "out", "model(torch.ones(1, 64)).tolist()")
    np.testing.assert_allclose(found, output_of(trainer, torch.ones(1, 64)), atol=1e-5)


TEAM = """
import torch
from torch import nn

class Net(nn.Linear):
    def forward(self, rows):
        return {output}

def model():
    return Net(4, 2)

def data(path):
    return [(torch.arange(4.0) * row, row % 2) for row in range(20)]
"""


@slow
def test_a_teams_model(says: Says, tmp_path: Path) -> None:
    folder, out = tmp_path / "clinic", tmp_path / "out"
    task = file_task(folder, TEAM.format(output="super().forward(rows.sin())"))
    expected = output_of(trained(make_device(folder, task, data=tmp_path)), torch.zeros(1, 4))
    says("export", folder, "-o", out, "--as", "state-dict")
    np.testing.assert_allclose(by_readme(TORCH, out, "model(torch.zeros(1, 4)).tolist()"), expected, atol=1e-5)
    export_apart(folder, "-o", out, "--as", "onnx")
    np.testing.assert_allclose(by_readme(RUNTIME, out, "output.tolist()"), expected, atol=1e-5)
    export_apart(folder, "-o", (out / "model.onnx").rename(tmp_path / "earlier.onnx"))


@slow
@pytest.mark.parametrize(
    ("output", "cause"),
    [
        ("super().forward(rows if rows.sum() > 0 else -rows)", "cannot convert"),
        ("super().forward(rows) + torch.rand(1)", "gives other outputs"),
    ],
)
def test_a_model_that_onnx_would_change_is_not_written(tmp_path: Path, output: str, cause: str) -> None:
    folder = tmp_path / "clinic"
    trained(make_device(folder, file_task(folder, TEAM.format(output=output)), data=tmp_path))
    command = [sys.executable, "-m", "peer.cli.main", "export", str(folder), "-o", str(tmp_path / "model.onnx")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, len(done.stderr.splitlines())) == (EXIT_FAILED, "", 1), done.stderr
    assert cause in done.stderr
    assert not (tmp_path / "model.onnx").exists()
