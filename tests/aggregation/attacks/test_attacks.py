"""Attacks against their formulas, and the line search of the optimised ones."""

import json
import math
from pathlib import Path

import numpy as np
import pytest
import torch

from aggregation.attacks import registry
from aggregation.attacks.base import AttackView
from aggregation.attacks.informed import maximise, z_max
from aggregation.errors import NeedsError
from aggregation.store import Store
from tests.aggregation.attacks.views import craft, view

# Each attack against its formula, one loop at a time, and what its paper says of it.

FORMULAS_GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "monna_nna.json").read_text())["attacks"]


def honest_rows(seen):
    return [seen.x[i].numpy() for i in range(len(seen.x)) if i not in seen.byzantine.tolist()]


def mean_and_std(seen):
    rows = honest_rows(seen)
    mean = np.array([math.fsum(row[c] for row in rows) / len(rows) for c in range(seen.x.shape[1])])
    squares = [math.fsum((row[c] - mean[c]) ** 2 for row in rows) for c in range(seen.x.shape[1])]
    return mean, np.sqrt(np.array(squares) / (len(rows) - 1))


def check_same_for_all(sent, expected):
    assert sent.shape[2] == len(expected)
    for attacker in sent:
        for vector in attacker:
            np.testing.assert_allclose(vector.numpy(), expected, rtol=1e-12, atol=1e-12)


TWINS = {
    "sign-flip": ({"factor": 2.5}, lambda mu, sigma: -2.5 * mu),
    "ipm": ({"epsilon": 0.3}, lambda mu, sigma: -0.3 * mu),
    "alie": ({"z": 1.5}, lambda mu, sigma: mu - 1.5 * sigma),
}


@pytest.mark.parametrize("name", TWINS)
@pytest.mark.parametrize("seed", range(3))
def test_a_common_vector_is_its_formula(name, seed):
    params, formula = TWINS[name]
    seen = view(seed)
    check_same_for_all(craft(registry.build(name, params), seen), formula(*mean_and_std(seen)))


@pytest.mark.parametrize(
    ("name", "params", "column"),
    [
        ("sign-flip", {"factor": 1.0}, "sign_flip"),
        ("mimic", {}, "mimic"),
        ("alie", {"z": -1.5}, "little_factor_1.5"),
        ("ipm", {"epsilon": 0.5}, "empire_factor_1.5"),
        ("ipm", {"epsilon": 2.0}, "byzfl_IPM_tau2"),
    ],
)
def test_a_common_vector_is_the_golden_one(name, params, column):
    honest = torch.tensor(FORMULAS_GOLDEN["honest"], dtype=torch.float64)
    x = torch.cat([honest, torch.full((2, honest.shape[1]), 1e9, dtype=torch.float64)])
    everybody = torch.arange(8).expand(2, 8)
    seen = AttackView("x", x, torch.tensor([6, 7]), everybody, torch.ones(2, 8, dtype=torch.bool))
    sent = craft(registry.build(name, params), seen)
    tolerance = 1e-6 if column.startswith("byzfl") else 1e-12  # byzfl computes in float32
    expected = torch.tensor(FORMULAS_GOLDEN[column], dtype=torch.float64).expand_as(sent)
    torch.testing.assert_close(sent, expected, rtol=tolerance, atol=tolerance)


def test_sign_flip_of_the_own_vector_knows_nobody_else():
    seen = view()
    sent = craft(registry.build("sign-flip", {"of": "own", "factor": 3.0}), seen)
    for b, row in enumerate(seen.byzantine.tolist()):
        assert torch.equal(sent[b], (-3.0 * seen.x[row]).expand_as(sent[b]))


def test_sign_flip_turns_the_mean_round_exactly_from_c_on():
    """(n - f - c f)/n changes its sign at c = (n - f)/f."""
    seen = view(nodes=9, bad=(0, 1, 2))
    mu = seen.x[3:].mean(dim=0)
    for factor, sign in [(1.9, 1.0), (2.1, -1.0)]:
        sent = craft(registry.build("sign-flip", {"factor": factor}), seen)[:, 0]
        mixed = torch.cat([seen.x[3:], sent]).mean(dim=0)
        assert torch.sign(mixed @ mu) == sign


