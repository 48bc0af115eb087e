"""The local `swarm.score`, and the states of `ReduceLROnPlateau` that a site sends and takes."""

import pytest
import torch

import murmuration
from peer.core.messages import Plateau
from peer.errors import TrainerError
from peer.script.session import local_score
from peer.script.state import LoopState

OF_MEMBER = Plateau(steps=5, rates=(0.01,), best=0.2, num_bad=1, cooldown=0, number=0, position=3, in_epochs=False)


def loop_after(read, stepped):
    """Return a loop at step 3, whose script has read one score and has given another one to its scheduler."""
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(torch.optim.SGD([torch.zeros(1)], 1.0))
    state = LoopState([scheduler])
    for _ in range(3):
        state.step()
    state.plateaus.note_read(read)
    scheduler.step(stepped)
    return state, scheduler


def test_without_a_daemon_the_score_is_the_local_one():
    model = torch.nn.Linear(1, 1)
    with pytest.warns(UserWarning, match="training alone"):
        swarm = murmuration.join(model, 1, lambda one: 2 + one.training + torch.is_grad_enabled())
    assert (swarm.score, model.training) == (2.0, True)


def test_the_score_needs_evaluate():
    with pytest.warns(UserWarning, match="training alone"):
        swarm = murmuration.join(torch.nn.Linear(1, 1), 1)
    with pytest.raises(TrainerError, match="needs a function `evaluate`"):
        _ = swarm.score


@pytest.mark.parametrize(
    ("stepped", "offered", "rate"),
    [
        (0.3, OF_MEMBER, 0.01),
        (torch.tensor(0.3), OF_MEMBER, 0.01),
        (0.7, OF_MEMBER, 1.0),
        (0.3, OF_MEMBER._replace(position=4), 1.0),
        (0.3, OF_MEMBER._replace(steps=0), 1.0),
        (0.3, OF_MEMBER._replace(steps=1, best=0.3, num_bad=0), 1.0),
    ],
    ids=["behind", "float32", "local score", "member is ahead", "shorter history", "only another rate"],
)
def test_a_site_takes_only_a_state_that_it_has_missed(stepped, offered, rate):
    state, scheduler = loop_after(0.3, stepped)
    state.plateaus.take([offered])
    assert scheduler.optimizer.param_groups[0]["lr"] == rate


def test_a_local_score_never_leaves_in_a_state():
    assert not loop_after(0.3, 0.7)[0].plateaus.states(in_epochs=False)


def test_a_restarted_script_still_sends_its_state():
    saved, _ = loop_after(0.3, 0.3)
    saved.plateaus.note_read(0.4)
    restarted, _ = loop_after(0.9, 0.9)
    restarted.load(saved.dump())
    restarted.step()
    assert restarted.plateaus.states(in_epochs=False) == (Plateau(1, (1.0,), 0.3, 0, 0, 0, 4, in_epochs=False),)


@pytest.mark.parametrize(("steps_in_round", "is_repeated"), [(1, False), (2, True)])
def test_two_steps_with_the_score_of_one_round_are_noticed(steps_in_round, is_repeated):
    state, scheduler = loop_after(0.3, 0.3)
    state.plateaus.states(in_epochs=False)
    for _ in range(steps_in_round):
        scheduler.step(0.3)
    state.plateaus.states(in_epochs=False)
    assert state.plateaus.has_repeated_score == is_repeated


@pytest.mark.parametrize("result", [None, (0.3, 0.9), {}, torch.ones(2)], ids=type)
def test_an_evaluate_without_one_number_is_named(result):
    score = local_score(torch.nn.Linear(1, 1), lambda _: result)
    with pytest.raises(TrainerError, match=r"`evaluate` has returned .* one number"):
        score()
