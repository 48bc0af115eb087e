"""The results of `evaluate` and `test`."""

import math

import numpy as np
import pytest
import torch

from peer.core.versions.metrics import MAX_METRICS, SiteMetrics, fitting
from peer.errors import TrainerError
from peer.script.metrics import metrics_in
from peer.state.schema import MAX_PACKED_LENGTH
from peer.versions.posts import _packed
from tests.wording import mentions


@pytest.mark.parametrize("value", [0.5, np.float32(0.5), torch.tensor(0.5), torch.tensor([0.5])])
def test_a_number_is_the_score(value):
    assert metrics_in(value) == (0.5, {}, ())
    assert metrics_in({"f1": value, "auc": 1}) == (0.5, {"f1": 0.5, "auc": 1.0}, ())


def test_entries_that_are_no_numbers_are_left_out():
    found = metrics_in({"f1": math.nan, "matrix": torch.eye(2), "report": "text", 7: 1, "a\x1b[2Jb": 2})
    assert math.isnan(found.score)
    assert found.left_out == ("matrix", "report")
    assert list(found.by_name) == ["f1", "7", "a\\x1b[2Jb"]


@pytest.mark.parametrize(
    ("result", "words"),
    [(None, "nothing"), ({}, "empty dictionary"), ((0.5, 0.7), "tuple"), ({"matrix": np.eye(2), "f1": 1}, "'matrix'")],
)
def test_a_result_without_a_score_names_its_function(result, words):
    with pytest.raises(TrainerError) as raised:
        metrics_in(result, "test")
    assert mentions(str(raised.value), f"`test` … {words}")


@pytest.mark.parametrize("name", ["m", "m" * 200, "\U0001f600" * 200])
def test_the_first_metrics_fit_into_a_post(name):
    values = fitting({f"{number}{name}": number / 3 for number in range(100)})
    assert [value for _, value in values] == [number / 3 for number in range(len(values))]
    assert len(values) == MAX_METRICS if name == "m" else len(values) > 1
    assert len(_packed(SiteMetrics(2**31, bytes(32), values, values, "evaluate", True))) <= MAX_PACKED_LENGTH
