"""Median, trimmed mean and sign vote."""

import statistics
from itertools import product

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.errors import ConditionError, NotFiniteError
from aggregation.mixers import registry
from aggregation.mixers.aggregate import aggregate
from aggregation.mixers.coordinates import Rank, batcher, kept_weights, network, ranks_of
from aggregation.neighbourhood import Meta, Neighbourhood
from tests.aggregation.mixers.one_node import NO_CONTEXT, hood
from tests.conformance.cases import case
from topology.errors import BadParameterError

# Sorting networks, and the coordinate-wise median, against sorting one coordinate after the other.

MEDIAN = registry.build("median")


def run_network(comparators, values):
    """One value per wire, a comparator after the other; an output that nobody wants becomes None."""
    wires = list(values)
    for i, j, wants_min, wants_max in comparators:
        low, high = sorted((wires[i], wires[j]))
        wires[i], wires[j] = (low if wants_min else None), (high if wants_max else None)
    return wires


def twin(c, f, cov=None):
    """Sort the values of each coordinate of each node that are there, drop f on each side, take the mean."""
    nodes, slots, width = c.v.shape
    rows = []
    for b in range(nodes):
        row = []
        for e in range(width):
            heard = [k for k in range(slots) if c.meta.ok[b, k] and (cov is None or cov[b, k, e])]
            values = sorted([float(c.own[b, e]), *(float(c.v[b, k, e]) for k in heard)])
            trim = (len(values) - 1) // 2 if f is None else min(f, (len(values) - 1) // 2)
            row.append(statistics.fmean(values[trim : len(values) - trim]))
        rows.append(row)
    return torch.tensor(rows)


@pytest.mark.parametrize("num_wires", range(1, 12))
def test_a_network_sorts_all_zeros_and_ones_and_so_everything(num_wires):
    """The zero-one principle [Knuth, TAOCP vol. 3, 5.3.4, theorem Z]."""
    comparators = [(i, j, True, True) for i, j in batcher(num_wires)]
    assert all(0 <= i < j < num_wires for i, j, _, _ in comparators)
    for bits in product((0, 1), repeat=num_wires):
        assert run_network(comparators, bits) == sorted(bits)


@pytest.mark.parametrize("num_wires", range(1, 9))
def test_what_is_left_of_a_network_brings_what_is_wanted(num_wires):
    for first in range(num_wires):
        for last in range(first + 1, num_wires + 1):
            ranks = ranks_of(num_wires, slice(first, last), slice(first, last))
            for bits in product((0, 1), repeat=num_wires):
                wires = run_network(network(ranks), bits)
                assert sum(wires[first:last]) == sum(sorted(bits)[first:last])
            ranks = ranks_of(num_wires, slice(first, last), slice(first, first))
            for bits in product((0, 1), repeat=num_wires):
                assert run_network(network(ranks), bits)[first:last] == sorted(bits)[first:last]


