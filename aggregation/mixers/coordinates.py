"""Mixing rules that treat each coordinate separately: median, trimmed mean and sign vote.

Median and trimmed mean use a sorting network, which needs no indices and no branches. A network is a fixed list of
comparators (i, j), each of which puts the smaller of two wires on i and the larger on j. Here a wire is a whole piece
of one slot, so a comparator is one `minimum` and one `maximum` over contiguous, cached memory. Batcher's odd-even merge
sort has O(m log² m) comparators. One is dropped if no kept rank depends on it, or if it only swaps two values that are
summed anyway.

Missing values are replaced by −∞ and +∞ in turn. The kept ranks are then centred for any number of values, and one
network serves all rows of a piece.
"""

from abc import abstractmethod
from array import array
from collections.abc import Iterator
from enum import IntEnum
from functools import lru_cache
from typing import Annotated, NamedTuple

import msgspec

from aggregation import Component
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.mixers.base import CoordMixer, ok_with_self
from aggregation.mixers.stats import require_fitting
from aggregation.neighbourhood import Ctx, Neighbourhood, block
from aggregation.store import Store
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, M = K + 1 wires with the local vector first, C columns of a piece


class Rank(IntEnum):
    """How the value at a rank is used."""

    DROPPED = 0
    SUMMED = 1  # only the sum of these ranks is needed
    READ = 2


class Comparator(NamedTuple):
    """Puts the smaller of two wires on `i` and the larger on `j`. An output that is not wanted is not computed."""

    i: int
    j: int
    wants_min: bool
    wants_max: bool


def middle_mean(z_MBC: Tensor, ok_MBC: Tensor, f: int | None) -> Tensor:
    """Return the mean of the values that are ok without the f smallest and f largest of each coordinate, [B, C].

    If only m values are ok, f is at most ⌊(m−1)/2⌋, which gives the median. `None` always gives the median. Overwrites
    z_MBC. The local value, at index 0, is always ok.
    """
    num_slots = z_MBC.shape[0]
    if bool(ok_MBC.all()):
        trim = _trim(num_slots, f)
        kept = slice(trim, num_slots - trim)
        wires = _sort(z_MBC, ranks_of(num_slots, kept, kept))[kept]
        return _sum(wires).div_(len(wires))
    low, high = _fill(z_MBC, ok_MBC, f)
    some = slice(int(low.min()), int(high.max()))
    always = slice(int(low.max()), max(int(low.max()), int(high.min())))
    wires = _sort(z_MBC, ranks_of(num_slots, some, always))
    for rank in range(some.start, some.stop):
        if not always.start <= rank < always.stop:
            _zero_unless(wires[rank], (low <= rank) & (rank < high))
    return _sum(wires[some]).div_((high - low).to(z_MBC.dtype))


def _trim(num_slots: int, f: int | None) -> int:
    return (num_slots - 1) // 2 if f is None else min(f, (num_slots - 1) // 2)


@lru_cache(maxsize=64)
def _wires(num_slots: int, trim: int) -> array[int]:
    """Return the two wires of each comparator, for rows in which no value is missing."""
    kept = slice(trim, num_slots - trim)
    return array("i", [wire for i, j, _, _ in network(ranks_of(num_slots, kept, kept)) for wire in (i, j)])


def ranks_of(num_slots: int, some: slice, always: slice) -> tuple[Rank, ...]:
    """Return the use of each rank, if some rows keep the ranks `some` and all rows keep the ranks `always`."""
    ranks = [Rank.DROPPED] * num_slots
    ranks[some] = [Rank.READ] * (some.stop - some.start)
    ranks[always] = [Rank.SUMMED] * (always.stop - always.start)
    return tuple(ranks)


@lru_cache(maxsize=1024)
def network(ranks: tuple[Rank, ...]) -> tuple[Comparator, ...]:
    """Return the comparators that bring the values of the wanted ranks onto the wires of their ranks."""
    wanted = list(ranks)
    kept: list[Comparator] = []
    for i, j in reversed(list(batcher(len(ranks)))):
        pair = (wanted[i], wanted[j])
        if pair[0] == pair[1] != Rank.READ:
            continue
        kept.append(Comparator(i, j, pair[0] != Rank.DROPPED, pair[1] != Rank.DROPPED))
        wanted[i] = wanted[j] = Rank.READ
    return tuple(reversed(kept))


def batcher(num_wires: int) -> Iterator[tuple[int, int]]:
    """Yield the comparators of Batcher's odd-even merge sort [Knuth, TAOCP vol. 3, 5.2.2, algorithm M]."""
    length = 1 << max(0, num_wires - 1).bit_length()
    p = length // 2
    while p:
        q, r, d = length // 2, 0, p
        while d:
            for i in range(num_wires - d):
                if i & p == r:
                    yield i, i + d
            d, q, r = q - p, q // 2, p
        p //= 2


