"""The passes of `entries.c` give the bits of their twins in torch."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

from aggregation import vector_pool
from aggregation.algorithms.coarse_squares import exponents_of, powers_of_two
from aggregation.method import Composition
from aggregation.mixers import kernels
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta
from aggregation.param_space import ParamSpace
from aggregation.sites import Weighting
from aggregation.stages.pieces import correct
from aggregation.store import ITERATE, Store
from peer.system.native import MIXING
from tests.aggregation.stages import features
from topology.registry import ComponentSpec

pytestmark = pytest.mark.skipif(bool(MIXING.why_none()), reason=MIXING.why_none())
SPACE = ParamSpace.from_module(nn.Sequential(nn.Linear(101, 37), nn.BatchNorm1d(37), nn.Linear(37, 3)))
PASSES = set(re.findall(r"(?m)^PASS\((\w+)\)", Path(kernels.__file__).with_name("entries.c").read_text()))


class Recorder(set):
    """The library, and the names of the passes that were called."""

    def __getattr__(self, name):
        self.add(name)
        return getattr(MIXING.loaded(), name)


def state_after_rounds(method, size, stride):
    generator = torch.Generator().manual_seed(1)

    def noise():
        return size * torch.randn(1, SPACE.width, generator=generator)

    st = Store(x=noise())
    ctx = Ctx.single(t=0, lr=0.013, neighbours=1, space=SPACE, rng=None, site=Weighting(has_one_mean=True))
    method.init(st, ctx)
    for round in range(20):  # until the rate of the running mean is below a half
        ctx = replace(ctx, t=torch.tensor([round]), stride=stride and torch.tensor([stride]))
        method.train(st, lambda *_: (noise(), torch.zeros(1)), torch.tensor([1]), ctx)
        squares = powers_of_two(exponents_of(method.outbox(st, ctx, torch.ones(1))["s"]))
        channels = {"x": Dense(noise().clamp(-9, 9).half().float()[None]), "s": Dense(squares.flip(1)[None])}
        version = st[ITERATE]._version
        method.mix(st, Inbox(Meta.single([1], degree=[2]), channels), ctx)
        assert st[ITERATE]._version > version, "the cached name of the base is outdated"
    correct(st["x"][0], noise()[0], noise()[0], SPACE)
    return {name: tensor.nan_to_num().numpy().tobytes() for name, tensor in st.items()}


@pytest.mark.parametrize(
    ("size", "adam", "stride", "stages", "unused"),
    [
        (1.0, {}, None, {"running_mean": 8, "momentum": 0.7}, {"keep_mean_of_two"}),
        (1e-20, {"weight_decay": 0.1}, 9, {"running_mean": 0, "mean_of_two": True, "momentum": 0.7}, {"keep_mean"}),
        (1e15, {"beta1": 0.0}, 2, {"running_mean": 0, "mean_of_two": True}, {"keep_mean", "momentum"}),
    ],
)
def test_rounds_have_the_same_bits_without_a_compiler(monkeypatch, size, adam, stride, stages, unused):
    in_effect = features(squares_every=2, changes=True, **stages)
    method = Composition(step=ComponentSpec("adam", adam)).build(features=in_effect)
    monkeypatch.setattr(kernels, "_library", None)
    in_torch = state_after_rounds(method, size, stride)
    monkeypatch.setattr(vector_pool, "PIECE_ENTRIES", 1500)
    kernels.use(called := Recorder())
    in_c = state_after_rounds(method, size, stride)
    assert [name for name in in_torch if in_torch[name] != in_c[name]] == []
    assert PASSES - called == unused
