"""The *reach* of a round: how far the swarm's optimizer can move each weight. A smaller change proves no fault.

    reach = learning rate × local steps × `SURGE`

Adam and its relatives move a weight by about the learning rate in each step, whatever the size of the gradient. Fewer
steps at a higher rate (`aggregation.sites`) have the same reach. The steps of SGD grow with the gradient, so its reach
is infinite.
"""

import math
from typing import TYPE_CHECKING, NamedTuple

from topology.traits import Trait, declared_traits

if TYPE_CHECKING:
    from aggregation.sites import Weighting
    from aggregation.step_counts.base import StepCount
    from aggregation.steps.gradient_step import LocalStep

SURGE = 10.0  # Adam's steps are up to 7 times as long after its gradients have grown, and 10 times with shared squares
ANY_ROWS = 2**53
FASTEST_STEP_S = 1e-9  # a timed step count gives such a device the most steps


class RoundLength(NamedTuple):
    """The length of a round of local steps: `steps` batches, or `epochs` epochs if `steps` is 0."""

    batch_size: int
    epochs: int
    steps: int


class Sender(NamedTuple):
    """The sender of a model, as its manifest describes it."""

    rows: int
    mean_steps: float  # of its rounds so far; they show if its loader has smaller batches
    is_in_hops: bool  # it may send a sum


def reach_of(
    sender: Sender, step: LocalStep, count: StepCount | None, length: RoundLength, site: Weighting, rate: float
) -> float:
    """Return the reach of a received model or sum. `site` is the receiver's weighting, and `rate` that of the round."""
    if not declared_traits(type(step)) & {Trait.SCALE_FREE, Trait.ADAM_MOMENTS}:
        return math.inf
    has_unknown_sizes = sender.is_in_hops and not site.typical
    rows = ANY_ROWS if has_unknown_sizes else max(1, sender.rows, site.typical)
    by_epochs = length.epochs * math.ceil(rows / length.batch_size)
    steps = length.steps or site.pacing.grown(by_epochs)
    if count is not None:
        steps = count.steps(steps, rate, FASTEST_STEP_S)
    return rate * max(steps, sender.mean_steps) * SURGE
