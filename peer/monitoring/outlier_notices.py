"""Names the members whose models change more than training can explain (`aggregation.stages.bound`)."""

from collections.abc import Callable, Collection

from peer.core.messages import PeerId
from peer.quoting import listed
from peer.status.notices import Notices

TOPIC = "unusual change"


def note_outliers(
    notices: Notices, outliers: Collection[PeerId], name: Callable[[PeerId], str], *, is_bounded: bool
) -> None:
    """Show a notice while there are outliers. `is_bounded`: the swarm gives their models little or no weight."""
    if not outliers:
        notices.end(TOPIC)
        return
    names = listed(sorted(map(name, outliers)))
    effect = "They may spoil the swarm's model."
    if is_bounded:
        effect = "They get little or no weight in training."
    notices.say(
        TOPIC,
        f"The models of {names} change more than training can explain, or point the opposite way. {effect}",
        "Ask the owner to check that device and its data. A founder can remove it with `murmuration swarm ban`.",
    )