def _sort(z_MBC: Tensor, ranks: tuple[Rank, ...]) -> list[Tensor]:
    wires, spare = list(z_MBC.unbind(0)), torch.empty_like(z_MBC[0])
    for i, j, wants_min, wants_max in network(ranks):
        if not wants_max:
            torch.minimum(wires[i], wires[j], out=wires[i])
        elif not wants_min:
            torch.maximum(wires[i], wires[j], out=wires[j])
        else:
            torch.minimum(wires[i], wires[j], out=spare)
            torch.maximum(wires[i], wires[j], out=wires[j])
            wires[i], spare = spare, wires[i]
    return wires


def _fill(z_MBC: Tensor, ok_MBC: Tensor, f: int | None) -> tuple[Tensor, Tensor]:
    """Replace missing values by −∞ and +∞ in turn. Return the start and stop of the kept ranks, each [B, C]."""
    absent_MBC = ~ok_MBC
    turn_MBC = absent_MBC.cumsum(dim=0, dtype=torch.int16)
    z_MBC += (
        torch.zeros(ok_MBC.shape, dtype=z_MBC.dtype, device=z_MBC.device)
        .masked_fill_(absent_MBC, torch.inf)
        .masked_fill_(absent_MBC & (turn_MBC % 2 == 1), -torch.inf)
    )
    num_absent_BC = turn_MBC[-1].to(torch.int64)
    below_BC = (num_absent_BC + 1) // 2
    trim_BC = (len(z_MBC) - num_absent_BC - 1) // 2
    if f is not None:
        trim_BC = trim_BC.clamp_max(f)
    return below_BC + trim_BC, len(z_MBC) - num_absent_BC // 2 - trim_BC


def _zero_unless(wire_BC: Tensor, keep_BC: Tensor) -> None:
    """Set the entries outside `keep_BC` to zero, in place. Clamps instead of multiplying, because ∞ · 0 is NaN."""
    bound_BC = torch.zeros(keep_BC.shape, dtype=wire_BC.dtype, device=wire_BC.device).masked_fill_(keep_BC, torch.inf)
    torch.minimum(wire_BC, bound_BC, out=wire_BC)
    torch.maximum(wire_BC, -bound_BC, out=wire_BC)


def _sum(wires: list[Tensor]) -> Tensor:
    total = wires[0]
    for wire in wires[1:]:
        total += wire
    return total


NUM_RUNS, RUN_COLUMNS = 8, 16  # the coordinates that `kept_weights` looks at


