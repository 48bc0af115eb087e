"""`swarm.score` and a plateau scheduler, in the worlds of `script_worlds.py`."""

import math
import statistics
from dataclasses import dataclass, field

import pytest
import torch
import trio

from peer.core.messages import Scores
from peer.learning.parts import rate_drift
from peer.learning.protocols.rounds import RoundLearning
from peer.net.links import Links
from tests.node import script_worlds, worlds
from tests.node.script_worlds import BATCH, EPOCHS, LOADING_S, LOST, Event, plan_of

THREE = (40, 20, 20)
HOPS = {"topology": {"name": "hops", "complete_up_to": 3, "group": 2}}


@dataclass
class PlateauSite(script_worlds.Site):
    """Its loss falls until the model has had 4 + `index` epochs. It stops when its rate has fallen four times."""

    scores: dict[int, float] = field(default_factory=dict)  # by epoch, like the following ones
    losses: dict[int, float] = field(default_factory=dict)
    rates: dict[int, float] = field(default_factory=dict)
    notices: list[str] = field(default_factory=list)

    def loss(self, model):
        return 0.1 * self.index + 1 / (1 + min(int(model.weight.any(0).sum()), 4 + self.index))

    def metric(self, swarm):
        return swarm.score

    def main(self, process, clock):
        process.pause(LOADING_S)
        model = torch.nn.Linear(EPOCHS, len(self.plan.rows), bias=False)
        counts = torch.nn.init.zeros_(model.weight).detach()
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1)
        stated = {"batch_size": BATCH, "epoch_steps": self.epoch_steps, "higher_is_better": False}
        with process.join(model, self.plan.rows[self.index], self.loss, [optimizer, scheduler], **stated) as swarm:
            self.rates.clear()
            for self.epoch in swarm.epochs(EPOCHS):
                if optimizer.param_groups[0]["lr"] < 0.1:
                    break
                for _ in swarm.batches(range(self.epoch_steps)):
                    process.pause(self.epoch_s / self.epoch_steps)
                    swarm._state.before_optimizer_step()  # torch's hook would reach the scripts of all sites
                    counts[self.index, self.epoch] += 0.01
                    self.rates[self.epoch] = optimizer.param_groups[0]["lr"]
                    while self.is_held:
                        process.pause(0.2)
                    swarm.step(0.0)
                self.losses[self.epoch] = self.loss(model)
                self.scores[self.epoch] = self.metric(swarm)
                scheduler.step(self.scores[self.epoch])
        self.notices = [one.says for one in self.daemon.node.notices._notices.values() if one.topic == rate_drift.TOPIC]
        self.last_model = counts.clone()


@pytest.fixture
def play(monkeypatch):
    def play(rows, events=(), **settings):
        family = worlds.Family("", None, script_worlds.run)
        return worlds.played(plan_of(1, rows, list(events), **settings), family).sites

    monkeypatch.setattr(script_worlds, "Site", PlateauSite)
    return play


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "settings"), [(THREE, {}), ((20,) * 5, HOPS)], ids=["complete", "hops"])
def test_all_sites_read_the_mean_of_the_round_before(play, rows, settings):
    first, *others = sites = play(rows, **settings)
    assert all((site.scores, site.rates) == (first.scores, first.rates) for site in others)
    assert first.scores[0] == pytest.approx(statistics.mean(1 + 0.1 * site.index for site in sites))
    for epoch in list(first.scores)[1:]:
        assert first.scores[epoch] == pytest.approx(statistics.mean(site.losses[epoch - 1] for site in sites))
    assert first.epoch < EPOCHS - 1
    assert not any(site.notices for site in sites)


def test_a_score_that_is_not_finite_is_omitted(play, monkeypatch):
    monkeypatch.setattr(PlateauSite, "loss", lambda site, _: (1.0, 2.0, math.nan)[site.index])
    assert {score for site in play(THREE) for score in site.scores.values()} == {1.5}


@pytest.mark.slow
def test_one_site_alone_may_read_it(play, monkeypatch):
    monkeypatch.setattr(PlateauSite, "loss", lambda site, _: float(site.index))
    monkeypatch.setattr(PlateauSite, "metric", lambda site, swarm: 0.0 if site.index else swarm.score)
    assert set(play((20,) * 5, **HOPS)[0].scores.values()) == {2.0}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("rows", "event"),
    [
        ((60, 60, 20), Event("kill", (2,), 3, 11)),
        ((60, 60, 20), Event("stop", (2,), 3, 9)),
        ((60, 60, 20), Event("late", (2,), 0, 11)),
        (THREE, Event("kill", (2,), 3, 11)),
        (THREE, Event("cut", (2,), 3, 11)),
    ],
    ids=["skips after a kill", "skips after a stop", "joins late", "all go back", "goes back alone"],
)
def test_the_sites_decide_alike_after_an_outage(play, rows, event):
    sites = play(rows, [event])
    last = max(sites[0].rates)
    assert [max(site.rates) for site in sites] == [last] * len(sites)
    assert last < EPOCHS - 1
    assert len({tuple(site.rates[epoch] for epoch in (last - 1, last)) for site in sites}) == 1
    assert not any(site.notices for site in sites)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("healed_at", [8, 11])
def test_a_site_that_resumes_after_the_early_stop_trains_no_more(play, healed_at):
    first, _, late = play((60, 60, 20), [Event("slow cut", (2,), 3, healed_at)])
    assert late.epoch == first.epoch
    assert late.rates.items() < first.rates.items()


def test_the_loss_of_a_site_with_a_good_score_is_no_plateau(play, monkeypatch):
    monkeypatch.setattr(PlateauSite, "loss", lambda site, _: (site.index < 2) + 1 - 0.01 * site.epoch)
    first, second, _ = play((60, 60, 20), [Event("kill", (2,), 3, LOST)])
    assert max(first.scores.values()) > first.scores[0], "the mean has jumped"
    assert first.rates == second.rates == dict.fromkeys(range(EPOCHS), 1.0)


def test_a_first_question_during_a_slow_mix_gives_no_partial_mean(play, monkeypatch):
    async def slow_mix(learning, *arguments):
        await trio.sleep(0.5 * (learning.progress.samples == 40))
        return await mix(learning, *arguments)

    mix = RoundLearning._mix
    monkeypatch.setattr(RoundLearning, "_mix", slow_mix)
    monkeypatch.setattr(PlateauSite, "loss", lambda site, _: float(site.index))
    assert {score for site in play((40, 20)) for score in site.scores.values()} == {0.5}


def test_local_scores_stay_local_and_get_a_notice(play, monkeypatch):
    sent, send = [], Links.send
    monkeypatch.setattr(Links, "send", lambda links, peer, message: sent.append(message) or send(links, peer, message))
    monkeypatch.setattr(PlateauSite, "metric", lambda site, _: 1 / (1 + site.epoch * site.index))
    for site in play((20, 20)):
        (notice,) = site.notices
        assert "drifted apart" in notice
    assert sent
    assert not any(isinstance(message, Scores) for message in sent)
