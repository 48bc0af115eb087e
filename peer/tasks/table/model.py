"""The model and the data set of the task `table`. Imports torch.

Shapes: N rows, K columns, P parts of a model, C outputs, D exchanged parameters.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from aggregation.param_space import ParamSpace
from peer.readers.spill import joined
from peer.tasks.table.ridge import Ridges
from peer.tasks.table.statistics import FilledCells, has_person
from peer.train.data import sketches
from peer.train.data.equal_rows import EqualRows, Ranking
from peer.train.data.fingerprints import distinct_keys, mixed_bits
from peer.train.data.person_rows import PersonRows
from peer.train.data.splits import HASHED_AT_ONCE
from peer.train.models.statistics import TrainsWithAverages

if TYPE_CHECKING:
    from peer.tasks.table.rows import RowChunk

FARTHEST = 10.0  # normalised numbers are clipped at this number of standard deviations
MIN_RATIO, MAX_RATIO = 1 / 4, 16.0  # of the swarm's variance to a site's; beyond them, the site corrects it
SETTLING_BATCHES = 20  # before that, the cumulative average still moves quickly
ADAPTATION = 0.3  # the part of the way towards a site's statistics that the model's go in one round
SPEED = 1.0  # in each round, a share moves by this multiple of the loss's slope
MAX_MOVE = 0.2  # of a share in one round
PROBE = 0.02  # the slope is measured between the shares at this distance on both sides
MISSING_RIDGE = 0.01  # the penalty on the squared weights of missing numbers
MIN_SHARE = 1e-3  # of a part


class ColumnEncoder(TrainsWithAverages):
    """Encodes rows [N, K] as features [N, width]. A row has `num_numbers` numbers, then category codes.

    Numbers are normalised by running statistics, which are mixed with the rest of the model. Training also uses the
    running statistics. Otherwise a device with only old patients would treat them as average. A missing number (NaN)
    becomes the mean, and sets an indicator feature. The statistics follow those of `set_local`, and never a batch,
    because the means of known batches would give each row.

    Categories are one-hot encoded, with one extra feature for unknown ones. A missing category (negative code) sets no
    feature.
    """

    def __init__(self, num_numbers: int, sizes: Sequence[int]) -> None:
        super().__init__()
        self._num_numbers = num_numbers
        # torch's default `eps` would hide columns that vary by less than 0.003.
        self.norm = nn.BatchNorm1d(num_numbers, eps=1e-12, momentum=None, affine=False) if num_numbers else None
        pairs = [(place, code) for place, size in enumerate(sizes) for code in range(size + 1)]
        self.register_buffer("_places", torch.tensor([place for place, _ in pairs]).long(), persistent=False)
        self.register_buffer("_codes", torch.tensor([code for _, code in pairs]).long(), persistent=False)
        self.width = 2 * num_numbers + len(pairs)
        self.missing = slice(num_numbers, 2 * num_numbers)  # the features that indicate missing numbers
        self._is_fixed = False
        self.register_buffer("_local", torch.full((2, num_numbers), torch.nan), persistent=False)

    _places: Tensor
    _codes: Tensor
    _local: Tensor  # the site's rounded means and variances, [2, K]; NaN where it shares none

    def fix(self, scales: Sequence[tuple[float, float]]) -> None:
        """Set the mean and the standard deviation of each number. Training no longer changes them."""
        assert self.norm is not None, "there are numbers"
        self.norm.running_mean = torch.tensor([float(mean) for mean, _ in scales])
        self.norm.running_var = torch.tensor([float(spread) ** 2 for _, spread in scales])
        self._is_fixed = True

    def forward(self, rows: Tensor) -> Tensor:
        numbers, categories = rows[:, : self._num_numbers], rows[:, self._num_numbers :]
        chosen = (categories[:, self._places] == self._codes).to(rows.dtype)
        if self.norm is None:
            return chosen
        is_missing = numbers.isnan()
        if self.training and not self._is_fixed:
            self._average_in()
        mean, variance = self.norm.running_mean, self.norm.running_var
        assert mean is not None, "it is tracked"
        normal = functional.batch_norm(torch.where(is_missing, mean, numbers), mean, variance, eps=self.norm.eps)
        return torch.cat([normal.clamp(-FARTHEST, FARTHEST), is_missing.to(rows.dtype), chosen], dim=1)

    def set_local(self, moments_2K: Tensor) -> None:
        """Set the means and the variances that this site contributes. NaN leaves a column to the other sites."""
        self._local = moments_2K.to(self._local)

    def _average_in(self) -> None:
        """Count the local statistics once more in the cumulative average."""
        assert self.norm is not None, "there are numbers"
        assert self.norm.num_batches_tracked is not None, "it is tracked"
        self._approach(~self._local[0].isnan(), 1 / int(self.norm.num_batches_tracked.add_(1)))

    def correct(self) -> None:
        """Move the running statistics towards the local ones where the variances are far apart.

        A cumulative average would never forget wrong cells or units. A variance that no site has now falls. If the
        sites really differ, those with a large variance raise it again.
        """
        if self.norm is None or self._is_fixed:
            return
        assert self.norm.running_var is not None, "it is tracked"
        variance_K = self._local[1]
        ratio_K = self.norm.running_var / variance_K
        assert self.norm.num_batches_tracked is not None, "it is tracked"
        is_settled = self.norm.num_batches_tracked > SETTLING_BATCHES
        is_off_K = is_settled & (variance_K > 0) & ((ratio_K > MAX_RATIO) | (ratio_K < MIN_RATIO))
        self._approach(is_off_K, ADAPTATION)

    def _approach(self, is_moved_K: Tensor, way: float) -> None:
        assert self.norm is not None, "there are numbers"
        for running_K, local_K in zip((self.norm.running_mean, self.norm.running_var), self._local, strict=True):
            assert running_K is not None, "it is tracked"
            running_K.copy_(torch.where(is_moved_K, running_K.lerp(local_K, way), running_K))


class ConstantColumnEncoder(ColumnEncoder):
    """`ColumnEncoder` whose `scales` are not part of the model's state, so no mixing rule measures or moves them.

    With a `radius` above 0, longer rows are shortened to that length. This bounds the curvature of a linear model's
    loss on any device's data.
    """

    def __init__(self, sizes: Sequence[int], scales: Sequence[tuple[float, float]], radius: float) -> None:
        super().__init__(len(scales), sizes)
        self._radius = radius
        if self.norm is not None:
            self.fix(scales)
            for name in ("running_mean", "running_var"):
                self.norm.register_buffer(name, self.norm.get_buffer(name), persistent=False)

    def forward(self, rows: Tensor) -> Tensor:
        features = super().forward(rows)
        if not self._radius:
            return features
        length = features.square().sum(dim=1, keepdim=True).sqrt()
        return features * (self._radius / length.clamp_min(self._radius))


class TargetScaler(nn.Module):
    """Scales the last layer's output [N, 1] to an amount [N] with the agreed mean and spread."""

    def __init__(self, mean: float, spread: float) -> None:
        super().__init__()
        self._mean, self._spread = mean, spread

    def forward(self, output: Tensor) -> Tensor:
        return output.squeeze(-1).float() * self._spread + self._mean  # bfloat16 has too few digits


