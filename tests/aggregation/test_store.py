"""The store, its table of peers, and the layout of messages."""

import pytest
import torch

from aggregation.algorithms import registry as algorithms
from aggregation.errors import ShapeError
from aggregation.neighbourhood import Dense, Meta, block
from aggregation.param_space import ParamSpace
from aggregation.store import Channel, Delivery, MessageLayout, Store, assign_columns, find_columns, fits_one_row


@pytest.fixture
def store():
    return Store(x=torch.arange(8.0).view(4, 2), count=torch.arange(4))


def test_take_copies(store):
    sub = store.take(torch.tensor([2, 0]))
    assert sub["x"].tolist() == [[4, 5], [0, 1]]
    assert sub["count"].tolist() == [2, 0]
    sub["x"].zero_()
    assert store["x"][2].tolist() == [4, 5]


def test_put_writes_only_its_rows(store):
    sub = store.take(torch.tensor([3, 1]))
    sub["x"] += 10
    store.put(torch.tensor([3, 1]), sub)
    assert store["x"].tolist() == [[0, 1], [12, 13], [4, 5], [16, 17]]


def test_state_that_appears_later_is_zero_for_the_others(store):
    sub = store.take(torch.tensor([1]))
    sub.state("m", sub["x"]).add_(5)
    store.put(torch.tensor([1]), sub)
    assert store["m"].tolist() == [[0, 0], [5, 5], [0, 0], [0, 0]]
    assert store.state("m", store["x"]) is store["m"]


def test_put_refuses_what_does_not_fit(store):
    ids = torch.tensor([1])
    with pytest.raises(ShapeError, match="lack count"):
        store.put(ids, Store(x=torch.zeros(1, 2)))
    with pytest.raises(ShapeError, match="x: rows"):
        store.put(ids, Store(x=torch.zeros(1, 3), count=torch.zeros(1, dtype=torch.int64)))
    with pytest.raises(ShapeError, match="x: rows"):
        store.put(ids, Store(x=torch.zeros(1, 2, dtype=torch.float64), count=torch.zeros(1, dtype=torch.int64)))
    with pytest.raises(ShapeError):
        store.put(ids, store.take(torch.tensor([1, 2])))


def test_number_of_nodes(store):
    assert store.num_nodes == 4


# A peer keeps its column however slots come, and who was silent for longest makes place.


def heard(*ids):
    return Meta.of(torch.ones(1, len(ids), dtype=torch.bool), ids=torch.tensor([ids]))


def at(t):
    return torch.tensor([t])


def test_a_peer_keeps_its_column():
    st = Store(x=torch.zeros(1, 1))
    first = assign_columns(st, "t", heard(2**61, 0), at(0), 4)
    assert first.new.all()
    assert first.column[0, 0] != first.column[0, 1]
    again = assign_columns(st, "t", heard(5, 0, 2**61), at(1), 4)
    assert again.new.tolist() == [[True, False, False]]
    assert again.column[0, 1:].tolist() == first.column[0].flip(0).tolist()
    assert find_columns(st, "t", heard(7, 0), 4).known.tolist() == [[False, True]]


def test_who_was_heard_longest_ago_makes_place():
    st = Store(x=torch.zeros(1, 1))
    assign_columns(st, "t", heard(1), at(0), 2)
    assign_columns(st, "t", heard(2), at(1), 2)
    assign_columns(st, "t", heard(1), at(2), 2)
    assert assign_columns(st, "t", heard(3), at(3), 2).new.all()
    assert find_columns(st, "t", heard(1, 2, 3), 2).known.tolist() == [[True, False, True]]


def test_more_peers_at_once_than_there_are_columns():
    st = Store(x=torch.zeros(1, 1))
    assert assign_columns(st, "t", heard(1, 2, 3), at(0), 2).known.tolist() == [[True, True, False]]


def test_an_empty_slot_is_nobody():
    st = Store(x=torch.zeros(1, 1))
    meta = Meta.of(torch.tensor([[False, True]]), ids=torch.tensor([[4, 5]]))
    assert assign_columns(st, "t", meta, at(0), 2).known.tolist() == [[False, True]]
    assert find_columns(st, "t", heard(4, 5), 2).known.tolist() == [[False, True]]


