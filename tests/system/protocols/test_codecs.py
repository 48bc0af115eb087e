"""The conformance suite over all registered codecs; and the suite itself, on codecs that are wrong on purpose."""

import pytest
import torch

from aggregation.codecs import registry
from aggregation.codecs.low_rank import Sketch
from aggregation.codecs.quantizers import Sign
from aggregation.codecs.sparse import TopK
from tests.conformance import codec_checks as checks
from tests.conformance.codec_checks import VARIANTS

SAME_CODE = [
    ("block-quant", {"rounding": "stochastic"}),
    ("dct-top-k", {"ratio": 0.5, "chunk": 8}),
    ("fedzip", {"ratio": 0.05, "bits": 4}),
    ("l-greco", {"codec": {"name": "random-k", "ratio": 0.4}}),
    ("sign", {"block": 64}),
    ("terngrad", {"block": 64}),
    ("top-k", {"ratio": 0.01}),
]
"""Variants that differ from another one only in their numbers."""


def marks(name, params, check):
    # L-GreCo solves a knapsack for each draw. test_composite.py shows that it is no worse than its inner codec.
    is_slow = (name, params) in SAME_CODE or (name, check) == ("l-greco", checks.check_contraction)
    return [pytest.mark.slow] if is_slow else []


CASES = [
    pytest.param(name, params, check, id=f"{check.__name__}-{name} {params}", marks=marks(name, params, check))
    for name in registry.names()
    for params in VARIANTS.get(name, [{}])
    for check in checks.ALL
]


@pytest.mark.quick_cases(49)
@pytest.mark.parametrize(("name", "params", "check"), CASES)
def test_conformance(name, params, check):
    check(registry.build(name, params))


class Boastful(TopK):
    def delta(self, width):
        return min(1.0, 2 * super().delta(width))


class Leaky(Sign):
    def _encode(self, v, ctx):
        fields = super()._encode(v, ctx)
        return {**fields, "scale": fields["scale"].mean(0, keepdim=True).expand_as(fields["scale"]).clone()}


class Trusting(TopK):
    """Takes indices as they come."""

    def _decode(self, packet):
        values = packet.fields["values"]
        index = packet.fields["index"].long()[:, : values.shape[1]] * 7
        return values.new_zeros(len(values), packet.width).scatter_(1, index, values[:, : index.shape[1]]), None


class Biased(Sketch):
    def _decode(self, packet):
        return 0.9 * super()._decode(packet)[0], None


class Copies(TopK):
    def _encode(self, v, ctx):
        return super()._encode(v.double() * 1.0, ctx)


class Padded(TopK):
    def num_bytes(self, width):
        return super().num_bytes(width) + 1


@pytest.mark.parametrize(
    ("broken", "noticed_by"),
    [
        (Boastful, checks.check_contraction),
        (Leaky, checks.check_batch_is_many_singles),
        (Trusting, checks.check_hostile_bytes),
        (Biased, checks.check_unbiased),
        (Copies, checks.check_memory),
        (Padded, checks.check_bytes),
    ],
)
def test_the_suite_notices_a_broken_codec(broken, noticed_by):
    with pytest.raises((AssertionError, RuntimeError)):
        noticed_by(broken(broken.Config()))


def test_the_watch_sees_a_large_tensor():
    with checks.Largest(torch.empty(1)) as largest:
        torch.zeros(1000).double()
    assert largest.num_bytes == 8000
