"""The optimizers' state in a start file: its mean over devices, and the devices that start from it."""

from dataclasses import replace

import pytest
import safetensors.torch
import torch

from aggregation.method import Composition
from aggregation.outer import registry as outer
from aggregation.param_space import ParamSpace, Segment
from aggregation.steps import registry as steps
from aggregation.store import Store
from peer.errors import TrainerError
from peer.train.trainer.optimizer_state import mean_moments, moments_of, start_moments
from tests.conformance.codec_checks import context, vectors
from topology.registry import ComponentSpec

SPACE = ParamSpace([Segment("w", 0, (2, 3), "weight"), Segment("b", 6, (2,), "bias")])
ADAM = ("adam.k", "adam.m", "adam.s")


def task_with(tensors, folder):
    (folder / "start.safetensors").write_bytes(safetensors.torch.save(tensors))
    return ComponentSpec("digits-mlp", {"start": str(folder / "start.safetensors")})


def test_any_number_of_devices_get_the_mean_of_those_that_trained(tmp_path):
    m, s = vectors(3, 8), vectors(3, 8, 1).abs()
    m[1] = s[1] = 0
    store = Store({"adam.k": torch.tensor([10, 0, 20]), "adam.m": m, "adam.s": s})
    tensors = mean_moments(SPACE, [store.take(torch.tensor([0, 1])), store.take(torch.tensor([2]))])
    assert tensors["adam.m/w"].shape == (2, 3)
    found = start_moments(ADAM, task_with(tensors, tmp_path), SPACE, 5)
    assert found["adam.k"].tolist() == [15] * 5
    torch.testing.assert_close(found["adam.m"], ((m[0] + m[2]) / 2).expand(5, -1))
    torch.testing.assert_close(found["adam.s"], ((s[0] + s[2]) / 2).expand(5, -1))


def test_an_optimizer_with_incomplete_moments_starts_again(tmp_path):
    store = {"adam.k": torch.tensor([3])} | {name: vectors(1, 8) for name in ("adam.m", "adam.s", "diloco.m", "lion.m")}
    tensors = mean_moments(SPACE, [store])
    del tensors["adam.s/b"]
    assert list(start_moments((*ADAM, "diloco.m"), task_with(tensors, tmp_path), SPACE)) == ["diloco.m"]
    tensors["diloco.m/b"][0] = torch.nan
    with pytest.raises(TrainerError, match=r"diloco\.m is not finite"):
        start_moments(["diloco.m"], task_with(tensors, tmp_path), SPACE)


STEPS = [
    ComponentSpec("sgd", {"momentum": 0.9, "keep": True}),
    ComponentSpec("growing-batches", {"step": {"name": "adam"}, "most": 1}),
    *map(ComponentSpec, ["momentum", "adam", "qh-adam", "lion"]),
]
OUTER = [
    ComponentSpec("delayed-nesterov", {"window": 1}),
    *(ComponentSpec(name) for name in outer.names() if "delayed" not in name),
]


@pytest.mark.parametrize(
    "parts",
    [{"step": one} for one in STEPS] + [{"outer": one} for one in OUTER],
    ids=lambda parts: str(*parts.values()),
)
def test_the_moments_suffice_to_continue(parts, tmp_path):
    method, target = Composition(**parts).build(), vectors(1, 8, 2)

    ctx = replace(context(1), space=SPACE, lr=torch.tensor([0.1], dtype=torch.float64))

    def train(st):
        before = st["x"].clone()
        method.train(st, lambda x, h: (x - target, torch.zeros(1)), torch.tensor([3]), ctx)
        if method.outer is not None:
            st["x"] = before + method.outer.step(st, st["x"] - before, ctx)

    old, names = Store(x=vectors(1, 8)), moments_of(method.step, method.outer)
    train(old)
    task = task_with(mean_moments(SPACE, [{name: old[name] for name in names}]), tmp_path)
    new = Store({"x": old["x"].clone(), **start_moments(names, task, SPACE)})
    train(old)
    train(new)
    assert torch.equal(new["x"], old["x"])


def test_momentum_that_restarts_in_each_round_is_not_kept():
    assert moments_of(steps.build("sgd", {"momentum": 0.9}), None) == ()
