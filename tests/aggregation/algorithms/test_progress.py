"""Algorithms that send progress, against the papers' recursions and against an SVD."""

import math
from dataclasses import replace

import pytest
import torch

from aggregation.algorithms import registry
from aggregation.algorithms.progress import ERROR, HAS_MEAN, MEAN, RANKS, RoundedFactors, mean_rank
from aggregation.codecs.composite import with_exact_buffers
from aggregation.method import Composition
from aggregation.neighbourhood import Gathered, Inbox, Meta
from aggregation.param_space import ParamSpace, Segment
from aggregation.store import MessageLayout, Store
from tests.conformance.codec_checks import context, vectors
from topology.registry import ComponentSpec

NODES, WIDTH, STEPS, LR = 3, 24 * 32 + 8, 4, 0.1
SPACE = ParamSpace(
    [
        Segment("w", 0, (24, 32), "weight"),
        Segment("b", 768, (6,), "bias"),
        Segment("norm.running_var", 774, (2,), "buffer"),
    ]
)
TRAINED, VARIANCES = slice(0, 774), slice(774, 776)
OTHERS = torch.tensor([[1, 2], [0, 2], [0, 1]])
TARGETS, START = vectors(NODES, WIDTH, 1), vectors(1, WIDTH, 2).abs()
CTX = replace(context(NODES), space=SPACE, lr=torch.full((NODES,), LR, dtype=torch.float64))


class Swarm:
    """Three peers on a complete graph, with the losses ½‖x − target‖²."""

    def __init__(self, name="shared-progress", outer=None, **params):
        self.method = Composition(
            algorithm=ComponentSpec(name, params), weights=ComponentSpec("uniform"), outer=outer
        ).build()
        self.st = Store(x=START.repeat(NODES, 1))
        self.method.init(self.st, CTX)

    def train(self, st=None, steps=(STEPS,) * NODES):
        def oracle(x, h):
            return torch.cat([(x - TARGETS)[:, TRAINED], torch.zeros(NODES, 2)], dim=1), torch.zeros(NODES)

        self.method.train(self.st if st is None else st, oracle, torch.tensor(steps), CTX)

    def sent(self, *, has_model=False):
        sent = {name: v.float().clone() for name, v in self.method.outbox(self.st, CTX, torch.full((3,), 2)).items()}
        return sent if has_model else {**sent, "x": torch.full_like(sent["x"], torch.nan)}

    def mix(self, sent, **how):
        meta = Meta.of(torch.ones(NODES, 2, dtype=torch.bool), ids=OTHERS)
        self.method.mix(self.st, Inbox(meta, {name: Gathered(v, OTHERS) for name, v in sent.items()}), CTX, **how)

    def round(self, **what):
        self.train()
        self.mix(self.sent(**what))


def progress_from(anchor):
    """Return each peer's progress in closed form, [NODES, trained entries]."""
    return (1 - (1 - LR) ** STEPS) * (TARGETS[:, TRAINED] - anchor)


def assert_all_have(st, expected):
    torch.testing.assert_close(st["x"][:, TRAINED], expected.expand(NODES, -1), rtol=0, atol=2e-5)


def test_with_overlap_the_outer_step_gets_the_progress_of_the_round_before():
    """Algorithm 2 of DiLoCoX without compression, with torch's Nesterov momentum as the outer optimizer."""
    anchor = START[0, TRAINED].clone()
    outer = torch.optim.SGD([anchor], lr=0.3, momentum=0.8, nesterov=True)
    swarm = Swarm(outer=ComponentSpec("diloco", {"lr": 0.3, "momentum": 0.8}))
    late = -progress_from(anchor).mean(dim=0)
    swarm.train()
    for t in range(6):
        anchor.grad, late = late, -progress_from(anchor).mean(dim=0)
        outer.step()
        start = swarm.st["x"].clone()
        swarm.mix(swarm.sent(has_model=t % 2 == 1))
        mixed, swarm.st["x"] = swarm.st["x"], start.clone()
        swarm.train()  # as with `overlap = 1`: from the model before the mix
        swarm.st["x"] += mixed - start
        assert_all_have(swarm.st, anchor)


