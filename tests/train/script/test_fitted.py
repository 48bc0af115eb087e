"""A script in a new swarm: its rounds, its optimizer, its score and its first weights."""

import copy
import math
from functools import partial

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from aggregation.algorithms.shared_squares import SHARED
from aggregation.sites import Weighting
from aggregation.step_counts.pacing import Pacing
from aggregation.steps.sam import ascent_point
from aggregation.store import ITERATE
from peer.config.changes import changed
from peer.planning.plan import SwarmRequest, plan_swarm
from peer.planning.unused import warnings_of_swarm
from peer.script.flower.steps import ClientTrainer, FlowerClient
from peer.script.script import Script
from peer.script.trainer import ScriptTrainer
from peer.status.site_figures import MISSING_IDEAS, loss_of
from peer.train.client.notices import ASSUMED_BATCHES, DOUBTED_SCORE, UNFITTED_SCRIPT, Topic
from peer.train.client.requests import Train
from peer.train.client.version_requests import EvaluateModel, TakeStart, WriteModel
from peer.train.script_settings import size_limit, with_codec_for
from tests.train.script.sites import Site, lower_thresholds, new_swarm, play, swarm_of_0_7


def network(seed=1):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(20, 30), nn.LayerNorm(30), nn.Linear(30, 2))


def epochs(model, optimizer, rows, batch, count, *, drops_last=False, accumulates=1, scale=1.0):
    inputs = scale * torch.randn(rows, 20, generator=torch.Generator().manual_seed(rows))
    for _ in range(count):
        for step in inputs[: rows - rows % batch if drops_last else rows].split(batch):
            optimizer.zero_grad()
            for part in step.chunk(accumulates):
                loss = (model(part) - 1).square().mean()
                loss.backward()
            optimizer.step()
            yield loss
        model(inputs)  # a validation without `no_grad`


def site(folder, swarm, rows=100, batch=10, count=3, optimizer=torch.optim.SGD, loop=None, model=None, **script):
    model = model or network()
    made = optimizer(model.parameters(), lr=0.01)
    kind = partial(ClientTrainer, client=FlowerClient(lambda: None, {})) if script.get("is_client") else ScriptTrainer
    steps = epochs(model, made, rows, batch, count, **loop or {})
    one = Site(folder / str(rows), swarm, Script(model, rows, **script), steps, new_trainer=kind)
    one.optimizer = made
    return one


def events(one):
    return [event for event, _ in one.notices]


@pytest.mark.parametrize(
    ("rows", "batch", "loop", "steps"),
    [
        (1000, 256, {}, [4, 4, 4]),
        (1000, 256, {"accumulates": 4}, [4, 4, 4]),
        (1024, 256, {}, [4, 4, 4]),
        (1000, 256, {"drops_last": True}, [4, 2, 3]),  # without a DataLoader, only the fourth step shows the epoch
        (450, 1, {}, [150] * 9),
    ],
)
def test_rounds_end_with_the_epochs_of_the_real_loop(tmp_path, rows, batch, loop, steps):
    one = site(tmp_path, new_swarm(), rows, batch, loop=loop)
    play([one], new_swarm())
    assert one.steps_by_round == [*steps, 0]
    assert not one.model._forward_hooks


def test_unequal_sites_end_each_epoch_in_the_same_round(tmp_path):
    swarm = changed(new_swarm(), {"method.step_count.most": 8})
    sites = [site(tmp_path, swarm, rows, count=2) for rows in (205, 71)]
    play(sites, swarm)
    assert [one.steps_by_round for one in sites] == [[7, 7, 7, 7, 7, 7, 0], [3, 3, 2, 3, 3, 2, 0]]


@pytest.mark.parametrize(
    "swarm", [new_swarm(batch_size=32), new_swarm(script_rounds="assumed"), changed(new_swarm(), {"rounds.total": 9})]
)
def test_a_chosen_length_of_training_stays_and_a_notice_names_the_real_batches(tmp_path, swarm):
    one = site(tmp_path, swarm, 320, 160, count=10)
    play([one], swarm)
    assert one.steps_by_round[:2] == [10, 10]
    assert (ASSUMED_BATCHES, "A step of the script has 160 samples, but rounds assume 32 (method.batch_size).") in (
        one.notices
    )