def kept_weights(h: Neighbourhood, f: int | None) -> Tensor:
    """Return each slot's mean weight in `middle_mean`, float64 [B, K], estimated from some of the coordinates.

    Equal values share the weight of their ranks.
    """
    width, device = h.shape[2], h.meta.ok.device
    starts = range(0, width, max(RUN_COLUMNS, -(-width // NUM_RUNS)))
    runs = [slice(start, min(start + RUN_COLUMNS, width)) for start in starts]
    own_BC = torch.cat([h.own[:, run] for run in runs], dim=1).to(device)
    received_BKC = torch.cat([block(h.v, run, device) for run in runs], dim=2)
    ok_BM1 = ok_with_self(h.meta)[:, :, None]
    z_BMC = torch.cat([own_BC[:, None], received_BKC], dim=1)
    z_BCM = z_BMC.masked_fill(~ok_BM1 | z_BMC.isnan(), torch.inf).transpose(1, 2).contiguous()
    sorted_BCM = z_BCM.sort(dim=2).values
    first_BCM, stop_BCM = (torch.searchsorted(sorted_BCM, z_BCM, right=right) for right in (False, True))
    count_B11 = z_BCM.isfinite().sum(dim=2, keepdim=True)
    trim_B11 = (count_B11 - 1) // 2 if f is None else ((count_B11 - 1) // 2).clamp_max(f)
    kept_BCM = (stop_BCM.minimum(count_B11 - trim_B11) - first_BCM.maximum(trim_B11)).clamp_min(0).double()
    return (kept_BCM / (stop_BCM - first_BCM) / (count_B11 - 2 * trim_B11)).mean(dim=1)[:, 1:]


class _Middle(CoordMixer):
    """A rule that takes `middle_mean`."""

    @abstractmethod
    def _dropped(self) -> int | None:
        """Return f of `middle_mean`."""

    def coord(self, z_MBC: Tensor, ok_MBC: Tensor, w_MB: Tensor, ctx: Ctx) -> Tensor:
        return middle_mean(z_MBC, ok_MBC, self._dropped())

    def __call__(self, h: Neighbourhood, ctx: Ctx, st: Store | None = None) -> Tensor:
        require_fitting(h)
        if ctx.on_weights is not None and h.shape[1]:
            ctx.on_weights(kept_weights(h, self._dropped()))
        num_slots, mixed_BW = h.shape[1] + 1, None
        if type(self).coord is _Middle.coord and self.of_differences:  # a subclass may have changed the rule
            trim = _trim(num_slots, self._dropped())
            mixed_BW = kernels.middle(h, _wires(num_slots, trim), trim)
        return super().__call__(h, ctx, st) if mixed_BW is None else mixed_BW


class Median(_Middle, Component):
    """Take the median of each coordinate over the local model and the received models.

        [x_i]_c ← median { [v_j]_c : j ∈ S_c }  =  ½ ([v]_(⌈m/2⌉) + [v]_(⌊m/2⌋+1))

    S_c has m members: the local model and the messages that contain coordinate c. [v]_(r) is the r-th smallest value.
    For even m the result is the mean of the two middle values, as in numpy and ByzFL. (`torch.median` takes the lower
    one, which is biased.) Mixing weights are not used. The breakdown point is ½: with f Byzantine values and m ≥ 2f+1,
    the result is within the range of the honest values. The median is biased if honest models differ, so the consensus
    drifts. With one neighbour the result is the mean of both, without any guarantee. With none, the node keeps its
    model. Cost: O(K log² K) comparisons per coordinate, and O(K) memory per coordinate of a piece.
    Source: [Yin et al. 2018, Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates];
    network: [Batcher 1968, Sorting Networks and Their Applications].
    """

    @property
    def neighbours_to_protect(self) -> int:
        return 2

    def _dropped(self) -> None:
        return None


class TrimmedMean(_Middle, Component):
    """Leave out the f smallest and f largest values of each coordinate, and take the mean of the rest.

        [x_i]_c ← 1/(m − 2f) Σ_{r=f+1}^{m−f} [v]_(r)

    [v]_(r) is the r-th smallest of the m values of coordinate c, from the local model and the messages that contain c.
    The local value is trimmed like any other, as in Yin et al. and ByzFL. (BRIDGE-T always keeps it.) Mixing weights
    are not used. With at most f Byzantine values and m ≥ 2f+1, the result is within the range of the honest values. f+1
    attackers can move it anywhere. If m < 2f+1, f is lowered to ⌊(m−1)/2⌋, which gives the median and resists only that
    many. Cost: O(K log² K) comparisons per coordinate, and O(K) memory per coordinate of a piece.
    Source: [Yin et al. 2018, Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates];
    decentralized: [Yang and Bajwa 2019, ByRDiE]; network: [Batcher 1968, Sorting Networks and Their
    Applications].
    """

    class Config(Parameters, frozen=True):
        f: Annotated[int, msgspec.Meta(ge=0)] = 1
        """Values to trim on each side of a coordinate: the expected number of Byzantine neighbours. Larger: resists
        more of them, but is closer to the (biased) median. Too small: one of them can move the result anywhere."""

    config: Config

    def require(self, num_vectors: int) -> None:
        f = self.config.f
        self._demand(num_vectors >= 2 * f + 1, "n >= 2f+1", n=num_vectors, f=f)

    def _dropped(self) -> int:
        return self.config.f


TIE = 1e-12
"""Weighted sums closer to 0 than this are ties, because cancelling shares leave a rounding error."""


class SignVote(CoordMixer, Component):
    """Let a majority decide the sign of every coordinate; a tie gives 0.

        x_i[c] ← sign( Σ_{m ∈ S_c} sign(v_m[c]) ),   S_c = {i} ∪ {j received : c ∈ cov_j}

    Use it for channels of signs, as in sign-SGD and Distributed Lion. Each nonzero value is one vote, and zero
    abstains. With `weighted`, each vote counts with its mixing weight. (The averaging variant of Distributed Lion is
    `linear` on the same channel.) The breakdown point is 1/2: f bad votes cannot change a coordinate whose honest
    majority is larger than f. If the honest peers agree, that means n ≥ 2f+1. A node that receives nothing follows its
    own sign. Peers with different neighbours drift apart, so average the models periodically, or vote in one group.
    Cost: O(B·K·W), and one bit per entry of a message.
    Source: [Bernstein et al. 2019, signSGD with Majority Vote is Communication Efficient and Fault Tolerant;
    Liu et al. 2024, Communication Efficient Distributed Training with Distributed Lion].
    """

    traits = frozenset({Trait.TRUSTING})

    class Config(Parameters, frozen=True):
        weighted: bool = False
        """Whether votes count with their mixing weights (age, participation, degree). False: all count the same, so
        false claims gain nothing."""

    config: Config
    of_differences = False
    domain = "sign"

    def coord(self, z_MBC: Tensor, ok_MBC: Tensor, w_MB: Tensor, ctx: Ctx) -> Tensor:
        votes_MBC = z_MBC.sign_().masked_fill_(~ok_MBC, 0.0)
        if not self.config.weighted:
            return votes_MBC.sum(dim=0).sign_()
        tally_BC = (votes_MBC * w_MB[:, :, None]).sum(dim=0)
        return tally_BC.masked_fill_(tally_BC.abs() <= TIE, 0.0).sign_().to(z_MBC.dtype)
