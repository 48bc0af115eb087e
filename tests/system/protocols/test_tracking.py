"""Gradient tracking, D², EXTRA, CHOCO, BEER and CDProxSGT."""

import dataclasses

import pytest
import torch

from aggregation.algorithms import registry
from aggregation.errors import ConditionError
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Dense, Inbox, Meta
from aggregation.param_space import ParamSpace, Segment
from aggregation.store import Store
from tests.aggregation.algorithms.swarm import Swarm, ring
from tests.conformance.codec_checks import context, vectors
from tests.topology.matrices import smallest_eigenvalue
from topology.errors import BadParameterError

# Gradient tracking, D² and EXTRA: what the papers promise on data that differ from peer to peer.

EXACT = ["gradient-tracking", "d2", "extra"]


def close(a, b, atol=1e-12):
    torch.testing.assert_close(a, b, rtol=0, atol=atol)


@pytest.mark.parametrize("name", EXACT)
@pytest.mark.parametrize("lr", [pytest.param(0.1, marks=pytest.mark.slow), 0.25])
def test_peers_stop_at_the_optimum_of_the_sum_with_any_step_size(name, lr):
    assert Swarm(ring(8), name, lr=lr).rounds(200).distance2() < 1e-9


def test_plain_gossip_stops_away_from_the_optimum_and_models_disagree():
    assert Swarm(ring(8), "gossip").rounds(100).distance2() > 1e-2
    assert Swarm(ring(8), "gossip", lr=0.05).rounds(250, H=4).x.var(0).sum() > 1e-2


@pytest.mark.parametrize("name", EXACT)
def test_with_weight_decay_they_stop_at_the_optimum_that_has_it(name):
    swarm = Swarm(ring(8), name, weight_decay=0.3).rounds(200)
    assert swarm.distance2() < 1e-9
    assert (swarm.optimum - Swarm(ring(8), name).optimum).norm() > 0.1


@pytest.mark.parametrize("name", EXACT)
def test_several_local_steps_still_agree(name):
    swarm = Swarm(ring(8), name, lr=0.05).rounds(250, H=4)
    assert swarm.x.var(0).sum() < 1e-9


def test_gradient_tracking_follows_its_equations():
    swarm = Swarm(ring(6), "gradient-tracking")
    x = swarm.x.clone()
    y, last = torch.zeros_like(x), torch.zeros_like(x)
    for _ in range(7):
        g = swarm.a * (x - swarm.b)
        y = y + g - last
        last = g
        x, y = swarm.W @ (x - swarm.lr * y), swarm.W @ y
    swarm.rounds(7)
    close(swarm.x, x)
    close(swarm.store["gradient-tracking.y"], y)


@pytest.mark.parametrize("lazy", [True, False])
def test_d2_follows_the_equation_of_the_paper(lazy):
    swarm = Swarm(ring(6, own=0.5), "d2", {"lazy": lazy})
    W = (torch.eye(6) + swarm.W) / 2 if lazy else swarm.W
    gradient = lambda x: swarm.a * (x - swarm.b)  # noqa: E731
    before, x = swarm.x, W @ (swarm.x - swarm.lr * gradient(swarm.x))
    for _ in range(9):
        before, x = x, W @ (2 * x - before - swarm.lr * (gradient(x) - gradient(before)))
    close(swarm.rounds(10).x, x)


def test_extra_follows_the_equation_of_the_paper_and_sends_the_model_of_before():
    swarm = Swarm(ring(6), "extra")
    eye = torch.eye(6)
    gradient = lambda x: swarm.a * (x - swarm.b)  # noqa: E731
    before, x = swarm.x, swarm.W @ swarm.x - swarm.lr * gradient(swarm.x)
    for _ in range(9):
        half = (eye + swarm.W) / 2
        before, x = x, (eye + swarm.W) @ x - half @ before - swarm.lr * (gradient(x) - gradient(before))
    swarm.rounds(10)
    close(swarm.x, x)
    before = swarm.x.clone()
    swarm.train()
    assert torch.equal(swarm.method().outbox(swarm.store, swarm.ctx(), None)["x"], before)


