"""Deep Gradient Compression and 1-bit Adam against independent computations, and after lost messages."""

import numpy as np
import pytest
import torch

from aggregation.algorithms.compressed_updates import DeepGradientCompression, OneBitAdam
from aggregation.errors import ConditionError
from aggregation.store import MessageLayout
from peer.train.trainer.snapshots import snapshot_form
from tests.aggregation.algorithms.messages import Sending, complete
from tests.aggregation.algorithms.swarm import WIDTH
from tests.conformance.cases import space
from topology.registry import ComponentSpec

N = 4


def dgc(lr=0.02, **params):
    return Sending(complete(N), DeepGradientCompression, {"ratio": 0.4, "warmup": 0, **params}, lr=lr)


def adam(lr=0.05, **params):
    return Sending(complete(N), OneBitAdam, {"warmup": 5, **params}, lr=lr)


def gradients(swarm, x):
    return swarm.a.numpy() * (x - swarm.b.numpy())


def are_equal(swarm):
    return bool((swarm.x == swarm.x[0]).all())


def sizes(algorithm, exchanges, width=100_000):
    """Return the bytes per parameter of the snapshots in these exchanges."""
    form = MessageLayout(algorithm.channels, space(width))
    files = snapshot_form(None, form)
    assert files.size_bytes == max(files.sizes_bytes)
    return [files.sizes_bytes[form.level(exchange, 0)] / width for exchange in exchanges]


@pytest.mark.parametrize(("steps", "clip"), [(1, 0.0), (3, 0.0), (1, 0.03)])
def test_dgc_follows_the_recursion_of_its_paper(steps, clip):
    s = dgc(clip=clip)
    x, u, a = s.x[0].numpy().copy(), np.zeros((N, WIDTH)), np.zeros((N, WIDTH))
    for _ in range(12):
        trained = np.tile(x, (N, 1))
        for _ in range(steps):
            trained -= s.lr * gradients(s, trained)
        norms = np.linalg.norm(x - trained, axis=1, keepdims=True)
        u = 0.9 * u + (x - trained) * (np.minimum(1, clip / norms) if clip else 1)
        a += u
        is_sent = np.abs(a) >= np.sort(np.abs(a), axis=1)[:, -2:-1]
        x = x - (a * is_sent).mean(axis=0)
        a, u = a * ~is_sent, u * ~is_sent
        s.round(steps)
        np.testing.assert_allclose(s.x[0].numpy(), x, atol=1e-5)
        assert are_equal(s)


def test_dgc_has_the_warm_up_of_its_paper():
    algorithm = DeepGradientCompression(DeepGradientCompression.Config(warmup=10))
    shares = [stage.codec.delta(1_000_000) for stage in algorithm.stages]
    assert shares == pytest.approx([0.25, 0.0625, 0.015625, 0.004, 0.001], rel=0.03)
    found = sizes(algorithm, [0, 9, 10, 20, 39, 40, 999])
    assert found == pytest.approx([1.125, 1.125, 0.3, 0.08, 0.023, 0.008, 4.008], rel=0.15)


def test_dgc_loses_no_progress_between_the_stages():
    s = dgc(ratio=0.05, warmup=2, momentum=0.0)
    start, progress = s.x[0].clone(), torch.zeros(WIDTH, dtype=torch.float64)
    for _ in range(7):
        progress += s.lr * (s.a * (s.x - s.b)).mean(dim=0)
        s.round()
    torch.testing.assert_close(start - s.x[0] + s.store["dgc.a.x"].mean(dim=0), progress, rtol=0, atol=1e-6)


def test_dgc_leaves_a_diverged_model_for_the_runtime_to_notice():
    s = dgc()
    s.b[0] = torch.inf
    s.round()
    assert s.x.isfinite().all(dim=1).tolist() == [False, True, True, True]


