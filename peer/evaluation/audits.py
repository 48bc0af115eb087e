"""The result of `murmuration audit`."""

from typing import Literal

import msgspec


class AttackResult(msgspec.Struct, frozen=True, kw_only=True):
    """One reconstruction attack. `error` is the mean squared error, in the units of the model's inputs."""

    name: str
    error: float
    closest: float  # error of the best reconstructed sample
    by_chance: float  # error of the same number of unrelated samples, matched in the same way


class SharedFigure(msgspec.Struct, frozen=True, kw_only=True):
    """One kind of figure. Each of its numbers describes at least `persons`, if those are counted."""

    name: str
    persons: int | None = None
    why_withheld: str = ""  # "": the device shares it


class RecordCount(msgspec.Struct, frozen=True):
    """The recognisable records in one part of the messages."""

    part: str
    used: int
    unused: int  # the control: training has not seen these


class RecordTest(msgspec.Struct, frozen=True, kw_only=True):
    """The search for `used` and `unused` records in the messages of several rounds."""

    rounds: int = 0
    used: int = 0
    unused: int = 0
    counts: tuple[RecordCount, ...] = ()
    untested: tuple[str, ...] = ()  # parts of the messages
    why_not: str = ""  # why there was no search
    revealed_targets: int = 0  # the records whose targets a table's ridge regressions reproduce

    @property
    def has_matches(self) -> bool:
        return any(one.used for one in self.counts)

    @property
    def exceeds_control(self) -> bool:
        """Whether a part shows more than twice the share of used records as of unused ones."""
        return any(one.used * max(1, self.unused) > 2 * one.unused * self.used for one in self.counts)


class AuditResult(msgspec.Struct, frozen=True, kw_only=True):
    """The best of all attacks on one message. For texts, `error` is the share of guessed words that are in the data."""

    kind: Literal["image", "table", "numbers", "text"]
    round: int
    steps: int
    samples: int  # in the round that produced the message
    searched: int  # how many of them the attack tried to reconstruct
    attempts: tuple[AttackResult, ...] = ()
    error: float  # of the best attempt
    by_chance: float  # the same figure for an attacker without the message
    is_private: bool  # the swarm adds privacy noise
    words: tuple[str, ...] = ()  # that were guessed correctly

    @property
    def found(self) -> float:
        """The attack's success, from 0 (no better than chance) to 1 (exact)."""
        if self.kind == "text":
            return max(0.0, (self.error - self.by_chance) / (1 - self.by_chance)) if self.by_chance < 1 else 0.0
        return max(0.0, 1 - self.error / self.by_chance) if self.by_chance else 0.0
