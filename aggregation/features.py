"""The additions to plain gossip that a swarm has asked for: each with its value, or with the reason why it is off.

`peer.config.features.features_of` derives them from the settings.
"""

import msgspec
from msgspec.structs import astuple, replace

TITLES = {"hops": "the all-reduce", "weights by rows": "weights by samples"}


class Feature(msgspec.Struct, frozen=True):
    """One addition. It is true if it is in effect."""

    name: str = ""  # the provenance of versions stores it, so it must not change
    asked: float | bool = 0  # 0 or False: the settings do not ask for it
    why_off: str = ""
    is_expected: bool = False  # the reason deserves no warning

    @property
    def title(self) -> str:
        """The words for the screen."""
        return TITLES.get(self.name, self.name)

    @property
    def value(self) -> float:
        """The value in effect, or 0."""
        return 0 if self.why_off else self.asked

    def __bool__(self) -> bool:
        return bool(self.value)


class Features(msgspec.Struct, frozen=True, kw_only=True):
    """All additions."""

    hops: Feature = Feature()
    rows: Feature = Feature()
    max_share: Feature = Feature()
    stretch: Feature = Feature()
    momentum: Feature = Feature()
    growth: Feature = Feature()
    leaves: Feature = Feature()
    squares: Feature = Feature()
    half: Feature = Feature()
    changes: Feature = Feature()
    bound: Feature = Feature()
    running_mean: Feature = Feature()
    mean_of_two: Feature = Feature()
    pieces: Feature = Feature()
    squares_every: int = 0  # of the messages, which no `swarm set` changes; they have zeros while `squares` is off
    holds_squares: bool = False  # they are first sent in the second round, and Adam gets them in every round
    keeps_best: bool = False  # a model with votes keeps its best mean
    limits_momentum: bool = False  # to `Weighting.max_momentum`

    def asked(self) -> list[Feature]:
        """Return the features that the settings ask for."""
        return [one for one in astuple(self) if isinstance(one, Feature) and one.asked]

    def warnings(self) -> list[str]:
        """Return a line for each unexpected reason, with all that it turns off."""
        by_reason: dict[str, list[str]] = {}
        for feature in self.asked():
            if feature.why_off and not feature.is_expected:
                by_reason.setdefault(feature.why_off, []).append(feature.title)
        return [f"{reason}, which turns off {', '.join(lost)}" for reason, lost in by_reason.items()]

    def without(self, *names: str, because: str, is_expected: bool = False) -> Features:
        """Return the features with the fields `names` off, unless `because` is empty. An earlier reason stays."""
        on = {name: getattr(self, name) for name in names if because and getattr(self, name)}
        off = {name: replace(one, why_off=because, is_expected=is_expected) for name, one in on.items()}
        return replace(self, **off)


PLAIN_GOSSIP = Features()
