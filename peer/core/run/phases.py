"""The phases of a script's run. One table decides its position, its waits and its end. It does no I/O.

    training ─▶ following ─▶ awaiting the version ─▶ released
       ▲            │
       │            ▼
    settling ◀─ going back, and retracing

The run is *awaiting sites* before its first round, in each round that lacks a needed site (`needs.py`), and before
its last lines. The phase is the first row of `PHASES` whose facts all hold in the `Situation`. A trainer that is no
script is training until its rounds are over, and is then released.
"""

from collections.abc import Set
from enum import Enum, Flag, auto
from typing import NamedTuple

from peer.core.messages import PeerId
from peer.core.run.position import Directions, Position, Restart


class Fact(Flag):
    """The facts that decide a phase. The comments name their sources."""

    NONE = 0
    # The learning loop
    ROUNDS_ARE_OVER = auto()  # or the swarm rests at a version
    LOOP_HAS_ENDED = auto()
    MODELS_DIFFER = auto()  # or a neighbour still trains (`closing.py`)
    # The versions
    NEEDS_VERSION = auto()  # the last mix may be worse than the next version, or differs between the sites
    # The members' loops (`steering.py`, `needs.py`, `closing.py`)
    IS_IN_OLD_ROUND = auto()  # the script is far behind, and can call only from the swarm's round
    IS_AHEAD = auto()  # of the call that it follows
    HAS_GONE_BACK = auto()  # and has not yet trained there
    CALL_IS_NEW = auto()  # it has not settled, or has only just
    OTHERS_RESTART = auto()
    SITES_ARE_MISSING = auto()
    ALL_HAVE_ENDED = auto()  # the loops of all online sites; it decides only when a closing round is due


def fact_if(fact: Fact, holds: object) -> Fact:
    """Return `fact` if it `holds`."""
    return fact if holds else Fact.NONE


class Place(Enum):
    """The position at which a script continues."""

    OWN = auto()
    SWARM = auto()  # it skips there after missed rounds
    CALL = (
        auto()
    )  # the latest one that a call's followers have reached; a caller that has kept training makes up for it
    GOAL = auto()  # the same, after it has gone back


class Start(Enum):
    """When the next round starts."""

    AS_USUAL = auto()
    AT_ONCE = auto()
    LATER = auto()  # in another phase
    WITH_NEIGHBOURS = auto()


class Phase(Enum):
    """How far the run is at this site."""

    AWAITING_SITES = "awaiting sites"
    CATCHING_UP = "catching up"
    TRAINING = "training"
    GOING_BACK = "going back"
    RETRACING = "retracing"
    AWAITING_RESTARTS = "awaiting restarts"
    SETTLING = "settling"
    FOLLOWING = "following"
    AWAITING_VERSION = "awaiting the version"
    RELEASED = "released"  # the script gets the final model, and runs its last lines


class Row(NamedTuple):
    """A phase, the facts that it needs, and its decisions."""

    phase: Phase
    facts: Fact
    place: Place
    start: Start


_ENDED = Fact.LOOP_HAS_ENDED
PHASES = (
    Row(Phase.AWAITING_VERSION, Fact.ROUNDS_ARE_OVER | Fact.NEEDS_VERSION, Place.SWARM, Start.WITH_NEIGHBOURS),
    Row(Phase.RELEASED, Fact.ROUNDS_ARE_OVER, Place.SWARM, Start.WITH_NEIGHBOURS),
    Row(Phase.GOING_BACK, Fact.IS_AHEAD, Place.GOAL, Start.AT_ONCE),
    Row(Phase.AWAITING_SITES, Fact.SITES_ARE_MISSING, Place.SWARM, Start.LATER),
    Row(Phase.FOLLOWING, _ENDED | Fact.MODELS_DIFFER, Place.SWARM, Start.WITH_NEIGHBOURS),
    Row(Phase.AWAITING_VERSION, _ENDED | Fact.NEEDS_VERSION, Place.SWARM, Start.WITH_NEIGHBOURS),
    Row(Phase.RELEASED, _ENDED, Place.SWARM, Start.WITH_NEIGHBOURS),
    Row(Phase.CATCHING_UP, Fact.IS_IN_OLD_ROUND, Place.OWN, Start.AS_USUAL),
    Row(Phase.RETRACING, Fact.HAS_GONE_BACK, Place.GOAL, Start.AS_USUAL),
    Row(Phase.AWAITING_RESTARTS, Fact.OTHERS_RESTART, Place.CALL, Start.LATER),
    Row(Phase.SETTLING, Fact.CALL_IS_NEW, Place.CALL, Start.AS_USUAL),
    Row(Phase.TRAINING, Fact.NONE, Place.SWARM, Start.AS_USUAL),
)
DONE = (Phase.AWAITING_VERSION, Phase.RELEASED)  # this site wants a version


def row_of(facts: Fact) -> Row:
    """Return the row that applies."""
    return next(row for row in PHASES if row.facts in facts)


class Situation(NamedTuple):
    """The facts that follow from the members' loops, and the positions that a row can choose."""

    facts: Fact = Fact.NONE
    own: Position | None = None
    swarm: Position | None = None
    call: Position | None = None
    restart: Restart = Restart.NONE
    has_kept: bool = False  # the script has called after training apart
    awaited: Set[PeerId] = frozenset()  # the sites that restart, or that are lost
    limit_s: float = 0.0  # of the wait for lost sites

    @property
    def directions(self) -> Directions:
        """The script's directions."""
        retraces = Fact.HAS_GONE_BACK in self.facts
        match row_of(self.facts).place:
            case Place.OWN:
                return Directions(self.own, retraces=retraces)
            case Place.SWARM:
                return Directions(self.swarm)
            case Place.CALL:
                return Directions(self.call, compares=True, makes_up=self.has_kept)
            case Place.GOAL:
                return Directions(self.call, compares=True, restart=self.restart, retraces=retraces)
