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
    [(None, "nothing"), ({}, "empty dictionary"), ((0.5, 0.7), "tuple"), ({"matrix": np.eye(2)}, "'matrix'")],
)
def test_a_result_without_a_score_names_its_function(result, words):
    with pytest.raises(TrainerError) as raised:
        metrics_in(result, "test")
    assert mentions(str(raised.value), f"`test` … {words}")


def report_of(classes):
    """Return the form of scikit-learn's `classification_report`."""
    figures = {"precision": 0.1, "recall": 0.2, "f1-score": 0.3, "support": 4}
    return dict.fromkeys(classes, figures) | {"accuracy": 0.5, "macro avg": figures, "weighted avg": figures}


def test_a_post_has_the_means_of_a_report_with_many_classes():
    found = metrics_in(report_of(range(100)), "test")
    values = dict(fitting(found.by_name))
    assert (found.name, found.score, len(found.by_name)) == ("accuracy", 0.5, 409)
    assert (values["macro avg/f1-score"], values["weighted avg/recall"], values["0/precision"]) == (0.3, 0.2, 0.1)


def test_a_long_class_and_a_dictionary_in_itself_lose_no_number():
    report = report_of(["c" * 200])
    assert len(metrics_in(report, "test").by_name) == 13
    report["all"] = report
    assert metrics_in(report, "test").by_name["all/accuracy"] == 0.5


@pytest.mark.parametrize("result", [report_of("ab"), {"matrix": np.eye(2), "accuracy": 0.5}])
def test_only_evaluate_needs_a_number_first_because_it_chooses_the_model(result):
    assert metrics_in(result, "test").score == 0.5
    assert metrics_in({"f1": 1} | result).by_name["accuracy"] == 0.5
    with pytest.raises(TrainerError, match="put a number first"):
        metrics_in(result)


@pytest.mark.parametrize("name", ["m", "m" * 200, "\U0001f600" * 200])
def test_the_first_metrics_fit_into_a_post(name):
    values = fitting({f"{number}{name}": number / 3 for number in range(100)})
    assert [value for _, value in values] == [number / 3 for number in range(len(values))]
    assert len(values) == MAX_METRICS if name == "m" else len(values) > 1
    assert len(_packed(SiteMetrics(2**31, bytes(32), values, values, "evaluate", True))) <= MAX_PACKED_LENGTH
