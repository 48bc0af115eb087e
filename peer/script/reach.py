"""Estimates how far the script of an honest member can move a weight in a round (`aggregation.stages.reach`).

The swarm's settings contain neither a script's optimizer nor its batches. So the estimate takes the learning rate from
the local optimizer, and the number of steps from each sender's manifest.
"""

import math
from collections.abc import Sequence

from aggregation.sites import Weighting
from aggregation.stages.reach import SURGE
from peer.core.messages import Manifest, PublicKey
from peer.core.rounds.influence import MAX_MEMBERS
from peer.train.client.requests import Slot


class ScriptReach:
    """The reach of the other members, as a script with `rows` sees it."""

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._highest_rate = 0.0  # so far, because the schedule of another site may be behind
        self._totals: dict[PublicKey, int] = {}  # each author's steps up to its last model; least recent first

    def of(self, slots: Sequence[Slot], site: Weighting, own_steps: int, own_rate: float | None) -> list[float]:
        """Return the reach of each slot in a mix. `own_steps` are those of a round at this site."""
        self._highest_rate = max(self._highest_rate, own_rate or 0.0)
        rate = math.inf if own_rate is None else self._highest_rate or math.inf
        usual = _stretched(own_steps, self._rows, site)
        found = []
        for slot in slots:
            if slot.is_sum:
                steps = usual if site.typical else math.inf  # the sizes behind it are unknown
            else:
                steps = max(usual, _stretched(self._new_steps(slot.manifest), slot.manifest.samples, site))
            found.append(rate * steps * SURGE)
        return found

    def _new_steps(self, manifest: Manifest) -> float:
        """Return an author's steps since its last model here, or else its mean steps in a round."""
        before = self._totals.pop(manifest.author, None)
        self._totals[manifest.author] = manifest.steps
        if len(self._totals) > MAX_MEMBERS:
            del self._totals[next(iter(self._totals))]
        return manifest.steps / (manifest.round + 1) if before is None else manifest.steps - before


def _stretched(steps: float, rows: int, site: Weighting) -> float:
    """Return the most steps that those of a site with `rows` count as, because the swarm scales up small sites."""
    return max(1.0, steps) * max(1.0, site.typical / max(1, rows))
