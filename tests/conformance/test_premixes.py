"""What every pre-aggregation must do."""

# B nodes, K slots, M = K + 1 with oneself first

import pytest
import torch

from aggregation.mixers.premix import registry
from aggregation.mixers.stats import Stats, stats_of
from tests.conformance.cases import case, example


@pytest.fixture(params=registry.names())
def premix(request):
    return example(registry, request.param)


def stats(hood) -> Stats:
    return stats_of(hood, frozenset({"gram", "norm"}))


def test_rows_sum_to_one_or_nothing_comes_out_and_only_what_was_heard_goes_in(premix):
    c = case(heard=0.6)
    a_BMM = premix.matrix(stats(c.neighbourhood()), c.ctx)
    assert a_BMM.dtype == torch.float64
    assert a_BMM.shape == (5, 5, 5)
    sum_BM = a_BMM.sum(2)
    assert ((sum_BM - 1).abs().minimum(sum_BM.abs()) < 1e-12).all()
    assert ((sum_BM[:, 0] - 1).abs() < 1e-12).all()
    assert (a_BMM >= 0).all()
    absent_BM = torch.nn.functional.pad(~c.meta.ok, (1, 0), value=False)
    assert (a_BMM.transpose(1, 2)[absent_BM] == 0).all()
    if premix.keeps_slots:
        assert torch.equal(sum_BM[:, 1:] > 0.5, c.meta.ok)


def test_a_batch_is_many_singles(premix):
    c = case()
    whole = premix.matrix(stats(c.neighbourhood()), c.ctx)
    for b in range(len(c.own)):
        hood, ctx = c.single(b)
        alone = premix.matrix(stats(hood), ctx)[0]
        here = torch.cat([torch.tensor([0]), 1 + c.meta.ok[b].nonzero()[:, 0]])
        rows = here if premix.keeps_slots else torch.arange(len(here))
        torch.testing.assert_close(alone, whole[b][rows][:, here], rtol=0, atol=1e-9)


def test_the_order_of_slots_makes_no_difference(premix):
    c = case()
    order = torch.tensor([2, 0, 3, 1])
    whole, there = stats(c.neighbourhood()), torch.cat([torch.tensor([0]), 1 + order])
    moved = Stats(c.meta.slots(order), whole.gram[:, there][:, :, there], whole.norm2[:, order])
    a_BMM, moved_BMM = premix.matrix(whole, c.ctx)[:, :, there], premix.matrix(moved, c.ctx)
    expected = a_BMM[:, there] if premix.keeps_slots else a_BMM
    torch.testing.assert_close(moved_BMM, expected, rtol=0, atol=1e-9)


def test_with_nobody_heard_oneself_stays(premix):
    c = case()
    c.meta.ok[:] = False
    a_BMM = premix.matrix(stats(c.neighbourhood()), c.ctx)
    assert (a_BMM[:, 0, 0] == 1).all()
    assert (a_BMM.flatten(1)[:, 1:] == 0).all()


def test_identical_vectors_stay_identical(premix):
    c = case()
    c.v[:] = c.own[:, None]
    z_BMW = torch.cat([c.own[:, None], c.v], 1).double()
    a_BMM = premix.matrix(stats(c.neighbourhood()), c.ctx)
    there = a_BMM.sum(2) > 0.5
    torch.testing.assert_close((a_BMM @ z_BMW)[there], z_BMW[there], rtol=0, atol=1e-12)


def test_what_comes_out_is_said_for_planning(premix):
    assert 1 <= premix.require(9) <= 9
