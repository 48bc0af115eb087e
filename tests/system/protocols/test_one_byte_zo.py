"""One byte per gradient: models that are equal to the bit, whatever the order of entries and whatever gets lost."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.algorithms import registry
from aggregation.algorithms.one_byte_zo import IS_BEHIND, KNOWN, PAST, decoded, encoded
from aggregation.errors import ConditionError, NeedsError
from aggregation.method import Method
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta
from aggregation.seeding import rng, rows_rng
from aggregation.steps import registry as steps
from aggregation.store import Store
from aggregation.weights import registry as weights
from tests.conformance.cases import space

NODES, WIDTH, K = 4, 12, 3
TARGETS = torch.randn(NODES, WIDTH, generator=torch.Generator().manual_seed(1))
EVERYBODY = range(NODES)
RING = [((i - 1) % NODES, (i + 1) % NODES) for i in EVERYBODY]


def method(step="zeroth-order", **params):
    step = steps.build(step, {"directions": K} if step == "zeroth-order" else {})
    algorithm = registry.build("one-byte-zo", {"directions": K, "lr": 0.02, "remembered": 64} | params)
    return Method(algorithm, step, weights.build("uniform"), {})


def ctx(t, nodes=EVERYBODY):
    zero = torch.zeros(len(nodes))
    return Ctx(
        t=zero.long() + t,
        now=zero.double(),
        lr=zero.double() + 0.1,
        neighbours=zero.long(),
        space=space(WIDTH),
        rng=rows_rng(0, "test", list(nodes), [t] * len(nodes)),
    )


def start(m, dtype=torch.float32):
    store = Store(x=torch.ones(NODES, WIDTH, dtype=dtype))
    m.init(store, ctx(0))
    return store


def oracle(x, h):
    d = x - TARGETS.to(x)
    return d, 0.5 * d.square().sum(1)


def train(m, store, t, who=EVERYBODY):
    """Do one local step at some nodes."""
    H = torch.tensor([int(node in who) for node in EVERYBODY])
    m.train(store, oracle, H, ctx(t))


def messages(m, store, *, has_model=False):
    """Return what all nodes send."""
    sent = {name: values.clone().float() for name, values in m.outbox(store, ctx(0), None).items()}
    if not has_model:
        sent["x"][:] = torch.nan
    return sent


def receive(m, store, row, sent, senders):
    """Node `row` hears the messages of some others."""
    sub, senders = store.take(torch.tensor([row])), list(senders)
    slots = {name: Dense(values[senders][None]) for name, values in sent.items()}
    m.mix(sub, Inbox(Meta.of(torch.ones(1, len(senders), dtype=torch.bool)), slots), ctx(0, [row]))
    store.put(torch.tensor([row]), sub)


def exchange(m, store, *, graph=RING, lost=lambda sender, receiver: False, **what):
    """All hear their neighbours, but for what is lost."""
    sent = messages(m, store, **what)
    for row, around in enumerate(graph):
        receive(m, store, row, sent, [j for j in around if not lost(j, row)])


def seeds(store, row):
    return {seed for seed in store[KNOWN][row, :, 0].tolist() if seed}


def assert_all_alike(store):
    assert (store["x"] == store["x"][0]).all()
    assert (store[KNOWN] == store[KNOWN][0]).all()
    assert (store[PAST] == store[PAST][0]).all()


def test_a_message_has_eight_bytes_and_one_for_each_direction_an_entry():
    channels = {channel.name: channel for channel in method(remembered=10).algorithm.channels}
    assert (channels["entries"].dtype, channels["entries"].width(None)) == ("u8", 10 * (8 + K) + 24)
    assert channels["x"].every == 100


def test_in_any_order_the_same_entries_give_the_same_bits():
    m = method()
    store = start(m)
    log = []
    for t in range(5):
        train(m, store, t)
        log.append(messages(m, store))
    backwards = store.take(torch.arange(NODES))
    for sent in log:
        receive(m, store, 0, sent, (1, 2, 3))
    for sent in reversed(log):
        for sender in (3, 1, 2):
            receive(m, backwards, 0, sent, [sender])
    assert torch.equal(store["x"][0], backwards["x"][0])
    assert len(seeds(store, 0)) == 5 * NODES
    floats = [torch.randn(1000, generator=torch.Generator().manual_seed(k)) for k in range(9)]
    assert not torch.equal(sum(floats), sum(reversed(floats)))  # which a sum of floats does not do


def test_an_entry_is_the_step_of_the_paper():
    m = method()
    store = start(m)
    train(m, store, 0)
    seed, *byte = store[KNOWN][2, 0].tolist()
    p = decoded(torch.tensor(byte))
    z = torch.stack([torch.randn(WIDTH, generator=rng(seed, "directions", k, 0, "z")).double() for k in range(K)])
    expected = torch.ones(WIDTH).double() - 0.02 / K * (p[:, None] * z).sum(0)
    torch.testing.assert_close(store["x"][2].double(), expected, rtol=0, atol=1.1e-6)
    torch.testing.assert_close(p, z @ (1.0 - TARGETS[2].double()), rtol=0.04, atol=0.02)


def test_steps_below_the_unit_count_in_the_mean():
    m = method(lr=1e-7)
    store, exact = start(m), torch.zeros(WIDTH).double()
    for t in range(400):
        train(m, store, t, [0])
        seed, *byte = store[KNOWN][0, 0].tolist()
        for k, p in enumerate(decoded(torch.tensor(byte)).tolist()):
            exact += 1e-7 / K * p * torch.randn(WIDTH, generator=rng(seed, "directions", k, 0, "z")).double()
    moved = 1.0 - store["x"][0].double()
    assert moved.abs().max() > 1e-6
    torch.testing.assert_close(moved, exact, rtol=0, atol=5 * math.sqrt(400 / 4) * 2.0**-20)


def test_peers_on_a_ring_learn_the_optimum_of_all_from_bytes_alone():
    m = method()
    store = start(m)
    for t in range(150):
        train(m, store, t)
        exchange(m, store)
    exchange(m, store)
    assert_all_alike(store)
    at_first = (1.0 - TARGETS.mean(0)).norm()
    assert (store["x"][0] - TARGETS.mean(0)).norm() < 0.25 * at_first


def test_lost_messages_do_no_harm():
    m = method()
    store = start(m)
    for t in range(60):
        train(m, store, t)
        exchange(m, store, lost=lambda i, j, t=t: (i + 2 * j + t) % 5 < 3)
    for _ in range(2):
        exchange(m, store)
    assert_all_alike(store)
    assert int(store[PAST][0, 1]) + len(seeds(store, 0)) == 60 * NODES


def test_who_was_away_for_less_than_entries_reach_back_lacks_nothing():
    m = method()
    store = start(m)
    for t in range(15):
        train(m, store, t, (1, 2, 3))
        exchange(m, store, graph=[(), (2, 3), (1, 3), (1, 2)])
    exchange(m, store)
    assert_all_alike(store)


def test_who_was_away_for_longer_waits_for_a_model_and_brings_what_it_has():
    m = method()
    store = start(m)
    for t in range(40):
        train(m, store, t, (1, 2, 3))
        exchange(m, store, graph=[(), (2, 3), (1, 3), (1, 2)])
    train(m, store, 40, [0])
    exchange(m, store)
    assert store[IS_BEHIND].tolist() == [True, False, False, False]
    before = seeds(store, 0)
    train(m, store, 41, [0])
    assert seeds(store, 0) == before  # at a model that nobody has, a step is worth nothing
    exchange(m, store, has_model=True)
    assert not store[IS_BEHIND].any()
    assert_all_alike(store)
    assert int(store[PAST][0, 1]) + len(seeds(store, 0)) == 40 * 3 + 1
    train(m, store, 42, [0])
    assert seeds(store, 0) != before


def test_of_two_parts_that_were_apart_the_larger_past_stays():
    m = method(remembered=8)
    store = start(m)
    for t in range(20):
        train(m, store, t, (0, 1, 2) if t % 2 else (1, 2, 3))
        exchange(m, store, graph=[(1, 2), (0, 2), (0, 1), ()])
    for _ in range(3):
        exchange(m, store, has_model=True)
    assert_all_alike(store)
    assert not store[IS_BEHIND].any()


@settings(max_examples=200, deadline=None, derandomize=True)
@given(p=st.floats(0.0195, 50.0), sign=st.sampled_from([-1.0, 1.0]))
def test_a_byte_is_within_a_thirtysecond_of_the_slope(p, sign):
    byte = encoded(torch.tensor([sign * p]))
    assert 0 <= byte <= 255
    assert decoded(byte).item() == pytest.approx(sign * p, rel=math.expm1(1 / 32) + 1e-9)


def test_bytes_at_the_ends():
    values = torch.tensor([0.0, -0.0, 1e-9, -1e-9, 1e9, -1e9, torch.nan, torch.inf])
    byte = encoded(values)
    assert ((byte >= 0) & (byte <= 255)).all()
    largest = math.exp(63 / 16)
    assert decoded(byte).tolist() == pytest.approx([0, 0, 0, 0, largest, -largest, 0, largest])
    assert torch.equal(encoded(decoded(torch.arange(256))), torch.arange(256).where(torch.arange(256) != 128, 0))
    assert decoded(torch.tensor([-5, 300])).isfinite().all()  # what a peer may send


def test_each_step_of_a_round_is_an_entry():
    m = method()
    store = start(m)
    m.train(store, oracle, torch.arange(NODES), ctx(0))
    assert [len(seeds(store, row)) for row in EVERYBODY] == [0, 1, 2, 3]
    exchange(m, store, graph=[[j for j in EVERYBODY if j != i] for i in EVERYBODY])
    assert_all_alike(store)


def test_nothing_is_sent_without_a_step_and_empty_slots_are_not_read():
    m = method()
    store = start(m)
    train(m, store, 0, (0, 3))
    assert [len(seeds(store, row)) for row in EVERYBODY] == [1, 0, 0, 1]
    assert torch.equal(store["x"][1], torch.ones(WIDTH))
    before = store["x"].clone()
    sent = {name: Dense(values[:, None] * torch.nan) for name, values in messages(m, store).items()}
    m.mix(store, Inbox(Meta.of(torch.zeros(NODES, 1, dtype=torch.bool)), sent), ctx(0))
    receive(m, store, 0, messages(m, store), ())
    train(m, store, 1, ())
    assert torch.equal(store["x"], before)


def test_it_says_what_it_needs():
    with pytest.raises(NeedsError, match="zeroth-order"):
        train(wrong := method("sgd"), start(wrong), 0)
    with pytest.raises(ConditionError, match="directions"):
        train(wrong := method(directions=K + 1), start(wrong), 0)
    with pytest.raises(ConditionError, match=r"set method\.algorithm\.range"):
        start(method(range=0.5))
