"""The default model of the task `table`: a network on ranks and categories, beside a linear model. Imports torch.

    number      its rank among the rows of all sites ─▶ sines and cosines with trained frequencies ─▶ a vector
    category    ─▶ a trained vector
    date        a number, and the categories month, weekday and hour
    all vectors ─▶ perceptron

A device averages the models of recent rounds, and keeps the average with the lowest validation loss of all sites.
Scores and versions use that model. It is not kept with another algorithm, an outer optimizer, overlap, noise or a
secret merge. With small validation sets, more rounds can still lower the accuracy on new samples.

Shapes: N rows, K columns, J knots, F frequencies, E entries of a column's vector, P parts of a model, C outputs.

Source: [Gorishniy, Rubachev & Babenko 2022, On Embeddings for Numerical Features in Tabular Deep Learning].
"""

import datetime
import math
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from peer.tasks.table.model import Blend, ColumnEncoder, TargetScaler, perceptron_layers
from peer.tasks.table.ridge import Ridges

VECTOR = 12  # E
FREQUENCIES = 16  # F
HIGHEST_FREQUENCY = 16.0  # standard deviation of the initial values
PERIODIC_SPREAD, PLAIN_SPREAD = 0.02, 0.25  # of the initial weights, so that the network learns smooth trends first
LINEAR_PRIOR, PERIODIC_PRIOR = 0.5, 0.5  # of the squared weights, beside the summed loss of a site's rows
DROPOUT = 0.1
LINEAR_GAIN = 3.0  # the linear part has far to go, and shares the network's learning rate
TAIL_KNOTS = 8  # beyond the founder's quantiles at each end; each is three times as far as the last
EVEN_MASS = 0.02  # is spread over all knots, so that values which no site has yet keep their order
CALENDAR = (12, 7, 24)  # months, weekdays, hours


def knots_for(quantiles: Sequence[Sequence[float]]) -> Tensor:
    """Return the rising knots of each column, [K, J]: its quantiles, and further ones for sites with other values."""
    length = max(1, *map(len, quantiles)) + 2 * TAIL_KNOTS
    rows = []
    for inner in quantiles:
        inner = inner or [0.0]
        width = inner[-1] - inner[0] or max(abs(inner[0]), 16.0)
        below = [inner[0] - width / 16 * 3**power for power in reversed(range(TAIL_KNOTS))]
        above = [inner[-1] + width / 16 * 3**power for power in range(TAIL_KNOTS)]
        knots = [*below, *inner, *above]
        rows.append(knots + knots[-1:] * (length - len(knots)))
    return torch.tensor(rows, dtype=torch.float32)


class Ranks(nn.Module):
    """Maps numbers [N, K] to their ranks among the rows of all sites, from -1 to 1. A missing number gets 0.

    The knots are fixed. `masses` has the share of rows at each knot. Each site moves them towards its own shares, and
    mixing averages them. So they approach the distribution of all rows, also if the founder's rows are unusual.
    """

    knots: Tensor
    masses: Tensor

    def __init__(self, quantiles: Sequence[Sequence[float]]) -> None:
        super().__init__()
        self.register_buffer("knots", knots_for(quantiles), persistent=False)
        self.register_buffer("masses", torch.zeros(self.knots.shape))

    def forward(self, numbers: Tensor) -> Tensor:
        masses_KJ = self.masses.clamp_min(0.0)  # a codec may round below zero
        masses_KJ = masses_KJ + (EVEN_MASS * masses_KJ.mean(dim=1, keepdim=True) + 1e-12)
        ranks_KJ = (2 * masses_KJ.cumsum(dim=1) - masses_KJ) / masses_KJ.sum(dim=1, keepdim=True) - 1
        is_missing = numbers.isnan()
        values_KN = numbers.masked_fill(is_missing, 0.0).T.contiguous()
        above_KN = self._num_below(values_KN).clamp(1, self.knots.shape[1] - 1)
        below_KN = above_KN - 1
        low_KN, high_KN = self.knots.gather(1, below_KN), self.knots.gather(1, above_KN)
        way_KN = ((values_KN - low_KN) / (high_KN - low_KN).clamp_min(1e-30)).clamp(0.0, 1.0)
        ranks_KN = torch.lerp(ranks_KJ.gather(1, below_KN), ranks_KJ.gather(1, above_KN), way_KN)
        return ranks_KN.T.masked_fill(is_missing, 0.0)

    def _num_below(self, values_KN: Tensor) -> Tensor:
        if torch.compiler.is_compiling():  # an export to ONNX, which has no binary search
            return (self.knots[:, None, :] < values_KN[:, :, None]).sum(dim=2)
        return torch.searchsorted(self.knots, values_KN)


