"""The released import path of `netsim.events`, for events of other packages."""

from netsim.events import registry
from netsim.events.base import (
    Away,
    Event,
    EventContext,
    For,
    Over,
    TimelineEvent,
    Who,
    WorldActions,
    one_by_one,
    target,
)

__all__ = ["Away", "Event", "For", "Happening", "Over", "Stage", "Who", "World", "one_by_one", "registry", "target"]

Happening = TimelineEvent
Stage = EventContext
World = WorldActions
