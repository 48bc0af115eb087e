"""The function `predict` of a team's file."""

from pathlib import Path
from typing import Any

import pytest
import torch

from peer.errors import TrainerError
from peer.train.task import tasks
from tests.train.team import team


def predicted(folder: Path, function: str) -> Any:
    """Return the rows for a batch of two samples."""
    piece = team(folder, f"def data(path): ...\n{function}").task
    task = tasks.build(piece.name, piece.params)
    return task.predictions(task.model(), torch.tensor([[0.1, 2.0], [0.5, 4.0]]))


@pytest.mark.parametrize(
    ("returned", "rows"),
    [
        ("['a', 'b']", [{"text": "a"}, {"text": "b"}]),
        ("batch[:, 0]", [{"value": 0.1}, {"value": 0.5}]),
        ("batch[:, 0].numpy()", [{"value": 0.1}, {"value": 0.5}]),
        ("({'n': row[1].long()} for row in batch)", [{"n": 2}, {"n": 4}]),
        ("[['é', row[1]] for row in batch]", [{"value": '["é", 2.0]'}, {"value": '["é", 4.0]'}]),
    ],
)
def test_answers_become_columns(returned: str, rows: list[Any], tmp_path: Path) -> None:
    assert predicted(tmp_path, f"def predict(model, batch): return {returned}") == rows


@pytest.mark.parametrize(
    "returned", ["None", "'ab'", "['a']", "{'a': 1, 'b': 2}", "[{'a': 1}, {'b': 2}]", "batch.sum()"]
)
def test_answers_that_do_not_match_the_samples_are_rejected(returned: str, tmp_path: Path) -> None:
    with pytest.raises(TrainerError, match=r"one answer for each.* 2 samples"):
        predicted(tmp_path, f"def predict(model, batch): return {returned}")


@pytest.mark.parametrize("function", ["", "def predict(model, path): raise OSError", "predict = True"])
def test_a_predict_for_another_purpose_is_not_called(function: str, tmp_path: Path) -> None:
    assert predicted(tmp_path, function) is None
