"""How sites of unequal size count: the swarm should learn the mean loss over all rows, not over all sites.

All sites do the same local steps: epochs over the *typical* size Σ n_j² / Σ n_j, which is the mean size of a random
row's site. A round then makes the progress of one of FedAvg. With steps that grow with the rows, a large site would
count twice, and would be the slowest one. A site with n_i rows gets its share n_i / Σ n_j in one of three ways:

    mix        w_ij ← w_ij n_j / Σ_k w_ik n_k      on a complete graph, in hops or in a sample; this is FedAvg
    progress   x ← x⁰ + (n_i / n_max) (x − x⁰)     on other graphs; mixing stays as it is
    gradient   g ← (n_i / n_max) g                 for algorithms that track or correct gradients

Weights in the mix fail on a sparse graph, because a small site between small sites is far from the large ones. Scaled
progress works on any graph, but keeps only n_mean / n_max of the progress. Its rounds have more steps by the inverse.

A sample of small sites would undo the work of a large one. So a sample keeps only a share of its progress: its rows,
divided by those of the largest possible sample. Over many rounds, each site then counts by its rows.

A site with less than the mean size may save work. It does 1/c of the steps at c times the learning rate, with
c ≤ n_mean / n_i. So none of its steps moves the swarm's model farther than a step of a site of mean size.
Adam's moments also forget c times as fast. Otherwise they would lag c times as far, and the site would count too much.

Source: weights by rows in [McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized
Data]; the bias of unequal steps in [Wang et al. 2020, Tackling the Objective Inconsistency Problem in Heterogeneous
Federated Optimization]. Scaled progress and the bound of c are ours.
"""

import heapq
import math
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

import msgspec

from aggregation.step_counts.pacing import Pacing

MIN_STEPS = 10  # a small site never shortens its round below this
MAX_STEPS = 1000  # another site's size causes no more steps than this, because a member can claim any size

Way = Literal["mix", "progress", "gradient", "equal"]


