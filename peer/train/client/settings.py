"""The settings of a trainer, in one struct that the daemon sends to the trainer process. Imports no torch."""

from pathlib import Path
from typing import Annotated, Final

import msgspec

from aggregation.features import Features
from peer.config.changes import change_of
from peer.config.disclosure import Disclosure
from peer.config.features import features_of
from peer.config.peer_file import AttackerSettings, DataSettings, TrainSettings
from peer.config.protocols import traits_of
from peer.config.swarm_file import MethodSettings, PrivacySettings, SwarmFile
from peer.core.messages import Digest
from topology.registry import ComponentSpec

Positive = Annotated[int, msgspec.Meta(ge=1)]

DERIVED_FIELDS = {"total_rounds", "norm_cap_factor", "max_members", "swarm_features"}
"""The fields of `TrainConfig` that follow other tables of the swarm than `[method]`, also while it runs."""


class TrainConfig(MethodSettings, frozen=True, kw_only=True):
    """The task, the method, the data and the storage folder of one device.

    It inherits all settings of `[method]`, and contains `[train]`, `[data]`, `[privacy]` and `[attack]` whole. So the
    trainer can read a new setting in these sections without a change here.

    `swarm`, `seed`, `task` and the method are the same on all members. `node` and `seed` determine every random choice
    in training, so each device needs a different `node`.
    """

    swarm: Digest
    seed: int
    node: str
    task: ComponentSpec
    protocol: str = "rounds"
    train: TrainSettings = TrainSettings(checkpoint_every_s=0.0)
    data: DataSettings = DataSettings()
    total_rounds: Annotated[int, msgspec.Meta(ge=0)] = 0  # 0: no limit
    overlap: Annotated[float, msgspec.Meta(ge=0.0, le=1.0)] = 0.0  # above 0: local steps continue during the exchange
    folder: Path  # for snapshots and checkpoints; only the trainer writes there
    memory: Path | None = None  # a folder in memory for the snapshots of small models
    max_bytes: Positive = 2 * 1024**3
    keep: Positive = 3
    checkpoint_every_rounds: Positive = 1
    norm_cap_factor: Annotated[float, msgspec.Meta(ge=1.0)] = 10.0  # rejected: ||v|| > factor * max(||x||, 1)
    max_members: Positive = 1000  # also the largest valid push-sum weight, because each member starts with 1
    privacy: PrivacySettings = PrivacySettings()
    has_secret_merge: bool = False
    swarm_features: Features | None = None  # None: the trainer has no swarm, as in a trial
    has_versions: bool = False
    version_space: bytes = b""  # the hash of the newest version's layout when the daemon started, if there was one
    grows_store: bool = False  # `max_bytes` is no choice of the operator, so a script's large model may raise it
    defers_snapshots: bool = False  # `Train` writes only the change, if there is one (`SnapshotWritten.deferred`)
    secret: bytes = b""  # seeds the privacy noise; an attacker with this value can remove the noise
    attacker: AttackerSettings = AttackerSettings()
    plugins: tuple[Path, ...] = ()  # Python files that register further components; they run first

    @property
    def disclosure(self) -> Disclosure:
        return Disclosure.of(self.task, self.privacy, has_secret_merge=self.has_secret_merge)

    @property
    def takes_turns(self) -> bool:
        """Whether local steps and mixing take turns."""
        return traits_of(self.protocol).mixes_in_rounds and not self.overlap

    @property
    def features(self) -> Features:
        """The features in effect. A trainer without a swarm has those of the default graph."""
        if self.swarm_features is not None:
            return self.swarm_features
        protocol = ComponentSpec(self.protocol, {"overlap": self.overlap} if self.overlap else {})
        swarm = SwarmFile(name=TRIAL, task=self.task, protocol=protocol, method=self, privacy=self.privacy)
        return features_of(swarm)


def can_reconfigure(before: TrainConfig, after: TrainConfig) -> bool:
    """Return whether an open trainer can switch from the settings `before` to `after` without reopening."""
    different = {name for name in TrainConfig.__struct_fields__ if getattr(before, name) != getattr(after, name)}
    different -= DERIVED_FIELDS
    needs_new_trainer = any(change_of(f"method.{name}") in ("never", "with a new trainer") for name in different)
    has_unfinished_work = traits_of(after.protocol).is_asynchronous or after.overlap
    return not needs_new_trainer and not has_unfinished_work


TRIAL: Final = "trial"
"""The `node` of a trial, which sends nothing."""
