"""Encoded models where only the newest message counts."""

import pytest
import torch

from aggregation.codecs import registry as codecs
from aggregation.codecs.models import SENT, ModelCodec
from aggregation.errors import NeedsError, NotFiniteError, ShapeError
from aggregation.param_space import ParamSpace, Segment
from aggregation.store import Store
from tests.conformance.codec_checks import context, vectors

NODES, WIDTH, TRAINED = 3, 50, 45
SPACE = ParamSpace([Segment("w", 0, (9, 5), "weight"), Segment("running_var", 45, (5,), "buffer")])


def made(name, **params):
    return ModelCodec(codecs.build(name, params), SPACE)


def start(codec):
    st = Store(x=vectors(NODES, WIDTH))
    codec.init(st)
    return st


def exchange(codec, st, v, round=0):
    ctx = context(NODES, torch.full((NODES,), round))
    packet = codec.encode(st, v, ctx)
    codec.note_sent(st, v, ctx)
    return codec.decode(packet)


@pytest.mark.parametrize("name", ["block-quant", "identity", "top-k", "random-k"])
def test_fields_are_what_is_encoded_and_buffers_arrive_whole(name):
    codec = made(name)
    st = start(codec)
    v = vectors(NODES, WIDTH, seed=5)
    packet = codec.encode(st, v, context(NODES))
    assert {f.name: f.shape for f in codec.fields} == {n: tuple(t.shape[1:]) for n, t in packet.fields.items()}
    values, sent = codec.decode(packet)
    assert torch.equal(values[:, TRAINED:], v[:, TRAINED:])
    assert sent is None or bool(sent[:, TRAINED:].all())
    assert (sent is not None) == codec.sends_part


@pytest.mark.parametrize("name", ["sign", "sketch", "powersgd", "dct-top-k"])
def test_who_needs_memory_at_receivers_is_refused(name):
    with pytest.raises(NeedsError, match="increments"):
        made(name)


def test_the_largest_changes_are_told_as_they_are():
    codec = made("top-k", ratio=4 / TRAINED)
    st = start(codec)
    v = st["x"].clone()
    moved = torch.tensor([[1, 7, 20, 33], [0, 2, 3, 44], [5, 6, 7, 8]])
    v.scatter_add_(1, moved, torch.full((NODES, 4), 0.5))
    values, sent = exchange(codec, st, v)
    told = torch.zeros(NODES, WIDTH, dtype=torch.bool).scatter_(1, moved, value=True)
    told[:, TRAINED:] = True
    assert torch.equal(sent, told)
    assert torch.equal(values[told], v[told])  # the value, and not how it changed
    assert torch.equal(st[SENT], v)


def test_what_was_left_out_grows_until_it_is_told():
    """A small steady change beside large ones that go to and fro is told in the end: nothing is starved."""
    codec = made("top-k", ratio=4 / TRAINED)
    st = start(codec)
    v = st["x"].clone()
    for round in range(40):
        v[:, 0] += 0.1
        v[:, 10:20] += 0.7 * (-1) ** round
        _, sent = exchange(codec, st, v, round)
        if bool(sent[:, 0].all()):
            return
    raise AssertionError("never told")


def test_a_message_that_is_lost_does_no_harm():
    """Two receivers, one of whom missed the first message: where both heard of an entry since, they hold the same."""
    codec = made("top-k", ratio=0.5)
    st = start(codec)
    heard = [torch.zeros(NODES, WIDTH), torch.zeros(NODES, WIDTH)]
    v = st["x"].clone()
    for round in range(6):
        v = v + vectors(NODES, WIDTH, seed=10 + round, scale=0.3)
        values, sent = exchange(codec, st, v, round)
        for receiver in range(round == 0, 2):
            heard[receiver] = values.where(sent, heard[receiver])
    assert float((heard[0] == heard[1]).double().mean()) > 0.9
    known = heard[1] != 0
    assert torch.equal(heard[1][known], st[SENT][known])


def test_encoding_changes_nothing():
    codec = made("top-k")
    st = start(codec)
    v = vectors(NODES, WIDTH, seed=4)
    before = st[SENT].clone()
    one, other = codec.encode(st, v, context(NODES)), codec.encode(st, v, context(NODES))
    assert torch.equal(st[SENT], before)
    assert one.to_bytes() == other.to_bytes()


def test_only_who_chooses_keeps_anything():
    assert SENT in start(made("top-k"))
    for name in ("block-quant", "identity", "random-k"):
        assert set(start(made(name))) == {"x"}


def test_a_part_by_worth_is_for_codecs_that_send_parts():
    v, ctx = vectors(2, 20), context(2)
    with pytest.raises(NeedsError, match=r"BlockQuant.*a part"):
        codecs.build("block-quant", {}).encode_part(v, v, ctx)
    top = codecs.build("top-k", {"ratio": 0.1})
    with pytest.raises(NotFiniteError):
        top.encode_part(v, v * torch.nan, ctx)
    with pytest.raises(NotFiniteError):
        top.encode_part(v * torch.nan, v, ctx)
    with pytest.raises(ShapeError):
        top.for_space(SPACE).encode_part(v, v, ctx)
    assert top.encode_part(v, v, ctx).to_bytes() == top.encode(v, ctx).to_bytes()
    worth = torch.zeros(2, 20)
    worth[:, 3:5] = 1.0
    values, sent = top.decode(top.encode_part(v, worth, ctx))
    assert sent[:, 3:5].all()
    assert int(sent.sum()) == 4
    assert torch.equal(values[sent], v[sent])
