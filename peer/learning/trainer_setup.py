"""Builds the trainer's settings from peer.toml and swarm.toml, and finds the checkpoint to resume from."""

import time
from pathlib import Path

from msgspec.structs import asdict, replace

from peer.config.components import SCRIPT_TASK, check_site_privacy, has_flower_app, only_measures_job
from peer.config.disclosure import Disclosure
from peer.config.features import features_of
from peer.config.peer_file import PeerFile, store_for
from peer.config.swarm_file import MethodSettings, PrivacySettings, SwarmFile, swarm_id
from peer.identity import Identity
from peer.learning.protocols.round_partners import kept_snapshots
from peer.planning.checks import overlap_of
from peer.store.snapshots import committed
from peer.system.atomic import atomic_write
from peer.train.client.requests import SavedCheckpoint
from peer.train.client.settings import DERIVED_FIELDS, TrainConfig
from peer.train.team.task_files import with_absolute_paths

SNAPSHOTS = "snapshots"
"""The trainer's folder inside the state directory."""

MEAN_FILE = "secret-mean"
"""The file in the state directory that names the checkpoint with the mean of a secret merge."""

SWARM_FIELDS = (*MethodSettings.__struct_fields__, *DERIVED_FIELDS, "train")
"""Fields of `TrainConfig` that follow the swarm's settings when these change while it runs."""


def train_config(peer: PeerFile, swarm: SwarmFile, identity: Identity) -> TrainConfig:
    """Return the settings of this device's trainer."""
    check_site_privacy(peer, swarm)
    train = peer.train
    policy = Disclosure.for_swarm(swarm)
    if policy.why_hidden or (swarm.rounds.versions and train.statistics == "auto"):  # one hash, one model
        train = replace(train, statistics="shared")
    # A round that is repeated after another mix costs privacy again (`PrivateRounds`), or one of an app's few rounds.
    if swarm.privacy.is_on or has_flower_app(swarm):
        train = replace(train, checkpoint_every_s=0.0)
    privacy = swarm.privacy.at_most(peer.train.max_epsilon)
    if only_measures_job(peer) and swarm.task.name != SCRIPT_TASK:
        # It has no neighbour, and a private trainer holds out no rows.
        privacy = PrivacySettings()
    return TrainConfig(
        **asdict(swarm.method),
        train=train,
        swarm=swarm_id(swarm),
        seed=swarm.seed,
        node=identity.peer_id,
        task=with_absolute_paths(swarm.task, peer.swarm.file.parent, peer.train.model),
        protocol=swarm.protocol.name,
        total_rounds=swarm.rounds.total,
        data=peer.data,
        overlap=overlap_of(swarm.protocol),
        folder=peer.store.folder / SNAPSHOTS,
        max_bytes=peer.store.max_bytes,
        keep=max(peer.store.keep, kept_snapshots(swarm.sampler)),
        checkpoint_every_rounds=peer.store.checkpoint_every_rounds,
        norm_cap_factor=swarm.limits.norm_cap_factor,
        max_members=swarm.limits.max_members,
        privacy=privacy,
        has_secret_merge=policy.has_secret_merge,
        swarm_features=features_of(swarm),
        has_versions=swarm.rounds.versions,
        grows_store=grows_store(peer, swarm),
        secret=identity.secret_for("noise") if swarm.privacy.noise else b"",
        attacker=peer.attack,
    )


def grows_store(peer: PeerFile, swarm: SwarmFile) -> bool:
    """Return whether the limits of the disk follow a script's model, because the operator has not changed them."""
    written = store_for(swarm.limits.model_max_bytes)
    are_unchanged = (peer.store.max_bytes, peer.store.content_bytes) == (written.max_bytes, written.content_bytes)
    return swarm.method.script_fit == "automatic" and are_unchanged


def saved_round(peer: PeerFile, swarm: SwarmFile) -> int:
    """Return the round at which training resumes, or 0 without a checkpoint."""
    saved = newest_checkpoint(peer)
    return 0 if saved is None else saved.round // swarm.method.gossip_steps


def note_secret_mean(folder: Path, swarm: SwarmFile, round: int) -> None:
    """Record that the checkpoint of `round` is the mean of all members. Raises `StoreError`."""
    atomic_write(folder / MEAN_FILE, f"{swarm_id(swarm).hex()} {round}".encode())


def round_of_secret_mean(folder: Path, swarm: SwarmFile) -> int | None:
    """Return the round that `note_secret_mean` has recorded for this swarm, or None."""
    try:
        noted, round = (folder / MEAN_FILE).read_text(encoding="ascii").split()
        return int(round) if noted == swarm_id(swarm).hex() else None
    except OSError, ValueError:
        return None


def newest_checkpoint(peer: PeerFile) -> SavedCheckpoint | None:
    """Return the round and the age of the newest checkpoint, or None if there is none."""
    for one in committed(peer.store.folder / SNAPSHOTS):
        if one.header.kind == "checkpoint":
            return SavedCheckpoint(one.header.round, age_s=max(0.0, time.time() - one.path.stat().st_mtime))
    return None
