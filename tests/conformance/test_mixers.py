"""The conformance suite over all registered mixers; and the suite itself, on rules that are wrong on purpose."""

import msgspec
import pytest
import torch

from aggregation.errors import NotFiniteError
from aggregation.mixers import registry
from aggregation.mixers.averaging import Linear
from aggregation.mixers.base import CoefMixer
from tests.conformance import mixer_checks as checks
from tests.conformance.cases import example


class Piece:
    class Config(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
        pass

    def __init__(self, config):
        self.config = config


class Nearest(Piece, CoefMixer):
    """A correct rule that needs the Gram matrix: half of the way to the nearest neighbour."""

    needs = frozenset({"gram"})

    def coef(self, s, ctx):
        d_BK = s.distance2()[:, 0, 1:]
        if d_BK.shape[1] == 0:
            return d_BK
        return 0.5 * torch.nn.functional.one_hot(d_BK.argmin(dim=1), d_BK.shape[1])


class Shortened(Piece, CoefMixer):
    """A correct rule that needs norms only: steps of bounded length."""

    needs = frozenset({"norm"})

    def coef(self, s, ctx):
        return s.meta.w * (1.0 / s.norm2.sqrt().clamp_min(1e-300)).clamp_max(1.0)


@pytest.fixture(params=[*registry.names(), Nearest, Shortened], ids=str)
def mixer(request):
    return example(registry, request.param) if isinstance(request.param, str) else request.param(None)


@pytest.mark.parametrize("check", checks.ALL + checks.COEFFICIENT_ONLY, ids=lambda check: check.__name__)
def test_conformance(mixer, check):
    if check in checks.checks_for(mixer):
        check(mixer)


class UsesEmptySlots(Linear):
    def __call__(self, h, ctx, st=None):
        d = (
            torch.stack([h.v.slot(k, slice(None), h.own.device) for k in range(h.shape[1])] or [h.own], 1)
            - h.own[:, None]
        )
        return h.own + (h.meta.w.float()[:, :, None] * d).sum(1) if h.shape[1] else h.own.clone()


class ProductsBeforeDifferences(Linear):
    def __call__(self, h, ctx, st=None):
        mixed = h.own * (1 - h.meta.w.sum(1, keepdim=True).float())
        for k in range(h.shape[1]):
            v = h.v.slot(k, slice(None), h.own.device)
            mixed += (h.meta.w[:, k, None].float() * v).masked_fill(~h.meta.ok[:, k, None], 0.0)
        return mixed


class LeaksAcrossNodes(Linear):
    def coef(self, s, ctx):
        return s.meta.w.mean(0, keepdim=True).expand_as(s.meta.w)


class PrefersTheFirstSlot(Linear):
    def coef(self, s, ctx):
        return s.meta.w / torch.arange(1, s.meta.w.shape[1] + 1)


class Shrinks(Linear):
    def __call__(self, h, ctx, st=None):
        return super().__call__(h, ctx, st) * 0.9999


class DividesByNothing(Linear):
    def coef(self, s, ctx):
        return s.meta.w

    def __call__(self, h, ctx, st=None):
        return super().__call__(h, ctx, st) / h.meta.ok.any(1, keepdim=True)


class Overwrites(Linear):
    def __call__(self, h, ctx, st=None):
        return h.own.copy_(super().__call__(h, ctx, st))


class DaemonDiffers(Linear):
    """What only the daemon does differently must be seen, even if it is small."""

    def coef(self, s, ctx):
        return s.meta.w * (1 + 1e-4 * (len(s.meta.w) == 1))


class ForgetsCoverage(Linear):
    def __call__(self, h, ctx, st=None):
        return super().__call__(type(h)(h.own, h.v, h.meta), ctx, st)


class CountsCalls(Linear):
    """State outside of the store: rows of a batch and single nodes see different counts."""

    calls = 0

    def coef(self, s, ctx):
        self.calls += 1
        return s.meta.w / self.calls


@pytest.mark.parametrize(
    ("broken", "noticed_by"),
    [
        (UsesEmptySlots, {checks.check_empty_slots}),
        (ProductsBeforeDifferences, {checks.check_agreement}),
        (LeaksAcrossNodes, {checks.check_batch_is_many_singles, checks.check_pieces}),
        (PrefersTheFirstSlot, {checks.check_order_of_slots}),
        (Shrinks, {checks.check_nobody_heard, checks.check_agreement, checks.check_translation}),
        (DividesByNothing, {checks.check_nobody_heard, checks.check_finite}),
        (Overwrites, {checks.check_shape_and_purity}),
        (DaemonDiffers, {checks.check_batch_is_many_singles}),
        (ForgetsCoverage, {checks.check_partial_vectors}),
        (CountsCalls, {checks.check_batch_is_many_singles, checks.check_state}),
    ],
)
def test_the_suite_notices_a_broken_rule(broken, noticed_by):
    registry.register("broken")(broken)
    try:
        failed = {check for check in checks.checks_for(broken(None)) if not _passes(check, registry.build("broken"))}
    finally:
        registry.unregister("broken")
    assert noticed_by <= failed


def _passes(check, mixer):
    try:
        check(mixer)
    except AssertionError, NotFiniteError:
        return False
    return True
