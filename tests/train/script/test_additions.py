"""The additions of a script's swarm beside plain FedAvg, and the notices of swarms that lack their limits."""

import pytest
import torch
from torch import nn

from aggregation.sites import SiteRule, Weighting
from aggregation.step_counts.pacing import Pacing
from aggregation.store import ITERATE
from peer.script.script import Script
from peer.train.client.notices import RISKY_GROWTH
from peer.train.client.requests import Mix, Slot, Train
from tests.train.samples import manifest_of
from tests.train.script.sites import Site, new_swarm, play, swarm_of_0_7
from tests.train.script.test_fitted import epochs, events, network, site, unlike_sites


def play_round(sites, round, weighting):
    """Return the mean of the sites' models, and the first site's shared model and next start."""
    written = [one.train(Train(round, weighting)) for one in sites]
    mean = torch.stack([one.trainer.learner.x for one in sites]).mean(0)
    slots = [
        Slot(snapshot.path, manifest_of(one.opened, snapshot, round, author=bytes([97 + n]), degree=1), 0)
        for n, (one, snapshot) in enumerate(zip(sites, written, strict=True))
    ]
    for one, slot in zip(sites, slots[::-1], strict=True):
        one.trainer.do(Mix(round, round + 1, 1, (slot,), weighting))
    store = sites[0].trainer.learner.state.store
    return mean, store["x"][0].clone(), store[ITERATE][0].clone()


def test_adam_gets_the_mean_of_two_rounds_as_soon_as_the_momentum_makes_up_for_its_lag(tmp_path):
    sites = unlike_sites(tmp_path, new_swarm(), optimizer=torch.optim.Adam)
    rounds = [play_round(sites, round, Weighting(has_one_mean=True, max_momentum=0.5)) for round in range(6)]
    for (last, *_), (mean, shared, start), weight in zip(rounds, rounds[1:], (0, 0.25, 0.5, 0.5, 0.5), strict=False):
        torch.testing.assert_close(shared, (1 - weight) * mean + weight * last)
        torch.testing.assert_close(start, mean + 0.5 * (mean - last))


def test_sgd_gets_exactly_the_mean_of_fedavg(tmp_path):
    sites = unlike_sites(tmp_path, new_swarm())
    for round in range(12):
        mean, shared, start = play_round(sites, round, Weighting(has_one_mean=True))
        torch.testing.assert_close(shared, mean)
        assert torch.equal(shared, start)


@pytest.mark.parametrize(
    ("way", "rows", "limit"),
    [("mix", [5], 0), ("mix", [5, 5], 0.5), ("mix", [5] * 4, 0.75), ("mix", [9, 1], 0.18), ("equal", [9, 1], 0.5)],
)
def test_the_limit_of_the_momentum_follows_the_sites(way, rows, limit):
    rule = SiteRule(way)
    assert rule.weighting(rows[0], rule.sizes(rows), is_complete=True).max_momentum == pytest.approx(limit)


class Both:
    def __init__(self, *optimizers):
        self.optimizers = optimizers

    def zero_grad(self):
        for one in self.optimizers:
            one.zero_grad()

    def step(self):
        for one in self.optimizers:
            one.step()


def site_with_optimizers(folder, swarm, rows, parts):
    model = network()
    optimizers = Both(*(torch.optim.Adam(nn.ModuleList(model[part]).parameters()) for part in parts))
    return Site(folder / str(rows), swarm, Script(model, rows), epochs(model, optimizers, rows, 10, 9))


@pytest.mark.parametrize(
    ("parts", "vetoes"), [([slice(2), slice(2, 3)], True), ([slice(3), slice(2, 3)], False), ([slice(3)], False)]
)
@pytest.mark.parametrize("swarm", [new_swarm(), swarm_of_0_7()], ids=["new", "of 0.7.0"])
def test_a_script_with_several_optimizers_vetoes_the_momentum_before_its_first_step(tmp_path, swarm, parts, vetoes):
    sites = [site_with_optimizers(tmp_path, swarm, rows, parts) for rows in (100, 101)]
    assert sites[0].opened.vetoes_momentum == vetoes
    play(sites, swarm, 4)
    features = sites[0].trainer.learner.method.features
    assert (bool(features.momentum), bool(features.squares)) == (not vetoes, True)


def test_the_veto_of_another_member_turns_off_the_momentum(tmp_path):
    sites = unlike_sites(tmp_path, new_swarm(), optimizer=torch.optim.Adam)
    for round in range(3):
        mean, _, start = play_round(sites, round, Weighting(has_one_mean=True, has_veto=True))
        torch.testing.assert_close(start, mean)
    assert "several optimizers" in sites[0].trainer.learner.method.features.momentum.why_off
    assert not sites[0].train(Train(3)).vetoes_momentum


@pytest.mark.parametrize(
    ("swarm", "filling", "warns"), [(swarm_of_0_7(), 50, True), (swarm_of_0_7(), 5, False), (new_swarm(), 50, False)]
)
def test_rounds_beyond_an_epoch_give_a_notice(tmp_path, swarm, filling, warns):
    sites = unlike_sites(tmp_path, swarm)
    play_round(sites, 0, Weighting(typical=100, pacing=Pacing(filling=filling, growth=2.0)))
    assert (RISKY_GROWTH in events(sites[0])) == warns


@pytest.mark.parametrize("optimizer", [torch.optim.AdamW, torch.optim.NAdam, torch.optim.RAdam])
def test_the_log_names_the_optimizer_whose_squares_leave_the_site(tmp_path, optimizer):
    one = site(tmp_path, new_swarm(), optimizer=optimizer)
    play([one], new_swarm(), 1)
    assert any(f"trains with {optimizer.__name__}, so" in detail for _, detail in one.notices)
