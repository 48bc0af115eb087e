"""The members, founders, bans and tickets of a swarm, as commands show them. `--json` prints these structs."""

from typing import Literal

import msgspec


class PeerRow(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the swarm, as this device sees it."""

    peer: str
    name: str = ""
    state: Literal["here", "alive", "suspected", "lost", "left"]  # "here": this device
    since_s: float  # the last change of state, or the daemon's start
    path: str = ""  # "direct", "relayed"; "" without a connection
    address: str = ""  # the first address that it announces
    round: int | None = None  # the round of its latest figures
    accuracy: float | None = None  # or another metric, see `PeerList`; on the common test set, or its held-out rows
    loss: float | None = None
    worth: float | None = None  # 0..1: median contribution score from its neighbours; None: not scored
    trains: bool = True
    relays: bool = False
    capabilities: tuple[str, ...] = ()
    samples: int | None = None  # in its training set, as it claims; None: unknown or hidden
    weight_due: float | None = None  # as in `WeightRow`; None: this device has not mixed with it recently
    weight_got: float | None = None
    change: float | None = None  # of its recent models, as a multiple of the usual change; None: not measured here


class PeerList(msgspec.Struct, frozen=True, kw_only=True):
    """All known members, this device first."""

    peers: tuple[PeerRow, ...]
    metric: str = "accuracy"  # the metric in the rows' field `accuracy`


class MemberRow(msgspec.Struct, frozen=True, kw_only=True):
    """A member, online or offline."""

    peer: str
    role: Literal["founder", "may invite", "member"] = "member"
    by: str = ""  # the member that admitted it; "": it needed no admission
    since_s: float | None = None
    is_here: bool = False  # online


class FounderRow(msgspec.Struct, frozen=True, kw_only=True):
    """A founder. Lists of founders are in the order of their appointment."""

    peer: str
    by: str = ""  # the founder that named it; "": the swarm file, or more than half of the members
    since_s: float | None = None


class BanRow(msgspec.Struct, frozen=True, kw_only=True):
    """A ban, or votes for one."""

    peer: str
    is_banned: bool = True  # False: more votes are needed
    by: tuple[str, ...] = ()  # empty: it signed two conflicting entries
    reason: str = ""
    since_s: float | None = None


class TicketRow(msgspec.Struct, frozen=True, kw_only=True):
    """A ticket that can still be used."""

    id: str  # 32 characters; the first eight are enough for `withdraw`
    label: str = ""
    used: int = 0
    uses: int = 1  # 0: any number
    ends_s: float | None = None  # None: known only to the device that made it
    by: str = ""


class Register(msgspec.Struct, frozen=True, kw_only=True):
    """The members, founders, bans and tickets of a swarm."""

    members: tuple[MemberRow, ...] = ()
    founders: tuple[FounderRow, ...] = ()
    bans: tuple[BanRow, ...] = ()
    tickets: tuple[TicketRow, ...] = ()
    names: dict[str, str] = {}  # peer id -> name, for the peers above that have one