def test_alie_hides_behind_as_many_as_it_needs():
    """n = 50, f = 24: s = 2 supporters, z = Φ⁻¹(24/26), the paper's example of about 1.43."""
    assert z_max(50, 24) == pytest.approx(1.4261, abs=1e-4)
    assert z_max(20, 4) == pytest.approx(0.1573, abs=1e-4)
    assert z_max(4, 3) == 0.0
    assert z_max(10, 0) < 0.0
    assert z_max(10, 8) == pytest.approx(0.0, abs=1e-12)


def test_alie_stays_within_the_honest_spread():
    """With s honest vectors further out, attackers and these are the majority on that side of every coordinate."""
    g = torch.Generator().manual_seed(3)
    x = torch.randn(50, 4000, generator=g)
    bad = torch.arange(24)
    seen = AttackView("x", x, bad, torch.zeros(24, 1, dtype=torch.int64), torch.ones(24, 1, dtype=torch.bool))
    sent = craft(registry.build("alie"), seen)[0, 0]
    further = (x[24:] < sent).sum(dim=0).double().mean()
    assert 1.5 < further < 2.5


def test_gaussian_has_the_moments_of_the_honest():
    seen = view(nodes=30, bad=tuple(range(15)), width=5000, slots=2)
    sent = craft(registry.build("gaussian", {"scale": 2.0}), seen)
    mu, sigma = seen.moments()
    score = (sent[:, 0] - mu) / sigma
    assert abs(score.mean()) < 0.02
    assert abs(score.std() - 2.0) < 0.02
    assert torch.equal(sent[:, 0], sent[:, 1])
    assert not torch.equal(sent[0], sent[1])


def test_label_flip_changes_labels_only():
    attack, seen = registry.build("label-flip"), view()
    assert attack.labels(torch.arange(10), 10).tolist() == list(range(9, -1, -1))
    assert torch.equal(craft(attack, seen), seen.own())
    assert torch.equal(attack.labels(attack.labels(torch.arange(10), 10), 10), torch.arange(10))


def test_others_leave_labels_alone():
    y = torch.arange(10)
    assert all(torch.equal(registry.build(n).labels(y, 10), y) for n in registry.names() if n != "label-flip")


def test_mimic_copies_one_honest_node():
    seen = view(bad=(0, 2))
    assert torch.equal(craft(registry.build("mimic", {"target": 1}), seen)[1, 2], seen.x[3])
    assert torch.equal(craft(registry.build("mimic", {"target": 99}), seen)[0, 0], seen.x[6])
    everybody_bad = view(nodes=3, bad=(0, 1, 2), slots=2)
    assert torch.equal(craft(registry.build("mimic"), everybody_bad), everybody_bad.own())


def dissensus_twin(seen, epsilon):
    sent = torch.zeros(*seen.dst.shape, seen.x.shape[1], dtype=seen.x.dtype)
    bad = set(seen.byzantine.tolist())
    for b in range(seen.dst.shape[0]):
        for r in range(seen.dst.shape[1]):
            i = int(seen.dst[b, r])
            pull, weight = torch.zeros(seen.x.shape[1], dtype=seen.x.dtype), 0.0
            for k in range(seen.hoods.ids.shape[1]):
                if not seen.hoods.ok[i, k]:
                    continue
                j, w = int(seen.hoods.ids[i, k]), float(seen.hoods.w[i, k])
                if j in bad:
                    weight += w
                else:
                    pull += w * (seen.x[j] - seen.x[i])
            sent[b, r] = seen.x[i] - epsilon * pull / (weight or 1.0)
    return sent


