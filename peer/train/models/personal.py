"""Trains the layers that the selector `regex` excludes from the exchange. Imports torch.

The swarm's optimizer moves only the exchanged vector. So these layers get their own, with the same gradients and rate:
Adam if the swarm's steps ignore the gradient's scale, and otherwise SGD. It starts anew in each round. So a checkpoint
needs only the weights, and a resumed run repeats an uninterrupted one.

The local step `zeroth-order` cannot train these layers. The selectors `head` and `lora`, and the pattern `include`,
freeze all layers that they leave out.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from aggregation.param_space import ParamSpace
from aggregation.selectors import Regex, registry
from aggregation.steps import registry as steps
from peer.errors import ConfigError
from peer.train.models.layout import written_names
from peer.train.models.watch import named
from topology.registry import ComponentSpec
from topology.traits import Trait

SETTING = "method.selector.trains_excluded"


class PersonalLayers:
    """The trainable parameters that `selector` excludes: `trained` with its `trains_excluded`, and else `frozen`."""

    def __init__(self, model: nn.Module, space: ParamSpace, selector: ComponentSpec) -> None:
        excluded = _excluded(model, space, selector)
        is_on = bool(selector.params.get("trains_excluded"))
        self.trained = excluded if is_on else {}
        self.frozen = [] if is_on else list(excluded)

    @property
    def warning(self) -> str:
        """A sentence that names the frozen layers, or ""."""
        return f"The personal layers {named(self.frozen)} are frozen at their first values." if self.frozen else ""

    def new_round(self, step: ComponentSpec, rate: float) -> Callable[[], None]:
        """Return the function that follows the model's present gradients. Raises `ConfigError` if `step` has none."""
        if not self.trained:
            return lambda: None
        name, params = _innermost(step.name, step.params)
        traits: frozenset[Trait] = getattr(steps.piece(name), "traits", frozenset())
        if Trait.SLOPES in traits:
            raise ConfigError(
                f"{SETTING}: the local step {name!r} has no gradients for personal layers; set it to false"
            )
        parameters = list(self.trained.values())
        if traits & {Trait.SCALE_FREE, Trait.ADAM_MOMENTS}:
            return partial(_follow, parameters, torch.optim.Adam(parameters, lr=rate))
        return partial(_follow, parameters, torch.optim.SGD(parameters, lr=rate, momentum=params.get("momentum", 0.0)))


def _follow(parameters: Sequence[nn.Parameter], optimizer: torch.optim.Optimizer) -> None:
    """Take one step, unless a gradient is not finite."""
    for parameter in parameters:
        if parameter.grad is not None and parameter.grad.is_sparse:
            parameter.grad = parameter.grad.to_dense()
    if all(one.grad is None or bool(one.grad.isfinite().all()) for one in parameters):
        optimizer.step()


def _excluded(model: nn.Module, space: ParamSpace, spec: ComponentSpec) -> dict[str, nn.Parameter]:
    if spec.name != "regex":
        return {}
    selector = registry.build(spec.name, spec.params)
    assert isinstance(selector, Regex), "by its name"
    is_canonical = any(segment.alias for segment in space.segments)
    outside = space.local_state(model)
    found = {}
    for canonical, written in written_names(model).items():
        tensor = outside.get(written)
        is_trainable = isinstance(tensor, nn.Parameter) and tensor.requires_grad
        if is_trainable and selector.excludes(canonical if is_canonical else written):
            found[written] = model.get_parameter(written)
    return found


def _innermost(name: str, params: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
    """Return the step that a wrapper such as `growing-batches` runs."""
    inner = params.get("step")
    return _innermost(inner["name"], inner) if isinstance(inner, Mapping) else (name, params)
