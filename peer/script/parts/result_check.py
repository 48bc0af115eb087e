"""Finds out whether a script's mixed model is poor at this site, for notices and for the figures of a version.

The unit of a script's score is unknown. So a difference is compared with the score itself, and with the gain over
the first weights. A site with few classes always scores higher alone, which is no flaw unless the gap is large.
"""

import math
from collections import deque
from itertools import pairwise
from pathlib import Path
from typing import cast

from msgspec.structs import replace

from peer.core.sources import Source
from peer.script.parts.condition import Condition
from peer.script.parts.divergence import Divergence
from peer.script.steps import ScriptSteps
from peer.status.script_flaws import HAS_STATISTICS, SCRIPT_FLAWS, remedy_for
from peer.train.client.notices import FAR_WORSE, SWINGS, Topic
from peer.train.client.requests import Handlers, Mixed, SnapshotWritten
from peer.train.client.version_requests import EvaluateModel, ModelFigures
from peer.train.trainer.merges.figures import VersionFigures
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer

LOST_GAIN, LOST_SCORE = 0.4, 0.25  # a model is far worse if it lacks more than both shares of the own model's
JUMP = 0.15  # of the gain and of the best score; a larger change in one round belongs to a swing
RECENT, MIN_JUMPS = 6, 2  # scores, and their jumps in each direction
EXPLODED = 10.0  # times the first training loss; only without a score, because an adversarial loss rises honestly
WARM_UP = 20  # rounds without a notice, because the first means are always worse than the sites' own models


class ResultCheck(Part):
    """Notes the scores of the local and of the mixed models while the script trains."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = trainer.learner
        self._trainer = trainer
        self._steps = cast(ScriptSteps, trainer.steps)
        self._loop = self._steps.loop
        self._swing = Condition(SWINGS, trainer.learner.on_notice)
        self._has_statistics = bool(self._loop.statistics.layers)
        remedy = remedy_for("far worse", has_statistics=self._has_statistics)
        self._far_worse = Condition(FAR_WORSE._replace(do=remedy), trainer.learner.on_notice)
        self._own = math.nan  # the newest known score after local steps
        self._peak_loss = 0.0
        self._hidden: Topic | None = None  # the notice about a flaw that may not leave the site
        self._mixed: deque[float] = deque(maxlen=RECENT)

    def handlers(self) -> Handlers:
        return {EvaluateModel: self._evaluate}

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        if self._learner.state.trained and not self._steps.has_loop_ended:
            self._own = snapshot.accuracy
            self._peak_loss = max(self._peak_loss, snapshot.loss)
        return snapshot

    def mixed(self, mixed: Mixed) -> Mixed:
        if not self._learner.begins_cycle:  # the model was not evaluated
            return mixed
        if mixed.num_mixed and not self._steps.has_loop_ended and math.isfinite(mixed.accuracy):
            self._mixed.append(mixed.accuracy)
            scores = ", ".join(f"{score:.3g}" for score in self._mixed)
            self._swing.show(f"The score of the mixed model swings: {scores}." if self._swings else "")
        is_worse = self._learner.round >= WARM_UP and self._is_far_worse(mixed.accuracy)
        says = f"The mixed model scores {mixed.accuracy:.3g} here, and this site's own model {self._own:.3g}."
        self._far_worse.show(says if is_worse else "")
        return mixed

    def _evaluate(self, path: Path, is_brief: bool, alone: Path | None) -> ModelFigures:
        """Evaluate a version as it is exported, and add its flaw."""
        with self._loop.statistics.averaged():
            figures = self._trainer.part(VersionFigures).evaluate(path, is_brief, alone).figures
        if figures is None or is_brief:
            return ModelFigures(figures)
        flaw = self._flaw(path, math.nan if figures.main is None else figures.main.value)
        self._show_hidden(flaw)
        figures = replace(figures, statistics_flaw=self._statistics_flaw(flaw))
        figures = replace(figures, script_flaw=flaw, missed_epochs=self._steps.following.missed_epochs)
        return ModelFigures(self._learner.config.disclosure.redact(figures))

    def _show_hidden(self, flaw: str) -> None:
        """Show a flaw at this site if the version may not name it."""
        disclosure = self._learner.config.disclosure
        if flaw and not disclosure.allows(Source.HELD_OUT_SCORE):
            says = f"At this site, {SCRIPT_FLAWS[flaw].says}. No other site sees this, because {disclosure.why_hidden}."
            self._hidden = Topic("poor version", remedy_for(flaw, has_statistics=self._has_statistics))
            self._learner.on_notice(self._hidden, says)
        elif self._hidden is not None:
            self._learner.on_notice(self._hidden, "")
            self._hidden = None

    def _flaw(self, path: Path, score: float) -> str:
        """Return the key of `SCRIPT_FLAWS` for the model in `path`, or ""."""
        if self._learner.gradients.were_steps_undone:
            return "diverged"
        direction = self._loop.direction
        has_exploded = 0 < EXPLODED * direction.first_loss < direction.last_loss
        had_exploded = 0 < EXPLODED * direction.first_loss < self._peak_loss
        size, growth = self._trainer.part(Divergence), self._steps.growth
        if (has_exploded and size.was_too_large) or (had_exploded and size.is_inflated):
            return "outgrown"
        gain = self._gain_of(score)
        has_learned = gain > LOST_GAIN * abs(score)  # false without a score
        if growth.has_burst and not has_learned:
            return "outgrown"
        if has_exploded and math.isnan(score):
            return "exploded"
        if self._swings:
            return "swings"
        if self._loop.has_lost_scores:
            return "unjudged"
        if not self._is_far_worse(score):
            if -gain > LOST_SCORE * abs(score):
                return "unlearned"
            return "in vain" if growth.is_in_vain and not has_learned else ""
        if not self._loop.statistics.is_used:
            return "far worse"
        own = self._trainer.part(VersionFigures).evaluate(path, True, None).figures
        return "far worse" if own and own.main and self._is_far_worse(own.main.value) else "statistics"

    def _statistics_flaw(self, flaw: str) -> str:
        statistics = self._loop.statistics
        if statistics.unmixed:
            return "unmixed statistics"
        if statistics.offset.is_lasting:
            return "unlike statistics"
        return HAS_STATISTICS if flaw == "far worse" and self._has_statistics else ""

    @property
    def _sign(self) -> int:
        """The factor that makes a better score higher, or 0 if that is unknown."""
        return {"higher": 1, "lower": -1, "unknown": 0}[self._loop.direction.better]

    def _gain_of(self, score: float) -> float:
        first = self._loop.direction.first_score
        return 0.0 if first is None or not math.isfinite(first) else self._sign * (score - first)

    def _is_far_worse(self, score: float) -> bool:
        gap = self._sign * (self._own - score)
        return gap > max(LOST_GAIN * self._gain_of(self._own), LOST_SCORE * max(abs(self._own), abs(score)))

    @property
    def _swings(self) -> bool:
        best = max(self._mixed, key=lambda score: self._sign * score, default=0.0)
        jump = JUMP * max(self._gain_of(best), abs(best))
        changes = [after - before for before, after in pairwise(self._mixed)]
        return min(sum(one > jump for one in changes), sum(one < -jump for one in changes)) >= MIN_JUMPS
