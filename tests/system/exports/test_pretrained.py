"""`murmuration export` of models of transformers and peft: folders that those libraries load alone."""

import json
from pathlib import Path

import pytest
import torch

from peer.config.swarm_file import MethodSettings
from tests.cli.model.test_content import Says, says
from tests.cli.model.test_export import loaded_by_readme
from tests.cli.trained_device import file_task, make_device, output_of, trained
from tests.train.pretrained import image_model, language_model, text_model, write_digits, write_sentences
from topology.registry import ComponentSpec

__all__ = ["says"]

CODE = """
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoTokenizer, DistilBertForSequenceClassification

tokenizer = AutoTokenizer.from_pretrained({base!r})
classes = ["money", "weather", "=other"]

def model(**lora):
    base = DistilBertForSequenceClassification.from_pretrained({base!r}, num_labels=3)
    if not lora:
        return base
    adapted = get_peft_model(base, LoraConfig(r=2, target_modules=["q_lin", "v_lin"], init_lora_weights=False, **lora))
    adapted.get_base_model().pre_classifier.requires_grad_("task_type" not in lora)
    return adapted

def data(path):
    return [("the loan is due", 0), ("rain ends by noon", 1), ("her salary went up", 0), ("fog comes tonight", 1)]

def collate(samples):
    texts, labels = zip(*samples)
    return {{**tokenizer(list(texts), padding=True, return_tensors="pt"), "labels": torch.tensor(labels)}}
"""
IDS = torch.tensor([[2, 3, 1, 0], [4, 5, 2, 2]])
MASK = torch.tensor([[1, 1, 1, 0], [1, 1, 1, 1]])


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A tiny pretrained model with its tokenizer, as it would lie in a folder or on a hub."""
    return text_model(tmp_path_factory.mktemp("base"))


def exported(
    says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base: Path, *options: str, **lora: object
) -> tuple[dict[str, object], torch.Tensor, set[str]]:
    """Train and export; return what the README's lines load, the outputs expected of it, and names of files."""
    folder = tmp_path / "desk"
    method = MethodSettings(selector=ComponentSpec("trained"), step=ComponentSpec("sgd", {"lr": 0.5}))
    task = file_task(folder, CODE.format(base=str(base)), **lora)
    trainer = trained(make_device(folder, task, data=tmp_path, method=method), rounds=2)
    expected = output_of(trainer, input_ids=IDS, attention_mask=MASK)
    said = says("export", folder, "-o", tmp_path / "out", *options)
    assert said == f"{tmp_path / 'out'}  huggingface, round 2\n"
    names = {path.name for path in (tmp_path / "out").iterdir()}
    return loaded_by_readme(tmp_path / "out", monkeypatch), expected, names


@torch.no_grad()
def outputs(model: object) -> torch.Tensor:
    found: torch.Tensor = model(input_ids=IDS, attention_mask=MASK).logits  # type: ignore[operator]
    return found


def test_a_transformers_model(says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base: Path) -> None:
    from transformers import AutoTokenizer

    loaded, expected, names = exported(says, tmp_path, monkeypatch, base)
    assert {"config.json", "model.safetensors", "tokenizer.json", "team.py", "murmuration.json"} <= names
    assert torch.equal(outputs(loaded["model"]), expected)
    assert loaded["model"].config.id2label == {0: "money", 1: "weather", 2: "=other"}  # type: ignore[attr-defined]
    tokens = AutoTokenizer.from_pretrained(base)("fog in the north").input_ids
    assert loaded["processor"]("fog in the north").input_ids == tokens  # type: ignore[operator]


def test_adapters_alone(says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base: Path) -> None:
    """With the new classifier, which is trained, too, and without the base, which everybody has."""
    loaded, expected, names = exported(says, tmp_path, monkeypatch, base, task_type="SEQ_CLS")
    assert "adapter_model.safetensors" in names
    assert "model.safetensors" not in names
    assert torch.equal(outputs(loaded["model"]), expected)
    assert loaded["model"].config.id2label == {0: "money", 1: "weather", 2: "=other"}  # type: ignore[attr-defined]
    assert loaded["model"].config.label2id == {"money": 0, "weather": 1, "=other": 2}  # type: ignore[attr-defined]