@pytest.mark.parametrize("steps", [1, 3])
def test_the_mean_of_trackers_is_the_mean_of_gradients(steps):
    swarm = Swarm(ring(8), "gradient-tracking")
    for _ in range(40):
        swarm.train(torch.tensor([steps, 1, 2, 0, steps, 1, 1, 2]))
        swarm.mix()
        close(swarm.store["gradient-tracking.y"].mean(0), swarm.store["gradient-tracking.g_prev"].mean(0), 1e-13)


@pytest.mark.parametrize("name", ["d2", "extra"])
def test_corrections_cancel_over_the_swarm(name):
    swarm = Swarm(ring(8), name).rounds(80)
    close(swarm.store[f"{name}.c"].sum(0), torch.zeros(5, dtype=torch.float64))


@pytest.mark.parametrize("name", ["d2", "extra"])
def test_at_rest_the_correction_is_what_the_own_data_would_do(name):
    swarm = Swarm(ring(8), name).rounds(300)
    close(swarm.store[f"{name}.c"], swarm.lr * swarm.a * (swarm.x - swarm.b), 1e-8)


@pytest.mark.parametrize(("least", "converges"), [(-0.32, True), (-0.40, False)])
def test_d2_without_the_lazy_trick_needs_eigenvalues_above_minus_a_third(least, converges):
    W = ring(8, own=(1 + least) / 2)  # eigenvalues own + (1 - own) cos(2πk/8)
    assert smallest_eigenvalue(W.numpy()) == pytest.approx(least)
    swarm = Swarm(W, "d2", {"lazy": False}, lr=0.05, curvature=(1.0, 1.0)).rounds(300)
    assert (swarm.distance2() < 1e-9) == converges
    assert (swarm.distance2() > 1e6) == (not converges)
    assert Swarm(W, "d2").rounds(80).distance2() < 1e-9


def _split_brain(swarm):
    """Remove the edges 0-1 and 4-5 of a ring of 8, and tell the peers: two paths of four remain."""
    W = swarm.W.clone()
    for i, j in ((0, 1), (4, 5)):
        W[i, i] += W[i, j]
        W[j, j] += W[i, j]
        W[i, j] = W[j, i] = 0
    swarm.W = W
    swarm.ok &= W[torch.arange(8)[:, None], swarm.ids] != 0
    return [torch.tensor([1, 2, 3, 4]), torch.tensor([5, 6, 7, 0])]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", EXACT)
def test_when_neighbours_change_those_who_restart_solve_their_own_problem(name):
    told, untold = Swarm(ring(8), name).rounds(60), Swarm(ring(8), name).rounds(60)
    halves = _split_brain(told)
    _split_brain(untold)
    told.algorithm.on_view(told.store, told.ctx())
    told.rounds(250)
    untold.rounds(250)
    for half in halves:
        optimum = (told.a[half] * told.b[half]).sum(0) / told.a[half].sum()
        assert (told.x[half] - optimum).norm(dim=1).max() < 1e-4
        assert (untold.x[half] - optimum).norm(dim=1).min() > 1e-3


def test_one_sided_loss_breaks_the_tracker_and_reseeding_bounds_it():
    def after(num, **params):
        swarm = Swarm(ring(8), "gradient-tracking", params)
        for t in range(num):
            swarm.train()
            ok = swarm.ok.clone()
            ok[3, 0] = t % 5 != 0  # node 3 does not hear a neighbour who hears it
            swarm.mix(ok)
            swarm.t += 1
        return swarm

    def broken(swarm):
        return (swarm.store["gradient-tracking.y"] - swarm.store["gradient-tracking.g_prev"]).mean(0).norm()

    assert broken(after(60)) > 1e-3
    assert broken(after(60, reseed_every=20)) < 1e-12


