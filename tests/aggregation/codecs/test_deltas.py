"""Changes in four bits: the rounding, its error feedback, and the common base of all members."""

import pytest
import torch
from torch import nn

from aggregation.codecs import deltas
from aggregation.codecs import registry as codecs
from aggregation.method import Composition
from aggregation.mixers import kernels
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta
from aggregation.param_space import ParamSpace
from aggregation.seeding import rows_rng
from aggregation.sites import Weighting
from aggregation.store import Store
from peer.system.native import MIXING
from tests.aggregation.stages import features

SPACE = ParamSpace.from_module(nn.Sequential(nn.Linear(301, 67), nn.BatchNorm1d(67)))
(PARAMETERS,), (BUFFERS,) = SPACE.parameters, SPACE.buffers
METHOD = Composition().build(features=features(changes=True, momentum=0.5))


@pytest.fixture(params=["torch", "C"])
def passes(request, monkeypatch):
    if request.param == "C" and MIXING.loaded() is None:
        pytest.skip(MIXING.why_none())
    monkeypatch.setattr(kernels, "_library", MIXING.loaded() if request.param == "C" else None)


def context(round=0):
    rng = rows_rng(1, bytes(32), ["a"], [round])
    return Ctx.single(t=round, lr=0.1, neighbours=1, space=SPACE, rng=rng, site=Weighting(has_one_mean=True))


def noise(seed, size=1.0):
    return size * torch.randn(1, SPACE.width, generator=torch.Generator().manual_seed(seed))


def member(seed=0):
    st = Store(x=noise(seed))
    METHOD.init(st, context())
    return st


def sent(st):
    v = st["x"].clone()
    v[0, PARAMETERS] = deltas.rounded_model(st, 0, SPACE).values.float()
    return v


def base(st):
    return deltas.summary_of(deltas.base_of(st)[0], SPACE).name


def hop(members, groups, round, *, last):
    """Let each member take the mean of its group."""
    models = [sent(st) for st in members]
    offered = [base(st) if deltas.rounded_model(st, 0, SPACE).change else None for st in members]
    for group in groups:
        for own in group:
            others = [other for other in group if other != own]
            values = Dense(torch.stack([models[other] for other in others], dim=1))
            shares = torch.full((1, len(others)), 1 / len(group), dtype=torch.float64)
            has_other_base = torch.tensor([any(offered[other] != base(members[own]) for other in others)])
            inbox = Inbox(Meta.single(others), {"x": values}, {}, shares, has_other_base)
            METHOD.mix(members[own], inbox, context(round), last=last)


def play_round(members, round, size=0.01):
    for place, st in enumerate(members):
        st["x"] += noise(100 * round + place + 1, size)
    hop(members, [(0, 1, 2), (3, 4, 5)], round, last=False)
    hop(members, [(0, 3), (1, 4), (2, 5)], round, last=True)


@pytest.mark.parametrize("columns", [slice(0, PARAMETERS.stop), slice(70, 1001), slice(20_000, PARAMETERS.stop)])
def test_a_change_gives_the_values_of_the_snapshot(passes, columns):
    st = member()
    st["x"] += noise(1, 0.01)
    rounded = deltas.rounded_model(st, 0, SPACE)
    found = torch.empty(columns.stop - columns.start)
    deltas.changed_parameters(deltas.base_of(st)[0], rounded.change, SPACE, columns, found)
    assert torch.equal(found, rounded.values[columns].float())
    assert sum(tensor.nbytes for tensor in rounded.change) < 0.29 * rounded.values.nbytes


def test_a_change_is_a_packet_of_block_quant(passes):
    st = member()
    st["x"] += noise(1, 0.01)
    exact = (st["x"] - deltas.base_of(st))[:, PARAMETERS]
    packet = codecs.build("block-quant", {"bits": 4, "block": 64}).encode(exact, context())
    change = deltas.rounded_model(st, 0, SPACE).change
    assert torch.equal(change.scale, packet.fields["scale"][0])
    assert torch.equal(change.levels[: packet.fields["levels"].shape[1]], packet.fields["levels"][0])


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("size", [0.0, 1e-41, 1e-7, 1e-4, 1.0, 1e5])
def test_c_and_torch_give_the_same_bits(monkeypatch, size):
    if MIXING.loaded() is None:
        pytest.skip(MIXING.why_none())
    results = []
    for library in (None, MIXING.loaded()):
        monkeypatch.setattr(kernels, "_library", library)
        members = [Store(x=noise(place // 5, size)) for place in range(6)]
        for st in members:
            METHOD.init(st, context())
        for round in range(3):
            play_round(members, round, size / 10)
        rounded = deltas.rounded_model(members[0], 0, SPACE)
        tensors = members[0]["x"], members[0][deltas.ERROR], rounded.values, *rounded.change
        results.append([tensor.numpy().tobytes() for tensor in tensors])
    assert results[0] == results[1]


def test_members_of_different_bases_end_a_round_with_the_same_bits(passes):
    members = [member(seed) for seed in (0, 0, 0, 0, 7, 0)]
    play_round(members, 0)
    assert len({base(st) for st in members}) == 1


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("size", [1e-2, 1e-5])  # steps of 1e-5 are far below the precision of float16
def test_no_error_accumulates(passes, size):
    members = [member() for _ in range(6)]
    exact = members[0]["x"].double()
    for _ in range(30):
        steps = [noise(place + 1, size) for place in range(6)]  # the same bias in each round
        for st, step in zip(members, steps, strict=True):
            st["x"] += step
        exact += torch.stack(steps).double().mean(dim=0)
        hop(members, [(0, 1, 2), (3, 4, 5)], 0, last=False)  # round 0 has no momentum
        hop(members, [(0, 3), (1, 4), (2, 5)], 0, last=True)
    errors = torch.stack([st[deltas.ERROR] for st in members]).mean(dim=0)
    assert (members[0]["x"] + errors - exact).abs().max() < 1e-5
    assert errors.abs().max() < size + 2**-8
    assert (members[0]["x"] - exact)[:, BUFFERS].abs().max() < 1e-5


def test_a_device_without_neighbours_keeps_its_exact_model():
    st = member()
    st["x"] += noise(1, 0.01)
    trained = st["x"].clone()
    METHOD.mix(st, Inbox(Meta.single([]), {"x": Dense(torch.empty(1, 0, SPACE.width))}), context())
    assert torch.equal(st["x"], trained)


def test_a_swarm_that_switches_changes_on_again_first_sends_whole_models():
    st, plain = member(), Composition().build()
    plain.mix(st, Inbox(Meta.single([1]), {"x": Dense(noise(1)[None])}), context())
    rounded = deltas.rounded_model(st, 0, SPACE)
    assert rounded.change is None
    assert torch.equal(rounded.values, st["x"][0, PARAMETERS].half())
