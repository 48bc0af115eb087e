"""`swarm new` and `join` show what they read from images and texts, and the swarm learns from just that."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from peer.cli.main import EXIT_CONFIG, exit_code_of
from peer.cli.swarm.columns import map_columns
from peer.config.column_map import SAME
from peer.config.editions import Edition
from peer.config.peer_file import DataSettings
from peer.config.reading import read_swarm_file
from peer.readers.media import image_files
from peer.tasks.pretrained import tasks as pretrained
from peer.train.data.splits import split_data
from peer.train.task import tasks
from tests.cli.clinic import LISTEN
from tests.cli.conftest import Says, clinic, says
from tests.cli.model.test_export import loaded_by_readme
from tests.cli.trained_device import make_device, trained
from tests.train.pretrained import image_model, text_model, write_sentences
from tests.wording import mentions
from topology.registry import ComponentSpec

__all__ = ["clinic", "says"]

THAI = "text,label\n" + "อาหารอร่อยมาก,food\nค่าธรรมเนียมแพง,money\n" * 10


@pytest.mark.usefixtures("clinic")
def test_x_rays_in_parts_from_the_founder_to_the_export(capsys, monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    for number, folder in enumerate(["train/ill"] * 3 + ["train/well"] * 2 + ["val/ill", "val/well", "test/ill"]):
        Path("scans", folder).mkdir(parents=True, exist_ok=True)
        values = np.random.default_rng(number).integers(100, 4001, (40, 40), dtype=np.uint16)
        values[0, :2] = 100, 4000
        Image.fromarray(values).save(f"scans/{folder}/{number}.png")
    model = f"model={image_model(tmp_path / 'base')}"
    assert (
        exit_code_of(["swarm", "new", "lab", "--task", "images", "--data", "scans", "--param", model, "-y", *LISTEN])
        == 0
    )
    shown = (
        "7 images: ill 4, well 3 … 2 of them … held out … 1 more … values 100 to 4000, which the model sees as 0 to 255"
    )
    assert mentions(capsys.readouterr().err, shown)
    task = read_swarm_file(Path("lab/swarm.toml")).task
    map_columns(task, Path("scans"), SAME)
    assert mentions(capsys.readouterr().err, shown)

    sets = split_data(
        tasks.build(task.name, task.params), DataSettings(path=Path("scans")), Edition(), tmp_path / "state"
    )
    assert [Path(sets.held_out.dataset.names[place]).stem for place in sets.held_out.indices] == ["5", "6"]
    assert len(sets.train) == 5

    trained(make_device(tmp_path / "device", task, data=tmp_path / "scans"))
    assert exit_code_of(["export", "device", "-o", "out"]) == 0
    file = image_files(str(tmp_path / "scans")).sound[0]
    exported = np.asarray(loaded_by_readme(tmp_path / "out", monkeypatch)["read_image"](file.path))
    assert np.array_equal(exported, np.asarray(file.read()))
    assert (exported.min(), exported.max()) == (0, 255)


def test_a_model_that_knows_none_of_the_texts_stops_the_founder_and_warns_a_member(
    says: Says, capsys, tmp_path
) -> None:
    Path("thai.csv").write_text(THAI, encoding="utf-8")
    model = str(text_model(tmp_path / "base"))
    found = ("swarm", "new", "desk", "--task", "text", "--data", "thai.csv", "--param", f"model={model}", "-y")
    assert mentions(says(*found, code=EXIT_CONFIG), "100.0 % of the tokens … unknown … --param model=google-bert/")
    assert not Path("desk").exists()
    task = ComponentSpec("text", {"model": model, "classes": ["food", "money", "sport"]})
    map_columns(task, Path("thai.csv"), SAME)
    assert mentions(capsys.readouterr().err, "20 texts: food 10, money 10, sport 0 … 100.0 % … warning … multilingual")
    map_columns(task, write_sentences(tmp_path / "own.csv", ["food"]), SAME)
    said = capsys.readouterr().err
    assert "tokens  0.0 %" in said
    assert "warning" not in said


@pytest.mark.parametrize(
    ("options", "model", "part"),
    [
        ((), pretrained.MULTILINGUAL_SENTENCE_MODEL, "sentence"),
        (("--method", "prototypes"), pretrained.MULTILINGUAL_SENTENCE_MODEL, "sentence"),
        (("--param", "train=lora"), pretrained.MULTILINGUAL_TEXT_MODEL, "lora"),
    ],
)
def test_another_language_gets_a_multilingual_model(says: Says, monkeypatch, options, model: str, part: str) -> None:
    Path("thai.csv").write_text(THAI, encoding="utf-8")
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *_: "commit/config.json")
    monkeypatch.setattr("peer.cli.swarm.drafting.show_data", lambda *_, **__: None)  # it would download the tokenizer
    says("swarm", "new", "desk", "--task", "text", "--data", "thai.csv", *options, "--no-train", "-y", *LISTEN)
    params = read_swarm_file(Path("desk/swarm.toml")).task.params
    assert (params["model"], params["train"]) == (model, part)
