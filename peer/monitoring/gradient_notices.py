"""Names the sites whose gradients have another scale, or whose local steps give NaN.

Each member publishes its `GradientHealth`, so all can name a site, even those that receive its model only in a sum.
"""

from collections.abc import Callable, Iterable, Mapping
from statistics import median_low

from peer.core.messages import PeerId
from peer.quoting import listed
from peer.status.notices import Notices
from peer.train.client.requests import GradientHealth

UNLIKE = 30  # the ratio of a site's scale to the median, from which it is named

CHECK_UNITS = "Check the units of the inputs and targets there. Ignore this if that site only has unusual classes."
CHECK_VALUES = "Look for missing or huge values in the data there. If there are none, lower `method.step.lr`."


def note_gradients(notices: Notices, sites: Mapping[PeerId, GradientHealth], name: Callable[[PeerId], str]) -> None:
    """Show a notice for each kind of fault. `sites` has the members that are online, with this device."""

    def note(topic: str, peers: Iterable[PeerId], says: str, do: str) -> None:
        if names := sorted(map(name, peers)):
            notices.say(topic, says.format(listed(names)), do)
        else:
            notices.end(topic)

    scales = {peer: one.scale for peer, one in sites.items() if one.scale}
    usual = median_low(scales.values() or [0.0])
    large = (peer for peer, scale in scales.items() if scale > UNLIKE * usual)
    small = (peer for peer, scale in scales.items() if scale < usual / UNLIKE)
    invalid = (peer for peer, one in sites.items() if one.has_nan)
    note("large gradients", large, "The gradients of {} are far larger than those of other sites.", CHECK_UNITS)
    note("small gradients", small, "The gradients of {} are far smaller than those of other sites.", CHECK_UNITS)
    note("invalid steps", invalid, "The local steps of {} give NaN, so they are undone.", CHECK_VALUES)
