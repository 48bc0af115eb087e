"""Loads the weights of a script's model, whose code only the script has. Imports no torch."""

import math
from pathlib import Path
from typing import NamedTuple

import numpy as np

from aggregation.codecs.exact_tensors import with_exact_tensors
from aggregation.param_space import UNSEEN, ParamSpace, Segment
from peer.config.peer_file import PeerFile
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.core.versions.log import Version
from peer.errors import TrainerError
from peer.inference.loading import GivenSnapshot, Vector, VectorLoader
from peer.inference.raw_tensors import RawTensor, raw_tensor, read_tensors
from peer.quoting import listed
from peer.script.files import find_layout, read_layout
from peer.store.content_folder import space_of_object
from peer.store.snapshots import checkpoint_space
from peer.train.models.pruning import MAJORITY
from peer.train.models.quantizers import COUNTER, INTEGERS

MAX_NAMED = 30


class ScriptWeights:
    """The tensors that the script of the trainer in `folder` exchanges, or has exchanged under the hash `space`.

    Raises `TrainerError` if no such script has run.
    """

    def __init__(self, folder: Path, space: bytes = b"") -> None:
        layout = find_layout(folder, space) if space else read_layout(folder)
        if layout is None and read_layout(folder):
            raise TrainerError(
                "this model has other tensors than this device's script, so their names are unknown here; export it "
                "at another site, or start the script that has trained it once with `murmuration run`"
            )
        self._has_run = any(folder.glob("checkpoint-*"))
        if layout is None and space and not self._has_run:
            raise TrainerError(
                "this device has not run the script, so it needs the names of the weights from a member; export at "
                "a site that has trained, or run this device while such a site is online with release 0.11.0 or later"
            )
        if layout is None:
            raise TrainerError(
                f"{folder}: the names of the script's weights are not saved yet; start it once with `murmuration run`"
            )
        self.space = layout.space
        self.arrays = layout.arrays
        self.adapter = layout.adapter
        self.pretrained = layout.pretrained
        self._tied = layout.tied
        self._masks = layout.masks
        self._knows_losses = bool(layout.losses)
        self._losses = {} if layout.arrays else read_tensors(layout.losses)
        self._kind = "buffers without noise" if layout.keeps_buffers else "buffers of the loss"
        self._lacking = [name for name in layout.local if name not in self._losses]
        self._unmixed, self._has_local_statistics = layout.unmixed, layout.has_local_statistics

    @property
    def buffer_note(self) -> str:
        """The sentences that name the tensors that an export has or lacks unexpectedly, or ""."""
        notes = []
        if of_losses := [name for name in self._losses if not name.endswith((*INTEGERS, COUNTER))]:
            names = listed(sorted(of_losses), MAX_NAMED)
            notes.append(f"The export has the exporting site's {self._kind}, which can describe its data: {names}.")
        if self._lacking:
            names = listed(self._lacking, MAX_NAMED)
            notes.append(f"The export lacks these buffers, which each site's script makes itself: {names}.")
        if self._lacking and not self._knows_losses:
            notes.append("Load it with strict=False.")
            notes.append("Exports have those of a loss after the script's next start." * self._has_run)
        if self.adapter is not None and self.adapter.lacking:
            names = listed(self.adapter.lacking, MAX_NAMED)
            notes.append(f"peft does not load these trained weights, so also use load_state_dict: {names}.")
        return " ".join(filter(None, [*notes, self.statistics_note]))

    @property
    def statistics_note(self) -> str:
        """The sentences on statistics of batch normalisation in which the export differs from the script, or ""."""
        notes = []
        if self._unmixed:
            names = listed(self._unmixed, MAX_NAMED)
            notes.append(
                f"The export lacks these statistics of frozen layers, which the script has changed: {names}. "
                "So it does not have the version's score."
            )
        if self._has_local_statistics:
            notes.append(
                'The script has statistics="local", but the export and its score have the averaged statistics.'
            )
        return " ".join(notes)

    def exported(self, x: Vector) -> dict[str, RawTensor]:
        """Return `x` [D] with the names and types of a Flower app's arrays, or else with all names of tied tensors.

        Only this adds the local buffers of losses and quantizers, so that they reach no other use of the model.
        """
        values = {one.name: _as_in_model(one, x) for one in self.space.segments}
        if self.arrays:
            pairs = zip(self.arrays, values.values(), strict=True)
            return {name: _in_type(array, kind) for (name, kind), array in pairs}
        for name in self._masks:  # the last mix may have had unlike ones
            values[name] = np.asarray(values[name] > MAJORITY, np.float32)
        tensors = {name: raw_tensor(array) for name, array in values.items()}
        aliases = {alias: tensors[original] for alias, original in self._tied if original in tensors}
        return tensors | aliases | dict(sorted(self._losses.items()))


def _as_in_model(segment: Segment, x: Vector) -> Vector:
    """Return a tensor of `x` as `ParamSpace.unflatten_` writes it."""
    values = x[segment.span].reshape(segment.shape)
    if not (sign := segment.unseen_sign):
        return values
    return np.where(np.abs(values - sign * UNSEEN) < UNSEEN / 2, sign * math.inf, values)


def _in_type(values: Vector, kind: str) -> RawTensor:
    return raw_tensor(np.asarray(values if np.dtype(kind).kind == "f" else values.round()).astype(kind))


class StoredScript(NamedTuple):
    """The trained vector [D] of a script. `peer.inference.model.StoredModel` describes the other fields."""

    weights: ScriptWeights
    x: Vector
    space: ParamSpace
    round: int | None
    version: Version | None = None
    awaits_merge: bool = False
    notes: tuple[str, ...] = ()


class _ScriptLoader(VectorLoader):
    x: Vector

    def _take_snapshot(self, x: Vector, path: Path) -> None:  # noqa: ARG002  the base class
        self.x = x

    _take_checkpoint = _take_snapshot  # it has only the exchanged tensors


def load_script(peer: PeerFile, swarm: SwarmFile, given: GivenSnapshot | None = None) -> StoredScript:
    """Return this device's newest model, or the one in `given`. Raises `TrainerError` if there is none."""
    folder = peer.store.folder / "snapshots"
    weights = ScriptWeights(folder, space_of_object(given.path) if given else checkpoint_space(folder, swarm_id(swarm)))
    space = with_exact_tensors(weights.space) if swarm.method.exact_tensors else weights.space
    loader = _ScriptLoader(peer, swarm, space)
    round = loader.load(given)
    return StoredScript(weights, loader.x, space, round, given.version if given else None)
