"""`statistics="frozen"`, the notice that advises it, and the statistics of frozen layers."""

import copy
import pickle

import pytest
import torch
from torch import nn

from peer.core.run.position import Directions, Position, UsualNorm
from peer.inference.script_model import ScriptWeights
from peer.script.observer.freezing import ScriptFreezer
from peer.script.resuming import SavedLoop
from peer.script.script import Script
from peer.train.client.notices import NOT_FROZEN, UNLIKE_STATISTICS, UNMIXED_STATISTICS
from peer.train.client.outcome import ScriptEndRecord
from peer.train.models.frozen_statistics import FREE_ROUNDS
from tests.train.script.sites import Site, new_swarm, play
from tests.train.script.test_fitted import events
from tests.train.script.test_results import figures_of
from tests.wording import mentions

ENTRIES = 4 * 8 + 8 + 2 * 8 + 8 * 2 + 2


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))


@pytest.fixture
def new_freezer():
    """The hooks on optimizers belong to the process, so each test removes its own."""
    made = []

    def new(model):
        made.append(ScriptFreezer(model))
        return made[-1]

    yield new
    for one in made:
        one.release()


def distance(model, other):
    return float(
        nn.utils.get_total_norm([a.data - b.data for a, b in zip(model.parameters(), other.parameters(), strict=True)])
    )


def plain_step(optimizer, loss):
    loss().backward()
    optimizer.step()


def scaled_step(optimizer, loss):
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(loss()).backward()
    scaler.step(optimizer)


def compiled_step(optimizer, loss):
    loss().backward()
    torch.compile(lambda: optimizer.step(), backend="eager")()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "options"),
    [
        (plain_step, {}),
        (lambda optimizer, loss: optimizer.step(lambda: loss().backward()), {}),
        (lambda optimizer, loss: optimizer.step(closure=lambda: loss().backward()), {}),
        (scaled_step, {}),
        (scaled_step, {"fused": True}),
        pytest.param(compiled_step, {}, marks=pytest.mark.filterwarnings("ignore::DeprecationWarning")),
    ],
)
def test_a_step_after_the_freeze_has_the_usual_norm_at_most(new_freezer, step, options):
    model, inputs = network(), torch.randn(16, 4)
    freezer, optimizer = new_freezer(model), torch.optim.SGD(model.parameters(), lr=1.0, **options)

    def length(factor):
        before = copy.deepcopy(model)
        optimizer.zero_grad()
        step(optimizer, lambda: factor * model.train()(inputs).square().mean())
        return distance(model, before)

    usual = length(0.1)
    assert freezer.norms == (UsualNorm(ENTRIES, pytest.approx(usual, rel=1e-3)),)
    freezer.freeze(freezer.norms)
    means = model[1].running_mean.clone()
    assert length(100) == pytest.approx(usual, rel=1e-3)
    assert 0 < length(0.001) < usual / 10
    assert torch.equal(model[1].running_mean, means)


def test_an_overflow_neither_changes_the_norm_nor_the_model(new_freezer):
    model = network()
    freezer, optimizer = new_freezer(model), torch.optim.SGD(model.parameters(), lr=1.0, fused=True)
    freezer.freeze(())
    scaled_step(optimizer, lambda: 1e38 * model(torch.randn(16, 4)).sum())
    assert (freezer.norms, distance(model, network())) == ((), 0)


def test_a_model_that_was_compiled_before_freezes_too(new_freezer):
    model, inputs = network(), torch.randn(16, 4)
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    compiled(inputs)
    new_freezer(compiled).freeze(())
    expected = copy.deepcopy(model).eval()(inputs)
    for _ in range(2):
        assert torch.equal(compiled.train()(inputs), expected)


def test_the_last_lines_get_the_plain_model(new_freezer):
    model = network()
    freezer = new_freezer(model)
    freezer.freeze(())
    freezer.release()
    assert b"peer" not in pickle.dumps(model)
    model.train()(torch.randn(16, 4))
    assert model[1].running_mean.any()


def class_site(folder, label, new_freezer=None, swarm=None, model=None, batch=20):
    """A site with one class, or with both if `label` is above 1."""
    model = model or network()
    random = torch.Generator().manual_seed(label)
    labels = torch.full((400,), label) if label < 2 else torch.arange(400) % 2
    inputs = torch.randn(400, 4, generator=random) + 2 * labels[:, None]
    optimizer = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], lr=0.02)

    def loop():
        for _ in range(12):
            for rows in torch.randperm(400, generator=random).split(batch):
                loss = nn.functional.cross_entropy(model.train()(inputs[rows]), labels[rows])
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                yield loss

    def accuracy(model):
        return float((model.eval()(inputs).argmax(1) == labels).float().mean())

    script = Script(model, 400, accuracy, "accuracy", batch_size=batch, unfreezes=False)
    one = Site(folder / str(label), swarm or new_swarm(), script, loop(), freezer=new_freezer and new_freezer(model))
    one.accuracy = accuracy
    return one