@pytest.mark.parametrize(("given", "steps"), [(None, 10), (80, 4)])
def test_a_model_that_is_not_called_needs_the_batch_size(tmp_path, given, steps):
    inner = network()
    loop = epochs(inner, torch.optim.SGD(inner.parameters(), lr=0.01), 320, 80, 3)
    one = Site(tmp_path, new_swarm(), Script(nn.ModuleList([inner]), 320, batch_size=given), loop)
    play([one], new_swarm(), 1)
    assert (one.steps_by_round, ASSUMED_BATCHES in events(one)) == ([steps], given is None)


@pytest.mark.parametrize(
    ("swarm", "filling", "steps"),
    [
        (swarm_of_0_7(), 0, 10),
        (swarm_of_0_7(), 19, 10),
        (swarm_of_0_7(), 25, 20),
        (new_swarm(max_growth=2.0), 500, 20),
        (new_swarm(), 500, 10),
        (changed(new_swarm(), {"method.step_count.most": 2}), 500, 4),
        (changed(new_swarm(), {"method.step_count.most": 8}), 500, 10),
    ],
)
def test_rounds_on_a_slow_line_grow_by_whole_epochs_or_up_to_one(tmp_path, swarm, filling, steps):
    one = site(tmp_path, swarm)
    one.train(Train(0, Weighting(typical=100, pacing=Pacing(filling=filling, growth=2.0))))
    assert one.steps_by_round == [steps]


def test_a_large_model_sends_changes_and_all_sites_end_alike(tmp_path, monkeypatch):
    exact = unlike_sites(tmp_path / "exact", new_swarm())  # with SGD, because Adam amplifies any rounding
    lower_thresholds(monkeypatch, changes_from=100)
    sites = unlike_sites(tmp_path, new_swarm())
    assert sites[0].opened.base
    assert not exact[0].opened.base
    for swarm in (exact, sites):
        play(swarm, new_swarm(), 3)
    first, wanted, found = (model[0].weight.detach() for model in (network(), exact[0].model, sites[0].model))
    assert 0 < torch.dist(found, wanted) < torch.dist(first, wanted) / 7  # a change has seven levels of each sign
    play(sites, new_swarm())
    assert torch.equal(sites[0].model[0].weight, sites[1].model[0].weight)


def unlike_sites(folder, swarm, **options):
    return [site(folder, swarm, rows, count=12, loop={"scale": rows - 99}, **options) for rows in (100, 103)]


def corrected_squares(one):
    state = one.optimizer.state[one.model[2].weight]
    return state["exp_avg_sq"] / (1 - 0.999 ** int(state["step"]))


def test_adam_gets_the_shared_squares(tmp_path):
    sites = unlike_sites(tmp_path, new_swarm(), optimizer=torch.optim.Adam)
    play(sites, new_swarm(), 3)
    locals_ = [corrected_squares(one) for one in sites]
    play(sites, new_swarm(), 1)
    for one, local in zip(sites, locals_, strict=True):
        shared = one.trainer.learner.space.views(one.trainer.learner.state.store[SHARED])["2.weight"][0]
        assert not torch.allclose(local, shared, rtol=0.1)
        assert torch.isclose(corrected_squares(one), shared, rtol=1e-3).float().mean() > 0.9


@pytest.mark.parametrize(
    ("optimizer", "settings", "has_momentum"),
    [
        (torch.optim.Adam, {}, True),
        (torch.optim.SGD, {}, False),
        (torch.optim.SGD, {"round_momentum": 0.5}, True),
        (torch.optim.Adam, {"round_momentum": 0.0}, False),
        (torch.optim.Adam, {"squares_every": 0}, False),
    ],
)
def test_momentum_is_for_adam_unless_the_founder_chooses(tmp_path, optimizer, settings, has_momentum):
    swarm = new_swarm(**settings)
    sites = unlike_sites(tmp_path, swarm, optimizer=optimizer)
    play(sites, swarm, 2)
    assert ("round-momentum.round" in sites[0].trainer.learner.state.store) == has_momentum