@pytest.mark.parametrize("seed", range(4))
def test_dissensus_is_its_formula(seed):
    seen = view(seed)
    sent = craft(registry.build("dissensus", {"epsilon": 0.7}), seen)
    torch.testing.assert_close(sent, dissensus_twin(seen, 0.7), rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("epsilon", [1.0, 1.5])
def test_dissensus_turns_the_pull_of_the_honest_round(epsilon):
    """Under averaging the victim ends at x_i + (1 - epsilon) times the pull of its honest neighbours."""
    seen = view(5, nodes=6, bad=(4, 5), slots=5)
    hoods = seen.hoods
    ids = torch.stack([torch.tensor([j for j in range(6) if j != i]) for i in range(6)])
    w = torch.full((6, 5), 1 / 6, dtype=torch.float64)
    hoods = type(hoods).of(torch.ones(6, 5, dtype=torch.bool), ids=ids, w=w)
    dst = torch.arange(4).expand(2, 4)
    seen = AttackView("x", seen.x, seen.byzantine, dst, torch.ones(2, 4, dtype=torch.bool), hoods)
    sent = craft(registry.build("dissensus", {"epsilon": epsilon}), seen)
    for i in range(4):
        pull = sum((seen.x[j] - seen.x[i]) / 6 for j in range(4))
        mixed = seen.x[i] + pull + sum((sent[b, i] - seen.x[i]) / 6 for b in range(2))
        torch.testing.assert_close(mixed, seen.x[i] + (1 - epsilon) * pull)


def test_dissensus_needs_the_neighbourhoods():
    seen = view()
    blind = AttackView("x", seen.x, seen.byzantine, seen.dst, seen.ok)
    with pytest.raises(NeedsError, match="neighbourhoods"):
        craft(registry.build("dissensus"), blind)


@pytest.mark.parametrize("value", ["nan", "inf", "-inf"])
def test_not_finite_hits_a_share_and_always_one(value):
    seen = view(width=4000)
    for share, low, high in [(0.0, 1, 1), (0.1, 300, 500)]:
        sent = craft(registry.build("not-finite", {"value": value, "share": share}), seen)
        for b, row in enumerate(seen.byzantine.tolist()):
            bad = ~sent[b, 0].isfinite()
            assert low <= bad.sum() <= high
            assert torch.equal(sent[b, 0][~bad], seen.x[row][~bad])
            assert {str(float(v)) for v in sent[b, 0][bad]} == {value}


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_bit_flip_turns_one_bit_of_some_entries(dtype):
    seen = view(width=20_000, dtype=dtype)
    sent = craft(registry.build("bit-flip", {"share": 0.1}), seen)
    bits = {torch.float32: np.uint32, torch.float64: np.uint64}[dtype]
    seen_bits = set()
    for b, row in enumerate(seen.byzantine.tolist()):
        turned = sent[b, 0].numpy().view(bits) ^ seen.x[row].numpy().view(bits)
        hit = turned[turned != 0]
        assert 1800 < len(hit) < 2200
        assert all(int(one).bit_count() == 1 for one in hit)
        seen_bits |= {int(one).bit_length() for one in hit}
    assert len(seen_bits) == seen.x.element_size() * 8


def test_stale_replay_sends_what_was_honest_then():
    attack = registry.build("stale-replay", {"delay": 3})
    st = Store(x=torch.zeros(2, 1))
    views = [view(seed) for seed in range(8)]
    for t, seen in enumerate(views):
        sent = craft(attack, seen, t, st)
        then = views[t - 3] if t >= 3 else seen
        assert torch.equal(sent[:, 0], then.x[seen.byzantine])


def test_stale_replay_goes_on_after_a_checkpoint():
    attack = registry.build("stale-replay", {"delay": 2})
    whole, halves = Store(x=torch.zeros(2, 1)), Store(x=torch.zeros(2, 1))
    for t in range(5):
        expected = craft(attack, view(t), t, whole)
        halves = halves.take(torch.arange(2))
        assert torch.equal(craft(registry.build("stale-replay", {"delay": 2}), view(t), t, halves), expected)


def test_moments_are_exact_where_differences_are_tiny():
    """Sums of squares in float32 would lose them: spread 1e-4 around 1e3."""
    g = torch.Generator().manual_seed(1)
    offsets = torch.randint(-8, 9, (6, 40), generator=g) * 2.0**-13
    x = (1000.0 + offsets).float()
    seen = AttackView("x", x, torch.tensor([0]), torch.zeros(1, 1).long(), torch.ones(1, 1, dtype=torch.bool))
    mean, std = seen.moments()
    assert mean.dtype == torch.float32
    torch.testing.assert_close(std.double(), offsets[1:].double().std(dim=0), rtol=1e-6, atol=0)


def test_one_honest_node_has_no_spread():
    seen = view(nodes=3, bad=(0, 1), slots=2)
    mean, std = seen.moments()
    assert torch.equal(mean, seen.x[2])
    assert not std.any()


# The search for the worst factor: golden trace, golden factors against the rule of the paper, and its limits.

LINE_SEARCH_GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "monna_nna.json").read_text())


