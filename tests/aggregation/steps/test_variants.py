"""SAM, FedSpeed, APFL and zeroth-order steps."""

import json
import math
from pathlib import Path

import pytest
import torch

from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rng, rows_rng
from aggregation.steps import registry
from aggregation.steps.sam import ascent_point
from aggregation.store import Store
from tests.aggregation.steps.rounds import START, TARGETS, Quartics, assert_close, ctx, decayed, gradient, run, twin
from topology.errors import BadParameterError

# SAM against the traces of its authors, and what they state of it.

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "sam_step.json").read_text())["cases"]
TRACES = [case for case in GOLDEN if "trace" in case]
TWO_TENSORS = ParamSpace([Segment("first", 0, (2,), "weight"), Segment("second", 2, (1,), "bias")])


@pytest.mark.parametrize("case", TRACES, ids=lambda case: f"rho {case['rho']} adaptive {case['adaptive']}")
def test_the_traces_of_the_reference(case):
    """One norm over both tensors; weight decay at the unperturbed point; momentum within the round."""
    A, b = (torch.tensor(case[name], dtype=torch.float64) for name in ("A", "b"))
    step = registry.build("sam", {name: case[name] for name in ("lr", "rho", "momentum", "weight_decay", "adaptive")})
    points, gradients = [], []

    def oracle(x, h):
        points.append(x[0].tolist())
        gradients.append((x @ A - b)[0].tolist())
        return x @ A - b, x.sum(1)

    st = Store(x=torch.tensor([case["w0"]], dtype=torch.float64))
    step.step(st, oracle, torch.tensor([len(case["trace"])]), ctx(lr=case["lr"], space=TWO_TENSORS))
    for k, expected in enumerate(case["trace"]):
        assert points[2 * k] == pytest.approx(expected["w_before"], abs=1e-6)
        assert gradients[2 * k] == pytest.approx(expected["grad"], abs=1e-6)
        assert points[2 * k + 1] == pytest.approx(expected["w_perturbed"], abs=1e-6)
        assert gradients[2 * k + 1] == pytest.approx(expected["grad_at_perturbed"], abs=1e-6)
    assert st["x"][0].tolist() == pytest.approx(case["trace"][-1]["w_after"], abs=1e-6)


def test_rounds_are_those_of_the_formula_with_v_from_zero_in_each():
    step = registry.build("sam", {"lr": 0.05, "momentum": 0.5, "weight_decay": 0.1, "rho": 0.3, "decay": 0.9})
    v = [0.0] * 7

    def restart(x):
        v[:] = [0.0] * 7

    def update(x, target, h):
        g = gradient(x, target, h)
        norm = math.sqrt(sum(a * a for a in g)) + 1e-12
        g = gradient([a + 0.3 * b / norm for a, b in zip(x, g, strict=True)], target, h)
        v[:] = [0.5 * b + a for a, b in zip(decayed(g, x, 0.1), v, strict=True)]
        return v

    pairs = zip(START, TARGETS, strict=True)
    expected = [twin(*pair, 3, 4, lambda t: 0.05 * 0.9**t, restart, update) for pair in pairs]
    assert_close(run(step, START, TARGETS, 3, 4)["x"], expected)


def test_statistics_move_once_per_batch():
    seen = Quartics(torch.tensor(TARGETS))
    st = Store(x=torch.tensor(START))
    registry.build("sam").step(st, seen, torch.tensor([3, 3]), ctx(nodes=2))
    assert seen.looks == [0, 0, 1, 1, 2, 2]
    torch.testing.assert_close(st["x"][:, 4:6], torch.tensor(START)[:, 4:6] + 3)


def test_a_zero_gradient_climbs_nowhere():
    x = torch.tensor(START)
    assert torch.equal(ascent_point(x, torch.zeros_like(x), 0.5), x)
    assert torch.equal(ascent_point(x, torch.zeros_like(x), 0.5, adaptive=True), x)