@pytest.mark.parametrize("name", EXACT)
def test_several_gossip_steps_are_one_of_the_matrix_power(name):
    often, once = Swarm(ring(8), name), Swarm(torch.linalg.matrix_power(ring(8), 3), name)
    if name == "d2":
        often.algorithm, once.algorithm = (type(s.algorithm)(s.algorithm.Config(lazy=False)) for s in (often, once))
    for _ in range(20):
        often.train()
        for q in range(3):
            often.mix(last=q == 2)
    once.rounds(20)
    close(often.x, once.x)


@pytest.mark.parametrize("name", EXACT)
def test_nobody_heard_leaves_a_peer_to_its_own_data(name):
    swarm = Swarm(ring(8), name, lr=0.3)
    for _ in range(60):
        swarm.train()
        swarm.mix(ok=torch.zeros_like(swarm.ok))
    close(swarm.x, swarm.b, 1e-5)


@pytest.mark.parametrize("name", EXACT)
def test_whoever_catches_up_starts_anew_and_does_not_take_the_jump_for_motion(name):
    swarm = Swarm(ring(8), name).rounds(10)
    swarm.train()
    swarm.mix(catching_up=True)
    if name == "gradient-tracking":
        assert torch.equal(swarm.store["gradient-tracking.y"], swarm.store["gradient-tracking.g_prev"])
    else:
        assert not swarm.store[f"{name}.c"].any()


# CHOCO: what compressed gossip promises.

NODES, WIDTH = 6, 40
RING = torch.tensor([[(i - 1) % NODES, (i + 1) % NODES] for i in range(NODES)])
W = torch.full((NODES, 2), 1 / 3, dtype=torch.float64)
CHOCO_SPACE = ParamSpace([Segment("all", 0, (WIDTH,), "weight")])
WITH_BUFFERS = ParamSpace([Segment("w", 0, (30,), "weight"), Segment("mean", 30, (10,), "buffer")])


def ctx_of(space, t=0):
    import dataclasses

    return dataclasses.replace(context(NODES, torch.full((NODES,), t)), space=space)


def gossip(params, rounds, space=CHOCO_SPACE, rule="linear"):
    """Agree on x without training; return the store, the start, and the replicas that everybody has of everybody."""
    algorithm, mixer = registry.build("choco", params), mixers.build(rule)
    st = Store(x=vectors(NODES, WIDTH, 4))
    start, replicas = st["x"].clone(), torch.zeros(NODES, WIDTH)
    for t in range(rounds):
        ctx = ctx_of(space, t)
        replicas = replicas + algorithm.outbox(st, ctx, torch.full((NODES,), 2))["x"]
        meta = Meta.of(torch.ones(NODES, 2, dtype=torch.bool), ids=RING, w=W)
        algorithm.mix(st, Inbox(meta, {"x": Dense(replicas[RING])}), {"x": mixer}, ctx)
    return st, start, replicas


def test_one_round_is_the_formula():
    st, x, _ = gossip({"gamma": 0.3}, 1)
    hat = torch.zeros_like(x)
    for i in range(NODES):
        keep = x[i].abs().argsort(descending=True)[:4]
        hat[i, keep] = x[i, keep]
    for i in range(NODES):
        mixed = (hat[i - 1] + hat[i] + hat[(i + 1) % NODES]) / 3
        torch.testing.assert_close(st["x"][i], x[i] + 0.3 * (mixed - hat[i]))
    torch.testing.assert_close(st["hat.x"], hat)


@pytest.mark.parametrize("codec", [{"name": "top-k"}, {"name": "random-k"}, {"name": "sign", "block": 8}])
def test_the_mean_is_kept_whatever_the_codec_does(codec):
    st, start, _ = gossip({"codec": codec}, 50)
    torch.testing.assert_close(st["x"].mean(0), start.mean(0), rtol=0, atol=1e-6)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "codec",
    [
        {"name": "top-k"},
        {"name": "random-k"},
        {"name": "block-quant", "bits": 4, "rounding": "stochastic", "block": 16},
    ],
)
def test_models_agree_on_the_mean_exactly(codec):
    """[Koloskova et al. 2019]: linear convergence with any contraction."""
    st, start, _ = gossip({"codec": codec}, 500)
    assert (st["x"] - start.mean(0)).abs().max() < 1e-3


