"""The gain of a table compares the swarm's model with the best one that the site could train itself."""

import numpy as np
import pytest
from sklearn import metrics

from peer.tasks.table.alone import BOOSTING, LINEAR, LocalBaselines, TableArrays, estimate_of, margin_of, terms_of


def table(rows, seed, target):
    rng = np.random.default_rng(seed)
    inputs = np.column_stack([rng.normal(size=(rows, 2)), np.full(rows, np.nan), rng.integers(-2, 300, rows)])
    return TableArrays(inputs.astype(np.float32), target(inputs, rng))


def test_boosting_is_the_alternative_for_a_product_of_columns():
    def rare(x, rng):
        return (x[:, 0] * x[:, 1] + 0.3 * rng.normal(size=len(x)) > 1).astype(np.int64)

    test = table(1000, 2, rare)
    alone = LocalBaselines(table(1000, 1, rare), test, 3, 2)
    assert (alone.best, alone.metric) == (BOOSTING, "AUC")
    poor = 1 / (1 + np.exp(-test.inputs[:, :1] * [-1, 1]))
    gain = alone.gain(poor, "the data held out here")
    assert gain.together == pytest.approx(metrics.roc_auc_score(test.targets, poor[:, 1]))
    assert gain.alone > 0.9
    assert 0.02 < gain.margin < 0.15
    assert "better alone" in gain.basis


def test_a_linear_model_is_the_alternative_for_few_rows_despite_wrong_cells():
    def amounts(x, rng):
        return (3 * x[:, 0] - x[:, 1] + 0.1 * rng.normal(size=len(x))).astype(np.float32)

    train, test = table(60, 1, amounts), table(200, 2, amounts)
    train.inputs[0, 0] = train.targets[1] = 9999999
    alone = LocalBaselines(train, test, 3, 0)
    assert (alone.best, alone.value) == (LINEAR, pytest.approx(0.98, abs=0.02))
    answers = 2.9 * test.inputs[:, 0] - test.inputs[:, 1]
    assert alone.gain(answers, "").together == pytest.approx(metrics.r2_score(test.targets, answers))


def test_a_site_with_one_class_always_answers_it():
    test = table(100, 2, lambda x, _: np.arange(len(x)) % 3)
    alone = LocalBaselines(table(30, 1, lambda x, _: np.full(len(x), 2)), test, 3, 3)
    assert (alone.metric, alone.value) == ("accuracy", 0.33)
    assert "no clear difference" in alone.gain(np.eye(3)[np.zeros(100, dtype=int)], "").basis
    assert alone.gain(np.eye(3)[test.targets], "").basis.endswith("on this site's samples.")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("rows", "rare", "metric"), [(10, 5, "accuracy"), (34, 10, "AUC"), (300, 10, "AUC")])
def test_equally_good_models_rarely_differ_clearly(rows, rare, metric):
    labels = (np.arange(rows) < rare).astype(np.int64)
    rng = np.random.default_rng(0)

    def terms():
        chances = 1 / (1 + np.exp(0.5 - labels - rng.normal(size=rows)))
        return terms_of(metric, np.column_stack([1 - chances, chances]), labels)

    differences = [terms() - terms() for _ in range(1000)]
    assert np.mean([abs(one.mean()) > margin_of(metric, one, labels) for one in differences]) <= 0.05


def test_the_same_answers_on_few_rows_leave_a_wide_margin():
    # Bonett and Price's interval for 16 pairs that all agree: 1.96 * sqrt(2 / 18 / 18), scaled by 18 / 16
    assert margin_of("accuracy", np.zeros(16), np.arange(16) % 2) == pytest.approx(0.173, abs=0.001)


@pytest.mark.parametrize(("rows", "rare", "metric"), [(30, 1, "accuracy"), (100, 9, "accuracy"), (100, 10, "AUC")])
def test_gain_is_an_auc_only_with_ten_rows_of_the_rare_class(rows, rare, metric):
    tested = table(rows, 2, lambda x, _: (np.arange(len(x)) < rare).astype(np.int64))
    assert LocalBaselines(tested, tested, 3, 2).metric == metric


@pytest.mark.parametrize(("metric", "truth"), [("accuracy", 0.6915), ("AUC", 0.7602), ("R²", 0.75)])
def test_intervals_cover_the_true_value_95_times_in_100(metric, truth):
    """The classes are normal, and one deviation apart. So accuracy is Φ(1/2), and AUC is Φ(1/√2)."""
    rng = np.random.default_rng(0)

    def covers():
        noise = rng.normal(size=250)
        if metric == "R²":
            targets = rng.normal(size=250)
            answers = targets + noise / 2
        else:
            targets = (np.arange(250) < 50).astype(np.int64)
            answers = np.column_stack([np.full(250, 0.5), targets + noise])
        found = estimate_of(metric, terms_of(metric, answers, targets), targets)
        return found.low <= truth <= found.high

    assert 0.93 <= np.mean([covers() for _ in range(1000)]) <= 0.98
