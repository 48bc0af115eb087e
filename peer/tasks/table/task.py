"""The task `table`, which predicts one column of a CSV, Parquet or JSON table from the others."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from peer.config.column_map import SwarmColumn
from peer.evaluation.metrics import Sums
from peer.readers.fit import POPULATION, Misfit, usual_by_scale
from peer.tasks.table.config import TableTaskConfig
from peer.train.batches import Score, default_loss
from peer.train.client.notices import Topic, not_measured, other_unit
from peer.train.local_task import (
    Ask,
    ColumnSummary,
    LocalStatistics,
    LocalTask,
    PersonBatches,
    SoloTraining,
    TaskTraits,
    TrainingBatches,
    note,
)
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    from torch import Tensor, nn

    from aggregation.param_space import ParamSpace
    from peer.tasks.table.model import Blend


FAR = 1.25
"""A column is unlike the swarm's if the two means are more than this number of standard deviations apart.

With two devices, the swarm's mean is halfway, and kilograms and pounds are 1.4 apart. Columns that four hospitals
measure in the same way are at most 0.8 apart.
"""

VERY_FAR = 3.0
"""Up to this distance, the local spread must differ from the swarm's in the same direction as the mean.

A factor between units changes both. Otherwise another site has moved the swarm's mean, for example by zeros.
"""

MIN_SHARE = 0.25
"""The means must also differ by this share of the larger one. A smaller gap suggests other patients."""

MIN_ROWS = 20
MIN_BATCH, MIN_BATCHES = 16, 6  # rows of a batch, and batches of an epoch

FAR_ERROR = 10.0  # in spreads; beyond it the loss grows only linearly, because the target is probably a wrong cell


class TableTask(LocalTask):
    """Predict the class or the amount in one column from numbers, dates and categories in others.

    The model is a perceptron. With `with_linear`, a linear model trains beside it and gets more weight while there are
    few rows. With `embeds`, the perceptron learns from ranks and embedded categories. New swarms have both. With
    `ridge`, the model is only linear, and its loss is strongly convex.

    Members agree on the columns. A member's file may have them in another order and case, and may have more. Unknown
    categories share `spares` + 1 inputs. A missing number is replaced by the mean. Rows without a target are skipped.
    Each column is normalised by its mean and variance. These are mixed with the rest of the model, so neighbours learn
    a device's column statistics. A few wrong cells do not count in them. `scales` fixes them instead.

    The metric is accuracy for classes. For amounts it is R², the share of their variance that the model explains:
    1 is perfect, and 0 is no better than predicting the mean.
    """

    Config = TableTaskConfig

    traits = TaskTraits(has_columns=True, has_gain=True, keeps_records_apart=True, trains_from_scratch=True)

    step = ComponentSpec("adam", {"lr": 0.005})

    is_conventional = True

    fits_batches = False  # the founder may have many rows, and others few

    @classmethod
    def step_count_for(cls, params: Mapping[str, Any]) -> ComponentSpec:  # noqa: ARG003  the interface
        """Return bounds that let a small table converge in few rounds, and make large tables mix often."""
        return ComponentSpec("between", {"least": 10, "most": 200})

    @classmethod
    def step_for(cls, params: Mapping[str, Any]) -> ComponentSpec:
        """Add weight decay for a model with a linear part."""
        if params.get("embeds"):
            return ComponentSpec("adam", {"lr": 0.005, "weight_decay": 0.05})
        return ComponentSpec("adam", {"lr": 0.005, "weight_decay": 0.01}) if params.get("with_linear") else cls.step

    config: TableTaskConfig

    def __init__(self, config: TableTaskConfig) -> None:
        super().__init__(config)
        self.classes = config.classes
        self.metric_name = "accuracy" if config.classes else "R²"
        self.usual = config.usual
        self.misfits: dict[str, list[Misfit]] = {}  # by path, when it was last read

    @classmethod
    def propose(cls, path: str, ask: Ask, test: str = "") -> dict[str, Any]:
        from peer.tasks.table.defaults import proposed
        from peer.tasks.table.proposal import given_missing
        from peer.tasks.table.recording import recorded_meanings

        params = proposed(path, ask, test)
        if missing := given_missing(ask):
            params["missing"] = missing
        return params | recorded_meanings(params, path)

    @classmethod
    def completed(cls, params: Mapping[str, Any], path: str) -> Mapping[str, Any]:
        from peer.tasks.table.defaults import completed
        from peer.tasks.table.recording import without_unused

        return without_unused(completed(params, path))

    @property
    def learns_statistics(self) -> bool:
        """Only the statistics of columns count. The two parts of the model also work with equal shares."""
        config = self.config
        return bool(config.numbers or config.dates) and not (config.scales or config.start)

    def columns(self) -> Mapping[str, SwarmColumn]:
        config, inputs = self.config, self.config.inputs
        return {
            **{name: SwarmColumn((), meaning=config.meaning_of_numbers(name)) for name in config.numbers},
            **{name: SwarmColumn() for name in config.dates},
            **{
                name: SwarmColumn(words or None, meaning=inputs.meaning(name))
                for name, words in config.categories.items()
            },
            **({config.person: SwarmColumn(is_optional=True)} if config.person else {}),
            config.target: SwarmColumn(self.classes, takes_others=False, meaning=config.target_meaning),
        }

    def compare_with(self, model: nn.Module) -> None:
        """Take the usual sizes of numbers from a trained model, if the swarm's settings have none."""
        learned = _learned_scales(model)
        if learned is None or self.config.quantiles or self.config.scales:
            return
        for name, mean, variance in zip(self.config.numbers, *(values.tolist() for values in learned), strict=False):
            factor = self.config.factors.get(name, 1.0)
            usual = usual_by_scale(mean / factor, math.sqrt(max(0.0, variance)) / factor)
            if usual is not None and math.isfinite(usual.high):
                self.usual[name] = usual

    def model(self) -> nn.Module:
        from peer.tasks.table.model import ColumnEncoder, table_model
        from peer.tasks.table.network import NetworkBlend

        if self.config.embeds:
            return NetworkBlend(**self.architecture)
        model, config = table_model(**self.architecture), self.config
        if config.scales and config.sends_scales:
            columns = next(layer for layer in model.modules() if isinstance(layer, ColumnEncoder))
            columns.fix(self._scales)
        return model

    @property
    def _scales(self) -> list[tuple[float, float]]:
        config = self.config
        scales = (config.as_input(name, config.scales[name]) for name in (*config.numbers, *config.dates))
        return [(mean, spread * self.config.spreads) for mean, spread in scales]

    @property
    def architecture(self) -> dict[str, Any]:
        """The arguments of `NetworkBlend` if the model `embeds`, and otherwise those of `table_model`."""
        config = self.config
        common = {
            "sizes": [len(names) + config.spares for names in config.categories.values()],
            "hidden": config.hidden,
            "num_classes": len(config.classes),
            "scale": (config.mean, config.spread),
        }
        if config.correlated:
            common["ridge_scales"] = [config.correlated[name] for name in (*config.numbers, *config.dates)]
        if config.embeds:
            quantiles = [config.as_input(name, config.quantiles[name]) for name in (*config.numbers, *config.dates)]
            return {"quantiles": quantiles, "num_dates": len(config.dates), **common}
        return {
            "num_numbers": len(config.numbers) + len(config.dates),
            **common,
            "with_linear": config.with_linear,
            "constant_scales": None if config.sends_scales else self._scales,
            "radius": config.radius if config.ridge else 0.0,
        }

    def data(self, path: str) -> Any:
        """Return rows with targets. They are read from the disk if they do not fit into memory."""
        return self._rows(path, with_targets=True)

    def described(self, path: str) -> str:
        """Return a line about the rows and the targets in `path`, for a check before a swarm is created or joined."""
        from peer.tasks.table.summary import summary

        config = self.config
        return summary(path, self.own_columns.meant(config.target_meaning), config.classes)

    def column_summary(self, training_batches: TrainingBatches) -> ColumnSummary:
        from peer.tasks.table.column_checks import ranges_of

        misfits = {(one.column.meaning.name, one.kind): one.says for found in self.misfits.values() for one in found}
        return ColumnSummary(ranges_of(self.config, training_batches), misfits)

    def suffers_from_correlation(self, training_batches: TrainingBatches) -> bool:
        from peer.tasks.table.column_checks import suffers_from_correlation

        return suffers_from_correlation(self.config, training_batches)

    def solo_training(self, training_batches: TrainingBatches, test_batches: list[Any]) -> SoloTraining:
        from peer.tasks.table.alone import solo_training

        return solo_training(self.config, training_batches, test_batches)

    def unlabelled(self, path: str) -> Any:
        return self._rows(path, with_targets=False)

    def unlabelled_batches(self, path: str) -> Iterator[Tensor]:
        import torch

        from peer.tasks.table.rows import TableRows

        rows = TableRows(self.config, path, self.own_columns, with_targets=False, usual=self.usual)
        for chunk in rows:
            yield from torch.split(torch.from_numpy(chunk.inputs), self.evaluated_at_once) if len(chunk.inputs) else ()
        for line in rows.notes():
            note(line)

    def _rows(self, path: str, *, with_targets: bool) -> Any:
        from peer.tasks.table.model import RowSet
        from peer.tasks.table.rows import TableRows

        rows = TableRows(self.config, path, self.own_columns, with_targets=with_targets, usual=self.usual)
        samples = RowSet(rows)
        self.misfits[path] = rows.misfits
        for line in rows.notes():
            note(line)
        return samples

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        """Return cross-entropy, or squared error in units of the spread. In training, sum the losses of both parts."""
        from peer.tasks.table.model import Blend

        if isinstance(model, Blend) and model.training:
            return self._losses(model, batch).sum() + model.penalty()
        loss = self._loss_of(model(batch[0]), batch[1])
        if self.config.ridge and model.training:
            return loss + self.config.ridge / 2 * sum(weights.square().sum() for weights in model.parameters())
        return loss

    def _losses(self, model: Blend, batch: Any) -> Tensor:
        """Return the loss of each part of the model."""
        import torch

        return torch.stack([self._loss_of(output, batch[1]) for output in model.parts(batch[0])])

    def _loss_of(self, output: Tensor, targets: Tensor) -> Tensor:
        from torch.nn import functional

        if self.classes:
            return default_loss(output, targets)
        spread, exponent = math.frexp(self.config.spread)
        unit = 2.0**exponent  # dividing by it changes no digit, and keeps the squares within single precision
        return 2 * functional.huber_loss(output / unit, targets / unit, delta=FAR_ERROR * spread) / spread**2

    def batch_size_for(self, usual: int, num_samples: int) -> int:
        """Give the network of a small site small batches.

        Without the noise of batches, Adam follows only the sign of each site's gradient, and their mean is biased.
        """
        return min(usual, max(MIN_BATCH, -(-num_samples // MIN_BATCHES))) if self.config.embeds else usual

    @property
    def evaluated_at_once(self) -> int:
        config = self.config
        width = 64 * (len(config.numbers) + len(config.dates)) + sum(map(len, config.categories.values()))
        return max(32, min(2048, 2**23 // (1 + width + len(self.classes))))

    def statistics(self, model: nn.Module, batches: Iterable[Any], num_samples: int) -> LocalStatistics:
        from peer.tasks.table.adaptation import ColumnStatistics

        persons = batches.persons if isinstance(batches, PersonBatches) else None
        return ColumnStatistics(model, batches, num_samples, persons)

    @property
    def needs_unseen(self) -> bool:
        """The weights of the two parts are fitted on held-out rows."""
        return self.config.with_linear

    def fit(self, model: nn.Module, batches: Iterable[Any]) -> None:
        """Weigh the parts of the model so that their blend suits the held-out rows."""
        import torch

        from peer.tasks.table.model import Blend

        assert isinstance(model, Blend), "the task needs unseen rows"
        rows, targets = zip(*batches, strict=True)
        outputs = torch.cat([model.parts(some) for some in rows], dim=1)
        loss_of = partial(self._loss_of, targets=torch.cat(targets))
        if model.ridges is not None:
            model.ridges.fit_shares(torch.cat(rows), model.blend_of(outputs), loss_of)
        model.fit_shares(outputs, loss_of)

    def sorted_places(self, written: Mapping[str, Any], space: ParamSpace) -> Tensor | None:
        from peer.tasks.table.model import sorted_places

        config = self.config
        return sorted_places(len(config.numbers) + len(config.dates), written.get("categories", {}), space)

    def has_own(self, name: str) -> bool:
        """Accuracy is not a custom metric, so it is computed as for all other tasks."""
        return super().has_own(name) and not (name == "metric" and self.classes)

    def unlike(self, model: nn.Module, batches: Iterable[Any]) -> Iterable[tuple[Topic, str]]:
        """Report the columns with other codes, and the numeric ones whose mean is far from the swarm's."""
        misfits = {one.column.meaning.name: one for found in self.misfits.values() for one in found}
        explained = {name for name, one in misfits.items() if one.kind in ("codes", POPULATION)}
        for name, one in misfits.items():
            if one.kind == "codes":
                yield Topic(name, f"The model may misread this column: {one.advice}.", is_of_column=True), one.says
        yield from ((topic, says) for topic, says in self._far_means(model, batches) if topic.name not in explained)

    def _far_means(self, model: nn.Module, batches: Iterable[Any]) -> Iterable[tuple[Topic, str]]:
        import torch

        names, learned = self.config.numbers, _learned_scales(model)
        if not names or learned is None:
            return ()
        rows = torch.cat([batch[0][:, : len(names)] for batch in batches])
        return columns_unlike(names, rows, *(values[: len(names)] for values in learned))

    def metric(self, model: nn.Module, batch: Any) -> Score | Sums:
        """Return the accuracy, or R²."""
        if self.classes:
            return super().metric(model, batch)
        amounts, given = (
            (values.cpu().double() - self.config.mean) / self.config.spread  # some devices have no float64
            for values in (batch[1], model(batch[0]))
        )
        errors, total, squares = (amounts - given).square().sum(), amounts.sum(), amounts.square().sum()
        return Sums("r2", (float(errors), float(total), float(squares), float(len(amounts))))


def _learned_scales(model: nn.Module) -> tuple[Tensor, Tensor] | None:
    """Return the model's mean and variance of each number and date, or None if it has no such columns."""
    from peer.tasks.table.model import ColumnEncoder

    norm = next(layer for layer in model.modules() if isinstance(layer, ColumnEncoder)).norm
    if norm is None or norm.running_mean is None or norm.running_var is None:
        return None
    return norm.running_mean, norm.running_var


def columns_unlike(names: Sequence[str], rows: Tensor, mean: Tensor, variance: Tensor) -> Iterator[tuple[Topic, str]]:
    """Yield a notice for each column of `rows` [N, K] whose mean is far from the swarm's `mean` [K].

    The larger of the two standard deviations counts. Mean 0 and variance 1 mark an untrained model, and are skipped.
    """
    for name, column, there, spread in zip(names, rows.T.cpu().double(), mean.tolist(), variance.tolist(), strict=True):
        here = column[~column.isnan()]
        if len(here) < MIN_ROWS or (there, spread) == (0.0, 1.0):
            continue
        local, local_spread = float(here.mean()), float(here.var(correction=0))
        is_scaled = (abs(local) > abs(there)) == (local_spread > spread)
        limit = (FAR if is_scaled or not local_spread else VERY_FAR) * max(local_spread, spread) ** 0.5
        if abs(local - there) <= max(limit, MIN_SHARE * max(abs(local), abs(there))):
            continue
        if local_spread:
            yield other_unit(name), f"mean {local:.4g} here, {there:.4g} in the swarm so far; other units?"
        else:
            yield not_measured(name), f"always {local:.4g} here, but the swarm's mean is {there:.4g}; not measured?"
