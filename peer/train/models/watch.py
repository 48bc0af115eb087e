"""Checks in each round what the layout assumed about a team's model. Imports torch.

    `FrozenMonitor`   parameters outside the layout are not trained
    `OverwriteMonitor`      the script continues from the mixed weights

Both read only a few entries of each tensor.
"""

from collections.abc import Collection, Iterable

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakIdKeyDictionary

from aggregation.param_space import ParamSpace, plain_parts
from peer.errors import ConfigError
from peer.train.models.changes import remedy_for
from peer.train.models.layout import local_part, unwrapped

NUM_SAMPLED = 64  # entries of each tensor
MAX_NAMED = 3
ROUNDING = 1e-5  # of the largest entry; a layer may add its adapter to a frozen weight, and subtract it again
UNDONE = 0.2  # a mix is undone if one step leaves less than this share of its change
LAST_BITS = 1e-6  # of a tensor; at its optimum, an honest step can undo so small a change exactly
SHORT_ROUND, BEYOND_STEP = 4, 3.0  # in steps; see `OverwriteMonitor`
NUM_UNDONE = 3  # rounds in a row, because one large step may return by chance


_once_trained = WeakIdKeyDictionary()  # parameters as keys


def trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that need gradients, or did so in an earlier call. A GAN freezes its networks in turn."""
    _once_trained.update({one: True for one in model.parameters() if one.requires_grad})
    return [one for one in model.parameters() if one in _once_trained]


def sample_of(tensor: Tensor) -> Tensor:
    """Return a copy of evenly spaced entries, on the tensor's device. Of a sharded tensor, it reads the local shard."""
    flat = plain_parts(local_part(tensor))[0].reshape(-1)
    return flat[:: len(flat) // NUM_SAMPLED | 1].clone()  # an odd stride visits all columns of usual matrices


def fingerprint_of(tensor: Tensor) -> Tensor:
    """Return a sample of any tensor on the CPU, because code may move it. It is empty for one without dense values."""
    has_values = not (is_lazy(tensor) or tensor.is_meta) and tensor.layout == torch.strided
    return sample_of(tensor).cpu() if has_values else torch.empty(0)


def named(names: Collection[str]) -> str:
    """Return the first names, and the number of the others."""
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(list(names)[:MAX_NAMED]) + more


class FrozenMonitor:
    """Watches the parameters of `model` that are neither exchanged nor saved. `exchanged` has canonical names."""

    def __init__(self, model: nn.Module, space: ParamSpace, exchanged: Collection[str], remedy: str) -> None:
        self._model, self._remedy = model, remedy
        parameters = self._parameters()
        self._known = set(parameters)
        is_left_out = {name: name not in exchanged and not one.requires_grad for name, one in parameters.items()}
        self.frozen = [name for name in parameters if space.base and is_left_out[name]]
        self._samples = {name: _bits(parameters[name]) for name in self.frozen if not parameters[name].is_meta}

    def check(self) -> list[str]:
        """Return the frozen parameters that have changed since the last call. Raises `ConfigError` for trained ones."""
        parameters = self._parameters()
        if added := [name for name, one in parameters.items() if name not in self._known and one.requires_grad]:
            remedy = remedy_for(self._model, added)
            raise ConfigError(
                f"the model has renamed or new parameters, which no member mixes: {named(added)}; {remedy}"
            )
        frozen = {name: parameters[name] for name in self.frozen if name in parameters}
        if thawed := [name for name, one in frozen.items() if one.requires_grad or one.grad is not None]:
            raise ConfigError(f"parameters were unfrozen, but no member mixes them: {named(thawed)}; {self._remedy}")
        watched = [name for name in frozen if name in self._samples and not frozen[name].is_meta]
        changed = [name for name in watched if not _is_same(self._samples[name], _bits(frozen[name]))]
        for name in changed:
            del self._samples[name]
        return changed

    def _parameters(self) -> dict[str, nn.Parameter]:
        return dict(unwrapped(self._model).named_parameters())


def _bits(tensor: Tensor) -> Tensor:
    return sample_of(tensor).cpu().nan_to_num()


def _is_same(before: Tensor, now: Tensor) -> bool:
    """Compare two samples. Neither a conversion to another type nor a rounding error of float32 is a change."""
    before = before.to(now.dtype)
    if not now.is_floating_point() or before.shape != now.shape or not len(now):
        return torch.equal(before, now)
    return bool((now.double() - before.double()).abs().max() <= ROUNDING * before.double().abs().max())


class OverwriteMonitor:
    """Detects a script that writes a copy of its old weights over the mixed ones in the first step of each round.

    Near the optimum of all sites, each round leads from the same mean to the same weights. In a short round, one honest
    step covers most of that way. So there, the way back must also be much longer than any step that was seen.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._trained: dict[str, Tensor] = {}
        self._mixed: dict[str, Tensor] = {}
        self._num_undone = 0
        self._num_steps = 0  # in this round
        self._was_short = False  # the last round
        self._longest_step = 0.0  # a lower bound, whether the steps began at the mixed or the trained weights

    def note_trained(self) -> None:
        """Call this after the last local step of a round."""
        self._trained = self._sampled()
        self._was_short = self._num_steps <= SHORT_ROUND
        self._num_steps = 0

    def note_mixed(self) -> None:
        """Call this when the model has the weights for the next round."""
        self._mixed = self._sampled()

    def check(self) -> None:
        """Call this after each local step. Raises `ConfigError` if the mixes are undone."""
        self._num_steps += 1
        if not self._mixed:
            return
        mixed, trained, now = self._mixed, self._trained or self._mixed, self._sampled()
        self._mixed = {}
        names = [name for name in now if name in mixed and name in trained]
        changes = _distances((mixed[name], trained[name]) for name in names)
        rests = _distances((now[name], trained[name]) for name in names)
        steps = _distances((now[name], mixed[name]) for name in names)
        self._longest_step = max(self._longest_step, min(sum(rests), sum(steps)))
        sizes = _distances((mixed[name], torch.zeros_like(mixed[name])) for name in names)
        if not any(change > LAST_BITS * size for change, size in zip(changes, sizes, strict=True)):
            return
        rests = [rest if change else 0.0 for rest, change in zip(rests, changes, strict=True)]  # other pieces
        may_be_step = self._was_short and sum(changes) <= BEYOND_STEP * self._longest_step
        is_undone = sum(rests) < UNDONE * sum(changes) and not may_be_step
        self._num_undone = self._num_undone + 1 if is_undone else 0
        if self._num_undone >= NUM_UNDONE:
            undone = [name for name, rest, change in zip(names, rests, changes, strict=True) if rest < UNDONE * change]
            raise ConfigError(
                f"the script's optimizer undoes each mix of {named(undone)}, so this site learns nothing from others; "
                "if it has master weights, copy the model's weights into them after each swarm.step()"
            )

    def _sampled(self) -> dict[str, Tensor]:
        return {name: sample_of(one).float() for name, one in self._model.named_parameters() if one.requires_grad}


def _distances(pairs: Iterable[tuple[Tensor, Tensor]]) -> list[float]:
    """Return the distance in each pair. A GPU is synchronised only once."""
    found = [torch.dist(one, other.to(one.device)) for one, other in pairs]
    return torch.stack([one.to(found[0].device) for one in found]).tolist() if found else []
