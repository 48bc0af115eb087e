"""The activities that a daemon repeats after a failure, and the time from which a failure needs a notice."""

import math
from typing import NamedTuple

from peer.errors import FetchError, InvalidModelError, NetError, StateError, StoreError, TrainerError

LASTING_S = 60.0  # since the first failure, without a success
BURST_S = 20.0  # failures within this time may have one passing cause, such as a lost connection
FULL_STORE_S = 5.0  # replaces both for a version, whose store may be full only until a transfer ends
FORGOTTEN_S = 1800.0  # since the last failure; the activity is probably no longer needed


class Activity(NamedTuple):
    """The topic of its notice, and the words after "This device cannot"."""

    topic: str
    words: str
    is_needed: bool = False  # a run gets no right version without it
    is_rare: bool = False  # the next try may take long, so one failure already lasts


VERSION_STEP = Activity("versions-stuck", "do its part for a version", is_needed=True)
OLDER_VERSIONS = Activity("older versions", "keep an older version")
COMMON_START = Activity("first weights", "get the common first weights, so it has begun with its own", is_rare=True)
PUBLISHING = Activity("publishing", "publish its state to the members", is_needed=True)
POOLING = Activity("pooling", "exchange the values that scripts pool")
QUEUEING = Activity("jobs", "follow the queue of jobs")
SAVING_STATE = Activity("saving the shared state", "save the swarm's shared state", is_rare=True)
TIDYING = Activity("tidying", "make room in its list of admissions", is_rare=True)
DISCOVERY_KEY = Activity("discovery key", "get the new key by which members find each other")
DOWNLOADS = Activity("downloads", "download the models of its neighbours")
EXCHANGES = Activity("exchanges", "exchange models", is_needed=True)
PUBLIC_MODEL = Activity("public model", "offer its newest model to new members")
RELOADING = Activity("reloading", "load its new data")
GAIN = Activity("gain", "compare the swarm's model with training alone", is_rare=True)
OTHERS_GAIN = Activity("gain of members", "measure a model that a member has trained alone")


class Failure(NamedTuple):
    """The failures of one step since its last success. Times are those of trio's clock."""

    first_at: float
    last_at: float
    says: str
    do: str
    is_blocking: bool  # as in `Notice`
    expires_at: float
    is_of_store: bool

    @classmethod
    def of(cls, activity: Activity, error: Exception, now: float, before: Failure | None) -> Failure:
        """Return the state after one more `error`."""
        return cls(
            first_at=before.first_at if before and now < before.expires_at else now,
            last_at=now,
            says=f"This device cannot {activity.words}: {str(error).removesuffix('.')}.",
            do=_remedy(error),
            is_blocking=activity.is_needed and isinstance(error, StateError | TrainerError | InvalidModelError),
            expires_at=math.inf if activity.is_rare else now + FORGOTTEN_S,
            is_of_store=isinstance(error, StoreError),
        )

    def is_lasting(self, activity: Activity, now: float) -> bool:
        if self.is_of_store and activity is VERSION_STEP:
            return self.last_at >= self.first_at + FULL_STORE_S
        is_repeated = self.last_at >= self.first_at + BURST_S
        return (is_repeated or activity.is_rare) and self.first_at + LASTING_S <= now < self.expires_at


def _remedy(error: Exception) -> str:
    if isinstance(error, StoreError) or (isinstance(error, FetchError) and error.kind == "disk"):
        return "Check the disk, and the limit `store.content_bytes`."
    if isinstance(error, InvalidModelError):
        return "Check the data, the model and the learning rate at each site."
    if isinstance(error, NetError):
        return "`murmuration peers` shows which members are online."
    return "The daemon's log has the earlier errors."