@pytest.mark.parametrize("adaptive", [False, True])
def test_the_climb_has_length_rho_and_raises_the_loss_most(adaptive):
    """Of all points within the ball (in units of |x| when adaptive) a linear loss is largest at the climbed one."""
    x, g = torch.tensor(START, dtype=torch.float64), torch.tensor(TARGETS, dtype=torch.float64) + 1
    unit = x.abs() if adaptive else torch.ones_like(x)
    epsilon = ascent_point(x, g, 0.5, adaptive=adaptive) - x
    torch.testing.assert_close((epsilon / unit).norm(dim=1), torch.tensor([0.5, 0.5], dtype=torch.float64))
    others = torch.randn(200, *x.shape, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    others = 0.5 * unit * others / others.norm(dim=2, keepdim=True)
    assert ((others * g).sum(2) <= (epsilon * g).sum(1)).all()


def test_without_radius_it_is_sgd():
    sam = run(registry.build("sam", {"rho": 0.0, "momentum": 0.9}), START, TARGETS, 2, 3)
    sgd = run(registry.build("sgd", {"momentum": 0.9}), START, TARGETS, 2, 3)
    assert torch.equal(sam["x"], sgd["x"])
    assert torch.equal(sam["sam.v"], sgd["sgd.v"])


# FedSpeed against its algorithm written out; where all meet all, gradients cancel at the common optimum.


@pytest.mark.parametrize("alpha", [0.0, 0.7, 1.0])
def test_rounds_are_those_of_the_formula(alpha):
    lr, lam, rho, wd = 0.05, 0.4, 0.2, 0.1
    step = registry.build("fedspeed", {"lr": lr, "lam": lam, "rho": rho, "alpha": alpha, "weight_decay": wd})
    expected = []
    for start, target in zip(START, TARGETS, strict=True):
        x0, force = [], [0.0] * 7

        def begin(x, x0=x0):
            x0[:] = x

        def update(x, target, h, x0=x0, force=force):
            g = gradient(x, target, h)
            norm = math.sqrt(sum(a * a for a in g)) + 1e-12
            g2 = gradient([a + rho * b / norm for a, b in zip(x, g, strict=True)], target, h)
            d = [(1 - alpha) * a + alpha * b for a, b in zip(g, g2, strict=True)]
            pulls = [wd * x[k] - force[k] + (x[k] - x0[k]) / lam if k not in (4, 5) else 0.0 for k in range(7)]
            return [a + b for a, b in zip(d, pulls, strict=True)]

        def end(x, x0=x0, force=force):
            force[:] = [force[k] - (x[k] - x0[k]) / lam if k not in (4, 5) else 0.0 for k in range(7)]
            return [a - lam * b for a, b in zip(x, force, strict=True)]

        expected.append(twin(start, target, 4, 3, lambda t: lr, begin, update, end))
    assert_close(run(step, START, TARGETS, 4, 3)["x"], expected)


def mix_all(step, rounds, curvature, targets, H, lr):
    st, H_B = Store(x=torch.zeros_like(targets)), torch.full((len(targets),), H)

    def oracle(x, h):
        return curvature * (x - targets), x.sum(1)

    for t in range(rounds):
        step.step(st, oracle, H_B, ctx(t, lr, len(targets)))
        st["x"] = st["x"].mean(0, keepdim=True).expand_as(st["x"]).clone()
    return st


def test_long_local_rounds_end_at_the_optimum_of_all_where_sgd_does_not():
    """Curvatures differ, so the mean of where local SGD ends is not the optimum of the sum."""
    g = torch.Generator().manual_seed(0)
    curvature = 0.2 + torch.rand(4, 7, generator=g, dtype=torch.float64)
    targets = torch.randn(4, 7, generator=g, dtype=torch.float64)
    curvature[:, 4:6] = 0.0
    optimum = (curvature * targets).sum(0) / curvature.sum(0)
    trained = [0, 1, 2, 3, 6]
    speed = mix_all(registry.build("fedspeed", {"lr": 0.1, "lam": 1.0, "rho": 0.0}), 120, curvature, targets, 20, 0.1)
    plain = mix_all(registry.build("sgd", {"lr": 0.1}), 40, curvature, targets, 20, 0.1)
    assert (speed["x"] - optimum)[:, trained].abs().max() < 1e-6
    assert (plain["x"] - optimum)[:, trained].abs().max() > 0.05
    own = (curvature * (optimum - targets))[:, trained]
    torch.testing.assert_close(speed["fedspeed.force"][:, trained], own, rtol=0, atol=1e-5)
    assert speed["fedspeed.force"].sum(0)[trained].abs().max() < 1e-5


def test_on_a_sparse_graph_models_rest_at_a_distance_that_grows_with_lam():
    """At rest x = W (x - λ ĝ) with ĝ the own gradient: the mean is that of a stationary point, models differ."""
    n, g = 6, torch.Generator().manual_seed(1)
    ring = torch.eye(n, dtype=torch.float64) / 3 + (torch.eye(n).roll(1, 0) + torch.eye(n).roll(-1, 0)).double() / 3
    curvature = 0.5 + torch.rand(n, 7, generator=g, dtype=torch.float64)
    targets = torch.randn(n, 7, generator=g, dtype=torch.float64)
    curvature[:, 4:6] = 0.0
    distances = []
    for lam in (0.5, 1.0):
        step, st = registry.build("fedspeed", {"lam": lam, "rho": 0.0}), Store(x=torch.zeros(n, 7, dtype=torch.float64))
        for t in range(200):
            step.step(st, lambda x, h: (curvature * (x - targets), x.sum(1)), torch.full((n,), 10), ctx(t, nodes=n))
            st["x"] = ring @ st["x"]
        own = curvature * (st["x"] - targets)
        torch.testing.assert_close(st["fedspeed.force"], own, rtol=0, atol=1e-6)
        torch.testing.assert_close(st["x"], ring @ (st["x"] - lam * own), rtol=0, atol=1e-6)
        assert own.sum(0).abs().max() < 1e-6
        distances.append((st["x"] - st["x"].mean(0)).norm())
    assert 1.2 < distances[1] / distances[0] < 2.0


def test_a_node_without_steps_sends_its_model_as_it_is():
    step = registry.build("fedspeed", {"lam": 0.5})
    st = run(step, START, TARGETS, 2, 3)
    before = {name: tensor.clone() for name, tensor in st.items()}
    step.step(st, Quartics(torch.tensor(TARGETS, dtype=torch.float64)), torch.tensor([0, 2]), ctx(nodes=2))
    assert all(torch.equal(st[name][0], before[name][0]) for name in before)
    assert set(st) == {"x", "fedspeed.force"}  # x⁰ does not outlive the round


def test_the_proximal_step_must_contract():
    with pytest.raises(BadParameterError, match=r"lr < 2 lam .* lr = 0.5, lam = 0.25"):
        registry.build("fedspeed", {"lr": 0.5, "lam": 0.25})


# A private model beside the shared one, against the algorithm written out, and what its source promises.

APFL_SPACE = ParamSpace([Segment("w", 0, (2, 2), "weight"), Segment("mean", 4, (2,), "buffer")])


def apfl_ctx(t, lr=0.1, nodes=1):
    blank = torch.zeros(nodes, dtype=torch.float64)
    ts = torch.full((nodes,), t)
    return Ctx(t=ts, now=blank, lr=blank + lr, neighbours=ts, space=APFL_SPACE, rng=None)


class ApflQuartics:
    """F(x; ξ_h) = Σ (x − c − h/10)⁴ / 4 over the trained entries; the buffers count first calls."""

    def __init__(self, targets):
        self.targets = targets
        self.seen = set()

    def __call__(self, x, h):
        d = x - self.targets - h / 10
        d[:, 4:] = 0
        if h not in self.seen:
            self.seen.add(h)
            x[:, 4:] += 1
        return d**3, 0.25 * (d**4).sum(1)


def apfl_twin(x, v, alpha, target, H, lr, adapt=True):
    """The source's algorithm for one node, entry by entry."""
    for h in range(H):
        mixture = [alpha * b + (1 - alpha) * a for a, b in zip(x, v, strict=True)]
        g_x = [(a - c - h / 10) ** 3 for a, c in zip(x, target, strict=True)]
        g_m = [(a - c - h / 10) ** 3 for a, c in zip(mixture, target, strict=True)]
        slope = sum((b - a) * g for a, b, g in zip(x, v, g_m, strict=True))
        x = [a - lr * g for a, g in zip(x, g_x, strict=True)]
        v = [b - lr * alpha * g for b, g in zip(v, g_m, strict=True)]
        if h == 0 and adapt:
            alpha = min(1.0, max(0.0, alpha - lr * slope))
    return x, v, alpha


@pytest.mark.parametrize("adapt", [True, False])
def test_it_is_the_algorithm_written_out(adapt):
    step = registry.build("apfl", {"alpha": 0.3, "adapt": adapt})
    start = torch.randn(1, 6, generator=torch.Generator().manual_seed(2), dtype=torch.float64)
    target = torch.tensor([[0.5, -0.5, 1.0, 0.0, 0.0, 0.0]], dtype=torch.float64)
    store = Store(x=start.clone())
    x = v = start[0, :4].tolist()
    alpha = 0.3
    for t in range(4):
        step.step(store, ApflQuartics(target), torch.tensor([3]), apfl_ctx(t))
        x, v, alpha = apfl_twin(x, v, alpha, target[0, :4].tolist(), 3, 0.1, adapt)
        x = [a + 0.25 for a in x]  # as if mixing had moved it
        store["x"][:, :4] += 0.25
        assert store["x"][0, :4].tolist() == pytest.approx(x, abs=1e-12)
        assert store["apfl.v"][0, :4].tolist() == pytest.approx(v, abs=1e-12)
        assert store["apfl.alpha"].tolist() == pytest.approx([alpha], abs=1e-12)
        expected = [alpha * b + (1 - alpha) * a for a, b in zip(x, v, strict=True)]
        assert step.personal(store)[0, :4].tolist() == pytest.approx(expected, abs=1e-12)


def apfl_run(pull, rounds=150, H=2):
    """Train two nodes; after each round the shared models are pulled to a common value, as by mixing."""
    step = registry.build("apfl")
    store = Store(x=torch.zeros(2, 6))
    targets = torch.tensor([[1.0, 1.0, 1.0, 1.0, 0.0, 0.0], [-1.0, -1.0, -1.0, -1.0, 0.0, 0.0]])
    for t in range(rounds):
        step.step(store, ApflQuartics(targets), torch.tensor([H, H]), apfl_ctx(t, 0.05, 2))
        if pull:
            store["x"][:] = store["x"].mean(0)
    return step, store, targets


def test_alpha_grows_where_the_shared_model_is_of_no_use():
    """A remark of the source: the more a node differs from the others, the larger its α."""
    step, store, targets = apfl_run(pull=True)
    assert (store["apfl.alpha"] > 0.9).all()
    personal = step.personal(store)[:, :4]
    assert (personal - targets[:, :4]).abs().max() < 0.35
    assert (store["x"][:, :4] - targets[:, :4]).abs().min() > 0.9


def test_one_that_mixes_nothing_trains_its_shared_model_by_plain_sgd():
    _, store, targets = apfl_run(pull=False)
    sgd = registry.build("sgd")
    plain = Store(x=torch.zeros(2, 6))
    for t in range(150):
        sgd.step(plain, ApflQuartics(targets), torch.tensor([2, 2]), apfl_ctx(t, 0.05, 2))
    assert torch.equal(store["x"], plain["x"])


@pytest.mark.parametrize("alpha", [0.0, 1.0])
def test_at_the_ends_the_personal_model_is_one_of_the_two(alpha):
    step = registry.build("apfl", {"alpha": alpha, "adapt": False})
    store = Store(x=torch.zeros(1, 6))
    for t in range(3):
        step.step(store, ApflQuartics(torch.ones(1, 6)), torch.tensor([2]), apfl_ctx(t))
        store["x"][:, :4] -= 0.1
    expected = store["apfl.v"] if alpha else store["x"]
    torch.testing.assert_close(step.personal(store)[:, :4], expected[:, :4])
    if alpha == 0.0:
        assert torch.equal(store["apfl.v"][:, :4], torch.zeros(1, 4))


def test_the_running_statistics_of_the_private_model_are_those_of_the_shared_one():
    step = registry.build("apfl")
    store = Store(x=torch.zeros(1, 6))
    step.step(store, ApflQuartics(torch.ones(1, 6)), torch.tensor([3]), apfl_ctx(0))
    assert step.personal(store)[0, 4:].tolist() == [3.0, 3.0]


def test_a_node_without_steps_changes_neither_model_nor_alpha():
    step = registry.build("apfl")
    store = Store(x=torch.ones(2, 6))
    step.step(store, ApflQuartics(torch.zeros(2, 6)), torch.tensor([0, 1]), apfl_ctx(0, nodes=2))
    assert store["apfl.v"][0, :4].tolist() == [1.0] * 4
    store["x"][0, :4] = 9.0
    step.step(store, ApflQuartics(torch.zeros(2, 6)), torch.tensor([0, 1]), apfl_ctx(1, nodes=2))
    assert store["apfl.v"][0, :4].tolist() == [1.0] * 4
    assert store["apfl.alpha"][0] == 0.5


def test_nodes_that_begin_later_start_from_their_own_model():
    step = registry.build("apfl")
    store = Store(x=torch.stack([torch.zeros(6), torch.ones(6)]))
    early, late = torch.tensor([0]), torch.tensor([1])
    sub = store.take(early)
    step.step(sub, ApflQuartics(torch.ones(1, 6)), torch.tensor([1]), apfl_ctx(0))
    store.put(early, sub)
    torch.testing.assert_close(step.personal(store)[1], torch.ones(6))
    sub = store.take(late)
    step.step(sub, ApflQuartics(torch.zeros(1, 6)), torch.tensor([0]), apfl_ctx(1))
    assert sub["apfl.v"][0, :4].tolist() == [1.0] * 4
    assert sub["apfl.alpha"].tolist() == [0.5]


def test_before_the_first_round_the_shared_model_is_all_there_is():
    store = Store(x=torch.ones(1, 6))
    assert torch.equal(registry.build("apfl").personal(store), store["x"])


# Zeroth-order steps against the gradients that they stand for.

WIDTH = 6
ZEROTH_ORDER_SPACE = ParamSpace([Segment("w", 0, (4,), "weight"), Segment("mean", 4, (2,), "buffer")])
TARGET = torch.tensor([[1.0, -2.0, 0.5, 3.0, 0.0, 0.0], [0.0, 1.0, 2.0, -1.0, 0.0, 0.0]], dtype=torch.float64)


def zeroth_order_ctx(t=0, rows=2):
    ts = torch.full((rows,), t)
    rate = torch.full((rows,), 0.1, dtype=torch.float64)
    return Ctx(
        t=ts,
        now=rate,
        lr=rate,
        neighbours=ts,
        space=ZEROTH_ORDER_SPACE,
        rng=rows_rng(0, "test", list(range(rows)), [t] * rows),
    )


def loss(x):
    return 0.5 * (x - TARGET).square().sum(1)


def zeroth_order_gradient(x):
    return x - TARGET


class Oracle:
    """Counts what it is asked for; the first look at a batch moves the buffers."""

    def __init__(self):
        self.losses = self.gradients = 0
        self.seen = set()

    def __call__(self, x, h):
        self.gradients += 1
        return zeroth_order_gradient(x), loss(x)

    def loss(self, x, h):
        self.losses += 1
        if h not in self.seen:
            self.seen.add(h)
            x[:, 4:] += 1.0
        return loss(x)


def one_step(t=0, H=1, oracle=None, **params):
    step = registry.build("zeroth-order", params)
    store = Store(x=torch.zeros(2, WIDTH, dtype=torch.float64))
    value = step.step(
        store, oracle or (lambda x, h: (zeroth_order_gradient(x), loss(x))), torch.full((2,), H), zeroth_order_ctx(t)
    )
    return store, value


def test_a_step_is_the_formula():
    store, value = one_step(directions=3, epsilon=0.01)
    for row in range(2):
        seed = int(store["zeroth-order.seed"][row])
        g = torch.zeros(WIDTH, dtype=torch.float64)
        seen = 0.0
        for k in range(3):
            z = torch.randn(WIDTH, generator=rng(seed, "directions", k, 0, "z")).double()
            z[4:] = 0.0
            up, down = (0.5 * (s * 0.01 * z - TARGET[row]).square().sum() for s in (1, -1))
            p = (up - down) / 0.02
            assert store["zeroth-order.p"][row, k].item() == pytest.approx(p.item(), rel=1e-9)
            g += p * z / 3
            seen += (up + down).item() / 6
        torch.testing.assert_close(store["x"][row], -0.1 * g)
        assert value[row].item() == pytest.approx(seen)


def test_the_estimate_is_unbiased_with_the_variance_of_the_theory():
    """E g = ∇F and E‖g − ∇F‖² = (D + 1)/K ‖∇F‖² for quadratics, over the four entries that are trained."""
    exact = -TARGET[:, :4]
    estimates = torch.stack([one_step(t, directions=2)[0]["x"][:, :4] / -0.1 for t in range(400)])
    relative = (estimates.mean(0) - exact).norm(dim=1) / exact.norm(dim=1)
    assert (relative < 3 * (5 / 2 / 400) ** 0.5).all()
    variance = (estimates - exact).square().sum(2).mean(0) / exact.square().sum(1)
    assert (variance / (5 / 2) - 1).abs().max() < 0.3


def test_only_losses_are_asked_for_where_the_oracle_knows_how():
    oracle = Oracle()
    one_step(H=2, directions=3, oracle=oracle)
    assert (oracle.losses, oracle.gradients) == (2 * 2 * 3, 0)


def test_running_statistics_move_once_per_batch_and_are_kept():
    store, _ = one_step(H=2, directions=3, oracle=Oracle())
    assert store["x"][:, 4:].eq(2.0).all()
    assert not one_step(directions=3)[0]["x"][:, 4:].any()


def test_nodes_draw_their_own_directions_and_rounds_new_ones():
    seeds = [one_step(t)[0]["zeroth-order.seed"].tolist() for t in (0, 1)]
    assert len({seed for row in seeds for seed in row}) == 4
