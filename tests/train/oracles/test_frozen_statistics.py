"""A Python file with `statistics = "frozen"`."""

import pytest
import torch

from peer.train.client.requests import Mix, Train
from peer.train.models.frozen_statistics import FREE_ROUNDS
from peer.train.oracles.local import USUAL_NORM
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.parts.unlike_statistics import UNLIKE_IN_FILE
from tests.train.samples import slot_of
from tests.train.team import team

SOURCE = """
{line}

def model():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))

def data(path):
    x, y = pairs(600)
    is_local = y == int(path[-1])
    return TensorDataset(x[is_local], y[is_local])
"""


class Site:
    def __init__(self, folder, line):
        self.topics = []
        config = team(folder, SOURCE.format(line=line), node=folder.name)
        self.trainer = new_trainer(config, on_notice=lambda topic, _: self.topics.append(topic))
        self.opened = self.trainer.open()
        self.learner = self.trainer.learner

    @property
    def means(self):
        return next(self.learner.x[one.span].clone() for one in self.learner.space.segments if "mean" in one.name)


def play(sites, rounds):
    for number in rounds:
        slots = [slot_of(sites[0].opened, site.trainer.do(Train(number)), number) for site in sites]
        for site, other in zip(sites, reversed(slots), strict=True):
            site.trainer.do(Mix(number, number + 1, 1, (other,)))


@pytest.mark.parametrize("line", ["", "import statistics"])
def test_a_file_without_the_line_gets_advice(tmp_path, line):
    sites = [Site(tmp_path / label, line) for label in "01"]
    play(sites, range(4))
    assert UNLIKE_IN_FILE in sites[0].topics
    assert USUAL_NORM not in sites[0].learner.state.store


def test_the_statistics_and_the_norm_stay_after_the_freeze_and_a_restart(tmp_path):
    line = 'statistics = "frozen"'
    sites = [Site(tmp_path / label, line) for label in "01"]
    play(sites, range(FREE_ROUNDS))
    means, norm = sites[0].means, float(sites[0].learner.state.store[USUAL_NORM])
    sites[0].trainer.close()
    sites[0] = Site(tmp_path / "0", line)
    play(sites, range(FREE_ROUNDS, 8))
    torch.testing.assert_close(sites[0].means, means)
    assert float(sites[0].learner.state.store[USUAL_NORM]) == norm > 0
    assert UNLIKE_IN_FILE not in sites[1].topics
    assert not sites[0].learner.oracle.has_own_statistics

    learner = sites[0].learner
    learner.state.store[USUAL_NORM].fill_(1e-3)
    before = learner.x.clone()
    steps = sites[0].trainer.do(Train(8)).steps // 9
    assert 0 < torch.dist(learner.x, before) <= steps * 0.1 * 1e-3 * 1.01
