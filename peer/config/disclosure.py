"""The one policy for what leaves a device, in messages, versions, reports and exports. Imports no torch.

    publish(Disclosure.for_swarm(swarm).redact(record))

`RULES` has a row for each `Source`, and a test compares it with the table in docs/training/data-protection.md.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from peer.config.protocols import is_secret
from peer.config.swarm_file import PrivacySettings
from peer.core.sources import Source, sources_of
from peer.evaluation.metrics import EvaluationResult
from topology.registry import ComponentSpec

MIN_GROUP = 5
"""The fewest persons behind a count or a rounded value, and behind the difference of two figures."""

MIN_SUMMED = 10
"""The fewest persons behind exact sums of values. The sum and the squares of two targets would give both."""


class Rule(NamedTuple):
    """The persons that a figure needs, and whether it also leaves a device under noise and under a secret merge."""

    min_persons: int = 0
    with_noise: bool = False
    with_secret_merge: bool = False


RULES: Mapping[Source, Rule] = {
    Source.MODEL: Rule(with_noise=True, with_secret_merge=True),
    Source.SQUARES: Rule(),
    Source.SOLO_MODEL: Rule(),
    Source.VOTES: Rule(),
    Source.COLUMN_MOMENTS: Rule(MIN_GROUP, with_secret_merge=True),
    Source.COLUMN_HISTOGRAMS: Rule(3 * MIN_GROUP, with_secret_merge=True),
    Source.BUFFER_CHECKSUMS: Rule(),
    Source.RIDGES: Rule(MIN_SUMMED, with_secret_merge=True),
    Source.SIZE: Rule(),
    Source.STEPS: Rule(with_noise=True, with_secret_merge=True),
    Source.SPEED: Rule(),
    Source.TRAINING_ERROR: Rule(MIN_GROUP),
    Source.HELD_OUT_SCORE: Rule(MIN_GROUP),
    Source.HELD_OUT: Rule(MIN_SUMMED),
    Source.HELD_OUT_HISTOGRAMS: Rule(MIN_GROUP),
    Source.METRICS: Rule(MIN_GROUP),
    Source.APP_METRICS: Rule(MIN_GROUP),
    Source.POOLED: Rule(),
    Source.LOCAL_MODEL: Rule(with_noise=True),
    Source.MAIN_CLASSES: Rule(),
    Source.SCHEMA: Rule(MIN_GROUP, with_noise=True, with_secret_merge=True),
    Source.PUBLIC: Rule(with_noise=True, with_secret_merge=True),
}


class PrivacyChoice(Protocol):
    """The settings of a swarm file or a scenario that determine the policy."""

    @property
    def task(self) -> ComponentSpec: ...
    @property
    def protocol(self) -> ComponentSpec: ...
    @property
    def privacy(self) -> PrivacySettings: ...


@dataclass(frozen=True)
class Disclosure:
    """Decides which figures may leave a device, and whether its data may steer a choice that members can see."""

    has_noise: bool = False
    has_secret_merge: bool = False
    has_noisy_size: bool = False  # all sizes follow a noisy count, and the script's steps would show it anyway

    @classmethod
    def for_swarm(cls, swarm: PrivacyChoice) -> Disclosure:
        return cls.of(swarm.task, swarm.privacy, has_secret_merge=is_secret(swarm.protocol))

    @classmethod
    def of(cls, task: ComponentSpec, privacy: PrivacySettings, *, has_secret_merge: bool) -> Disclosure:
        return cls(privacy.is_on, has_secret_merge, has_noisy_size=bool(privacy.epsilon) and task.name == "script")

    @property
    def why_hidden(self) -> str:
        """Why a device sends no figures of its data, or "" if it does."""
        if self.has_noise:
            return "noise hides what each device learns ([privacy])"
        return "the merge is secret (protocol.secret)" if self.has_secret_merge else ""

    @property
    def data_may_steer(self) -> bool:
        """Whether records may affect the model or the pace outside of the local steps, where no noise covers them."""
        return not self.has_noise

    def allows(self, source: Source, persons: int | None = None) -> bool:
        """Return whether a figure may leave the device. `persons` are those behind it, if they are known."""
        rule = RULES[source]
        if self.has_noise and not (rule.with_noise or (source is Source.SIZE and self.has_noisy_size)):
            return False
        if self.has_secret_merge and not rule.with_secret_merge:
            return False
        return persons is None or persons >= rule.min_persons

    def redact[Record: msgspec.Struct](self, record: Record) -> Record:
        """Return `record` with the default, or else 0, in each field that this swarm hides."""
        hidden = {name for name, source in sources_of(type(record)).items() if not self.allows(source)}
        if not hidden:
            return record
        fields = (field for field in msgspec.structs.fields(record) if field.name in hidden)
        return replace(record, **{field.name: _blank(field) for field in fields})

    def shareable(self, held_out: EvaluationResult | None) -> EvaluationResult | None:
        """Return the part of an evaluation on local records that may leave the device, if there is one."""
        if held_out is None:
            return None
        if self.allows(Source.HELD_OUT, held_out.num_persons):
            return held_out
        has_targets = held_out.sums is not None and held_out.sums.kind == "r2"
        if has_targets or not self.allows(Source.HELD_OUT_SCORE, held_out.num_persons):
            return None
        return replace(held_out.without_figures(), value=held_out.value, loss=held_out.loss, sums=held_out.sums)


def _blank(field: msgspec.structs.FieldInfo) -> object:
    if field.required:
        return 0
    return field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
