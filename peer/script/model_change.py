"""Rejects a script whose model differs from the one that its device has trained. Imports torch.

A swarm has one model, because members cannot mix or compare two. The newest checkpoint records it, or else the newest
version. The check comes before any file of the earlier script changes.
"""

import contextlib
from collections.abc import Iterator

from aggregation.param_space import ParamSpace
from peer.advice import OTHER_MODEL
from peer.core.layouts import ModelLayout, difference
from peer.errors import ConfigError, StoreError
from peer.quoting import listed
from peer.script.files import cancel_new_run, copy_layout, find_layout
from peer.script.script import Script
from peer.store.snapshots import checkpoint_space
from peer.train.client.settings import TrainConfig
from peer.train.models.layout import described, space_of, with_huge_tensors

MAX_NAMED = 8


def check_same_model(config: TrainConfig, script: Script, space: ParamSpace) -> None:
    """Raise `ConfigError` unless `script`, which exchanges `space`, can continue this device's training."""
    folder = config.folder
    with contextlib.suppress(StoreError):  # `SavedLoop` reports a full disk
        copy_layout(folder)  # releases before 0.10.0 have made no copy
    saved = checkpoint_space(folder, config.swarm)
    expected = saved or config.version_space
    if not expected or expected in _continued_by(script, config, space):
        return
    cancel_new_run(folder)
    before = find_layout(folder, expected)
    now = described(script.model, space)
    changes = _changes(before.described, now, knows_frozen=before.frozen is not None) if before else ""
    raise ConfigError(
        f"the script has another model than {'the checkpoint' if saved else 'the newest version'}"
        f"{changes and f': {changes}'}. {_remedy(config, script, space)}"
    )


def _continued_by(script: Script, config: TrainConfig, space: ParamSpace) -> Iterator[bytes]:
    """Yield the hash of the script's layout, and then of its layout before it got `unfreezes=True`."""
    yield space.space_hash
    model = script.model
    if script.unfreezes and any(one.requires_grad for one in model.parameters()):
        yield with_huge_tensors(model, config, space_of(model, config, is_script=True)).space_hash


def _remedy(config: TrainConfig, script: Script, space: ParamSpace) -> str:
    delete = f"delete {config.folder}, which discards this site's training"
    if config.version_space in _continued_by(script, config, space):
        return f"The swarm's version has the script's model, so {delete}, and start again."
    joins = "" if config.version_space else f" If the other sites already have this model, {delete}."
    return f"To continue, undo that change in the script.{joins} {OTHER_MODEL}"


def _changes(before: ModelLayout, now: ModelLayout, *, knows_frozen: bool) -> str:
    old = {one.name: list(one.shape) for one in before.tensors}
    new = {one.name: list(one.shape) for one in now.tensors}
    unknown = {one.name for one in now.tensors if one.role.startswith("frozen") and not knows_frozen} - old.keys()
    changes = [f"{name} was {old[name]} and is {new[name]}" for name in old if new.get(name, old[name]) != old[name]]
    changes += [f"{name} {old[name]} is gone" for name in old if name not in new]
    changes += [f"{name} {new[name]} is new" for name in new if name not in old and name not in unknown]
    comparable = ModelLayout(now.space, tuple(one for one in now.tensors if one.name not in unknown))
    return listed(changes, MAX_NAMED) or difference(comparable, before)
