"""What a site would reach with its table alone: the better of scikit-learn's histogram boosting and linear model.

Both learn from the site's training rows, in the swarm's columns. They are compared with the swarm's model on the same
test rows, and never leave the device.

Shapes: N rows, K columns, C classes.
"""

import warnings
from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.stats import rankdata  # type: ignore[import-untyped]  # it has no stubs
from sklearn import compose, ensemble, impute, linear_model, pipeline, preprocessing
from threadpoolctl import threadpool_limits

from peer.evaluation.gain import Gain
from peer.evaluation.histograms import MAX_CLASSES, MIN_CLASS_ROWS, UNEQUAL, Z_95, IntervalEstimate, wilson_interval
from peer.evaluation.metrics import ACCURACY, AUC, R2
from peer.status.device import GainStatus
from peer.tasks.table.config import TableTaskConfig
from peer.tasks.table.statistics import summary_of
from peer.train.local_task import SoloTraining, TrainingBatches

Array = NDArray[Any]

BOOSTING, LINEAR = "gradient boosting", "a linear model"
MAX_CELLS = 5_000_000  # of the training rows, to bound time and memory
MAX_BOOSTED = 2000  # columns times classes; boosting takes minutes beyond that
MAX_CATEGORIES = 250  # of a column; boosting allows no more
MIN_STOPPING = 10  # rows of each class that early stopping needs


class TableArrays(NamedTuple):
    """Rows as `table_rows.Rows` has them."""

    inputs: Array
    targets: Array


class LocalBaselines:
    """The answers of a site's own models to the rows `test`. With `num_classes` 0, the target is an amount.

    The first `num_numbers` columns have numbers, and the others have the codes of categories.
    """

    def __init__(self, train: TableArrays, test: TableArrays, num_numbers: int, num_classes: int) -> None:
        self._targets = test.targets
        self.metric = _metric_for(test.targets) if num_classes else R2
        if not num_classes:
            train = _without_far_targets(train)
        models = {LINEAR: _linear(train.inputs, num_numbers, num_classes)}
        if train.inputs.shape[1] * max(1, num_classes - 1) <= MAX_BOOSTED:
            models[BOOSTING] = _boosting(train, num_numbers, num_classes)
        with warnings.catch_warnings(action="ignore"), threadpool_limits(1):
            answers = {name: _answers(model, train, test.inputs, num_classes) for name, model in models.items()}
        terms = {name: terms_of(self.metric, found, test.targets) for name, found in answers.items()}
        self.best = max(terms, key=lambda name: terms[name].mean())
        self._best_terms = terms[self.best]

    @property
    def value(self) -> float:
        """The metric of the best model."""
        return float(self._best_terms.mean())

    def compare(self, answers: Array) -> Gain | None:
        """Compare with the swarm's `answers`: probabilities [N, C] or amounts [N]. None if the rows cannot tell."""
        terms_N = terms_of(self.metric, answers, self._targets)
        if not np.isfinite(terms_N + self._best_terms).all():
            return None
        differences_N = terms_N - self._best_terms
        difference = float(differences_N.mean())
        margin = margin_of(self.metric, differences_N, self._targets)
        return Gain(
            metric=self.metric,
            rows=len(terms_N),
            together=estimate_of(self.metric, terms_N, self._targets),
            alone=estimate_of(self.metric, self._best_terms, self._targets),
            difference=IntervalEstimate(difference, difference - margin, difference + margin),
            alternative=self.best,
        )

    def gain(self, answers: Array, data: str) -> GainStatus | None:
        """Return the comparison as the status has it. `data` names the rows."""
        gain = self.compare(answers)
        if gain is None:
            return None
        return GainStatus(
            together=gain.together.value,
            alone=gain.alone.value,
            members=1,
            rows=gain.rows,
            alternative=self.best,
            metric=self.metric,
            data=data,
            margin=gain.difference.high - gain.difference.value,
        )