def test_the_trace_is_the_golden_one():
    points = []

    def parabola(x):
        points.append(x)
        return -((x - 3.7) ** 2)

    assert maximise(parabola) == pytest.approx(LINE_SEARCH_GOLDEN["line_maximize"]["result"], abs=1e-12)
    assert points == pytest.approx(LINE_SEARCH_GOLDEN["line_maximize"]["points"], abs=1e-12)


@pytest.mark.parametrize("top", [0.0, 0.05, 0.7, 2.0, 13.0])
def test_it_finds_the_top_of_a_hill(top):
    assert maximise(lambda x: -abs(x - top)) == pytest.approx(top, rel=0.12, abs=0.12)


def test_it_never_tries_a_negative_factor():
    tried = []
    assert maximise(lambda x: tried.append(x) or -x) == 0.0
    assert min(tried) == 0.0
    assert len(tried) == 16


def nearest_neighbour_average(own, received, f):
    """The rule of the paper: the mean of the m - f nearest, oneself included."""
    order = sorted(range(len(received)), key=lambda j: (float((received[j] - own).square().sum()), j))
    return torch.stack([received[j] for j in order[: len(received) - f]]).mean(dim=0)


@pytest.mark.parametrize(
    ("name", "column"), [("opt-alie", "little_adaptive_vs_nna_f2"), ("opt-ipm", "empire_adaptive_vs_nna_f2")]
)
def test_the_factor_against_nna_is_the_golden_one(name, column):
    honest = torch.tensor(LINE_SEARCH_GOLDEN["attacks"]["honest"], dtype=torch.float64)
    x = torch.cat([honest, torch.full((2, honest.shape[1]), 1e9, dtype=torch.float64)])

    def outputs(sent):
        received = [*sent[:, 0], *honest]
        return torch.stack([*(nearest_neighbour_average(own, received, 2) for own in honest), x[6], x[7]])

    everybody = torch.arange(8).expand(2, 8)
    seen = AttackView("x", x, torch.tensor([6, 7]), everybody, torch.ones(2, 8, dtype=torch.bool), None, outputs)
    sent = craft(registry.build(name), seen)
    expected = torch.tensor(LINE_SEARCH_GOLDEN["attacks"][column], dtype=torch.float64).expand_as(sent)
    torch.testing.assert_close(sent, expected, rtol=1e-12, atol=1e-12)


def test_against_a_mean_it_goes_as_far_as_it_gets():
    """Harm to a plain mean grows with the factor without end: 16 doublings."""
    seen = view()

    def outputs(sent):
        return torch.cat([seen.x[seen.honest], sent[:, 0]]).mean(dim=0).expand_as(seen.x)

    sent = craft(registry.build("opt-ipm"), view(outputs=outputs))
    mu, _ = seen.moments()
    torch.testing.assert_close(sent[0, 0], mu - (2**15 - 1) * mu)


@pytest.mark.parametrize("name", ["opt-alie", "opt-ipm"])
def test_it_needs_a_rule_to_try(name):
    with pytest.raises(NeedsError, match="outputs"):
        craft(registry.build(name), view())
    with pytest.raises(NeedsError, match="not what is mixed"):
        craft(registry.build(name), view(outputs=lambda sent: torch.zeros(7, 3)))