def test_the_mix_of_models_builds_no_outer_momentum():
    swarm = Swarm(outer=ComponentSpec("diloco"))
    swarm.st["x"][0, TRAINED] += 3.0
    swarm.mix(swarm.sent(has_model=True))
    assert_all_have(swarm.st, START[0, TRAINED] + 1.0)
    assert not swarm.st["diloco.m"].any()


def test_progress_counts_once_and_a_peer_without_steps_does_not_dilute_it():
    swarm = Swarm()
    swarm.train(steps=(STEPS, 0, STEPS))
    expected = START[0, TRAINED] + progress_from(START[0, TRAINED])[[0, 2]].mean(dim=0)
    for _ in range(2):
        swarm.mix(swarm.sent())
        assert_all_have(swarm.st, expected)


def test_a_peer_that_skipped_rounds_is_left_out_until_it_has_the_model():
    swarm = Swarm()
    swarm.st["x"][0, TRAINED] = 50.0
    late = swarm.st.take(torch.tensor([0]))
    sent = {name: Gathered(v, OTHERS[:1]) for name, v in swarm.sent().items()}
    meta = Meta.of(torch.ones(1, 2, dtype=torch.bool), ids=OTHERS[:1])
    swarm.method.mix(late, Inbox(meta, sent), CTX.rows(torch.tensor([0])), catching_up=True)
    swarm.st.put(torch.tensor([0]), late)

    expected = START[0, TRAINED]
    for has_model, counted in ((False, [1, 2]), (True, [1, 2]), (False, [0, 1, 2])):
        swarm.round(has_model=has_model)
        expected = expected + progress_from(expected)[counted].mean(dim=0)
    assert_all_have(swarm.st, expected)


@pytest.mark.parametrize("name", ["shared-progress", "dilocox"])
def test_a_diverged_model_stays_visible_and_sends_no_progress(name):
    swarm = Swarm(name)
    start = swarm.st["x"].clone()
    swarm.st["x"][1, 0] = torch.inf
    swarm.method.algorithm.local_done(swarm.st, start, torch.ones(NODES), CTX)
    assert swarm.st["x"].isfinite().all(dim=1).tolist() == [True, False, True]
    assert swarm.sent()["has_progress"][:, 0].tolist() == [1, 0, 1]


@pytest.mark.parametrize("t", [0, 1])
def test_only_the_first_statistics_stay_for_the_steps_that_overlap_their_exchange(t):
    swarm = Swarm()
    start = swarm.st["x"].clone()
    swarm.st["x"] += 50.0
    swarm.method.algorithm.local_done(swarm.st, start, torch.ones(NODES), replace(CTX, t=torch.full((NODES,), t)))
    assert torch.equal(swarm.st["x"][:, TRAINED], start[:, TRAINED])
    assert torch.equal(swarm.st["x"][:, VARIANCES], start[:, VARIANCES] + (0.0 if t else 50.0))


def test_a_neighbour_cannot_make_a_variance_negative():
    swarm = Swarm()
    swarm.train()
    sent = swarm.sent()
    sent["progress"][0, VARIANCES] = -100.0
    swarm.mix(sent)
    assert (swarm.st["x"][:, VARIANCES] >= 0).all()


@pytest.mark.parametrize(("bits", "excess"), [(4, 0.2), (8, 0.01)])
def test_rounded_factors_come_near_the_best_matrix_of_their_rank(bits, excess):
    u, _, vt = torch.linalg.svd(vectors(24, 32), full_matrices=False)
    values = torch.tensor([10.0, 8.0, 6.0, 5.0] + [0.3] * 20)
    best = ((u * values)[:, :4] @ vt[:4]).flatten()
    v = torch.cat([(u * values @ vt).flatten(), torch.tensor([7.0, -7.0, 3.0, 0.0, 1.0, 2.0, 4.0, 5.0])])[None]
    codec = RoundedFactors(4, bits).for_space(SPACE)
    decoded = codec.decode(codec.encode(v, context(1)))[0][0]
    assert (decoded[:768] - best).norm() < excess * best.norm()
    torch.testing.assert_close(decoded[768:], v[0, 768:], rtol=0, atol=0.03)
    assert codec.num_bytes(WIDTH) == (4 * (24 + 32) + 8) * bits // 8 + 4 * (2 + 2 + 1)  # entries, and their scales


