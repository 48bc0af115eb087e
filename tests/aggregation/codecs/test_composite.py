"""L-GreCo, and exact buffers beside any codec."""

import itertools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.codecs import registry
from aggregation.codecs.composite import choose, with_exact_buffers
from aggregation.errors import PacketError, ShapeError
from aggregation.param_space import ParamSpace, Segment
from tests.conformance import codec_checks as checks
from tests.conformance.codec_checks import SPACE, context, vectors
from topology.errors import BadParameterError

# L-GreCo: never more bytes than uniform ratios, never more error; and as little error as there can be.

tables = st.integers(1, 4).flatmap(
    lambda tensors: st.integers(1, 4).flatmap(
        lambda ratios: st.tuples(
            *(
                st.lists(
                    st.lists(st.integers(0, 40), min_size=ratios, max_size=ratios), min_size=tensors, max_size=tensors
                )
                for _ in range(2)
            ),
            st.integers(0, ratios - 1),
        )
    )
)


def total(table, choices):
    return sum(row[choice] for row, choice in zip(table, choices, strict=True))


@settings(max_examples=100, deadline=None, derandomize=True)
@given(tables)
def test_never_worse_than_uniform_and_the_best_but_for_rounding(case):
    error, size, uniform = case
    chosen = choose(torch.tensor(error), torch.tensor(size), uniform, buckets=1000)
    everywhere = [uniform] * len(size)
    budget = total(size, everywhere)
    assert total(size, chosen) <= budget
    assert total(error, chosen) <= total(error, everywhere)
    combinations = itertools.product(range(len(size[0])), repeat=len(size))
    # each of the tensors may lose up to a bucket to rounding
    strict = [c for c in combinations if total(size, c) <= budget * (1 - len(size) / 1000)]
    assert all(total(error, chosen) <= total(error, c) for c in strict)


def uneven():
    """Return a vector most of which lies in one of its tensors."""
    v = 0.01 * vectors(3, SPACE.width)
    v[:, 792:1224] *= 300.0
    return v


@pytest.mark.parametrize(
    ("codec", "by"), [({"name": "random-k", "ratio": 0.1}, 0.9), ({"name": "powersgd", "rank": 2}, 0.8)]
)
def test_the_same_bytes_lose_less_where_tensors_differ(codec, by):
    v, usual = uneven(), registry.build(codec["name"], {k: codec[k] for k in codec if k != "name"}).for_space(SPACE)
    chosen = registry.build("l-greco", {"codec": codec}).for_space(SPACE)
    lost = [(c.decode(c.encode(v, context(3)))[0] - v).square().sum(1) for c in (chosen, usual)]
    assert (lost[0] < by * lost[1]).all()
    assert chosen.num_bytes(SPACE.width) < usual.num_bytes(SPACE.width) + 100


def test_a_part_of_a_model_is_chosen_by_what_changed():
    codec, v = registry.build("l-greco").for_space(SPACE), vectors(3, SPACE.width)
    values, sent = codec.decode(codec.encode_part(v, uneven(), context(3)))
    assert torch.equal(values[sent], v[sent])
    assert sent[:, 792:1224].double().mean() > 3 * sent[:, :768].double().mean()


@pytest.mark.parametrize(
    ("codec", "why"),
    [
        ({"name": "top-k"}, r"largest entries.*already"),
        ({"name": "sign"}, "has no ratio to choose"),
        ({"name": "random-k", "unbiased": True}, "makes the codec biased"),
    ],
)
def test_codecs_without_a_choice_are_refused(codec, why):
    with pytest.raises(BadParameterError, match=why):
        registry.build("l-greco", {"codec": codec})


def test_a_budget_of_nothing_means_nothing():
    assert choose(torch.tensor([[1, 9], [1, 9]]), torch.tensor([[1, 0], [0, 0]]), 1) == [1, 0]


def test_tables_that_do_not_fit_are_refused():
    with pytest.raises(ShapeError):
        choose(torch.ones(2, 3), torch.ones(2, 2), 0)
    with pytest.raises(ShapeError):
        choose(torch.ones(2, 3), torch.ones(2, 3), 3)


# Running statistics travel whole, whatever compresses the rest.

MIXED = ParamSpace(
    [
        Segment("w", 0, (6, 10), "weight"),
        Segment("mean", 60, (5,), "buffer"),
        Segment("b", 65, (7,), "bias"),
        Segment("var", 72, (5,), "buffer"),
    ]
)
ONLY = ParamSpace([Segment("mean", 0, (5,), "buffer")])


@pytest.mark.parametrize("name", registry.names())
def test_buffers_are_exact_and_the_rest_is_the_codecs(name):
    codec, v = registry.build(name), vectors(3, 77)
    spared = with_exact_buffers(codec, MIXED)
    packet = spared.encode(v, context(3))
    values, sent = spared.decode(spared.packet_from(packet.to_bytes(), 77, rows=3))
    trained = torch.cat([torch.arange(60), torch.arange(65, 72)])
    inner = codec.for_space(ParamSpace([Segment("w", 0, (6, 10), "weight"), Segment("b", 60, (7,), "bias")]))
    expected, expected_sent = inner.decode(inner.encode(v[:, trained], context(3)))
    assert torch.equal(values[:, trained], expected)
    assert torch.equal(values[:, 60:65], v[:, 60:65])
    assert torch.equal(values[:, 72:], v[:, 72:])
    assert (sent is None) == (expected_sent is None)
    assert sent is None or sent[:, 60:65].all()
    assert spared.num_bytes(77) == packet.num_bytes == inner.num_bytes(67) + 40
    assert spared.delta(77) == inner.delta(67)


def test_a_model_without_buffers_has_the_codec_itself_and_one_of_buffers_only_has_none():
    codec = registry.build("top-k")
    assert type(with_exact_buffers(codec, checks.SPACE)) is type(codec)
    only = with_exact_buffers(codec, ONLY)
    v = vectors(2, 5)
    assert torch.equal(only.decode(only.encode(v, context(2)))[0], v)
    assert only.delta(5) == 1.0
    with pytest.raises(PacketError):
        only.packet_from(b"", 5)