def test_one_bit_adam_is_adam_in_the_warm_up_and_then_follows_its_recursion():
    s = adam(weight_decay=0.01)
    x = s.x[0].clone().requires_grad_()
    optimizer = torch.optim.AdamW([x], lr=s.lr, weight_decay=0.01)
    for _ in range(5):
        x.grad = (s.a * (x.detach() - s.b)).mean(dim=0)
        optimizer.step()
        s.round(H=2)
        torch.testing.assert_close(s.x[0], x.detach(), rtol=0, atol=1e-6)
    state, x = optimizer.state[x], x.detach().numpy()
    root = np.sqrt(state["exp_avg_sq"].numpy() / (1 - 0.999**5)) + 1e-8
    u, e = state["exp_avg"].numpy() / (1 - 0.9**5) / root, np.zeros((N, WIDTH))
    for _ in range(10):
        p = np.clip(0.9 * u + 0.1 * gradients(s, x) / root, -3, 3) + e
        c = np.sign(p) * np.abs(p).mean(axis=1, keepdims=True)
        e, u = p - c, c.mean(axis=0)
        x = x - s.lr * (u + 0.01 * x)
        s.round()
        np.testing.assert_allclose(s.x[0].numpy(), x, atol=1e-5)
        assert are_equal(s)


def test_one_bit_adam_sends_a_bit_for_each_entry_after_the_warm_up():
    found = sizes(OneBitAdam(OneBitAdam.Config()), [0, 99, 100, 998, 999])
    assert found == pytest.approx([4, 4, 0.131, 0.131, 8.131], rel=0.02)


def test_entries_without_a_gradient_in_the_warm_up_stay():
    s = adam()
    s.b[:, 0] = first = s.x[0, 0].item()
    s.rounds(20)
    assert (s.x[:, 0] == first).all()


def test_a_gradient_that_appears_after_the_warm_up_takes_no_huge_step():
    s = adam().rounds(5)
    s.store["one-bit-adam.v"][:, 0] = 1e-20
    before = s.x.clone()
    s.round()
    assert (s.x - before).abs().max() <= 3 * s.lr


def test_a_peer_that_missed_the_warm_up_waits_for_model_and_variance():
    s = adam(model_every=10).rounds(6)
    for name, tensor in s.store.items():
        tensor[0] = 1.0 if name == "x" else 0
    s.rounds(3)
    assert (s.x[0] == 1).all()
    s.round()
    assert (s.store["one-bit-adam.v"] == s.store["one-bit-adam.v"][1]).all()
    assert are_equal(s)


def test_one_bit_adam_rejects_a_second_optimizer():
    with pytest.raises(ConditionError, match="use step 'sgd'"):
        adam().algorithm.require(ComponentSpec("adam"), None)


@pytest.mark.parametrize("make", [dgc, adam])
def test_the_models_are_reunited_after_a_lost_message(make):
    s = make(model_every=10).rounds(6)
    s.round(ok=s.deaf(0))
    assert not are_equal(s)
    assert are_equal(s.rounds(3))


@pytest.mark.parametrize(("make", "channel"), [(dgc, "update"), (adam, "signs")])
def test_a_malformed_packet_counts_as_missing(make, channel):
    spoilt, missed = make().rounds(6), make().rounds(6)
    spoilt.round(tamper=lambda rows: rows[0, spoilt.form.spans[channel]].fill_(255))
    missed.round(ok=missed.ok & (missed.ids != 0))
    assert torch.equal(spoilt.x, missed.x)


@pytest.mark.parametrize("make", [dgc, adam])
def test_an_update_is_applied_once(make):
    s = make().rounds(6)
    before = s.x.clone()
    s.mix()
    assert torch.equal(s.x, before)


@pytest.mark.parametrize("make", [lambda: dgc(ratio=0.05, warmup=1), lambda: adam(warmup=1)])
def test_nodes_in_different_stages_share_a_batch(make):
    together, alone = make().rounds(1), make().rounds(1)
    t = torch.tensor([0, 1, 1, 9])
    for swarm, groups in ((together, [torch.arange(N)]), (alone, torch.arange(N).split(1))):
        for rows in groups:
            part, ctx = swarm.store.take(rows), swarm.ctx(rows)
            ctx.t.copy_(t[rows])
            swarm.method(rows).train(part, swarm.oracle(rows), torch.ones_like(rows), ctx)
            swarm.store.put(rows, part)
    assert all(torch.equal(together.store[name], alone.store[name]) for name in alone.store)
