"""What every outer optimizer must do: state in the store, statistics left alone, no progress no motion."""

import pytest
import torch

from aggregation.algorithms import registry as algorithms
from aggregation.neighbourhood import Ctx
from aggregation.outer import registry
from aggregation.seeding import rows_rng
from aggregation.store import Store
from tests.conformance.algorithm_runs import ALONE, NODES, SPACE, WIDTH, Swarm, assert_equal, method_of
from tests.conformance.cases import example

VARIANTS = {
    "fedopt": [{"rule": "adagrad"}, {"rule": "adam"}, {"rule": "yogi"}],
    "delayed-nesterov": [{"window": 1}, {"window": 3, "spread": 0.2}],
    "diloco": [{}, {"momentum": 0.5}],
}
PIECES = [(name, params) for name in registry.names() for params in VARIANTS.get(name, [None])]
BUFFERS = slice(20, 26)


@pytest.fixture(params=PIECES, ids=str)
def build(request):
    name, params = request.param
    return lambda: example(registry, name) if params is None else registry.build(name, params)


def swarm(build, **options):
    return Swarm(method_of(algorithms.build("gossip"), outer=build()), **options)


def ctx(nodes=NODES, t=0):
    ts, rng = torch.full((nodes,), t), rows_rng(1, "test", list(range(nodes)), [t] * nodes)
    lr = torch.full((nodes,), 0.1, dtype=torch.float64)
    return Ctx(t=ts, now=ts.double(), lr=lr, neighbours=ts, space=SPACE, rng=rng)


def progress(seed, nodes=NODES):
    return torch.randn(nodes, WIDTH, generator=torch.Generator().manual_seed(seed))


def test_a_batch_is_many_singles_and_rows_can_be_taken_and_put_back(build):
    together = swarm(build).run(5)
    assert_equal(swarm(build, groups=ALONE).run(5).st, together.st)
    assert_equal(swarm(build, groups=[[4, 1], [0], [2, 5, 3]]).run(5).st, together.st)


def test_a_checkpoint_resumes_to_the_bit(build):
    through, first, second = swarm(build).run(5), swarm(build).run(2), swarm(build)
    second.st = Store({name: tensor.clone() for name, tensor in first.st.items()})
    second.t = first.t
    assert_equal(second.run(3).st, through.st)


def test_without_progress_and_history_nothing_moves(build):
    outer, st = build(), Store(x=progress(0))
    for t in range(7):
        assert torch.equal(outer.step(st, torch.zeros(NODES, WIDTH), ctx(t=t)), torch.zeros(NODES, WIDTH))


def test_the_increment_is_a_new_tensor_and_progress_is_not_written_to(build):
    outer, st = build(), Store(x=progress(0))
    for t in range(4):
        given = progress(t)
        add = outer.step(st, given, ctx(t=t))
        assert torch.equal(given, progress(t))
        assert add.shape == given.shape
        assert add.dtype == given.dtype
        before = {name: tensor.clone() for name, tensor in st.items()}
        add.fill_(torch.nan)
        assert_equal(Store(before), st)


def test_running_statistics_follow_progress_as_it_is(build):
    outer, st = build(), Store(x=progress(0))
    for t in range(4):
        given = progress(t)
        assert torch.equal(outer.step(st, given, ctx(t=t))[:, BUFFERS], given[:, BUFFERS])


def test_it_goes_where_progress_goes(build):
    """Steady progress: after a while the anchor moves along it, in every coordinate that is trained."""
    outer, st = build(), Store(x=progress(0))
    moved = sum(outer.step(st, progress(1), ctx(t=t)) for t in range(12))
    assert (moved * progress(1) > 0).all()


@pytest.mark.parametrize("scale", [1e-6, 1e6])
def test_finite_for_small_and_large_progress(build, scale):
    outer, st = build(), Store(x=progress(0))
    for t in range(10):
        assert outer.step(st, scale * progress(t), ctx(t=t)).isfinite().all()


def test_a_row_does_not_see_the_others(build):
    outer, alone, st, one = build(), build(), Store(x=progress(0)), Store(x=progress(0)[:1])
    for t in range(4):
        given = progress(t)
        first = alone.step(one, given[:1].clone(), ctx(1, t))
        given[1:] = torch.nan
        assert torch.equal(outer.step(st, given, ctx(t=t))[:1], first)
