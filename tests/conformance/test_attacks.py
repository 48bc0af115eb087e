"""What every registered attack promises."""

from dataclasses import replace

import pytest
import torch

from aggregation.attacks import registry
from aggregation.attacks.base import Attack
from aggregation.store import Store
from tests.aggregation.attacks.views import craft, view
from tests.conformance.cases import example


@pytest.fixture(params=registry.names())
def attack(request):
    return example(registry, request.param)


def seen_by(dtype=torch.float32, **kw):
    seen = view(dtype=dtype, **kw)

    def outputs(sent):
        weight = 1 / (len(seen.x) + len(sent))
        return seen.x + weight * sum((v[0] - seen.x for v in sent), torch.zeros_like(seen.x))

    return replace(seen, outputs=outputs)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_shape_and_dtype(attack, dtype):
    seen = seen_by(dtype)
    sent = craft(attack, seen)
    assert isinstance(attack, Attack)
    assert sent.shape == (*seen.dst.shape, seen.x.shape[1])
    assert sent.dtype == dtype


def test_what_is_seen_is_left_as_it_is(attack):
    seen = seen_by()
    before = seen.x.clone(), seen.dst.clone(), seen.hoods.w.clone()
    craft(attack, seen)
    assert all(torch.equal(a, b) for a, b in zip(before, (seen.x, seen.dst, seen.hoods.w), strict=True))
    labels = torch.arange(10)
    attack.labels(labels, 10)
    assert torch.equal(labels, torch.arange(10))


def test_the_same_round_gives_the_same(attack):
    first, second = craft(attack, seen_by(), t=3), craft(attack, seen_by(), t=3)
    assert torch.equal(first.nan_to_num(), second.nan_to_num())
    assert torch.equal(first.isfinite(), second.isfinite())


def test_no_attackers_send_nothing(attack):
    assert craft(attack, seen_by(bad=())).shape == (0, 4, 11)


def test_missing_receivers_matter_to_nobody(attack):
    seen = seen_by()
    other = replace(seen, dst=torch.where(seen.ok, seen.dst, (seen.dst + 1) % len(seen.x)))
    a, b = craft(attack, seen), craft(attack, other)
    assert torch.equal(a[seen.ok].nan_to_num(), b[seen.ok].nan_to_num())


def test_what_other_attackers_would_say_does_not_matter(attack):
    """Rows of the honest decide, and the own row; a victim's row, to the victim."""
    seen = seen_by(bad=(2, 5))
    junk = seen.x.clone()
    junk[5] = 1e6
    a, b = craft(attack, seen), craft(attack, replace(seen, x=junk))
    others = seen.dst[0] != 5
    assert torch.equal(a[0][others].nan_to_num(), b[0][others].nan_to_num())


def test_state_is_a_row_per_attacker(attack):
    """An attacker alone, as in a live daemon, sends what it sends among others that see the same."""
    both, alone = Store(x=torch.zeros(2, 1)), Store(x=torch.zeros(2, 1))
    for t in range(3):
        seen = seen_by(seed=t)
        expected = craft(attack, seen, t, both)
        alone = alone.take(torch.arange(2))
        got = craft(attack, seen, t, alone)
        assert torch.equal(got.nan_to_num(), expected.nan_to_num())
    assert all(len(rows) == 2 for rows in both.values())
