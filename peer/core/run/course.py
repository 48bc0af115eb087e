"""The records about a script's run that members publish: calls to an earlier position, repeats and outages."""

from typing import Annotated

import msgspec

from peer.core.marks import Stamp
from peer.core.messages import Count
from peer.core.run.position import Steps
from peer.core.sources import Source

MAX_CALLERS, MAX_OUTAGES, MAX_REPEATS = 32, 16, 4  # in one post

Mark = Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
Callers = Annotated[frozenset[Mark], msgspec.Meta(max_length=MAX_CALLERS)]


class Call(msgspec.Struct, frozen=True, array_like=True):
    """From `round` on, the `sites` that were behind continue at their own position."""

    round: Count
    sites: Callers
    has_kept: bool = False  # they have trained apart from a side that had no more rows


class Repeat(msgspec.Struct, frozen=True, array_like=True):
    """A script has gone back from the epoch `last` to `first`, because the `sites` were behind."""

    first: Steps
    last: Steps
    sites: Callers


class Outage(msgspec.Struct, frozen=True, array_like=True):
    """The model has lacked a site's steps from the epoch `first` until `last`, or with None until now."""

    site: Mark
    share: Annotated[float, msgspec.Meta(ge=0, le=1)]  # of all rows, because the site's document may be deleted
    first: Steps
    last: Steps | None = None
    is_of_minority: bool = False  # the reporting site has lacked most rows meanwhile


class Course(msgspec.Struct, frozen=True, array_like=True):
    """How one attempt of a script has moved through its run."""

    attempt: Annotated[Stamp, Source.PUBLIC] = b""  # as in `ScriptRun`
    call: Annotated[Call | None, Source.PUBLIC] = None  # that its position follows
    declined: Annotated[Count, Source.PUBLIC] = 0  # the round of a call that it could not follow
    is_moving: Annotated[bool, Source.PUBLIC] = False  # it has yet to train at the position of `call`
    is_finished: Annotated[bool, Source.PUBLIC] = False  # it has its final model, and never trains again
    repeated_epochs: Annotated[Steps, Source.PUBLIC] = 0.0  # in all, because `repeats` has only the newest ones
    repeats: Annotated[tuple[Repeat, ...], msgspec.Meta(max_length=MAX_REPEATS), Source.PUBLIC] = ()
    outages: Annotated[tuple[Outage, ...], msgspec.Meta(max_length=MAX_OUTAGES), Source.SIZE] = ()