class Blend(nn.Module):
    """A linear model and a perceptron on the same columns, each with a separate loss.

    The output is the weighted mean of their probabilities or amounts. Small tables suit the linear model, and large
    ones the perceptron. The weights, `shares`, are fitted on held-out rows. They are a buffer, so members average them
    with the rest of the model. `amount` is the last layer for regression, and None for classification.
    `ridges` then correct that output.
    """

    def __init__(
        self,
        columns: ColumnEncoder,
        linear: nn.Linear,
        perceptron: nn.Sequential,
        amount: TargetScaler | None,
        ridges: Ridges | None = None,
    ) -> None:
        super().__init__()
        self.columns = columns
        self.linear = linear
        self.perceptron = perceptron
        self._amount = amount
        self.ridges = ridges
        for last in (self.linear, self.perceptron[-1]):  # both parts start with a neutral output
            for parameter in last.parameters():
                nn.init.zeros_(parameter)
        self.register_buffer("shares", torch.full((2,), 0.5))

    shares: Tensor

    def parts(self, rows: Tensor) -> Tensor:
        """Return the scores [P, N, C] or the amounts [P, N] of the linear model and of the perceptron."""
        return self.parts_from(self.columns(rows))

    def parts_from(self, columns: Tensor) -> Tensor:
        """Return `parts` for rows that `self.columns` has encoded."""
        return self._outputs(self.linear(columns), self.perceptron(columns))

    def _outputs(self, linear_NC: Tensor, perceptron_NC: Tensor) -> Tensor:
        outputs = torch.stack([linear_NC, perceptron_NC])
        return outputs if self._amount is None else self._amount(outputs)

    def forward(self, rows: Tensor) -> Tensor:
        """Return the logarithms of probabilities [N, C], or amounts [N]."""
        output = self.blend_of(self.parts(rows))
        return output if self.ridges is None else self.ridges.forward(rows, output)

    def blend_of(self, outputs: Tensor) -> Tensor:
        """Return the weighted mean of the `parts` of some rows."""
        return self._blended(outputs, self._normalised_shares())

    def _normalised_shares(self) -> Tensor:
        shares = self.shares.clamp_min(1e-12)  # mixing rules and codecs may change their sum
        return shares / shares.sum()

    def _blended(self, outputs: Tensor, shares: Tensor) -> Tensor:
        if self._amount is not None:
            return (shares[:, None] * outputs).sum(dim=0)  # autocast would round a matrix product
        return (outputs.log_softmax(-1) + shares.log()[:, None, None]).logsumexp(dim=0)

    def penalty(self) -> Tensor:
        """Return the ridge penalty on the linear model's weights of missing numbers.

        A number that is missing in three rows of the founder may be missing in all rows of the next site. Without the
        penalty, its weight grows in every round that the founder trains alone.
        """
        return MISSING_RIDGE * self.linear.weight[:, self.columns.missing].square().sum()

    @torch.no_grad()
    def fit_shares(self, outputs: Tensor, loss_of: Callable[[Tensor], Tensor]) -> None:
        """Move the shares one gradient step towards the best blend of `outputs`, which are `parts` of held-out rows.

        Only the present parts count, so a slow start is forgotten. The mean of the sites' steps is the step on all
        their rows. An amount's error counts by its logarithm, so that the step does not depend on how small it is.
        """
        share = float(self._normalised_shares()[1])
        low, high = max(MIN_SHARE, share - PROBE), min(1 - MIN_SHARE, share + PROBE)
        blends = (self._blended(outputs, outputs.new_tensor([1 - one, one])) for one in (low, high))
        losses = torch.stack([loss_of(blend) for blend in blends])
        if self._amount is not None:
            losses = losses.log()
        slope = float(losses[1] - losses[0]) / (high - low)
        if math.isfinite(slope):
            share -= min(max(SPEED * slope, -MAX_MOVE), MAX_MOVE)
            share = min(max(share, MIN_SHARE), 1 - MIN_SHARE)
            self.shares.copy_(torch.tensor([1 - share, share]))