@pytest.mark.parametrize("swarm", [new_swarm(), swarm_of_0_7()])
def test_steps_start_from_the_iterate_and_the_script_ends_with_a_mean_of_rounds(tmp_path, swarm):
    sites = unlike_sites(tmp_path, swarm, optimizer=torch.optim.Adam)
    play(sites, new_swarm(), 12)
    learner = sites[0].trainer.learner
    mean, iterate = learner.x.clone(), learner.state.store[ITERATE][0].clone()
    assert not torch.allclose(mean, iterate)
    sites[0].trainer.trainer.steps.begin_at(learner.state.store)
    with sites[0].process.showing(sites[0].trainer.show):
        assert torch.equal(learner.space.flatten(learner.model), mean)
    assert torch.equal(learner.space.flatten(learner.model), iterate)
    play(sites, new_swarm())
    for one in sites:
        torch.testing.assert_close(learner.space.flatten(one.model), mean)


def test_a_client_of_flower_gets_the_exact_mean_of_fedavg(tmp_path):
    sites = unlike_sites(tmp_path, new_swarm(), optimizer=torch.optim.Adam, is_client=True)
    play(sites, new_swarm(), 12)
    assert set(sites[0].trainer.learner.state.store) == {"x"}


def test_an_older_swarm_keeps_the_plain_mean_and_gets_a_notice(tmp_path):
    swarm = new_swarm(script_fit="off", script_momentum=0.0, squares_every=0)
    sites = unlike_sites(tmp_path, swarm, optimizer=torch.optim.Adam)
    play(sites, swarm, 12)
    assert set(sites[0].trainer.learner.state.store) == {"x"}
    assert UNFITTED_SCRIPT in events(sites[0])


@pytest.mark.parametrize("method", ["hops", "dfedsam-mgs", "modest", "vc-average", "monna", "dadao", "diloco"])
def test_each_named_method_takes_a_script(method):
    swarm = plan_swarm(SwarmRequest(task="script", method=method)).swarm
    assert (swarm.recipe, swarm.method.script_fit) == ("a2cid2" if method == "dadao" else method, "automatic")
    assert not [line for line in warnings_of_swarm(swarm) if "script" in line]


@pytest.mark.parametrize("is_named", [False, True])
def test_a_closure_gets_the_gradient_of_sam(tmp_path, is_named):
    model = nn.Sequential(nn.Linear(20, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))
    twin, inputs = copy.deepcopy(model), torch.randn(8, 20)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def gradient_of(module):
        module.zero_grad()
        loss = (module(inputs) - 1).square().mean()
        loss.backward()
        return loss

    def loop():
        closure = lambda: gradient_of(model)  # noqa: E731
        yield optimizer.step(closure=closure) if is_named else optimizer.step(closure)

    one = Site(tmp_path, new_swarm("dfedsam-mgs"), Script(model, 8), loop())
    try:
        play([one], new_swarm("dfedsam-mgs"), 1)
    finally:
        one.process.sharpen(None)
    space = one.trainer.learner.space
    gradient_of(twin)
    x_D = space.flatten(twin)  # with the running statistics of one pass
    space.unflatten_(twin, ascent_point(x_D[None], space.gradients(twin)[None], 0.05)[0])
    gradient_of(twin)
    torch.testing.assert_close(space.flatten(model), x_D - 0.1 * space.gradients(twin))
    assert Topic("method", MISSING_IDEAS["sam"][1]) not in events(one)
    assert "a step has 8 samples" in one.notices[0][1]


@pytest.mark.parametrize(("recipe", "idea"), [("dfedsam-mgs", "sam"), ("monna", "momentum")])
def test_a_script_without_the_idea_of_its_method_is_named(tmp_path, recipe, idea):
    one = site(tmp_path, new_swarm(recipe))
    try:
        play([one], new_swarm(recipe), 1)
    finally:
        one.process.sharpen(None)
    figures = one.trainer.do(EvaluateModel(one.trainer.do(WriteModel()).path)).figures
    lacks, do = MISSING_IDEAS[idea]
    assert (Topic("method", do), f"The script {lacks}.") in one.notices
    assert figures.missing_idea == idea


@torch.no_grad()
def error_of(model):
    return float((model(torch.ones(1, 20)) - 1).square().mean())