@pytest.mark.parametrize(("num_wires", "known"), [(4, 5), (8, 19), (16, 63), (20, 97)])
def test_networks_have_the_known_number_of_comparators_and_pruned_ones_less_to_do(num_wires, known):
    """Batcher's counts for powers of two are (p² − p + 4) 2^(p−2) − 1."""
    assert len(list(batcher(num_wires))) == known
    middle = [Rank.DROPPED] * num_wires
    middle[num_wires // 2] = Rank.READ
    assert sum(c.wants_min + c.wants_max for c in network(tuple(middle))) < 2 * known


def test_a_comparator_of_two_values_that_are_only_summed_is_left_out():
    assert network((Rank.SUMMED,) * 6) == ()
    assert len(network((Rank.DROPPED, Rank.SUMMED, Rank.SUMMED))) == 2


@settings(max_examples=30, deadline=None, derandomize=True)
@given(
    seed=st.integers(0, 2**32),
    slots=st.integers(0, 9),
    heard=st.sampled_from([0.3, 0.8, 1.0]),
    chunk=st.sampled_from([1, 40, 1 << 19]),
    gaps=st.booleans(),
)
def test_it_is_the_median_of_what_is_there(seed, slots, heard, chunk, gaps):
    c = case(seed, nodes=4, slots=slots, width=7, heard=heard)
    cov = torch.rand(c.v.shape, generator=torch.Generator().manual_seed(seed)) < 0.6 if gaps else None
    rule = registry.build("median")
    rule.chunk_entries = chunk
    mixed = rule(Neighbourhood.dense(c.own, c.v, c.meta, cov), c.ctx)
    torch.testing.assert_close(mixed, twin(c, None, cov), rtol=0, atol=2e-6)


def test_an_even_number_of_values_gives_the_mean_of_the_middle_two():
    """Where `torch.median` takes the lower one."""
    column = torch.tensor([[0.0], [10.0], [4.0], [1.0]])
    assert aggregate(MEDIAN, column).item() == 2.5
    assert column.median(0).values.item() == 1.0


@pytest.mark.parametrize("n", [3, 4, 5, 8, 11])
def test_fewer_than_half_cannot_move_it_out_of_the_honest_range(n):
    """Breakdown point ½ [Yin et al. 2018]: f = ⌈n/2⌉ − 1 values far away do nothing, one more does."""
    generator = torch.Generator().manual_seed(n)
    honest = torch.randn(n, 50, generator=generator)
    f = (n - 1) // 2
    for sign in (1e30, -1e30):
        vectors = honest.clone()
        vectors[n - f :] = sign
        mixed = aggregate(MEDIAN, vectors)
        good = honest[: n - f]
        assert (mixed >= good.min(0).values - 1e-6).all()
        assert (mixed <= good.max(0).values + 1e-6).all()
        vectors[n - f - 1 - (n % 2 == 0) :] = sign
        assert (aggregate(MEDIAN, vectors).abs() > 1e29).all()


def test_it_keeps_ties_and_moves_along_with_scale_and_shift():
    vectors = torch.tensor([[1.0, -2.0], [1.0, -2.0], [1.0, 7.0], [5.0, 7.0], [-5.0, 7.0]])
    assert aggregate(MEDIAN, vectors).tolist() == [1.0, 7.0]
    assert aggregate(MEDIAN, 3 * vectors + 1).tolist() == [4.0, 22.0]
    assert aggregate(MEDIAN, -vectors).tolist() == [-1.0, -7.0]


def test_the_order_of_slots_changes_no_bit():
    c = case(heard=1.0)
    order = torch.tensor([2, 0, 3, 1])
    moved = MEDIAN(Neighbourhood.dense(c.own, c.v[:, order], c.meta.slots(order)), c.ctx)
    assert torch.equal(moved, MEDIAN(c.neighbourhood(), c.ctx))


def test_too_few_neighbours():
    own, other = torch.tensor([1.0, 2.0]), torch.tensor([3.0, -4.0])
    assert MEDIAN(Neighbourhood.single(own, [other], Meta.single([1])), NO_CONTEXT).tolist() == [[2.0, -1.0]]
    assert MEDIAN(Neighbourhood.single(own, [], Meta.single([])), NO_CONTEXT).tolist() == [[1.0, 2.0]]


@pytest.mark.parametrize("poison", [torch.nan, torch.inf])
def test_what_is_not_finite_is_not_trimmed_in_silence(poison):
    c = case(heard=1.0)
    c.v[1, 2, 3] = poison
    with pytest.raises(NotFiniteError, match=r"slot 2 .* of node 1"):
        MEDIAN(c.neighbourhood(), c.ctx)


def test_float64_stays_float64():
    vectors = torch.randn(5, 9, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    mixed = aggregate(MEDIAN, vectors)
    assert mixed.dtype == torch.float64
    torch.testing.assert_close(mixed, vectors.median(0).values, rtol=1e-15, atol=1e-15)


# The coordinate-wise trimmed mean against sorting one coordinate after the other, and where it breaks down.


def trimmed(f):
    return registry.build("trimmed-mean", {"f": f})


@settings(max_examples=40, deadline=None, derandomize=True)
@given(
    seed=st.integers(0, 2**32),
    slots=st.integers(0, 9),
    f=st.integers(0, 6),
    heard=st.sampled_from([0.3, 0.8, 1.0]),
    chunk=st.sampled_from([1, 40, 1 << 19]),
    gaps=st.booleans(),
)
def test_it_is_the_mean_of_what_is_left(seed, slots, f, heard, chunk, gaps):
    c = case(seed, nodes=4, slots=slots, width=7, heard=heard)
    cov = torch.rand(c.v.shape, generator=torch.Generator().manual_seed(seed)) < 0.6 if gaps else None
    rule = trimmed(f)
    rule.chunk_entries = chunk
    mixed = rule(Neighbourhood.dense(c.own, c.v, c.meta, cov), c.ctx)
    torch.testing.assert_close(mixed, twin(c, f, cov), rtol=0, atol=2e-6)


def test_nothing_trimmed_is_the_mean_and_everything_trimmed_the_median():
    vectors = torch.randn(7, 30, generator=torch.Generator().manual_seed(0))
    torch.testing.assert_close(aggregate(trimmed(0), vectors), vectors.mean(0))
    assert torch.equal(aggregate(trimmed(3), vectors), aggregate(registry.build("median"), vectors))


@pytest.mark.parametrize(("n", "f"), [(3, 1), (5, 1), (5, 2), (9, 3), (20, 4)])
def test_f_values_cannot_move_it_out_of_the_honest_range_and_one_more_can(n, f):
    honest = torch.randn(n, 40, generator=torch.Generator().manual_seed(n))
    good = honest[: n - f]
    for far in (1e30, -1e30):
        vectors = honest.clone()
        vectors[n - f :] = far
        mixed = aggregate(trimmed(f), vectors)
        assert (mixed >= good.min(0).values - 1e-6).all()
        assert (mixed <= good.max(0).values + 1e-6).all()
        vectors[n - f - 1] = far
        assert (aggregate(trimmed(f), vectors).abs() > 1e28).all()


def test_kept_weights_are_the_shares_of_the_coordinates_in_which_a_slot_is_the_median():
    h = hood([[0, 0, 0, 0], [1, 1, 1, 9], [9, 9, 9, 1]])
    assert kept_weights(h, None).tolist() == [[0.75, 0.25]]


def test_too_few_for_f_leaves_the_median_of_who_is_there():
    c = case(heard=0.5)
    assert torch.equal(trimmed(9)(c.neighbourhood(), c.ctx), registry.build("median")(c.neighbourhood(), c.ctx))


def test_conditions():
    trimmed(2).require(5)
    with pytest.raises(ConditionError, match=r"needs n >= 2f\+1; got n = 4, f = 2"):
        trimmed(2).require(4)
    with pytest.raises(BadParameterError, match="f"):
        trimmed(-1)


def test_its_error_grows_with_the_share_of_byzantine_values_not_with_their_size():
    """Yin et al. 2018: the error of one coordinate is O(α + 1/√n), whatever the attackers send."""
    generator = torch.Generator().manual_seed(1)
    honest = torch.randn(21, 4000, generator=generator)
    errors = {}
    for f in (1, 3, 6):
        for far in (3.0, 1e6):
            vectors = honest.clone()
            vectors[21 - f :] = far
            errors[f, far] = aggregate(trimmed(f), vectors).square().mean().sqrt().item()
    assert errors[1, 1e6] < errors[3, 1e6] < errors[6, 1e6] < 1.0
    assert all(errors[f, 1e6] == pytest.approx(errors[f, 3.0], rel=0.1) for f in (1, 3, 6))


# The vote on signs: a plain twin, the breakdown point, and that sizes do not count.

MAJORITY = registry.build("sign-vote")


def vote(own, v, w=None, *, mixer=MAJORITY, cov=None):
    ok = torch.ones(1, len(v), dtype=torch.bool)
    meta = Meta.of(ok) if w is None else Meta.of(ok, w=torch.tensor([w], dtype=torch.float64))
    return mixer(Neighbourhood.dense(own[None], v[None], meta, cov), case().ctx)[0]


@settings(max_examples=20, deadline=None, derandomize=True)
@given(seed=st.integers(0, 999), slots=st.integers(0, 6), weighted=st.booleans())
def test_the_plain_twin_gives_the_same(seed, slots, weighted):
    g = torch.Generator().manual_seed(seed)
    own = torch.randint(-1, 2, (12,), generator=g).float()
    v = torch.randint(-1, 2, (slots, 12), generator=g).float()
    w = (torch.rand(slots, generator=g) / max(1, slots)).tolist()
    mixed = vote(own, v, w, mixer=registry.build("sign-vote", {"weighted": weighted}))
    for i in range(12):
        ballots = [(own[i].item(), 1 - sum(w)), *((v[k, i].item(), w[k]) for k in range(slots))]
        tally = sum(sign * (share if weighted else 1) for sign, share in ballots)
        assert mixed[i].item() == (0 if abs(tally) < 1e-12 else 1 if tally > 0 else -1)


def test_a_tie_gives_zero():
    assert vote(torch.tensor([1.0, -1.0]), torch.tensor([[-1.0, -1.0]])).tolist() == [0.0, -1.0]
    weighted = registry.build("sign-vote", {"weighted": True})
    cancel = vote(torch.tensor([-1.0]), torch.tensor([[0.0], [1.0], [0.0]]), [0.2, 0.3, 0.2], mixer=weighted)
    assert cancel.tolist() == [0.0]  # .3 - (1 - .2 - .3 - .2) is 5e-17 in float64


@pytest.mark.parametrize(("n", "f"), [(3, 1), (9, 4), (10, 4)])
def test_a_minority_decides_nothing(n, f):
    """n ≥ 2f+1: where the honest agree, f others change no coordinate, whatever they send and however large."""
    g = torch.Generator().manual_seed(n)
    truth = torch.randint(0, 2, (50,), generator=g).float() * 2 - 1
    honest = truth.repeat(n - f - 1, 1)
    attack = -1e30 * truth.repeat(f, 1)
    assert torch.equal(vote(truth, torch.cat([attack, honest])), truth)


def test_a_majority_decides_everything():
    truth = torch.ones(5)
    assert torch.equal(vote(truth, -truth.repeat(2, 1)), -truth)


def test_what_did_not_arrive_is_no_vote():
    own, v = torch.tensor([1.0, 1.0]), torch.tensor([[-1.0, -1.0], [-1.0, -1.0]])
    cov = torch.tensor([[[True, False], [True, False]]])
    assert vote(own, v, cov=cov).tolist() == [-1.0, 1.0]


def test_replicas_that_hear_the_same_votes_take_the_same_step():
    """In a group of all with all, every peer's result is the same to the bit, so replicas stay identical."""
    g = torch.Generator().manual_seed(0)
    signs = torch.randint(0, 2, (7, 30), generator=g).float() * 2 - 1
    results = [vote(signs[i], torch.cat([signs[:i], signs[i + 1 :]])) for i in range(7)]
    assert all(torch.equal(result, results[0]) for result in results)
    assert torch.equal(results[0], signs.sum(0).sign())
