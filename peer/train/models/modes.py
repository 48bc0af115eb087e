"""Switches a team's model between training and evaluation mode. Imports torch.

A layer may override `train`. loralib's layers merge their adapter into the frozen weight in `eval()` and take it out
in `train()`, and others keep a cache during evaluation. So setting the attribute `training` is not enough.

A model may also override `eval`. torch calls it only on the outermost module, but a container or wrapper around the
team's model must not hide it.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import nn

from peer.train.models.layout import inner_of
from peer.train.models.watch import fingerprint_of


def in_evaluation[Model: nn.Module](model: Model) -> Model:
    """Call `model.eval()`, and return the model. An override often returns nothing."""
    model.eval()
    return model


@contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Give the block the model as after `model.eval()`. Afterwards each layer has its former mode."""
    with_eval = _with_own_eval(model)
    with _keeping_modes(model, with_eval), ExitStack() as undoing:
        trained = [one for one in with_eval if one.training]
        if model not in with_eval:
            _train(model, mode=False)
        for one in with_eval:
            if one in trained:
                undoing.callback(_train, one, mode=True)  # its `eval` may leave `training` as it is
            if one in trained and not _overrides(one, "train"):
                undoing.enter_context(_undone_eval(one))
            else:
                one.eval()
        yield


@contextmanager
def _undone_eval(model: nn.Module) -> Iterator[None]:
    """Call an `eval` that no `train` undoes, and restore the attributes that it has set, such as a level of noise.

    They stay if it has also changed weights, because one of them may note that the weights are merged.
    """
    before = {layer: dict(vars(layer)) for layer in model.modules() if not _overrides(layer, "train")}
    weights = [fingerprint_of(one).tolist() for one in model.parameters()]
    model.eval()
    if weights != [fingerprint_of(one).tolist() for one in model.parameters()]:
        before = {}
    changed = {layer: _former_values(layer, attributes) for layer, attributes in before.items()}
    try:
        yield
    finally:
        for layer, values in changed.items():
            vars(layer).update(values)


@contextmanager
def rewriting(model: nn.Module) -> Iterator[None]:
    """Write other weights into `model` in this block. Layers and autocast then renew their caches."""
    layers = nn.ModuleList(layer for layer in model.modules() if _may_have_cache(layer))
    with _keeping_modes(layers, _with_own_eval(model)):
        for layer in layers:
            _train(layer, mode=True)
        with torch.no_grad():
            yield
    torch.clear_autocast_cache()


@contextmanager
def _keeping_modes(model: nn.Module, with_eval: list[nn.Module]) -> Iterator[None]:
    modes = [(layer, layer.training) for _, layer in model.named_modules(remove_duplicate=False)]
    try:
        yield
    finally:
        for layer, mode in modes:  # parents come first, and each call reaches their children
            if layer.training != mode:
                if not mode and layer in with_eval:
                    layer.eval()
                else:
                    _train(layer, mode=mode)
                layer.training = mode  # an override may ignore the call


def _former_values(layer: nn.Module, before: dict[str, object]) -> dict[str, object]:
    """Return the earlier value of each attribute that has changed. It may have come from the class."""
    now = vars(layer)
    former = {name: getattr(type(layer), name, now[name]) for name in now.keys() - before.keys()}
    former = {name: value for name, value in former.items() if not hasattr(value, "__get__")} | before  # no methods
    return {name: value for name, value in former.items() if name in now and value is not now[name]}


def _with_own_eval(model: nn.Module) -> list[nn.Module]:
    """Return the outermost modules that override `eval`. Only containers and wrappers are searched."""
    if _overrides(model, "eval") and _takes(model.eval):
        return [model]
    is_transparent = type(model) in (nn.ModuleList, nn.ModuleDict) or inner_of(model) is not None
    return [one for child in model.children() for one in _with_own_eval(child)] if is_transparent else []


def _train(layer: nn.Module, *, mode: bool) -> None:
    """Call `layer.train(mode)`. An override beside one of `eval` may take no mode."""
    is_own = _overrides(layer, "train")
    if is_own and _takes(layer.train, mode):
        layer.train(mode)
    elif is_own and mode and _takes(layer.train):
        layer.train()
    else:
        layer.training = mode
        for child in layer.children():
            _train(child, mode=mode)


def _overrides(layer: nn.Module, name: str) -> bool:
    return getattr(getattr(layer, name), "__func__", None) is not getattr(nn.Module, name)


def _takes(method: Callable[..., object], *arguments: object) -> bool:
    try:
        inspect.signature(method, annotation_format=Format.FORWARDREF).bind(*arguments)
    except TypeError, ValueError:
        return False
    return True


def _may_have_cache(layer: nn.Module) -> bool:
    if layer.training or type(layer).train is nn.Module.train:
        return False
    return any(one.requires_grad for one in layer.parameters(recurse=False))
