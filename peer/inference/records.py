"""Counts the records that a device's messages show. Imports torch.

The gradient of a linear layer's unit is a weighted sum of its inputs. If one record dominates that sum, the unit's row
in a message is a multiple of the record. A record is *recognisable* if a row correlates with it above 0.99, and is much
closer to it than to any other record. Records that training has not used are the control.

The layer is the first trained linear one. Behind a convolution or an embedding, its inputs are a record's features.

Shapes: N records, D exchanged parameters, U units of a layer, I its inputs.
"""

import copy
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace
from peer.evaluation.audits import RecordCount
from peer.tasks.table.model import Blend
from peer.tasks.table.network import NetworkBlend
from peer.train.batches import size_of
from peer.train.local_task import LocalTask
from peer.train.models.modes import in_evaluation

MAX_GAP = 0.01  # 1 − correlation
DISTINCT = 2.0  # the gap of the second closest record, relative to that of the closest
CHANCE = 1e-10  # that a row of noise matches a given record; few inputs need a smaller gap for that
MIN_INPUTS = 6  # with fewer, that gap is below the precision of a message


class Trace(NamedTuple):
    """A vector [D] that a receiver can compute from the `part` of a message. Roots of squares have no signs."""

    part: str
    vector: Tensor
    has_signs: bool = True
    decay: Tensor | None = None  # [D]: weight decay adds an unknown multiple of it


class RecordSearch:
    """Compares traces with the batches `used` and `unused`."""

    def __init__(
        self, model: nn.Module, space: ParamSpace, task: LocalTask, used: Sequence[Any], unused: Sequence[Any]
    ) -> None:
        self._model = in_evaluation(copy.deepcopy(model).cpu())
        self._space = space
        self._task = task
        self._batches = [*used, *unused]
        self._found: dict[str, set[int]] = {}
        self._segments = {one.name: one for one in space.segments if not one.is_frozen}
        self.num_used = sum(map(size_of, used))
        self.num_unused = sum(map(size_of, unused))
        self.has_layer = bool(dict(self._inputs(used[0])))

    def look(self, x_D: Tensor, traces: Sequence[Trace]) -> None:
        """Search the traces of a round that has led to the model `x_D`."""
        self._space.unflatten_(self._model, x_D)
        batches = [dict(self._inputs(batch)) for batch in self._batches]
        for name in batches[0]:
            segment = self._segments[name]
            records_NI = torch.cat([inputs[name] for inputs in batches])
            for trace in traces:
                rows_UI = trace.vector[segment.span].view(segment.shape)
                decay_UI = None if trace.decay is None else trace.decay[segment.span].view(segment.shape)
                shown = recognised(rows_UI, records_NI if trace.has_signs else records_NI.abs(), decay_UI)
                self._found.setdefault(trace.part, set()).update(shown)

    def counts(self) -> tuple[RecordCount, ...]:
        """Return the recognisable records in each part that was searched."""
        used = set(range(self.num_used))
        return tuple(RecordCount(part, len(found & used), len(found - used)) for part, found in self._found.items())

    @torch.no_grad()
    def _inputs(self, batch: Any) -> Iterator[tuple[str, Tensor]]:
        """Yield the name of each first layer's weight, with its inputs [N, I]. A table's model has two such layers."""
        if isinstance(self._model, NetworkBlend):
            layers = list(self._model.layer_inputs(batch[0]).items())
        else:
            layers = self._linear_inputs(batch)[: 2 if isinstance(self._model, Blend) else 1]
        for name, inputs in layers:
            if name in self._segments and inputs.shape[:-1] == (size_of(batch),) and inputs.shape[1] >= MIN_INPUTS:
                yield name, inputs

    def _linear_inputs(self, batch: Any) -> list[tuple[str, Tensor]]:
        """Return the inputs of the trained linear layers, in the order of their calls."""
        modules = self._model.named_modules()
        names = {layer: f"{name}.weight".lstrip(".") for name, layer in modules if isinstance(layer, nn.Linear)}
        calls: list[tuple[str, Tensor]] = []

        def note(layer: Any, inputs: tuple[Tensor, ...]) -> None:
            if inputs and names[layer] in self._segments:
                calls.append((names[layer], inputs[0].clone()))

        hooks = [layer.register_forward_pre_hook(note) for layer in names]
        self._task.loss(self._model, batch)
        for hook in hooks:
            hook.remove()
        return calls


def recognised(rows_UI: Tensor, records_NI: Tensor, decay_UI: Tensor | None = None) -> set[int]:
    """Return the places of the recognisable records. Equal records count once."""
    gap_UN = _correlations(rows_UI, records_NI, decay_UI).abs_().neg_().add_(1.0).clamp_min_(0.0)
    best_U, place_U = gap_UN.min(dim=1)
    second_U = gap_UN.masked_fill(gap_UN <= best_U[:, None] + 1e-12, 1.0).amin(dim=1)
    most = min(MAX_GAP, CHANCE ** (2 / (rows_UI.shape[1] - 3)) / 2)
    return set(place_U[(best_U < most) & (DISTINCT * best_U < second_U)].tolist())


def _correlations(rows_UI: Tensor, records_NI: Tensor, decay_UI: Tensor | None) -> Tensor:
    """Return the correlations [U, N]. With `decay_UI`, they are the partial ones, which ignore its direction."""
    rows_UI, records_NI = _standardised(rows_UI), _standardised(records_NI)
    if decay_UI is None:
        return rows_UI @ records_NI.T
    decay_UI = _standardised(decay_UI)
    rest_UI = _standardised(rows_UI - (rows_UI * decay_UI).sum(dim=1, keepdim=True) * decay_UI)
    lengths_UN = (1 - (decay_UI @ records_NI.T).square_()).clamp_min_(1e-6).sqrt_()
    return (rest_UI @ records_NI.T).div_(lengths_UN)


def _standardised(rows: Tensor) -> Tensor:
    centred = rows.double() - rows.double().mean(dim=1, keepdim=True)
    return torch.nan_to_num(centred / centred.norm(dim=1, keepdim=True))
