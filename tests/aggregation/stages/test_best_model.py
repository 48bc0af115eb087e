"""Between rounds, x is the best model so far by the votes of all sites."""

import pytest
import torch

from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng
from aggregation.sites import Weighting
from aggregation.stages import best_model
from aggregation.stages.best_model import EVERY, PATIENCE
from aggregation.stages.momentum import VOTES
from aggregation.store import ITERATE, Store
from tests.aggregation.stages import features

SPACE = ParamSpace([Segment("weight", 0, (1,), "bias"), Segment(VOTES, 1, (2,), "buffer")])
STAGE = best_model.KeptModel(features(running_mean=0))


def ctx_of(space):
    return Ctx.single(t=0, lr=0.0, neighbours=0, space=space, rng=None)


class Sites:
    """Sites whose held-out loss is the squared distance from their optimum. Each round moves the iterate by `drift`."""

    def __init__(self, optima, weights, rows=1e9):
        self.optima, self.weights, self.rows = torch.tensor(optima), torch.tensor(weights), rows
        self.st, self.round, self.farthest = Store(x=torch.zeros(len(optima), 3)), 0, 0.0
        STAGE.restart(self.st, ctx_of(SPACE))

    def held_out_losses(self, models):
        losses = (models[:, :, 0] - self.optima[:, None]).square().double()
        return torch.cat([losses, losses.new_full((len(losses), 1), self.rows)], dim=1)

    def run(self, rounds, drift=0.01, sites=()):
        count = len(self.optima)
        for t in range(self.round, self.round + rounds):
            STAGE.before_steps(self.st)
            self.st["x"][:, 0] += drift
            self.st["x"] = (self.weights @ self.st["x"]).repeat(count, 1)
            ts, rng = torch.full((count,), t), rows_rng(1, "test", range(count), [t] * count)
            ctx = Ctx(t=ts, now=ts, lr=ts, neighbours=ts, space=SPACE, rng=rng, eval=self, sites=sites)
            STAGE.after_round(self.st, ctx)
            self.farthest = max(self.farthest, float(self.st[ITERATE][0, 0]))
        self.round += rounds
        return self.st["x"][:, 0].tolist()


@pytest.mark.parametrize(("rounds_apart", "is_dropped"), [(100, True), (10, False)])
def test_a_best_model_is_dropped_if_the_sites_that_return_have_had_no_vote_on_it(rounds_apart, is_dropped):
    site = Sites([0.5], [1.0])
    (best,) = site.run(90)
    assert best == pytest.approx(0.5, abs=0.03)
    (kept,) = site.run(1, drift=5.0, sites=(Weighting(rounds_apart=rounds_apart),))
    assert kept == (float(site.st[ITERATE][0, 0]) if is_dropped else best)


def test_all_sites_keep_the_model_with_the_least_weighted_loss():
    sites = Sites([1.0, 2.0], [0.75, 0.25])
    first, second = sites.run(600)
    assert first == second == pytest.approx(1.25, abs=0.03)
    assert sites.farthest < 1.25 + 0.01 * (PATIENCE + 4 * EVERY), "the iterate returns instead of running on to 6"
    assert best_model.rounds_without_progress(sites.st) > 4 * PATIENCE


def test_new_data_needs_no_reset():
    sites = Sites([1.0], [1.0])
    sites.run(300)
    sites.optima[0] = 3.0  # the loss of the best model is now far higher than any before
    assert sites.run(400) == [pytest.approx(3.0, abs=0.03)]


def test_few_rows_prefer_the_later_model_but_losses_do_not_add_up():
    (kept,) = Sites([1.0], [1.0], rows=50).run(600)
    assert 1.05 < kept <= 1.0 + (0.5 / 50) ** 0.5 + 0.01


def test_a_site_without_held_out_rows_abstains():
    assert Sites([1.0, torch.nan], [0.5, 0.5]).run(300) == pytest.approx([1.0, 1.0], abs=0.03)
    assert Sites([torch.nan], [1.0]).run(300) == [pytest.approx(3.0, abs=0.15)], "the running mean follows the iterate"


def test_a_model_without_votes_is_left_alone():
    st = Store(x=torch.ones(1, 1))
    STAGE.restart(st, ctx_of(ParamSpace(SPACE.segments[:1])))
    STAGE.before_steps(st)
    assert (list(st), best_model.rounds_without_progress(st)) == (["x"], None)
