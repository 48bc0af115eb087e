"""A site's own statistics of BatchNorm, and the flaws that a script's trainer finds in a result."""

import math

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from peer.script.script import Script
from peer.status.script_flaws import flaw_notes
from peer.status.site_figures import SetFigures, SiteFigures, flaw_of, is_far_worse
from peer.train.client.notices import FAR_WORSE, SWINGS, UNLIKE_STATISTICS
from peer.train.client.version_requests import EvaluateModel, WriteModel
from tests.train.script.sites import Site, new_swarm, play
from tests.train.script.test_fitted import events, site


def camera_site(folder, brightness, **script):
    """The label is the sign of a pixel, to which the camera adds its brightness."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    pixels = torch.randn(400, 4)
    inputs, labels = pixels + brightness, (pixels[:, 0] > 0).long()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def loop():
        for batch in 6 * torch.arange(400).split(20):
            loss = nn.functional.cross_entropy(model(inputs[batch]), labels[batch])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            yield loss

    def accuracy(model):
        share = float((model.eval()(inputs).argmax(1) == labels).float().mean())
        model.train()
        return share

    one = Site(folder / str(brightness), new_swarm(), Script(model, 400, accuracy, "accuracy", **script), loop())
    one.accuracy = lambda: accuracy(model)
    return one


def figures_of(one):
    return one.trainer.do(EvaluateModel(one.trainer.do(WriteModel()).path)).figures


def test_own_statistics_suit_the_final_model_and_the_version_is_scored_with_the_averages(tmp_path):
    sites = [camera_site(tmp_path, brightness, has_local_statistics=True) for brightness in (0, 6)]
    play(sites, new_swarm())
    assert torch.equal(sites[0].model[1].weight, sites[1].model[1].weight)
    for one, brightness in zip(sites, (0, 6), strict=True):
        assert one.model[0].running_mean.mean() == pytest.approx(brightness, abs=0.2)
        assert min(one.accuracy(), one.mixed.accuracy) > 0.9
        figures = figures_of(one)
        assert (figures.held_out.value < 0.6, figures.script_flaw) == (True, "statistics")
        assert UNLIKE_STATISTICS not in events(one)


def test_own_statistics_survive_a_restart(tmp_path):
    sites = [camera_site(tmp_path, brightness, has_local_statistics=True) for brightness in (0, 6)]
    play(sites, new_swarm(), 2)
    sites[1].trainer.close()
    again = camera_site(tmp_path, 6, has_local_statistics=True)
    again.trainer.show()
    assert torch.equal(again.model[0].running_mean, sites[1].model[0].running_mean)


@pytest.mark.parametrize(("brightness", "flaw"), [(6, "far worse"), (0.1, "")])
def test_without_the_option_all_sites_end_alike_and_unlike_cameras_get_advice(tmp_path, brightness, flaw):
    sites = [camera_site(tmp_path, one) for one in (0, brightness)]
    play(sites, new_swarm())
    torch.testing.assert_close(sites[0].model.state_dict(), sites[1].model.state_dict())
    assert (UNLIKE_STATISTICS in events(sites[0]), figures_of(sites[0]).script_flaw) == (bool(flaw), flaw)


def scored_sites(folder, first, own, mixed, *, higher_is_better=True):
    """Return a site whose `evaluate` gives these scores, after a round for each of `mixed`."""
    sites = []

    def score(_model):
        if not sites:
            return first
        learner = sites[0].trainer.learner
        return own if learner.state.trained else mixed[min(learner.round, len(mixed)) - 1]

    sites += [site(folder, new_swarm(), 10, count=99, evaluate=score, higher_is_better=higher_is_better)]
    sites += [site(folder, new_swarm(), 9, count=99)]
    play(sites, new_swarm(), len(mixed))
    return sites[0]


@pytest.mark.parametrize(
    ("first", "own", "mixed", "flaw"),
    [
        (0.1, 0.95, [0.4, 0.6, 0.72], ""),  # as at a site with three classes
        (0.1, 0.8, [0.4, 0.49], "far worse"),
        (10, 80, [40, 49], "far worse"),
        (10, 80, [70, 77], ""),
        (0.9, 0.91, [0.89, 0.88], ""),  # a pretrained model
        (0.1, 0.9, [0.8, 0.5, 0.8, 0.5, 0.85], "swings"),
        (0.1, 0.9, [0.8, 0.7, 0.8, 0.7, 0.85], ""),
        (0.1, 0.9, [0.8, 0.5, 0.8, 0.5, 0.85, *[0.8] * 4], ""),
        (2.3, 0.2, [1.0, 0.65], ""),
        (2.3, 0.2, [1.0, 1.8], "far worse"),
        (2.3, 0.2, [0.3, 2.0, 0.3, 3.0, 0.3], "swings"),
        (2.3, 90.0, [80.0], "unlearned"),
    ],
)
def test_a_poor_result_is_a_flaw_in_any_unit(tmp_path, first, own, mixed, flaw):
    one = scored_sites(tmp_path, first, own, mixed, higher_is_better=first != 2.3)
    assert figures_of(one).script_flaw == flaw
    assert bool(dict(one.notices).get(SWINGS)) == (flaw == "swings")
    assert FAR_WORSE not in events(one)


def test_a_long_training_has_a_notice_while_its_model_is_far_worse(tmp_path):
    one = scored_sites(tmp_path, 0.1, 0.9, [0.3] * 21 + [0.8])
    assert [detail for event, detail in one.notices if event == FAR_WORSE] == [
        "The mixed model scores 0.3 here, and this site's own model 0.9.",
        "",
    ]


@pytest.mark.parametrize("has_batch_norm", [False, True])
def test_only_a_model_with_batch_norm_gets_advice_on_it(tmp_path, has_batch_norm):
    def new_site(score):
        model = nn.Sequential(nn.Linear(1, 1), *[nn.BatchNorm1d(1)] * has_batch_norm)
        script = Script(model, 1, score, batch_size=1, higher_is_better=True)
        return Site(tmp_path / score.__name__, new_swarm(), script, [0.5] * 99)

    sites = []

    def score(_model):
        return 0.9 if sites and sites[0].trainer.learner.state.trained else 0.3

    sites += [new_site(score), new_site(lambda _: 0.3)]
    play(sites, new_swarm(), 21)
    figures = figures_of(sites[0])
    (note,) = flaw_notes([("north", figures.script_flaw), ("north", figures.statistics_flaw)])
    (notice,) = (event for event in events(sites[0]) if getattr(event, "name", "") == FAR_WORSE.name)
    assert ("BatchNorm" in note, "BatchNorm" in str(notice.do)) == (has_batch_norm, has_batch_norm)


def test_steps_that_give_nan_are_a_flaw_without_any_score(tmp_path):
    one = site(tmp_path, new_swarm(), loop={"scale": math.inf})
    play([one], new_swarm())
    assert figures_of(one).script_flaw == "diverged"


@pytest.mark.parametrize(("losses", "flaw"), [([0.5, 900.0, 5.1], "exploded"), ([0.5, 900.0, 4.9], ""), ([-1, 3], "")])
def test_without_a_score_a_tenfold_loss_is_a_flaw(tmp_path, losses, flaw):
    one = Site(tmp_path, new_swarm(), Script(nn.Linear(1, 1), 1, batch_size=1), losses)
    play([one], new_swarm())
    assert figures_of(one).script_flaw == flaw


def growing_site(folder, steps, evaluate=None, swarm=None):
    """Return a site whose rounds have two steps. Each of `steps` has the loss and the new weight."""
    model = nn.Linear(1, 1, bias=False)

    def loop():
        for loss, weight in steps:
            nn.init.constant_(model.weight, weight)
            yield loss

    script = Script(model, 2, evaluate, batch_size=1, higher_is_better=True if evaluate else None)
    one = Site(folder, swarm or new_swarm(), script, loop())
    play([one], swarm or new_swarm())
    return one


BURST = [(2.3, 1), (900, 500), (2.4, 500), (2.4, 500)]


@pytest.mark.parametrize(
    ("steps", "score", "flaw"),
    [
        pytest.param(BURST, None, "outgrown", id="without a score"),
        pytest.param(BURST, 0.11, "outgrown", id="with the score of guessing"),
        pytest.param(BURST, 0.9, "", id="with a good score"),
        pytest.param([*BURST, (0.5, 500), (0.5, 500)], None, "", id="a recovery"),
        pytest.param([(2.3, 1), (1.0, 500), (0.5, 500), (0.5, 500)], None, "", id="large weights that fit"),
        pytest.param([(0.7, 1), (1.5, 2), (3.0, 3), (3.0, 4)], None, "", id="an adversarial loss"),
        pytest.param([(2.3, 1), (2.3, 5), (2.4, 9), (2.4, 30)], None, "in vain", id="slow growth is only a remark"),
    ],
)
def test_a_training_that_is_ruined_from_its_first_round_is_found_without_other_sites(tmp_path, steps, score, flaw):
    evaluate = score and (lambda model: score if model.weight.item() > 1 else 0.1)
    assert figures_of(growing_site(tmp_path, steps, evaluate)).script_flaw == flaw


def test_a_ruined_training_is_still_known_after_a_restart(tmp_path):
    growing_site(tmp_path, BURST).trainer.close()
    assert figures_of(growing_site(tmp_path, [])).script_flaw == "outgrown"


@pytest.mark.parametrize("is_secret", [False, True])
def test_a_flaw_that_may_not_leave_the_site_is_a_notice_there(tmp_path, is_secret):
    one = growing_site(tmp_path, BURST)
    one.trainer.learner.config = replace(one.trainer.learner.config, has_secret_merge=is_secret)
    assert figures_of(one).script_flaw == ("" if is_secret else "outgrown")
    assert any("has diverged" in detail for _, detail in one.notices) == is_secret


@pytest.mark.parametrize(("flaw", "of_version"), [("outgrown", "diverged"), ("swings", "near chance")])
def test_a_diverged_version_names_that_flaw_although_it_guesses(flaw, of_version):
    guessing = SetFigures("accuracy", 0.1, 2.3, rows=500, num_classes=10)
    assert flaw_of(guessing, [SiteFigures(script_flaw=flaw)]) == of_version


@pytest.mark.parametrize(
    ("flaws", "of_version"),
    [
        (["swings", ""], "swings"),
        (["far worse", "", ""], ""),
        (["far worse", "swings", "far worse", "", "", ""], "far worse"),
        (["statistics", "statistics"], ""),
        (["of a later release", ""], ""),
    ],
)
def test_half_of_the_sites_give_a_version_its_flaw(flaws, of_version):
    assert flaw_of(None, [SiteFigures(script_flaw=flaw) for flaw in flaws]) == of_version


def test_a_single_site_is_named_with_a_remedy():
    (note,) = flaw_notes([("north", ""), ("south", ""), ("west", "far worse")])
    assert note.startswith("At west, it is far worse than the site's own model. Train longer")


def test_an_accuracy_in_percent_is_not_judged_like_a_share():
    assert not is_far_worse(SetFigures("accuracy", 77.0, 0.0, rows=0), 80.0)
