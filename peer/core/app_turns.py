"""The turns of a Flower app, and the reports that its sites exchange in each."""

from typing import Annotated, NamedTuple

import msgspec

from peer.core.messages import Count

MAX_REPORT = 1 << 17  # characters

Report = Annotated[str, msgspec.Meta(max_length=MAX_REPORT)]
"""A ClientApp's reply without its arrays (`peer.flower.host.reports`). It is empty if the site has none."""


class Turn(NamedTuple):
    """An instruction of the ServerApp. Number 0 is the training of a round, and its evaluations follow."""

    round: Count
    number: Count