def test_without_compression_it_is_gossip():
    st, start, _ = gossip({"codec": {"name": "identity"}, "gamma": 1.0}, 1)
    torch.testing.assert_close(st["x"], (start + start[RING].sum(1)) / 3)


def test_what_receivers_hold_is_what_the_sender_believes():
    st, _, replicas = gossip({}, 20)
    assert torch.equal(st["hat.x"], replicas)


def test_who_hears_nobody_keeps_its_model():
    algorithm, st = registry.build("choco"), Store(x=vectors(NODES, WIDTH))
    algorithm.outbox(st, ctx_of(CHOCO_SPACE), torch.ones(NODES))
    meta = Meta.of(torch.zeros(NODES, 2, dtype=torch.bool), w=W * 0)
    before = st["x"].clone()
    nothing = torch.full((NODES, 2, WIDTH), torch.nan)
    algorithm.mix(st, Inbox(meta, {"x": Dense(nothing)}), {"x": mixers.build("linear")}, ctx_of(CHOCO_SPACE))
    assert torch.equal(st["x"], before)


def test_buffers_are_known_exactly():
    st, _, replicas = gossip({}, 1, WITH_BUFFERS)
    _, start, _ = gossip({}, 0)
    assert torch.equal(replicas[:, 30:], start[:, 30:])
    assert (replicas[:, :30] != 0).sum() == 3 * NODES
    assert torch.equal(st["hat.x"], replicas)


def test_a_robust_rule_sees_the_public_copies():
    st, start, _ = gossip({"codec": {"name": "identity"}, "gamma": 1.0}, 1, rule="median")
    expected = torch.stack([start, start[RING[:, 0]], start[RING[:, 1]]]).median(0).values
    torch.testing.assert_close(st["x"], expected)


def test_a_codec_that_is_no_contraction_is_refused():
    with pytest.raises(ConditionError, match="contraction"):
        gossip({"codec": {"name": "sketch"}}, 1)
    with pytest.raises(BadParameterError, match="codec"):
        registry.build("choco", {"codec": {"name": "top-q"}})


def test_a_trial_changes_nothing_and_its_note_is_what_sending_does():
    """The daemon writes a copy before it sends it, and moves its own one afterwards."""
    algorithm = registry.build("choco", {"wrapper": {"name": "econtrol", "eta": 0.1}})
    sent, noted = Store(x=vectors(NODES, WIDTH)), Store(x=vectors(NODES, WIDTH))
    for t in range(3):
        algorithm.send(sent, ctx_of(CHOCO_SPACE, t))
        before = noted.copied()
        _, copy = algorithm.tried(noted, noted["x"], ctx_of(CHOCO_SPACE, t))
        assert all(torch.equal(noted[name], before[name]) for name in before)
        algorithm.take_note(noted, noted["x"], copy)
        assert sent.keys() == noted.keys()
        assert all(torch.equal(noted[name], sent[name]) for name in sent)
        assert noted["econtrol.e.x"].any()
    algorithm.begin(noted)
    assert not noted["econtrol.e.x"].any()


def test_models_agree_with_fed_back_errors_too():
    st, start, _ = gossip({"wrapper": {"name": "econtrol"}}, 500)
    assert (st["x"] - start.mean(0)).abs().max() < 1e-3


def test_a_wrapper_without_differences_is_refused():
    with pytest.raises(BadParameterError, match="sends no differences"):
        registry.build("choco", {"wrapper": {"name": "ef"}})


