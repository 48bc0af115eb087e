"""A new swarm gets a text model with good embeddings, unless its founder chooses otherwise."""

from pathlib import Path

import pytest

from peer.config.reading import read_swarm_file
from peer.planning.chosen_task import chosen_task
from peer.tasks.pretrained import tasks
from peer.tasks.pretrained.tasks import TEXT_MODEL, TextTask
from tests.cli.clinic import LISTEN
from tests.cli.conftest import Says
from tests.train.pretrained import KINDS, text_model, write_sentences


@pytest.mark.parametrize(("method", "part"), [("prototypes", "sentence"), ("d-psgd", None)])
def test_prototypes_are_founded_on_sentence_embeddings(clinic: Says, method: str, part: str | None) -> None:
    write_sentences(Path("own.csv"), KINDS)
    model = text_model(Path("model").absolute())
    words = ("--task", "text", "--data", "own.csv", "--param", f"model={model}", "--method", method)
    clinic("swarm", "new", "desk", *words, "--yes", *LISTEN)
    assert read_swarm_file(Path("desk/swarm.toml")).task.params.get("train") == part


@pytest.mark.parametrize(
    ("given", "model", "part"),
    [
        ({}, TextTask.embedding["model"], "sentence"),
        ({"train": "sentence"}, TextTask.embedding["model"], "sentence"),
        ({"train": "lora"}, TEXT_MODEL, "lora"),
        ({"model": "another/one"}, "another/one", None),
    ],
)
def test_new_swarms_learn_a_layer_on_sentence_embeddings(
    given: dict[str, str], model: str, part: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "ask_model", lambda ask, proposed: {"model": ask("Pretrained model", proposed, "model")})
    file = write_sentences(tmp_path / "own.csv", KINDS)
    found = chosen_task("text", file, "", given, lambda _question, proposed, _parameter="": proposed).piece.params
    assert (found["model"], found.get("train")) == (model, part)


def test_parameters_of_the_founder_come_before_those_that_suit_the_method(tmp_path: Path) -> None:
    file, model = write_sentences(tmp_path / "own.csv", KINDS), str(text_model(tmp_path / "model"))
    proposals = []

    def ask(question: str, proposed: str, parameter: str = "") -> str:
        proposals.append(proposed)
        return model if question.startswith("Pretrained") else proposed

    found = chosen_task("text", file, "", {}, ask, TextTask.embedding).piece.params
    assert (found["model"], found["train"]) == (model, "sentence")
    assert proposals[-1] == TextTask.embedding["model"] != TEXT_MODEL
    given = {"train": "head", "model": model}
    found = chosen_task("text", file, "", given, ask, TextTask.embedding).piece.params
    assert (found["model"], found["train"]) == (model, "head")
