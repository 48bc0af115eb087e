"""What every mixing rule must do: each check raises AssertionError for a rule that does not.

Numbers in brackets are those of the list that rules are reviewed against: 1 batches, 2 pieces, 3 order of slots,
4 empty slots, 5 nobody heard, 6 agreement, 7 translation, 8 finiteness, 9 state.
"""

import copy

import torch

from aggregation.mixers.base import CoefMixer
from aggregation.neighbourhood import Gathered, Meta, Neighbourhood
from aggregation.store import Store
from tests.conformance.cases import case_of

CHUNKS = (1, 64, 1 << 20)


def is_linear(mixer):
    return isinstance(mixer, CoefMixer) and not mixer.needs


def sees_only_differences(mixer):
    """Tell whether the rule declares no need that depends on where the origin is."""
    return not mixer.needs & {"own_norm", "loss"}


def assert_same(mixer, result, expected):
    """Require equal bits of linear rules; of the others, whose Gram sums may be grouped differently, 1e-5."""
    if is_linear(mixer):
        assert torch.equal(result, expected)
    else:
        torch.testing.assert_close(result, expected, rtol=0, atol=1e-5)


def check_shape_and_purity(mixer):
    """The result is a new [B, W] float32; nothing that came in has changed."""
    c = case_of(mixer)
    before = copy.deepcopy((c.own, c.v))
    result = mixer(c.neighbourhood(), c.ctx)
    assert result.shape == c.own.shape
    assert result.dtype == torch.float32
    result += 1
    assert torch.equal(c.own, before[0])
    assert torch.equal(c.v, before[1])


def check_batch_is_many_singles(mixer):
    """[1] A padded batch gives each node what it would get alone, from what arrived only."""
    c = case_of(mixer)
    whole = mixer(c.neighbourhood(), c.ctx)
    for b in range(len(c.own)):
        assert_same(mixer, mixer(*c.single(b)), whole[b : b + 1])


def check_pieces(mixer):
    """[2] Pieces of nodes, pieces of the width, and wherever the vectors lie: the same result."""
    c = case_of(mixer)
    whole = mixer(c.neighbourhood(), c.ctx)
    parts = [torch.arange(0, 2), torch.arange(2, len(c.own))]
    assert_same(mixer, torch.cat([mixer(c.neighbourhood().rows(p), c.ctx.rows(p)) for p in parts]), whole)
    table = torch.cat([c.own, c.v.flatten(0, 1)])
    gathered = Gathered(table, len(c.own) + torch.arange(c.v.shape[0] * c.v.shape[1]).view(c.v.shape[:2]))
    assert_same(mixer, mixer(Neighbourhood(c.own, gathered, c.meta), c.ctx), whole)
    if is_linear(mixer):
        columns = [slice(0, 17), slice(17, c.own.shape[1])]
        assert_same(mixer, torch.cat([mixer(c.neighbourhood().columns(p), c.ctx) for p in columns], dim=1), whole)
    if isinstance(mixer, CoefMixer):
        for chunk in CHUNKS:
            other = copy.copy(mixer)
            other.chunk_entries = chunk
            assert_same(mixer, other(c.neighbourhood(), c.ctx), whole)


def check_order_of_slots(mixer):
    """[3] The order of slots makes no difference (but for the last bit)."""
    c = case_of(mixer)
    order = torch.tensor([2, 0, 3, 1])
    result = mixer(Neighbourhood.dense(c.own, c.v[:, order], c.meta.slots(order)), c.ctx)
    torch.testing.assert_close(result, mixer(c.neighbourhood(), c.ctx), rtol=0, atol=1e-5)


def check_empty_slots(mixer):
    """[4] What lies in a slot that is not ok is never used, be it NaN."""
    c = case_of(mixer)
    expected = mixer(c.neighbourhood(), c.ctx)
    for poison in (torch.nan, torch.inf, 1e30):
        c.v[~c.meta.ok] = poison
        assert torch.equal(mixer(c.neighbourhood(), c.ctx), expected)


def check_nobody_heard(mixer):
    """[5] Without neighbours a node keeps what it has."""
    c = case_of(mixer, heard=0.0)
    c.meta.ok[:] = False
    assert torch.equal(mixer(c.neighbourhood(), c.ctx), c.own)
    no_slots = Meta.of(torch.ones(len(c.own), 0, dtype=torch.bool))
    assert torch.equal(mixer(Neighbourhood.dense(c.own, c.v[:, :0], no_slots), c.ctx), c.own)


def check_agreement(mixer):
    """[6] Models that are identical stay what they are, to the bit."""
    c = case_of(mixer)
    c.v[:] = c.own[:, None]
    assert torch.equal(mixer(c.neighbourhood(), c.ctx), c.own)


def check_translation(mixer):
    """[7] Rules that only see differences move along when everything moves."""
    c = case_of(mixer, spread=0.25)
    moved = case_of(mixer, spread=0.25)
    moved.own += 2.0
    moved.v += 2.0
    torch.testing.assert_close(
        mixer(moved.neighbourhood(), c.ctx), mixer(c.neighbourhood(), c.ctx) + 2.0, rtol=0, atol=1e-5
    )


def check_finite(mixer):
    """[8] Any finite input gives a finite result, near agreement and far from it."""
    for spread in (1e-6, 1e-3, 1.0, 1e3, 1e6):
        c = case_of(mixer, spread=spread)
        assert torch.isfinite(mixer(c.neighbourhood(), c.ctx)).all()


def check_state(mixer):
    """[9] Rows of the state can be taken out, used and put back in the middle of a run."""
    c = case_of(mixer)
    together, apart = (Store(x=c.own.clone()) for _ in range(2))
    for _ in range(3):
        together["x"] = mixer(Neighbourhood.dense(together["x"], c.v, c.meta), c.ctx, together)
        for rows in (torch.tensor([3, 0]), torch.tensor([1, 2, 4])):
            sub = apart.take(rows)
            sub["x"] = mixer(Neighbourhood.dense(sub["x"], c.v[rows], c.meta.rows(rows)), c.ctx.rows(rows), sub)
            apart.put(rows, sub)
    assert together.keys() == apart.keys()
    for name in together:
        assert_same(mixer, apart[name], together[name])


def check_partial_vectors(mixer):
    """Entries that did not arrive are never used; a slot of which nothing arrived counts as agreeing."""
    c = case_of(mixer)
    cov = torch.rand(c.v.shape, generator=torch.Generator().manual_seed(1)) < 0.5
    partial = Neighbourhood.dense(c.own, c.v.clone(), c.meta, cov)
    expected = mixer(partial, c.ctx)
    c.v[~cov] = torch.nan
    assert torch.equal(mixer(Neighbourhood.dense(c.own, c.v, c.meta, cov), c.ctx), expected)
    nothing = Neighbourhood.dense(c.own, c.v, c.meta, torch.zeros_like(cov))
    assert torch.equal(mixer(nothing, c.ctx), c.own)


ALL = (
    check_shape_and_purity,
    check_batch_is_many_singles,
    check_pieces,
    check_order_of_slots,
    check_empty_slots,
    check_nobody_heard,
    check_agreement,
    check_finite,
    check_state,
    check_partial_vectors,
)
COEFFICIENT_ONLY = (check_translation,)


def checks_for(mixer):
    checks = ALL + (COEFFICIENT_ONLY if isinstance(mixer, CoefMixer) else ())
    return tuple(check for check in checks if check is not check_translation or sees_only_differences(mixer))