def test_adapters_of_the_task_for_texts(
    says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base: Path
) -> None:
    own = write_sentences(tmp_path / "own.csv", ["food", "money"])
    piece = ComponentSpec("text", {"model": str(base), "classes": ["food", "money"]})
    config = make_device(tmp_path / "desk", piece, data=own, method=MethodSettings(selector=ComponentSpec("trained")))
    expected = output_of(trained(config), input_ids=IDS, attention_mask=MASK)
    says("export", tmp_path / "desk", "-o", tmp_path / "out")
    assert (tmp_path / "out" / "adapter_model.safetensors").exists()
    assert torch.equal(outputs(loaded_by_readme(tmp_path / "out", monkeypatch)["model"]), expected)


def test_adapters_merged(says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base: Path) -> None:
    loaded, expected, names = exported(says, tmp_path, monkeypatch, base, "--merge", task_type="SEQ_CLS")
    assert "adapter_model.safetensors" not in names
    assert type(loaded["model"]).__name__ == "DistilBertForSequenceClassification"
    torch.testing.assert_close(outputs(loaded["model"]), expected)


def test_what_was_trained_besides_adapters_is_never_left_out(
    says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base: Path
) -> None:
    """peft would save the adapters and forget a layer that the team has unfrozen itself: so they are merged."""
    loaded, expected, names = exported(says, tmp_path, monkeypatch, base, lora_alpha=4)
    assert "adapter_model.safetensors" not in names
    torch.testing.assert_close(outputs(loaded["model"]), expected)


def test_a_language_model_goes_on_with_a_text(says: Says, tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    base = language_model(tmp_path / "base")
    own = write_sentences(tmp_path / "own.csv", ["food"])
    trainer = trained(
        make_device(tmp_path / "desk", ComponentSpec("language", {"model": str(base), "block": 16}), data=own)
    )
    (tmp_path / "new.jsonl").write_text('{"text": "our soup "}\n{"text": "rain"}\n')
    model, tokenizer = trainer.learner.model.eval(), AutoTokenizer.from_pretrained(base)
    lines = says("predict", tmp_path / "desk", tmp_path / "new.jsonl", "--tokens", 4, "--json").splitlines()
    for text, line in zip(["our soup", "rain"], lines, strict=True):
        ids = torch.tensor([[tokenizer.bos_token_id, *tokenizer(text).input_ids]])
        for _ in range(4):
            ids = torch.cat([ids, model(input_ids=ids).logits[:, -1:].argmax(-1)], dim=1)
            if ids[0, -1] == tokenizer.eos_token_id:
                break
        assert json.loads(line) == {"text": tokenizer.decode(ids[0], skip_special_tokens=True)}


def test_images_are_answered_by_name(says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own = write_digits(tmp_path / "own", range(40), only=(0, 1))
    piece = ComponentSpec("images", {"model": str(image_model(tmp_path / "base")), "classes": ["0", "1"]})
    trained(make_device(tmp_path / "desk", piece, data=own, method=MethodSettings(selector=ComponentSpec("trained"))))
    new = write_digits(tmp_path / "new", range(40, 60), only=(0, 1))
    heading, *rows = says("predict", tmp_path / "desk", new).splitlines()
    assert heading == "file,label,share,share 0,share 1"
    assert [row.partition(",")[0] for row in rows] == [str(path) for path in sorted(new.rglob("*.png"))]
    says("export", tmp_path / "desk", "-o", tmp_path / "out")
    assert (tmp_path / "out" / "preprocessor_config.json").exists()
    assert loaded_by_readme(tmp_path / "out", monkeypatch)["model"].config.id2label == {0: "0", 1: "1"}


def test_adapters_load_on_a_model_that_knew_other_classes(
    says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers import DistilBertForSequenceClassification

    base = text_model(tmp_path / "base")
    DistilBertForSequenceClassification.from_pretrained(base, num_labels=7).save_pretrained(base)
    own = write_sentences(tmp_path / "own.csv", ("food", "money"), count=16)
    piece = ComponentSpec("text", {"model": str(base), "classes": ["food", "money"]})
    trainer = trained(
        make_device(tmp_path / "desk", piece, data=own, method=MethodSettings(selector=ComponentSpec("trained")))
    )
    says("export", tmp_path / "desk", "-o", tmp_path / "out")
    loaded = loaded_by_readme(tmp_path / "out", monkeypatch)
    torch.testing.assert_close(outputs(loaded["model"]), output_of(trainer, input_ids=IDS, attention_mask=MASK))