def test_sites_with_other_classes_get_the_advice_and_gain_by_it(tmp_path, new_freezer):
    plain = [class_site(tmp_path / "plain", label) for label in (0, 1)]
    play(plain, new_swarm(), 4)
    assert UNLIKE_STATISTICS in events(plain[0])
    assert 'statistics="frozen"' in UNLIKE_STATISTICS.do
    play(plain, new_swarm())
    assert figures_of(plain[0]).statistics_flaw == "unlike statistics"

    frozen = [class_site(tmp_path / "frozen", label, new_freezer) for label in (0, 1)]
    play(frozen, new_swarm(), FREE_ROUNDS)
    means = frozen[0].model[1].running_mean.clone()
    assert not any(one.process.freezer.layers.is_frozen for one in frozen)
    play(frozen, new_swarm())
    for one in frozen:
        torch.testing.assert_close(one.model[1].running_mean, means)
        assert (one.notices, figures_of(one).statistics_flaw) == ([one.notices[0]], "")
    scores = [sum(one.accuracy(one.model) for one in sites) / 2 for sites in (plain, frozen)]
    assert scores[0] < 0.9 < scores[1]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("batch", [8, 50])
def test_alike_sites_get_no_advice(tmp_path, batch):
    sites = [class_site(tmp_path, seed, batch=batch) for seed in (2, 3, 4)]
    play(sites, new_swarm())
    assert not any(UNLIKE_STATISTICS in events(one) for one in sites)


def test_a_restarted_site_is_frozen_with_its_norm_and_a_newcomer_takes_that_of_a_member(tmp_path, new_freezer):
    sites = [class_site(tmp_path, label, new_freezer) for label in (0, 1)]
    play(sites, new_swarm(), FREE_ROUNDS)
    assert sites[0].trainer.posted_norms == ()
    play(sites, new_swarm(), 2)
    norms = sites[0].trainer.posted_norms
    sites[0].trainer.close()
    again, newcomer = (class_site(tmp_path, label, new_freezer) for label in (0, 2))
    newcomer.trainer.trainer.advance_to(5, newcomer.trainer.learner.site)
    newcomer.trainer.following.directions = Directions(Position(round=5, usual_norms=norms))
    for one in (again, newcomer):
        one.trainer.freeze_if_due()
        assert one.trainer.posted_norms == norms != ()


def test_the_argument_without_batch_norm_gets_a_notice(tmp_path, new_freezer):
    one = class_site(tmp_path, 2, new_freezer, model=nn.Linear(4, 2))
    one.process.state.step()
    play([one], new_swarm(), 1)
    assert mentions(dict(one.notices)[NOT_FROZEN], "no effect … no BatchNorm")
    assert "BatchNorm" not in NOT_FROZEN.do


def with_frozen_backbone():
    model = network()
    model[:2].requires_grad_(False)
    return model


def test_the_statistics_of_a_frozen_layer_are_mixed(tmp_path):
    sites = [class_site(tmp_path, label, model=with_frozen_backbone()) for label in (0, 1)]
    play(sites, new_swarm(), 3)
    learner, fresh = sites[0].trainer.learner, with_frozen_backbone()
    learner.space.unflatten_(fresh, learner.x)
    for one in sites:
        torch.testing.assert_close(fresh.eval()(torch.ones(2, 4)), one.model.eval()(torch.ones(2, 4)))
        assert UNMIXED_STATISTICS not in events(one)
    assert fresh[1].running_mean.any()


@pytest.mark.parametrize("is_held", [False, True])
def test_an_older_swarm_keeps_its_layout_and_names_the_changed_statistics(tmp_path, is_held):
    swarm = new_swarm(edition=1)
    for _start in range(2):
        model = with_frozen_backbone()
        if is_held:
            model[1].eval().train = lambda _mode: None
        one = class_site(tmp_path, 0, swarm=swarm, model=model)
        saved = SavedLoop(one.trainer, one.process, one.opened)
        if not one.opened.resumed:
            play([one], swarm, 1)
            assert (UNMIXED_STATISTICS in events(one)) != is_held
            one.trainer.close()
            saved.copy(ScriptEndRecord(), with_state=True)()
        assert [segment.name for segment in one.trainer.learner.space.segments] == ["3.weight", "3.bias"]
        assert figures_of(one).statistics_flaw == ("" if is_held else "unmixed statistics")
        note = ScriptWeights(tmp_path / "0").buffer_note
        assert note == "" if is_held else mentions(note, "lacks … 1.running_mean … 1.running_var … version's score")
