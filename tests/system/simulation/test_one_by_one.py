"""Models that peers take turns in: what the daemon's trainers do, running statistics, dropout and all."""

import os

import pytest
import torch

from netsim.scenario.reading import swarm_of
from netsim.virtual.cohorts import sequential
from netsim.virtual.cohorts.base import StackedCohort
from netsim.virtual.cohorts.sequential import SequentialCohort
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from peer.errors import TrainerError
from tests.netsim.clinic import PATIENTS, write_letters, write_patients
from tests.netsim.conformance.drivers import Setting, Trainers
from tests.netsim.virtual.worlds import scenario, with_slow

METHOD = {"local_steps": 3, "batch_size": 8, "step": {"name": "sgd", "lr": 0.1, "momentum": 0.5}}
PLAIN = """
def model():
    return nn.Sequential(nn.Linear(6, 4), nn.ReLU(), nn.Linear(4, 3))

def data(path):
    table = torch.from_numpy(np.loadtxt(path, delimiter=","))
    return torch.utils.data.TensorDataset(table[:, 1:] / 10.0 ** torch.arange(6), table[:, 0].long())
"""
OWN_LOSS = """
def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1], label_smoothing=0.1)

def metric(model, batch):
    return 1 / (1 + loss(model, batch))
"""
LOOKS = """
def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0] * 1.0), batch[1], label_smoothing=0.1)
"""
FILES = {
    "running statistics": (PATIENTS.replace("nn.Dropout(0.2),", ""), SequentialCohort),
    "running statistics, dropout and a loss that looks at inputs": (PATIENTS + LOOKS, SequentialCohort),
    "a perceptron": (PATIENTS + PLAIN, StackedCohort),
    "a model for vmap": (PATIENTS + PLAIN.replace("ReLU", "GELU"), StackedCohort),
    "a loss and a metric of its own": (PATIENTS + PLAIN + OWN_LOSS, StackedCohort),
    "a metric that looks at the model": (
        PATIENTS + PLAIN + "metric = lambda model, batch: len(model)",
        SequentialCohort,
    ),
    "one output for two kinds": (
        PATIENTS + PLAIN.replace("(4, 3)", "(4, 1)").replace(".long()", ".gt(0)"),
        SequentialCohort,
    ),
}


def both(tmp_path, file=PATIENTS, count=4, **tables):
    """Return worlds in which all peers learn in one module, and by the daemon's trainers."""
    tables = {"method": METHOD, "rounds": {"total": 2, "quorum": 1.0}, "seeds": [1], **tables}
    one = scenario(count, **write_patients(tmp_path, file), **tables)
    setting = Setting(one, swarm_of(one), [1.0] * count, tmp_path)
    identities = {identity.peer_id: identity.public_key for identity in setting.identities}
    return [
        World(one, 1, make, identities=identities)
        for make in (lambda world: learning_of(world, 1), lambda world: Trainers(setting, world))
    ]


def models(trainers):
    return torch.stack([trainer.learner.x for trainer in trainers])


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("kind", with_slow(FILES, {"running statistics"}))
def test_it_is_what_the_daemons_trainers_do(kind, tmp_path):
    """With a rule that judges received models by their loss."""
    file, cohort = FILES[kind]
    ours, theirs = both(tmp_path, file, method={**METHOD, "mixer": {"name": "ubar"}})
    assert type(ours.learning._cohort) is cohort
    for world in (ours, theirs):
        world.play()
    found, expected = ours.learning.models(range(4)), models(theirs.learning._trainers)
    assert torch.allclose(found, expected, rtol=1e-4, atol=1e-5)
    assert not torch.equal(found[0], ours.learning._cohort.first_models([""])[0])
    accuracy = [trainer.learner.accuracy() for trainer in theirs.learning._trainers]
    assert torch.allclose(
        torch.from_numpy(ours.learning.accuracy(range(4))), torch.tensor(accuracy).double(), atol=0.02
    )


def test_local_steps_are_the_trainers_to_the_bit(tmp_path):
    ours, theirs = both(tmp_path, PATIENTS + LOOKS)
    for peer, trainer in enumerate(theirs.learning._trainers):
        ours.learning.train(peer, 0)
        trainer.train(0)
    assert torch.equal(ours.learning.models(range(4)), models(theirs.learning._trainers))


@pytest.mark.parametrize("file", [PATIENTS, PATIENTS + PLAIN])
def test_first_weights_of_each_peers_own_are_the_trainers_to_the_bit(file, tmp_path):
    """What is not trained, running statistics, all have in common."""
    ours, theirs = both(tmp_path, file, method={**METHOD, "first_weights": "own"})
    first, space = ours.learning.models(range(4)), ours.learning._cohort.space
    assert torch.equal(first, models(theirs.learning._trainers))
    assert all((first[0, span] != first[1, span]).any() for span in space.trained)
    assert all(torch.equal(first[0, span], first[1, span]) for span in space.untrained)


def test_as_many_processes_as_may_be_change_no_bit(tmp_path, monkeypatch):
    monkeypatch.setattr(sequential, "MIN_S", 0.0)
    one = scenario(4, **write_patients(tmp_path, PATIENTS + LOOKS), method=METHOD, rounds={"total": 2})
    ended = []
    for processes in (1, 3):
        world = World(one, 1, lambda world, processes=processes: learning_of(world, processes))
        world.play()
        ended.append((world.learning.digest(range(4)), world.learning.accuracy(range(4)).tolist()))
    assert ended[0] == ended[1]


def test_what_goes_wrong_in_another_process_is_said_here(monkeypatch):
    monkeypatch.setattr(sequential, "MIN_S", 0.0)

    def work(number):
        if number == 5:
            raise KeyError("diagnosis")
        if number == 7:
            os._exit(1)
        return number * number

    three = sequential.Forks(3)
    assert list(three.each(work, 5)) == [0, 1, 4, 9, 16]
    with pytest.raises(TrainerError, match="KeyError: 'diagnosis'"):
        list(three.each(work, 6))
    with pytest.raises(TrainerError, match="has ended: out of memory"):
        list(three.each(lambda number: work(number + 7), 2))


def test_statistics_that_a_selector_keeps_private_are_each_peers_own(tmp_path):
    """And so is how good a model is with them."""
    method = {**METHOD, "selector": {"name": "regex", "exclude": ".*running_.*"}}
    ours, theirs = both(tmp_path, method=method)
    assert type(ours.learning._cohort) is SequentialCohort
    for world in (ours, theirs):
        world.play()
    trainers = theirs.learning._trainers
    assert torch.allclose(ours.learning.models(range(4)), models(trainers), rtol=1e-4, atol=1e-5)
    accuracy = torch.tensor([trainer.learner.accuracy() for trainer in trainers], dtype=torch.float64)
    assert torch.allclose(torch.from_numpy(ours.learning.accuracy(range(4))), accuracy, atol=0.02)


def test_a_transformers_model_with_adapters_learns_in_turns(tmp_path):
    method = {"selector": {"name": "trained"}, "step": {"name": "adam", "lr": 0.02}, "local_steps": 15}
    one = scenario(3, **write_letters(tmp_path), method=method, rounds={"total": 2})
    world = World(one, 1, lambda world: learning_of(world, 1))
    before = world.learning.accuracy([0])[0]
    world.play()
    assert world.learning.accuracy(range(3)).min() > max(0.8, before)
    assert world.learning._cohort.space.width < 1000, "what is frozen is there once"