def solo_training(config: TableTaskConfig, training_batches: TrainingBatches, test_batches: list[Any]) -> SoloTraining:
    """Copy the rows of a table, and return the training of its `LocalBaselines`."""
    num_numbers = len(config.numbers) + len(config.dates)
    train = _arrays_of(training_batches(MAX_CELLS // (num_numbers + len(config.categories))))
    run = partial(LocalBaselines, train, _arrays_of(test_batches), num_numbers, len(config.classes))
    return SoloTraining(run, train.inputs.size * max(1, len(config.classes)))


def _arrays_of(batches: Iterable[Any]) -> TableArrays:
    return TableArrays(*(np.concatenate([part.cpu() for part in parts]) for parts in zip(*batches, strict=True)))


def estimate_of(metric: str, terms_N: Array, targets_N: Array) -> IntervalEstimate:
    """Return the metric of one model's terms, with its 95 % interval."""
    value = float(terms_N.mean())
    if metric == ACCURACY:
        return IntervalEstimate(value, *wilson_interval(value, len(terms_N)))
    deviations_N = terms_N - value
    if metric == R2:  # the variance of the targets comes from the same rows
        deviations_N += (1 - value) * (np.square(targets_N - targets_N.mean()) / np.var(targets_N) - 1)
    margin = margin_of(metric, deviations_N, targets_N)
    lowest = 0.0 if metric == AUC else -np.inf
    return IntervalEstimate(value, max(lowest, value - margin), min(1.0, value + margin))


def terms_of(metric: str, answers: Array, targets_N: Array) -> Array:
    """Return a term for each row, [N]. Their mean is the metric, and has about the same variance."""
    if metric == R2:
        with np.errstate(all="ignore"):
            return np.asarray(1 - np.square(answers - targets_N.astype(np.float64)) / np.var(targets_N))
    if metric == ACCURACY:
        return np.asarray(answers.argmax(axis=1) == targets_N, dtype=np.float64)
    terms = [_auc_terms(answers[:, one], targets_N == one) for one in _rare_classes(targets_N)]
    return np.asarray(np.mean(terms, axis=0))


def margin_of(metric: str, differences_N: Array, targets_N: Array) -> float:
    """Return the 95 % margin of the mean difference between two models' terms.

    A few rows often show too little spread, or none. So each model is taken to win one further row, as in the interval
    of Bonett and Price (2012). For AUC, that row is of the rarest class, and passes half of the other rows.
    """
    num_rows = len(differences_N)
    if metric == ACCURACY:
        differences_N = np.append(differences_N, [1.0, -1.0])
    elif metric == AUC:
        sizes = np.bincount(targets_N)[_rare_classes(targets_N)]
        win = 0.5 * num_rows / sizes.min() / len(sizes)
        differences_N = np.append(differences_N, [win, -win])
    error_of_sum = np.std(differences_N) * np.sqrt(len(differences_N))
    return Z_95 * float(error_of_sum) / num_rows


def _rare_classes(labels_N: Array) -> Array:
    """Return the classes that have enough rows for an AUC, except the most common one."""
    counts_C = np.bincount(labels_N)
    return np.setdiff1d(np.flatnonzero(counts_C >= MIN_CLASS_ROWS), counts_C.argmax())


def _metric_for(labels_N: Array) -> str:
    counts_C = np.bincount(labels_N)
    is_unequal = UNEQUAL * len(labels_N) <= counts_C.max() and len(counts_C) <= MAX_CLASSES
    return AUC if is_unequal and len(_rare_classes(labels_N)) else ACCURACY


def _auc_terms(scores_N: Array, is_inside_N: Array) -> Array:
    """Return AUC plus each row's influence on it, from DeLong's placements."""
    ranks_N, share = rankdata(scores_N), is_inside_N.mean()
    inside = (ranks_N[is_inside_N] - rankdata(scores_N[is_inside_N])) / (~is_inside_N).sum()
    outside = 1 - (ranks_N[~is_inside_N] - rankdata(scores_N[~is_inside_N])) / is_inside_N.sum()
    terms_N = np.full(len(scores_N), inside.mean())
    terms_N[is_inside_N] += (inside - inside.mean()) / share
    terms_N[~is_inside_N] += (outside - inside.mean()) / (1 - share)
    return terms_N


def _without_far_targets(train: TableArrays) -> TableArrays:
    summary = summary_of(train.targets[:, None])
    is_near_N = (train.targets >= summary.low[0]) & (train.targets <= summary.high[0])
    return TableArrays(train.inputs[is_near_N], train.targets[is_near_N])


def _linear(inputs_NK: Array, num_numbers: int, num_classes: int) -> Any:
    summary = summary_of(inputs_NK[:, :num_numbers])
    numbers = pipeline.make_pipeline(
        preprocessing.FunctionTransformer(lambda x: np.where((x < summary.low) | (x > summary.high), np.nan, x)),
        impute.SimpleImputer(add_indicator=True, keep_empty_features=True),
        preprocessing.StandardScaler(),
    )
    columns = _by_type(numbers, preprocessing.OneHotEncoder(handle_unknown="ignore"), num_numbers, inputs_NK.shape[1])
    return pipeline.make_pipeline(columns, linear_model.LogisticRegression() if num_classes else linear_model.Ridge())


def _boosting(train: TableArrays, num_numbers: int, num_classes: int) -> Any:
    width = train.inputs.shape[1]
    codes = preprocessing.OrdinalEncoder(
        handle_unknown="use_encoded_value", unknown_value=np.nan, max_categories=MAX_CATEGORIES
    )
    numbers = preprocessing.FunctionTransformer(
        lambda x: np.where(np.isnan(train.inputs[:, :num_numbers]).all(axis=0), 0.0, x)  # it rejects empty columns
    )
    smallest = np.unique(train.targets, return_counts=True)[1].min() if num_classes else len(train.targets)
    stops = bool(smallest >= MIN_STOPPING)
    kind = ensemble.HistGradientBoostingClassifier if num_classes else ensemble.HistGradientBoostingRegressor
    is_category_K = np.arange(width) >= num_numbers
    model = kind(
        max_iter=300 if stops else 100, early_stopping=stops, categorical_features=is_category_K, random_state=0
    )
    return pipeline.make_pipeline(_by_type(numbers, codes, num_numbers, width), model)


def _by_type(numbers: Any, categories: Any, num_numbers: int, width: int) -> Any:
    places = list(range(width))
    return compose.make_column_transformer((numbers, places[:num_numbers]), (categories, places[num_numbers:]))


def _answers(model: Any, train: TableArrays, inputs_NK: Array, num_classes: int) -> Array:
    """Train `model`, and return its amounts [N] or its probabilities [N, C]."""
    if not num_classes:
        return np.asarray(model.fit(*train).predict(inputs_NK))
    known = np.unique(train.targets)
    chances_NC = np.zeros((len(inputs_NK), num_classes))
    chances_NC[:, known] = model.fit(*train).predict_proba(inputs_NK) if len(known) > 1 else 1.0
    return chances_NC
