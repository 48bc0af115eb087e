"""Scores a job's answers without any code of Murmuration."""

from collections.abc import Sequence
from typing import NamedTuple

from sklearn.dummy import DummyClassifier, DummyRegressor
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import accuracy_score, r2_score

from benchmarks.ordinary_jobs.data import Rows, Samples

MIN_SHARE = 0.8  # of the linear model's lead over guessing


class Scores(NamedTuple):
    """Accuracies, or R² for amounts."""

    swarm: float
    guess: float  # the most frequent class, or the mean
    linear: float  # a linear model with the rows of all sites

    @property
    def needed(self) -> float:
        return self.guess + MIN_SHARE * (self.linear - self.guess)


def score(answers: Sequence[object], samples: Samples, trained: Rows, fresh: Rows) -> Scores:
    """Score the `answers` for the `fresh` rows, beside two baselines that learn the `trained` rows."""
    x, y = samples.features, samples.table["target"].to_numpy()
    if y.dtype.kind == "f":
        metric, baselines = r2_score, (DummyRegressor(), Ridge())
    else:
        metric, baselines = accuracy_score, (DummyClassifier(), LogisticRegression(max_iter=1000))
    guess, linear = (model.fit(x[trained], y[trained]).score(x[fresh], y[fresh]) for model in baselines)
    return Scores(metric(y[fresh], answers), guess, linear)