class Weighting(msgspec.Struct, frozen=True, kw_only=True):
    """How one site counts in one round. With the defaults, sizes are ignored."""

    typical: int = 0  # epochs over this many rows set the number of local steps
    rows: int = 0  # of this site
    cap: float = 0.0  # above 0: each model counts by its rows in the mix, up to this number
    progress: float = 1.0  # the share of its local progress that the site keeps
    gradient: float = 1.0  # the factor of its gradients
    stretch: float = 1.0  # c: each of its steps may replace this many
    smallness: float = 1.0  # n_mean / n_i, if that is above 1
    has_one_mean: bool = False  # the round ends with the same mean at all sites
    max_momentum: float = 1.0  # with more, a round would move the model further than the steps of all sites together
    has_veto: bool = False  # a member's script rules out the momentum
    has_return: bool = False  # a site is back after an outage, and momentum would repeat its large first change
    rounds_apart: int = 0  # the rounds without a fifth of the rows, if those return in this mix
    others_rate: float | None = None  # the learning rate of the other sites' scripts, if they report it
    pacing: Pacing = Pacing()

    def common_steps(self, own: int, epochs: int, batch_size: int) -> int:
        """Return the steps of `epochs` over the typical size. `own` are those over the local rows."""
        steps = min(max(own, MAX_STEPS), epochs * -(-self.typical // batch_size)) or own
        return max(steps, min(self.pacing.grown(steps), MAX_STEPS))

    def share_of(self, steps: int, rows: int) -> int:
        """Return the steps that cover the same part of `rows` as `steps` cover of the typical size."""
        return -(-steps * rows // self.typical) if rows and self.typical else steps

    def shortened(self, steps: int) -> tuple[int, float]:
        """Return the number of steps that replace `steps`, and the factor of their learning rate."""
        fewer = max(min(steps, MIN_STEPS), math.ceil(steps / self.stretch))
        fewer = min(fewer, self.pacing.most_of(steps))
        return fewer, steps / fewer if fewer and not self.pacing.is_probe else 1.0

    def counted(self, rows: int) -> float:
        """Return the weight in a mean of a model that was trained on `rows`. Only ratios of weights matter."""
        return min(rows, self.cap) if self.cap else 1.0

    def in_sample(self, rows: Sequence[int], size: int) -> Weighting:
        """Return how the site counts if only a sample trains. `rows` has all sites, the `size` sampled ones first."""
        counted = [self.counted(one) for one in rows]
        most = math.fsum(heapq.nlargest(size, counted))
        return msgspec.structs.replace(self, progress=math.fsum(counted[:size]) / most) if self.cap and most else self


UNWEIGHTED = Weighting()


class Sizes(NamedTuple):
    """The sizes of all sites that train. `cap` is the most rows that count at one site, and `mean` counts no more."""

    typical: int
    cap: float
    mean: float
    number: float = 1.0  # of equal sites whose mean is as noisy: 1 / Σ w², for the sites' weights w


class SiteRule(NamedTuple):
    """A swarm's choice of how sites count. `way` "mix" needs a complete graph, and otherwise means "progress"."""

    way: Way
    max_share: float = 1.0
    max_stretch: float = 1.0

    def sizes(self, rows: Iterable[int]) -> Sizes:
        """Summarise the rows of all sites. Sites without rows do not count."""
        found = sorted((one for one in rows if one), reverse=True)
        if not found:
            return Sizes(0, 0.0, 0.0)
        cap = _cap(found, self.max_share)
        typical = sum(one * one for one in found) // sum(found)
        counted = [min(one, cap) for one in found]
        number = len(found) if self.way == "equal" else sum(counted) ** 2 / sum(one * one for one in counted)
        return Sizes(typical, cap, sum(counted) / len(found), number)

    def weighting(self, rows: int, sizes: Sizes, *, is_complete: bool) -> Weighting:
        """Return how a site with `rows` counts. `is_complete`: all members get the same mean."""
        plain = Weighting(typical=sizes.typical, has_one_mean=is_complete, max_momentum=max(0.0, 1 - 1 / sizes.number))
        if self.way == "equal" or not sizes.typical:
            return plain
        counted = min(rows, sizes.cap)
        smallness = max(1.0, sizes.mean / counted) if counted else 1.0
        stretch = min(self.max_stretch, smallness)
        if self.way == "gradient":
            return Weighting(typical=sizes.typical, gradient=counted / sizes.cap)
        if self.way == "mix" and is_complete:
            return msgspec.structs.replace(plain, rows=rows, cap=sizes.cap, stretch=stretch, smallness=smallness)
        longer = round(sizes.typical * sizes.cap / sizes.mean)
        return Weighting(typical=longer, progress=counted / sizes.cap, stretch=stretch, smallness=smallness)

    def mean_weights(self, rows: Iterable[int]) -> tuple[float, ...]:
        """Return the weights, with sum 1, of the models in a mean of all. Nothing means equal weights.

        `rows` has `Weighting.rows` of each model. That is 0 for a site that has counted in another way.
        """
        found = list(rows)
        if not all(found):
            return ()
        sizes = self.sizes(found)
        return tuple(min(one, sizes.cap) / (sizes.mean * len(found)) for one in found)


def lead_in_rows(rule: SiteRule | None, theirs: Sequence[int], ours: Sequence[int]) -> float:
    """Return by how much the sites with the rows `theirs` count more than those with `ours`."""
    if rule is None or rule.way == "equal" or not any((*theirs, *ours)):
        return len(theirs) - len(ours)
    cap = rule.sizes((*theirs, *ours)).cap
    return math.fsum(min(rows, cap) for rows in theirs) - math.fsum(min(rows, cap) for rows in ours)


def _cap(rows: list[int], max_share: float) -> float:
    """Return the largest c for which no site has more than `max_share` of Σ min(n, c). `rows` is in falling order.

    If there are too few sites for that, c is the smallest size, so all count the same.
    """
    rest = sum(rows)
    for num_capped, size in enumerate(rows):
        if size <= max_share * (num_capped * size + rest):
            return max_share * rest / (1 - num_capped * max_share) if num_capped else size
        rest -= size
    return rows[-1]