@pytest.mark.parametrize(
    ("sign", "script", "better"),
    [
        (1, {}, "unknown"),
        (1, {"metric": "val_loss"}, "lower"),
        (-1, {"metric": "val_loss"}, "higher"),  # it returns -loss
        (1, {"higher_is_better": False}, "lower"),
        (-1, {}, "higher"),
        (-1, {"metric": "negative_loss"}, "higher"),
    ],
)
def test_a_loss_never_ranks_the_first_model_first(tmp_path, sign, script, better):
    one = site(tmp_path, new_swarm(), evaluate=lambda model: sign * error_of(model), **script)
    play([one], new_swarm())
    doubts = [detail for event, detail in one.notices if event == DOUBTED_SCORE]
    assert one.mixed.own_accuracy.better == better
    assert bool(doubts and doubts[-1]) == (better == "unknown")
    untrained = replace(one.mixed.own_accuracy, value=one.opened.accuracy)
    assert loss_of(one.mixed.own_accuracy) <= loss_of(untrained)


def test_a_doubt_about_the_score_survives_a_restart(tmp_path):
    first = site(tmp_path, new_swarm(), evaluate=error_of)
    play([first], new_swarm(), 2)
    first.trainer.close()
    again = site(tmp_path, new_swarm(), evaluate=lambda model: error_of(model) + 1e-3)
    play([again], new_swarm(), 2)
    assert again.mixed.own_accuracy.better == "unknown"


@pytest.mark.parametrize(("change", "is_taken"), [("seed", True), ("trained", False), ("library", False)])
def test_only_random_weights_give_way_to_the_common_start(tmp_path, change, is_taken):
    founder = site(tmp_path, new_swarm(), 100)
    model = network(seed=2)
    if change == "trained":
        list(epochs(model, torch.optim.SGD(model.parameters(), lr=0.01), 10, 10, 1))
    own = model[0].weight.clone()
    member = site(tmp_path, new_swarm(), 101, model=model, is_resumed=change == "library")
    assert member.opened.needs_start
    member.trainer.do(TakeStart(founder.trainer.do(WriteModel()).path))
    again = site(tmp_path, new_swarm(), 101, model=network(seed=3))  # after a crash
    again.trainer.show()
    assert torch.equal(again.model[0].weight, founder.model[0].weight if is_taken else own)
    assert not again.opened.needs_start
    assert ("start_kept" in events(member)) != is_taken


def test_variance_correction_keeps_different_first_weights(tmp_path):
    assert not site(tmp_path, new_swarm("vc-average")).opened.needs_start


def test_the_limit_and_the_codec_follow_the_model():
    swarm, width = new_swarm(), 69_000_000
    assert 4 * width < size_limit(swarm, 4 * width) <= math.ceil(8.1 * width)
    assert size_limit(changed(swarm, {"limits.model_max_bytes": 5000}), 4 * width) == 5000
    assert with_codec_for(swarm.method, "rounds", width).codec is not None
    assert with_codec_for(new_swarm(script_fit="off").method, "rounds", width).codec is None


@pytest.mark.parametrize(("every_s", "first_saved"), [(60.0, [1, 2, 3, 4]), (61.0, [1, 1, 1, 1])])
def test_a_short_script_saves_each_round_and_a_long_one_once_a_minute(tmp_path, every_s, first_saved):
    swarm, model = new_swarm(), network()
    loop = epochs(model, torch.optim.SGD(model.parameters(), lr=0.01), 10, 10, 10_000)
    one = Site(tmp_path / "a", swarm, Script(model, 10), loop, checkpoint_every_s=every_s)
    writer, saved = one.trainer.trainer.saver.writer, []
    writer.clock = lambda: 10.0 * len(saved)
    for _ in range(80):
        play([one], swarm, 1)
        writer.wait()
        saved.append(writer.saved.gossip_step)
    assert saved[:4] == first_saved
    assert len(set(saved[-12:])) <= 3


@pytest.mark.parametrize("bound", [0.0, 5.0])
def test_a_script_with_a_far_too_high_rate_is_an_outlier_and_the_bound_leaves_it_out(tmp_path, bound):
    swarm = new_swarm(max_change=bound)
    *honest, broken = sites = [site(tmp_path, swarm, rows, optimizer=torch.optim.Adam) for rows in (30, 100, 300, 101)]
    broken.optimizer.param_groups[0]["lr"] = 0.5
    play(sites, swarm, rounds=1)
    for one in honest:
        assert [change.is_outlier for change in one.mixed.outliers.values()] == [False, False, True]
        assert [weight.got > 0 for weight in one.mixed.weights.values()] == [True, True, not bound]
