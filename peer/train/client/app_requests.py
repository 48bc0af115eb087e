"""The request that advances a Flower app between two rounds. Imports no torch."""

import msgspec

from peer.core.app_turns import Report, Turn
from peer.train.client.requests import (
    TrainerRequest,
)


class AppState(msgspec.Struct, frozen=True):
    """The result of `AdvanceApp`. The ServerApp waits for the sites' reports of `turn`, or else for the next round."""

    turn: Turn | None = None
    report: Report = ""  # of this site
    min_nodes: int = 0  # for the next round
    has_ended: bool = False


class AdvanceApp(TrainerRequest[AppState], frozen=True, tag=True):
    """Give a Flower app's ServerApp the results of all finished rounds."""