@pytest.mark.parametrize(("codec", "gamma"), [("top-k", 0.05), ("random-k", 0.0125)])
def test_gamma_follows_delta(codec, gamma):
    """With 1 of 40 entries, δ = 0.025: 2δ where entries are chosen, δ/2 where they are drawn."""
    st, _, _ = gossip({"codec": {"name": codec, "ratio": 0.025}}, 3)
    by_hand, _, _ = gossip({"codec": {"name": codec, "ratio": 0.025}, "gamma": gamma}, 3)
    assert torch.equal(st["x"], by_hand["x"])


@pytest.mark.parametrize(("codec", "gamma", "agrees"), [("top-k", 0.2, True), ("random-k", 0.2, False)])
def test_two_delta_is_too_much_for_entries_drawn_at_random(codec, gamma, agrees):
    st, start, _ = gossip({"codec": {"name": codec}, "gamma": gamma}, 300)
    assert ((st["x"] - start.mean(0)).abs().max() < 0.01) == agrees


# BEER and its proximal sister: exact in spite of different data and of compression.

BEER_SPACE = ParamSpace([Segment("all", 0, (4, 10), "weight")])


def learned(name, params, rounds=350, lr=0.05):
    """Minimise Σ a_i ‖x − c_i‖²/2 with exact gradients; return the models, and where the sum of all is least."""
    algorithm, rule = registry.build(name, params), mixers.build("linear")
    curvature, centre = torch.linspace(0.5, 1.5, NODES)[:, None], vectors(NODES, WIDTH, 4)
    st, replicas = Store(x=torch.zeros(NODES, WIDTH)), {}
    for t in range(rounds):
        ctx = dataclasses.replace(context(NODES, torch.full((NODES,), t)), space=BEER_SPACE)
        ctx.lr[:] = lr
        x0 = st["x"].clone()
        st["x"] = st["x"] - lr * algorithm.direction(st, curvature * (st["x"] - centre), ctx)
        algorithm.local_done(st, x0, torch.ones(NODES, dtype=torch.int64), ctx)
        for channel, moved in algorithm.outbox(st, ctx, torch.full((NODES,), 2)).items():
            replicas[channel] = replicas.get(channel, 0) + moved
        meta = Meta.of(torch.ones(NODES, 2, dtype=torch.bool), ids=RING, w=W)
        slots = {channel: Dense(copy[RING]) for channel, copy in replicas.items()}
        algorithm.mix(st, Inbox(meta, slots), dict.fromkeys(slots, rule), ctx)
    return st["x"], (curvature * centre).sum(0) / curvature.sum()


def test_the_optimum_of_the_sum_is_reached_with_a_fifth_of_the_entries():
    """CHOCO stops at a distance, which different data and curvatures make."""
    params = {"codec": {"name": "top-k", "ratio": 0.2}}
    x, best = learned("beer", params)
    assert (x - best).abs().max() < 1e-3
    x, best = learned("choco", params)
    assert (x - best).abs().max() > 0.02


@pytest.mark.parametrize("l1", [pytest.param(0.0, marks=pytest.mark.slow), 0.3])
def test_the_penalty_makes_zeros_where_the_optimum_has_them(l1):
    x, plain = learned("cdproxsgt", {"codec": {"name": "top-k", "ratio": 0.2}, "l1": l1})
    best = plain.sign() * (plain.abs() - l1).clamp_min(0.0)  # curvatures are 1 in the mean
    assert (x - best).abs().max() < (0.02 if l1 else 1e-3)


def test_each_vector_has_a_packet_of_its_own():
    """However much larger the estimate is than the changes of the model."""
    algorithm = registry.build("beer", {"codec": {"name": "top-k", "ratio": 0.1}})
    st = Store({"x": 1e-6 * vectors(NODES, WIDTH), "gradient-tracking.y": 1e6 * vectors(NODES, WIDTH, 1)})
    ctx = dataclasses.replace(context(NODES), space=BEER_SPACE)
    sent = algorithm.outbox(st, ctx, torch.full((NODES,), 2))
    assert {name: (moved != 0).sum(1).tolist() for name, moved in sent.items()} == {"x": [4] * 6, "y": [4] * 6}
