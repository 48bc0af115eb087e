"""Estimates how far the script of an honest member can move a weight in a round (`aggregation.stages.reach`).

The swarm's settings contain neither a script's optimizer nor its batches. So the estimate takes the learning rate from
the local optimizer, and the number of steps from each sender's manifest.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from aggregation.sites import Weighting
from aggregation.stages.reach import SURGE
from peer.core.messages import Manifest, PublicKey
from peer.core.rounds.influence import MAX_MEMBERS
from peer.train.client.requests import Slot
from peer.train.failures import Attempt
from peer.train.script.optimizers import ScriptOptimizers

RATES = ("lr", "initial_lr", "max_lr")  # the keys of a group of parameters; schedulers add the last two


class ScriptReach:
    """The reach of the other members, as a script with `optimizers` and `rows` sees it."""

    def __init__(self, optimizers: ScriptOptimizers, rows: int) -> None:
        self._optimizers = optimizers
        self._has_searched = False
        self._rows = rows
        self._rate = math.inf
        self._highest_rate = 0.0  # so far, because the schedule of another site may be behind
        self._totals: dict[PublicKey, int] = {}  # each author's steps up to its last model; least recent first

    def of(self, slots: Sequence[Slot], site: Weighting, own_steps: int) -> list[float]:
        """Return the reach of each slot in a mix. `own_steps` are those of a round at this site."""
        usual = _stretched(own_steps, self._rows, site)
        found = []
        for slot in slots:
            if slot.is_sum:
                steps = usual if site.typical else math.inf  # the sizes behind it are unknown
            else:
                steps = max(usual, _stretched(self._new_steps(slot.manifest), slot.manifest.samples, site))
            found.append(self._rate * steps * SURGE)
        return found

    def note_rate(self) -> None:
        """Read the highest learning rate. It is infinite unless all optimizers are relatives of Adam."""
        if not self._has_searched or self._optimizers.are_outdated:
            self._has_searched = True
            self._optimizers.search()
        groups = [group for one in self._optimizers.alive() for group in one.param_groups]
        if not all("betas" in group for group in groups):
            self._rate = math.inf
            return
        rates = [math.inf]
        with Attempt():  # a rate may be a function
            rates = [float(group.get(key) or 0.0) for group in groups for key in RATES]
        self._highest_rate = max([self._highest_rate, *rates])
        self._rate = self._highest_rate or math.inf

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
