"""The interface between the events of a timeline and a world, which is virtual or has real daemons."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, Protocol

import msgspec

from topology.disruption import registry as targets
from topology.errors import BadParameterError, ComponentError
from topology.registry import ComponentSpec

Who = Annotated[
    dict[str, Any],
    msgspec.Meta(description='The affected online peers: a target, e.g. { name = "random", share = 0.1 }.'),
]
Over = Annotated[
    float,
    msgspec.Meta(ge=0, le=1e9, description="Seconds over which the peers are hit one after the other; 0: all at once."),
]
For = Annotated[
    float,
    msgspec.Meta(
        ge=0,
        le=1e9,
        description="Duration in seconds; 0: permanent. If two such events overlap, the first one that ends also ends "
        "the other.",
    ),
]
Away = Annotated[
    float,
    msgspec.Meta(
        ge=0,
        le=1e9,
        description="Seconds until the peers may return, at once or with their next session of `churn`; 0: they never "
        "return.",
    ),
]


class WorldActions(Protocol):
    """The actions that events can take in a world. Peers are numbers 0 .. n − 1."""

    def everybody(self) -> list[int]:
        """Return all peers of the scenario, online or not."""

    def online(self) -> list[int]:
        """Return the online peers, in order."""

    def start(self, peers: Iterable[int]) -> None:
        """Start peers, for the first time or from their checkpoints."""

    def crash(self, peers: Iterable[int]) -> None:
        """End peers without notice to the others."""

    def leave(self, peers: Iterable[int]) -> None:
        """End peers after they announce their departure."""

    def freeze(self, peers: Iterable[int]) -> None:
        """Suspend peers. They keep their memory."""

    def thaw(self, peers: Iterable[int]) -> None:
        """Resume frozen peers."""

    def partition(self, groups: Sequence[Iterable[int]]) -> None:
        """Block traffic between groups. Peers in no group form one more group."""

    def heal(self) -> None:
        """End the partition."""

    def slow(self, peers: Iterable[int], factor: float) -> None:
        """Make the peers' local steps take `factor` times their initial duration."""

    def throttle(self, peers: Iterable[int], factor: float) -> None:
        """Set the capacity of the peers' access links to `factor` times the initial one."""

    def lose(self, share: float) -> None:
        """Set the share of lost messages. A negative share restores the initial one."""

    def forget_data(self, peers: Iterable[int]) -> None:
        """Remove the peers' training sets."""

    def attack(self, *, is_on: bool) -> Sequence[int]:
        """Let the scenario's attackers begin or end their attack, and return them."""

    def choose(self, who: ComponentSpec, number: int, *, among: Sequence[int] | None = None) -> tuple[int, ...]:
        """Return the peers that a target selects from the online peers, or from `among`. `number` seeds the draw."""

    def after(self, delay_s: float, verb: Callable[..., None], *args: object) -> None:
        """Call `verb(*args)` after a delay."""

    def note(self, name: str, text: str, peers: Sequence[int] = (), for_s: float = 0.0) -> None:
        """Add an event to the record of the run. With `for_s`, it ends by itself after that time."""

    def split(self, how: str, shares: Sequence[float], number: int) -> list[tuple[int, ...]]:
        """Split all peers, online or not, into groups for a partition. `how` is "random" or "area"."""


class EventContext(WorldActions, Protocol):
    """A world as an event sees it."""

    def members(self) -> list[int]:
        """Return the peers that are online or that churn will bring back, in order. Only these can be lost."""

    def choose_lost(self, who: ComponentSpec, number: int) -> tuple[int, ...]:
        """Return the members that a target selects. They may include peers that are temporarily offline."""


class TimelineEvent(Protocol):
    """An event of a timeline. `number` is its index there, so two equal entries draw different peers."""

    def apply(self, stage: EventContext, number: int) -> None:
        """Apply the event now."""

    def absent_before(self, stage: EventContext, number: int) -> Iterable[int]:
        """Return the peers that stay offline until this event starts them."""


class Event:
    """Base class of events that start no new peers."""

    def absent_before(self, stage: EventContext, number: int) -> Iterable[int]:  # noqa: ARG002  the interface
        return ()


def target(who: Mapping[str, Any]) -> ComponentSpec:
    """Return the target that a table names. Raises `ComponentError` for an unknown name or parameter."""
    name = who.get("name")
    if not isinstance(name, str):
        raise BadParameterError(f"who: each target needs a name, got {dict(who)}")
    params = {key: value for key, value in who.items() if key != "name"}
    try:
        targets.build(name, params)
    except ComponentError as error:
        raise BadParameterError(f"who: {error}") from error
    return ComponentSpec(name, params)


def one_by_one(stage: EventContext, verb: Callable[[Iterable[int]], None], peers: Sequence[int], over_s: float) -> None:
    """Call `verb` for each peer in turn, evenly over `over_s`, or for all at once if that is 0."""
    if not over_s or len(peers) < 2:
        verb(peers)
        return
    for place, peer in enumerate(peers):
        stage.after(place * over_s / (len(peers) - 1), verb, [peer])


def online_clause(stage: EventContext, peers: Sequence[int]) -> str:
    """Return a clause with the number of online peers, or an empty string if all are online."""
    num_there = len(set(peers).intersection(stage.online()))
    return "" if num_there == len(peers) else f", {num_there} of them online"


def counted(peers: Sequence[object]) -> str:
    """Return "1 peer" or "n peers"."""
    return f"{len(peers)} peer" + ("" if len(peers) == 1 else "s")
