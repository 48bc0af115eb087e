"""AUC and average precision from summed histograms, beside scikit-learn's on the rows themselves."""

import msgspec
import numpy as np
import pytest
import torch
from sklearn import metrics

from peer.evaluation.histograms import Histogram, ranking_metrics
from peer.train.evaluation.scores import Scores


def drawn(rows, seed, shares=(0.95, 0.05), signal=1.5):
    rng = np.random.default_rng(seed)
    labels = rng.choice(len(shares), rows, p=shares)
    logits = rng.normal(size=(rows, len(shares))) + signal * np.eye(len(shares))[labels] + np.log(shares)
    return torch.tensor(logits), torch.tensor(labels)


def scores_of(logits, labels):
    scores = Scores()
    for part in zip(logits.split(700), labels.split(700), strict=True):
        scores.add(*part)
    return scores


@pytest.mark.parametrize("shares", [(0.95, 0.05), (0.1, 0.9), (0.1, 0.85, 0.05)])
def test_weighted_sites_give_the_figures_of_all_rows(shares):
    sites, factors = [drawn(3000, 1, shares), drawn(2000, 2, shares, signal=0.3)], (1.0, 3.0)
    found = ranking_metrics((scores_of(*site).histograms, factor) for site, factor in zip(sites, factors, strict=True))
    logits, labels = map(torch.cat, zip(*sites, strict=True))
    weights, chances = np.repeat(factors, [3000, 2000]), logits.softmax(1)
    rare = [number for number, share in enumerate(shares) if share < 0.5]
    for estimate, exact in [
        (found.auc, metrics.roc_auc_score),
        (found.average_precision, metrics.average_precision_score),
    ]:
        values = [exact(labels == number, chances[:, number], sample_weight=weights) for number in rare]
        assert estimate.value == pytest.approx(np.mean(values), abs=0.006)
    assert scores_of(logits, labels).log_loss == pytest.approx(metrics.log_loss(labels, chances))


def test_the_intervals_hold_the_truth_in_most_samples():
    truth = ranking_metrics([(scores_of(*drawn(100_000, 0)).histograms, 1.0)])
    found = [ranking_metrics([(scores_of(*drawn(700, seed)).histograms, 1.0)]) for seed in range(1, 201)]
    for name in ("auc", "average_precision"):
        value = getattr(truth, name).value
        assert 0.88 <= np.mean([getattr(one, name).low <= value <= getattr(one, name).high for one in found]) < 1


def test_a_constant_answer_has_the_figures_of_guessing():
    logits, labels = drawn(2000, 1)
    found = ranking_metrics([(scores_of(logits[:1].expand(2000, 2), labels).histograms, 1.0)])
    assert (found.auc.value, found.average_precision.value) == pytest.approx((0.5, found.by_chance), abs=1e-4)
    assert found.constant_accuracy == pytest.approx(0.95, abs=0.02)


@pytest.mark.parametrize("shares", [(0.5, 0.5), (1 - 1e-9, 1e-9), (0.89, *[0.01] * 11)])
def test_equal_classes_one_class_or_many_have_no_figures(shares):
    assert ranking_metrics([(scores_of(*drawn(500, 1, shares)).histograms, 1.0)]) is None


def test_scores_that_are_infinite_or_nan():
    labels = torch.tensor([0] * 30 + [1] * 10)
    sure = torch.tensor([[900.0, 0.0]] * 30 + [[0.0, 900.0]] * 10)
    perfect = ranking_metrics([(scores_of(sure, labels).histograms, 1.0)]).auc
    assert perfect.value == 1.0
    assert perfect.low < 0.75, "ten rows prove little"
    assert ranking_metrics([(scores_of(sure[:-1], labels[:-1]).histograms, 5.0)]) is None, "nine, whatever their weight"
    assert scores_of(sure * torch.nan, labels).histograms == ()


@pytest.mark.parametrize("text", ["[0,[1],[]]", "[239,[1,1],[1,1]]", "[0,[-1],[1]]", "[-1,[1],[1]]"])
def test_a_member_cannot_publish_counts_beyond_the_bins(text):
    with pytest.raises(msgspec.ValidationError):
        msgspec.json.decode(text, type=Histogram)
