"""Models on a GPU, what is known about them on the CPU, neighbours in files: the same numbers as all on the CPU."""

from dataclasses import replace

import pytest
import torch

from aggregation.attacks import registry as attacks
from aggregation.codecs import registry as codecs
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Ctx, Gathered, Meta, Neighbourhood
from aggregation.param_space import ParamSpace
from aggregation.seeding import rows_rng
from aggregation.steps import registry as steps
from aggregation.store import Store
from aggregation.wrappers import registry as wrappers
from peer.train import tensors
from peer.train.tensors import map_snapshot
from tests.aggregation.algorithms.test_personalised import D, P, Taught, distributions, mix
from tests.aggregation.attacks.views import craft
from tests.aggregation.codecs.test_codecs import SPACE, context, vectors
from tests.aggregation.mixers.one_node import NO_CONTEXT
from tests.conformance.cases import case, example, space
from tests.conformance.test_attacks import seen_by
from tests.conformance.test_mixers import Nearest, Shortened
from tests.train.test_tensors import write


@pytest.fixture
def gpu():
    """Only the simulator mixes on a GPU, and only on one with float64."""
    return "cuda"


@pytest.mark.parametrize("rule", [*mixers.names(), Nearest, Shortened], ids=str)
def test_mixing(rule, gpu):
    mixer = example(mixers, rule) if isinstance(rule, str) else rule(None)
    c = case()
    expected = mixer(c.neighbourhood(), c.ctx)
    for v in (c.v, c.v.to(gpu)):
        mixed = mixer(Neighbourhood.dense(c.own.to(gpu), v, c.meta), c.ctx)
        assert mixed.device.type == gpu
        torch.testing.assert_close(mixed.cpu(), expected, rtol=0, atol=1e-6)
    table, ids = c.v.flatten(0, 1), torch.arange(c.v.shape[0] * c.v.shape[1]).view(c.v.shape[:2])
    cov = torch.ones(c.v.shape, dtype=torch.bool)
    mixed = mixer(Neighbourhood(c.own.to(gpu), Gathered(table.to(gpu), ids), c.meta, cov), c.ctx)
    torch.testing.assert_close(mixed.cpu(), expected, rtol=0, atol=1e-6)


def test_the_daemons_neighbourhood_with_vectors_on_the_cpu(gpu):
    own, vectors = torch.randn(1000), [torch.randn(1000) for _ in range(3)]
    meta = Meta.single(range(3)).weighed(torch.full((1, 3), 0.25, dtype=torch.float64))
    mixer = mixers.build("linear")
    mixed = mixer(Neighbourhood.single(own.to(gpu), vectors, meta), NO_CONTEXT)
    torch.testing.assert_close(
        mixed.cpu(), mixer(Neighbourhood.single(own, vectors, meta), NO_CONTEXT), rtol=0, atol=1e-6
    )


@pytest.mark.parametrize("name", steps.names())
def test_local_steps(name, gpu):
    step = example(steps, name)
    ctx = Ctx.single(t=0, lr=0.1, neighbours=0, space=space(50), rng=rows_rng(0, "test", ["me"], [0]))
    results = []
    for device in ("cpu", gpu):
        store = Store(x=torch.linspace(0, 1, 50, device=device)[None])
        step.step(store, lambda x, h: (x - 2.0, (x - 2.0).square().sum(1)), torch.tensor([3]), ctx)
        sub = store.take(torch.tensor([0]))
        store.put(torch.tensor([0]), sub)
        results.append(store["x"].cpu())
    torch.testing.assert_close(results[1], results[0])


def test_flatten_and_back(gpu):
    model = torch.nn.Linear(3, 2).to(gpu)
    layout = ParamSpace.from_module(model)
    x = layout.flatten(model)
    assert x.device.type == gpu
    layout.unflatten_(model, x.cpu() * 2)
    assert torch.equal(layout.flatten(model), x * 2)


@pytest.mark.parametrize("name", codecs.names())
def test_a_packet(name, gpu):
    codec, v = codecs.build(name).for_space(SPACE), vectors(3, SPACE.width)
    packet = codec.encode(v.to(gpu), context(3))
    expected, _ = codec.decode(codec.encode(v, context(3)))
    torch.testing.assert_close(codec.decode(packet)[0].cpu(), expected, rtol=1e-5, atol=1e-5)
    arrived = codec.packet_from(packet.to_bytes(), SPACE.width, rows=3)
    torch.testing.assert_close(codec.decode(arrived)[0], expected, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("name", wrappers.names())
def test_memories_lie_beside_the_model(name, gpu):
    wrapper, codec, v = wrappers.build(name), codecs.build("top-k"), vectors(3, 50).to(gpu)
    store, received = Store(x=v.clone()), torch.zeros_like(v)
    for _ in range(2):
        sent = wrapper.send(store, v, codec, context(3))
        packet = codec.packet_from(sent.packet.to_bytes(), 50, rows=3)
        received += codec.decode(packet)[0].to(v)
    assert sent.values.device.type == gpu
    assert all(tensor.device.type == gpu for tensor in store.values())
    if wrapper.streams:
        assert torch.equal(received, wrapper.snapshot(store, v)[0])


def test_distillation(gpu):
    """What is known about slots stays on the CPU; so does, or does not, what arrived."""
    x, public = torch.randn(2, D, generator=torch.Generator().manual_seed(0)), Taught(distributions(2, seed=1))
    said, told, w = distributions(2, 3, P, seed=2), distributions(2, 3, seed=3), torch.full((2, 3), 0.25)
    expected = mix(x, public, said, told, w)
    for device in ("cpu", gpu):
        found = mix(x.to(gpu), public, said.to(device), told.to(device), w)
        assert found.device.type == gpu
        torch.testing.assert_close(found.cpu(), expected, rtol=0, atol=1e-5)


@pytest.mark.parametrize("name", attacks.names())
def test_attacks(name, gpu):
    attack, seen = example(attacks, name), seen_by()
    expected = craft(attack, seen)

    def outputs(sent):
        return seen.outputs(sent.cpu()).to(gpu)

    sent = craft(attack, replace(seen, x=seen.x.to(gpu), outputs=outputs))
    assert sent.device.type == gpu
    torch.testing.assert_close(sent.cpu(), expected, rtol=1e-6, atol=1e-6, equal_nan=True)


@pytest.mark.parametrize("width", [1, 16, 17, 1000])
def test_a_file_is_written_in_pieces_piece_by_piece(tmp_path, monkeypatch, gpu, width):
    monkeypatch.setattr(tensors, "PIECE_BYTES", 64)  # 16 entries
    v = torch.randn(width, generator=torch.Generator().manual_seed(0))
    (path,) = write(tmp_path, [v.to(gpu)])
    assert torch.equal(map_snapshot(path, width), v)
