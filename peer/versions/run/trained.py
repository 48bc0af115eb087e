"""Names the sites whose scripts train other parameters than this one, as after a skipped `if epoch == 2`."""

from collections.abc import Mapping
from typing import NamedTuple

from peer.core.run.position import Position, Trained
from peer.quoting import listed
from peer.status.notices import Notices

TOPIC = "unlike training"
REMEDY = (
    "Ignore this if the sites are meant to differ. A site that misses epochs skips a line such as `if epoch == 2`, so "
    "write `if epoch >= 2`."
)
LASTING_S, LASTING_ROUNDS = 5.0, 3  # sites begin a phase in the same round, but their posts take time


class OtherLoop(NamedTuple):
    """The loop of another site."""

    trained: Trained | None
    is_over: bool


class TrainedComparison:
    """Shows a notice while a difference lasts."""

    def __init__(self, notices: Notices) -> None:
        self._notices = notices
        self._since: dict[str, tuple[float, int]] = {}  # the time and the round, by the name of a site that differs

    def update(self, own: Position, others: Mapping[str, OtherLoop], now_s: float) -> None:
        """Compare this site's position with the loops of the `others`, by their names."""
        if own.trained is None:
            return
        differing = {name: one.trained for name, one in others.items() if one.trained and one.trained != own.trained}
        self._since = {name: self._since.get(name, (now_s, own.round)) for name in differing}
        names = [name for name in sorted(differing) if self._lasts(name, own, others[name], now_s)]
        if not names:
            self._notices.end(TOPIC)
            return
        counts = listed([f"{differing[name].entries:,} at {name}" for name in names])
        says = f"The sites train different parameters, so some may be frozen: {own.trained.entries:,} here, {counts}."
        self._notices.say(TOPIC, says, REMEDY)

    def _lasts(self, name: str, own: Position, theirs: OtherLoop, now_s: float) -> bool:
        if theirs.is_over:  # a loop that ends early does not reach the later phases
            return own.has_ended
        began_s, round = self._since[name]
        return now_s >= began_s + LASTING_S and own.round >= round + LASTING_ROUNDS