def table_model(
    *,
    num_numbers: int,
    sizes: Sequence[int],
    hidden: Sequence[int],
    num_classes: int,
    scale: tuple[float, float],
    with_linear: bool,
    constant_scales: Sequence[tuple[float, float]] | None = None,
    radius: float = 0.0,
    ridge_scales: Sequence[tuple[float, float]] = (),
) -> nn.Module:
    """Return a new model. Without classes, it predicts an amount whose mean and spread are `scale`.

    `constant_scales` and `radius` are for `ConstantColumnEncoder`. With `ridge_scales`, a `Blend` has `Ridges`.
    """
    columns = (
        ColumnEncoder(num_numbers, sizes)
        if constant_scales is None
        else ConstantColumnEncoder(sizes, constant_scales, radius)
    )
    amount = None if num_classes else TargetScaler(*scale)
    if with_linear:
        linear = nn.Linear(columns.width, num_classes or 1)
        ridges = Ridges(ridge_scales, sizes, num_classes, scale) if ridge_scales else None
        return Blend(
            columns, linear, nn.Sequential(*perceptron_layers(columns.width, hidden, num_classes or 1)), amount, ridges
        )
    model = perceptron(columns, hidden, num_classes or 1)
    if radius:  # a convex loss needs no random start
        for parameter in model.parameters():
            nn.init.zeros_(parameter)
    return model if amount is None else model.append(amount)


def perceptron(columns: ColumnEncoder, hidden: Sequence[int], num_outputs: int) -> nn.Sequential:
    """Return `columns`, then a layer with ReLU for each of `hidden`, then a linear one."""
    return nn.Sequential(columns, *perceptron_layers(columns.width, hidden, num_outputs))


def perceptron_layers(
    width: int, hidden: Sequence[int], num_outputs: int, activation: type[nn.Module] = nn.ReLU
) -> list[nn.Module]:
    """Return a linear layer and an `activation` for each of `hidden`, then a linear layer."""
    layers: list[nn.Module] = []
    for units in hidden:
        layers += [nn.Linear(width, units), activation()]
        width = units
    return [*layers, nn.Linear(width, num_outputs)]