def test_dilocox_delays_the_compression_error_but_loses_none():
    swarm, made = Swarm("dilocox", rank=2, window=0), 0.0
    for _ in range(5):
        made += progress_from(swarm.st["x"][:, TRAINED]).mean(dim=0)
        swarm.round()
    unsent = swarm.st[ERROR][:, TRAINED].mean(dim=0)
    assert unsent.norm() > 0.1 * made.norm()
    assert_all_have(swarm.st, START[0, TRAINED] + made - unsent)


@pytest.mark.parametrize("fault", ["malformed", "huge"])
def test_dilocox_ignores_a_bad_packet_and_uses_the_others(fault):
    swarm, without = Swarm("dilocox", rank=2), Swarm("dilocox", rank=2)
    without.train(steps=(0, STEPS, STEPS))
    without.mix(without.sent())
    if fault == "huge":
        start = swarm.st["x"].clone()
        swarm.st["x"][0, TRAINED] = 1e6
        swarm.method.algorithm.local_done(swarm.st, start, torch.tensor([1, 0, 0]), CTX)
    swarm.train(steps=(STEPS if fault == "malformed" else 0, STEPS, STEPS))
    sent = swarm.sent()
    if fault == "malformed":
        sent["progress"][0] = 255.0
    swarm.mix(sent)
    assert torch.equal(swarm.st["x"][1:], without.st["x"][1:])


@pytest.mark.parametrize("energy", [0.3, 0.8, 0.9])
def test_the_rank_of_the_progress_is_that_of_an_svd(energy):
    u, _, vt = torch.linalg.svd(vectors(24, 32), full_matrices=False)
    values = 0.8 ** torch.arange(24.0)
    v = torch.cat([(u * values @ vt).flatten(), torch.full((8,), 100.0)])
    expected = 1 + int((values.square().cumsum(0) < energy * values.square().sum()).sum())
    assert mean_rank(v, SPACE, 8, energy) == expected
    assert mean_rank(v, SPACE, 2, energy) == min(2, expected)
    assert mean_rank(0 * v, SPACE, 8, energy) == 0


def test_rank_and_local_steps_follow_the_window_two_rounds_later():
    swarm, lengths, steps = Swarm("dilocox", rank=6, bits=8, window=2), [], []
    algorithm, pattern = swarm.method.algorithm, torch.eye(24, 32)
    for t, rank in enumerate([4, 2, 1, 1, 5, 5, 5, 5]):
        ctx, first = replace(CTX, t=torch.full((NODES,), t)), swarm.st.take(torch.tensor([0]))
        lengths.append(algorithm.lengths(first, t, SPACE)["progress"])
        steps.append(algorithm.local_steps(first, t, 100, SPACE))
        swarm.st[MEAN] = torch.zeros(NODES, WIDTH)
        swarm.st[MEAN][:, :768] = (pattern * (torch.arange(32) < rank)).flatten()
        swarm.st[HAS_MEAN] = torch.ones(NODES, dtype=torch.bool)
        algorithm.finish(swarm.st, ctx)
    sizes = [1 + with_exact_buffers(RoundedFactors(r, 8), SPACE).num_bytes(WIDTH) for r in (6, 6, 6, 3, 2, 1, 3, 5)]
    assert lengths == sizes
    assert steps == [math.ceil(100 * size / sizes[0]) for size in sizes]


def test_peers_with_different_ranks_read_each_other():
    swarm = Swarm("dilocox", rank=6)
    swarm.st[RANKS][:] = torch.tensor([[1], [3], [0]])
    swarm.train()
    sent = swarm.sent()
    assert [int(row[row.nonzero()[-1]]) for row in sent["progress"]] == [1, 3, 6]
    swarm.mix(sent)
    errors = swarm.st[ERROR][:, TRAINED]
    assert errors[0].norm() > errors[1].norm() > errors[2].norm()
    assert_all_have(swarm.st, START[0, TRAINED] + (progress_from(START[0, TRAINED]) - errors).mean(dim=0))


def test_most_messages_of_dilocox_have_no_model():
    form = MessageLayout(registry.build("dilocox").channels, SPACE)
    with_model = [t for t in range(120) if "x" in [channel.name for channel in form.levels[form.level(t, 120)]]]
    assert with_model == [49, 99, 119]