class Calendar(nn.Module):
    """Maps days since 1970 [N, K] to the codes of month, weekday and hour, [N, 3K]. A missing date gets -1."""

    months: Tensor

    def __init__(self) -> None:
        super().__init__()
        days = (datetime.date(1970, 1, 1) + datetime.timedelta(day) for day in range(4 * 365 + 1))
        self.register_buffer("months", torch.tensor([day.month - 1 for day in days]), persistent=False)

    def forward(self, dates: Tensor) -> Tensor:
        is_missing = dates.isnan()
        dates = torch.where(is_missing, 0.0, dates)
        days = dates.floor()
        hours = ((dates - days) * 24 + 0.03).clamp_max(23.0).long()  # float32 may be 1.4 minutes early
        months = self.months[days.long() % len(self.months)]  # exact from 1901 to 2099
        codes = torch.stack([months, days.long() % 7, hours], dim=2)
        return torch.where(is_missing[:, :, None], -1, codes).flatten(1)


class EncodedRows(NamedTuple):
    """Rows as both parts of the model take them."""

    numbers: Tensor  # normalised numbers, then 1 for each missing one, [N, 2K]
    ranks: Tensor  # [N, K]
    places: Tensor  # of each cell's category among those of all columns, int64 [N, columns with categories]


class NetworkBlend(Blend):
    """A `Blend` whose second part is the network.

    The last `num_dates` of the columns with `quantiles` are dates. The other arguments are as in `table_model`.
    """

    starts: Tensor  # the place of each column's missing category; its other categories follow
    is_present: Tensor  # 0 at these places, and 1 at the others
    held_out_votes: Tensor  # see `aggregation.stages.best_model`

    def __init__(
        self,
        *,
        quantiles: Sequence[Sequence[float]],
        num_dates: int,
        sizes: Sequence[int],
        hidden: Sequence[int],
        num_classes: int,
        scale: tuple[float, float],
        ridge_scales: Sequence[tuple[float, float]] = (),
    ) -> None:
        columns, num_outputs = ColumnEncoder(len(quantiles), ()), num_classes or 1
        counts = [*(size + 2 for size in sizes), *(size + 1 for size in CALENDAR * num_dates)]
        linear = nn.Linear(columns.width + sum(counts), num_outputs)
        layers = perceptron_layers(VECTOR * (len(quantiles) + len(counts)), hidden, num_outputs, nn.SiLU)
        layers[1:1] = [nn.Dropout(DROPOUT)] if hidden else []
        ridges = Ridges(ridge_scales, sizes, num_classes, scale) if ridge_scales else None
        super().__init__(columns, linear, nn.Sequential(*layers), None if num_classes else TargetScaler(*scale), ridges)
        self.num_numbers, self.sizes = len(quantiles), tuple(sizes)
        self._num_dates = num_dates
        self.num_rows = math.inf  # of the site that trains
        self.ranks = Ranks(quantiles) if quantiles else None
        self.calendar = Calendar() if num_dates else None
        spreads_F = HIGHEST_FREQUENCY * torch.logspace(-1, 0, FREQUENCIES)
        self.frequencies = nn.Parameter(torch.randn(len(quantiles), FREQUENCIES, 1) * spreads_F[:, None])
        spreads = torch.tensor([*[PERIODIC_SPREAD] * 2 * FREQUENCIES, *[PLAIN_SPREAD] * 3])
        self.slopes = nn.Parameter(torch.randn(len(quantiles), VECTOR, len(spreads)) * spreads)
        self.vectors = nn.Parameter(0.05 * torch.randn(sum(counts), VECTOR))
        self.register_buffer("starts", torch.tensor([0, *accumulate(counts)][:-1]).long(), persistent=False)
        self.register_buffer("is_present", torch.ones(sum(counts)).index_fill(0, self.starts, 0.0), persistent=False)
        self.register_buffer("held_out_votes", torch.zeros(2))

    def encoded(self, rows: Tensor) -> EncodedRows:
        numbers, codes = rows[:, : self.num_numbers], rows[:, self.num_numbers :].long()
        if self.calendar is not None:
            codes = torch.cat([codes, self.calendar(numbers[:, -self._num_dates :])], dim=1)
        ranks = numbers if self.ranks is None else self.ranks(numbers)
        return EncodedRows(self.columns(numbers), ranks, self.starts + 1 + codes.clamp_min(-1))

    def parts(self, rows: Tensor) -> Tensor:
        numbers, ranks, places = self.encoded(rows)
        if torch.compiler.is_compiling() and not len(self.starts):  # ONNX fails on the empty tensors of no categories
            return self._outputs(LINEAR_GAIN * self.linear(numbers), self.perceptron(self._vectors_of(numbers, ranks)))
        weights_NC = functional.embedding(places.T, self.category_weights()).sum(dim=0)
        return self.parts_of(numbers, ranks, weights_NC, functional.embedding(places, self.vectors).flatten(1))

    def layer_inputs(self, rows: Tensor) -> dict[str, Tensor]:
        """Return the inputs of each part's first layer, by the name of its weight. `parts` never builds them whole."""
        numbers, ranks, places = self.encoded(rows)
        chosen = numbers.new_zeros(len(rows), len(self.is_present)).scatter(1, places, 1.0) * self.is_present
        vectors = self.vectors[places].flatten(1)
        if self.num_numbers:
            vectors = torch.cat([self._vectors_of(numbers, ranks), vectors], dim=1)
        return {"linear.weight": torch.cat([numbers, chosen], dim=1), "perceptron.0.weight": vectors}

    def category_weights(self) -> Tensor:
        """Return the linear model's weights of each category, [categories, C]. A missing one has none."""
        return (self.linear.weight[:, self.columns.width :] * self.is_present).T.contiguous()

    def parts_of(self, numbers: Tensor, ranks: Tensor, weights_NC: Tensor, vectors: Tensor) -> Tensor:
        """Return `parts`, given the summed linear weights and the joined vectors of each row's categories."""
        linear_NC = functional.linear(numbers, self.linear.weight[:, : self.columns.width], self.linear.bias)
        first, *later = self.perceptron
        assert isinstance(first, nn.Linear)
        of_numbers, of_categories = first.weight.tensor_split([self.num_numbers * VECTOR], dim=1)
        hidden = functional.linear(vectors, of_categories, first.bias)  # joining all vectors would copy them
        if self.num_numbers:
            hidden = hidden.addmm(self._vectors_of(numbers, ranks), of_numbers.T)
        for layer in later:
            hidden = layer(hidden)
        return self._outputs(LINEAR_GAIN * (linear_NC + weights_NC), hidden)

    def _vectors_of(self, numbers: Tensor, ranks: Tensor) -> Tensor:
        """Return the joined vectors of the numbers, [N, K·E]."""
        ranks_K1N = ranks.T[:, None, :]
        angles_KFN = (math.pi * self.frequencies) * ranks_K1N
        odds_K1N = torch.log((1.002 + ranks_K1N) / (1.002 - ranks_K1N))  # about the logarithm of a skewed number
        plain_K3N = torch.cat([odds_K1N, torch.unflatten(numbers.T, 0, (2, -1)).transpose(0, 1)], dim=1)
        of_sines, of_cosines, of_plain = torch.split(self.slopes, [FREQUENCIES, FREQUENCIES, 3], dim=2)
        vectors_KEN = of_plain.bmm(plain_K3N).baddbmm(of_sines, angles_KFN.sin()).baddbmm(of_cosines, angles_KFN.cos())
        return vectors_KEN.flatten(0, 1).T

    def penalty(self) -> Tensor:
        """Add priors on the linear and the periodic weights. They matter for small tables, and fade with more rows."""
        linear = LINEAR_GAIN**2 * self.linear.weight.square().sum()
        periodic = self.slopes[:, :, : 2 * FREQUENCIES].square().sum()
        priors = LINEAR_PRIOR * linear + PERIODIC_PRIOR * periodic
        return LINEAR_GAIN**2 * super().penalty() + priors / self.num_rows