def sorted_places(num_numbers: int, written: Mapping[str, Sequence[str]], space: ParamSpace) -> Tensor | None:
    """Return the permutation, int64 [D], from a model with categories in the order `written` to one with sorted ones.

    None if the orders are equal, or if the model is not a plain perceptron. Versions before 0.3.0 used the order in
    swarm.toml, which differed between the founder and the other members.
    """
    first = next((segment for segment in space.segments if segment.name == "1.weight"), None)
    if first is None or list(written) == sorted(written):
        return None
    begin = 2 * num_numbers
    spans = {}
    for name, numbers in written.items():
        spans[name] = range(begin, begin + len(numbers) + 1)
        begin += len(numbers) + 1
    columns = [*range(2 * num_numbers), *(place for name in sorted(written) for place in spans[name])]
    places = torch.arange(space.width)
    weights = places[first.span].view(first.shape)
    weights.copy_(weights[:, columns].clone())
    return places


class RowSet(PersonRows):
    """Rows [N, K], with targets [N] or without, in memory or mapped into it."""

    def __init__(self, chunks: Iterable[RowChunk]) -> None:
        inputs, targets, self.persons = joined(chunks) or [None] * 3
        self._parts = [torch.from_numpy(part) for part in (inputs, targets) if part is not None]

    def __len__(self) -> int:
        return len(self._parts[0]) if self._parts else 0

    def hashes(self) -> NDArray[np.uint64]:
        """Return a hash of each row's person, or else of its content, [N]."""
        found = self._content_hashes()
        return found if self.persons is None else np.where(has_person(self.persons), self.persons, found)

    def split_ranking(self) -> Ranking:
        """Return `hashes`, except for the rows without a person that have equal inputs."""
        ranks_N = self.hashes()
        groups_N = ranks_N.copy()
        if (equal := self._equal_rows()) is not None:
            ranks_N[self._is_anonymous], groups_N[self._is_anonymous] = equal.ranking()
        return Ranking(ranks_N, groups_N)

    @property
    def has_equal_records(self) -> bool:
        equal = self._equal_rows()
        return equal is not None and bool(equal.are_records().any())

    @property
    def _is_anonymous(self) -> NDArray[np.bool_]:
        return np.ones(len(self), dtype=np.bool_) if self.persons is None else ~has_person(self.persons)

    def _equal_rows(self) -> EqualRows | None:
        """Return the rows without a person, if any of them have equal inputs."""
        is_chosen_N = self._is_anonymous
        inputs = self._content_hashes(with_targets=False)[is_chosen_N]
        if np.diff(np.sort(inputs)).all():
            return None
        return EqualRows(inputs, self._content_hashes()[is_chosen_N], self._parts[-1].numpy()[is_chosen_N])

    def sample_sketches(self) -> sketches.Sketches:
        return sketches.of_numbers([part.numpy() for part in self._parts])

    @cached_property
    def person_keys(self) -> NDArray[np.uint64]:
        contents_N = self._content_hashes()
        if self.persons is None:
            return distinct_keys(contents_N)
        keys, person_N = np.unique(self.persons, return_inverse=True)
        np.add.at(keys, person_N, contents_N)
        return np.where(has_person(self.persons), keys[person_N], distinct_keys(contents_N))

    @cached_property
    def is_extreme(self) -> NDArray[np.bool_]:
        targets_N = self._parts[-1]
        if not targets_N.is_floating_point():
            return np.zeros(len(self), dtype=np.bool_)
        low, high = FilledCells(targets_N.numpy(), self.person_keys).usual()[[0, -1]].tolist()
        return np.asarray((targets_N < low) | (targets_N > high))

    def _content_hashes(self, *, with_targets: bool = True) -> NDArray[np.uint64]:
        found = np.zeros(len(self), dtype=np.uint64)
        for begin in range(0, len(self), HASHED_AT_ONCE):
            some = slice(begin, begin + HASHED_AT_ONCE)
            for part in self._parts if with_targets else self._parts[:1]:
                for word in part[some].numpy().reshape(len(found[some]), -1).view(np.uint32).T:
                    found[some] = mixed_bits(found[some] ^ word)  # type: ignore[arg-type]  # the stubs say int64
        return found

    def __getitem__(self, place: Any) -> Any:
        """Return a row, or a row and its target. A list of indices gives a batch."""
        chosen = tuple(part[place] for part in self._parts)
        return chosen if len(chosen) > 1 else chosen[0]

    def __getitems__(self, places: Sequence[int]) -> Any:
        return self[torch.from_numpy(np.asarray(places, dtype=np.int64))]  # torch converts a list more slowly