# What a peer sends at once is one row, and algorithms find their channels in it again.

SPACE = ParamSpace.from_module(torch.nn.Linear(4, 3))


def form_of(name, **params):
    return MessageLayout(algorithms.build(name, params).channels, SPACE)


def test_a_model_alone_is_the_row_itself():
    form, x = form_of("gossip"), torch.randn(2, SPACE.width)
    assert form.is_model
    assert form.width == SPACE.width
    assert form.pack({"x": x}) is x


@pytest.mark.parametrize(
    ("name", "params", "widths"),
    [
        ("gradient-tracking", {}, {"x": 15, "y": 15}),
        ("gossip-learning", {"parts": 4}, {"x": 15, "age": 4}),
        ("fedcac", {}, {"x": 15, "mask": 15}),
        ("frl", {}, {"rank": 15}),
        ("distributed-lion", {}, {"x": 15, "sign": 15, "is_cast": 1}),
        ("one-byte-zo", {"remembered": 2, "directions": 1}, {"x": 15, "entries": 42}),
    ],
)
def test_channels_lie_side_by_side_with_the_model_first(name, params, widths):
    form = form_of(name, **params)
    sent = {channel: torch.randn(2, width) for channel, width in reversed(widths.items())}
    row_BW = form.pack(sent)
    assert row_BW.shape == (2, form.width)
    assert {channel: span.stop - span.start for channel, span in form.spans.items()} == widths
    assert form.spans.get("x", slice(0)).start in (0, None)
    for channel, values in form.unpack(Dense(row_BW[:, None])).items():
        assert torch.equal(block(values, slice(None), torch.device("cpu"))[:, 0], sent[channel])


def test_what_is_delivered_in_another_way_is_not_in_the_row():
    for name in ("acid", "push-sum", "choco"):
        assert not fits_one_row(algorithms.build(name, {}).channels)
        assert form_of(name).is_model


def test_what_is_part_of_some_exchanges_only_is_nan_in_the_others():
    form = form_of("distributed-lion", model_every=4)
    assert [form.level(exchange, 0) for exchange in range(8)] == [0, 0, 0, 1] * 2
    assert [form.level(exchange, 6) for exchange in range(8)] == [0, 0, 0, 1, 0, 1, 1, 1]
    rows = torch.ones(2, form.width)
    form.shorten(rows, torch.tensor([0, 1]))
    assert rows[0, :15].isnan().all()
    assert rows[0, 15:].eq(1).all()
    assert rows[1].eq(1).all()
    assert torch.equal(form.filled(rows)[0, :15], torch.zeros(15))
    rows[1, 3] = torch.nan
    assert form.filled(rows)[1, 3].isnan()  # that is something else


def channel(name, every):
    return Channel(name, Delivery.LATEST, lambda _: 2, every=every)


def test_periods_that_divide_one_another_are_levels():
    form = MessageLayout([channel("x", 1), channel("s", 6), channel("m", 3)], SPACE)
    assert [[one.name for one in level] for level in form.levels] == [["x"], ["x", "m"], ["x", "s", "m"]]
    assert [form.level(exchange, 0) for exchange in range(7)] == [0, 0, 1, 0, 0, 2, 0]
    rows = torch.ones(3, 6)
    form.shorten(rows, torch.tensor([0, 1, 2]))
    assert rows.isfinite().sum(dim=1).tolist() == [2, 4, 6]
    with pytest.raises(ShapeError, match="must divide"):
        MessageLayout([channel("x", 2), channel("m", 3)], SPACE)


def test_a_warm_up_has_channels_of_its_own():
    def channel(name, **when):
        return Channel(name, Delivery.LATEST, lambda _: 1, **when)

    form = MessageLayout([channel("x", every=2), channel("early", end=3), channel("late", begin=3)], SPACE)
    sent = [" ".join(one.name for one in form.levels[form.level(exchange, 7)]) for exchange in range(7)]
    assert sent == ["early", "x early", "early", "x late", "late", "x late", "x late"]
    assert form.level(1, 0) == len(form.levels) - 1
    rows = torch.ones(2, 3)
    form.shorten(rows, torch.tensor([form.level(0, 0), form.level(3, 0)]))
    assert form.filled(rows).tolist() == [[0, 1, 0], [1, 0, 1]]
