"""Decides whether a higher or a lower score of a script's `evaluate` is better.

The script's word decides: `higher_is_better`, or else the name of the function. Otherwise higher is better, unless the
score behaves like a loss. Such a score ranks no models, because it may also be an accuracy that falls.

With a dictionary of metrics, the name of the first entry counts as that of the function. A lambda is shown as `metric`.
"""

import math
import re
import statistics
from collections import deque
from functools import partial

from peer.evaluation.metrics import Direction, name_of

RECENT = 3  # scores
LONGEST_SWING = 12  # scores

LIKE_A_LOSS = re.compile(r"loss|error|perplexity|entropy|(^|_)(ppl|nll|r?mse|mae|wer|cer)($|_)", re.IGNORECASE)
_WORD = re.compile(r"[A-Z]+(?![a-z])\d*|[A-Z]?[a-z]+\d*")
_LOSS = re.compile(r"\w*loss(es)?|errors?|err|perplexity|ppl|entropy|nll|r?msl?e|mae|s?mape|wer|cer|brier|fid")
_GAIN = re.compile(
    r"\w*accuracy\d*|acc\d*|au(c|roc|prc)|f1|precision|recall|dice|m?iou|bleu\d*|rouge\d*|r2|psnr|ssim|ndcg"
)
_UNCLEAR = re.compile(r"neg(ative|ated)?|minus|inv(erse)?|exp|drop|gap|and|or|with(out)?|from|mixed|half")


def function_name(function: object) -> str:
    """Return the name of a function, also if `functools.partial` has given it arguments."""
    return function_name(function.func) if isinstance(function, partial) else name_of(function)


def named_direction(name: str) -> Direction:
    """Return the direction that a name states. Its last telling word decides, as in `dice_loss`."""
    words = [word.lower() for word in _WORD.findall(name)]
    telling = [word for word in words if _LOSS.fullmatch(word) or _GAIN.fullmatch(word)]
    if not telling or any(_UNCLEAR.fullmatch(word) for word in words):
        return "unknown"
    return "lower" if _LOSS.fullmatch(telling[-1]) else "higher"


class ScoreDirection:
    """The direction of the score of the function `name`."""

    def __init__(self, name: str, higher_is_better: bool | None) -> None:
        self.first_score: float | None = None  # of the untrained model
        self._name = name
        self._higher_is_better = higher_is_better
        self._named = named_direction(name)
        self._scores: deque[float] = deque(maxlen=RECENT)
        self._num_not_below = 0  # scores, compared with the first one
        self._num_below_in_a_row = 0
        self._has_fallen = False
        self.first_loss = self.last_loss = math.nan  # the mean training loss of a round

    def rename(self, name: str) -> None:
        """Take the name that the function's result has given to the score."""
        self._name = name
        self._named = named_direction(name)

    def note_loss(self, loss: float) -> None:
        """Note the mean training loss of a round."""
        if math.isnan(self.first_loss):
            self.first_loss = loss
        self.last_loss = loss

    def note_score(self, score: float) -> None:
        """Note the score of a trained model. It has fallen if it stays below the first one for longer than above."""
        if not math.isfinite(score):
            return
        self._scores.append(score)
        if self.first_score is None:
            return
        is_below = score < self.first_score
        self._num_not_below += not is_below
        self._num_below_in_a_row = self._num_below_in_a_row + 1 if is_below else 0
        longest_swing = min(LONGEST_SWING, max(RECENT - 1, self._num_not_below))
        has_stayed_below = self._has_fallen or self._num_below_in_a_row > longest_swing
        self._has_fallen = has_stayed_below and statistics.median(self._scores) < self.first_score

    @property
    def better(self) -> Direction:
        if self._stated != "unknown":
            return self._stated
        return "unknown" if self.doubt else "higher"

    @property
    def doubt(self) -> str:
        """Why the score seems to be a loss, or ""."""
        if self._stated != "unknown":
            return ""
        if self._has_fallen and not self.last_loss > self.first_loss:
            return f"The score {self._name} falls with the training loss"
        if self.first_score is not None and len(self._scores) == RECENT and min(self._scores) > self.first_score:
            return ""
        return f"The score {self._name} has the name of a loss" if LIKE_A_LOSS.search(self._name) else ""

    @property
    def _stated(self) -> Direction:
        if self._higher_is_better is not None:
            return "higher" if self._higher_is_better else "lower"
        may_be_negated = self.first_score is None or self.first_score < 0  # as `return -loss` in `val_loss`
        return "unknown" if self._named == "lower" and may_be_negated else self._named
