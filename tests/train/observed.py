"""Plays real trainers with the settings of `swarm new`, and infers each feature from their files and models alone."""

import pytest
import torch
from msgspec.structs import replace

from aggregation.store import ITERATE
from peer.config.peer_file import DataSettings, PeerFile, StoreSettings
from peer.config.sites import site_rule
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.planning.chosen_task import ChosenTask
from peer.planning.plan import SwarmRequest, draft_plan
from peer.planning.unused import warnings_of_swarm
from peer.train.client.requests import Mix, Train
from peer.train.client.trial import Trial
from peer.train.profiles import HALF_BYTES, LARGE_MODEL, PROFILES, kind_of
from peer.train.trainer.kinds import new_trainer
from tests.train.samples import ON_CPU, slot_of

ROUNDS = 10  # the running mean follows the newest model for eight rounds
SIZES = {
    "tiny": (HALF_BYTES // 5, HALF_BYTES - 1),
    "small": (HALF_BYTES // 5, HALF_BYTES),
    "medium": (LARGE_MODEL - 1, 4 * LARGE_MODEL),
    "large": (LARGE_MODEL, 4 * LARGE_MODEL),
}
"""The parameters and bytes that a trial reports. They reach a trainer only through the settings."""
TWO_STEPS = {"method.step_count": {"name": "between", "least": 2, "most": 2}}
STEPS = {"adam": {}, "sgd": {"method.step": {"name": "sgd", "lr": 0.05}}}


def planned(task, size=None, settings=None):
    trial = None
    if size is not None:
        parameters, size_bytes = SIZES[size]
        trial = Trial(64, False, 32, False, False, parameters, parameters, size_bytes, 0.01, "cpu", largest_weight=1.0)
    return draft_plan(SwarmRequest(settings=settings or {}), ChosenTask(task)).fitted(trial).swarm


def config_of(swarm, folder, data):
    peer = PeerFile(store=StoreSettings(folder=folder), train=replace(ON_CPU, checkpoint_every_s=3600.0), data=data)
    return replace(train_config(peer, swarm, Identity.generate()), node=folder.name, swarm=bytes(32))


class TaskSite:
    """A site with our own local steps."""

    def __init__(self, config):
        self.trainer = new_trainer(config)
        self.opened = self.trainer.open()
        self.rounds_with_new_squares = []
        self._squares = None

    def train(self, request):
        store = self.trainer.learner.state.store
        if self._squares is not None and not torch.equal(self._squares, store["adam.s"]):
            self.rounds_with_new_squares.append(request.round)
        written = self.trainer.do(request)
        self._squares = store["adam.s"].clone() if "adam.s" in store else None
        return written


def observe(swarm, sites):
    """Return the values of the features that two `sites` really have, and the features that they report."""
    rule, learner = site_rule(swarm), sites[0].trainer.learner
    weighting = rule.weighting(1, rule.sizes([1, 1]), is_complete=True)

    def play(round):
        written = [site.train(Train(round, weighting)) for site in sites]
        if round == ROUNDS:
            sites[1].trainer.learner.x.mul_(-3.0)
            written[1] = sites[1].train(Train(round, weighting))
        slots = [slot_of(replace(sites[0].opened, samples=1), written[n], round, author=bytes([n])) for n in (0, 1)]
        mean = learner.read_mean([slot.path for slot in slots])
        mixed = [sites[n].trainer.do(Mix(round, round + 1, 1, (slots[1 - n],), weighting)) for n in (0, 1)]
        return written[0], mean, mixed[0]

    def trained(vector):
        return torch.cat([vector[span] for span in learner.space.trained])

    means = []
    for round in range(ROUNDS):
        written, mean, _ = play(round)
        means = [*means[-1:], trained(mean)]
        if round == 2:
            start = learner.state.store.get(ITERATE, learner.state.store["x"])[0]
            move = means[1] - means[0]
            momentum = float((trained(start) - means[1]) @ move / (move @ move))
    store = learner.state.store
    observed = {
        "momentum": pytest.approx(momentum, abs=0.02),
        "squares": min(sites[0].rounds_with_new_squares, default=0),
        "running_mean": not torch.equal(store.get(ITERATE, store["x"]), store["x"]),
        "half": b'"F16"' in written.path.read_bytes()[:4096],
        "changes": written.change is not None,
    }
    (broken,) = play(ROUNDS)[2].weights.values()
    return observed | {"bound": broken.got < broken.planned}, written.features


def assert_as_told(swarm, sites):
    """Compare the real mixes with the trainer's report and with the warnings. Return what was observed."""
    observed, told = observe(swarm, sites)
    values = {name: getattr(told, name).value for name in observed}
    values["running_mean"] = told.running_mean or told.mean_of_two
    if told.squares and told.holds_squares:  # Adam first gets them after two rounds, and then after each one
        assert sites[0].rounds_with_new_squares[: ROUNDS - 2] == list(range(2, ROUNDS))
        values["squares"] = 2
    assert observed == values | {name: bool(values[name]) for name in ("running_mean", "half", "changes", "bound")}
    method = swarm.method
    asked = {
        "momentum": method.round_momentum or method.script_momentum,
        "squares": method.squares_every,
        "running_mean": method.mean_rounds > 1,
        "changes": method.changes,
        "bound": method.max_change,
    }
    warnings = " ".join(warnings_of_swarm(swarm, told))
    for feature in (getattr(told, name) for name in asked if asked[name] and not values[name]):
        assert feature.why_off
        assert feature.is_expected or feature.name in warnings
    return observed


def assert_task_gets_its_row(folder, task, data, step, sent):
    """Try all sizes. `data(n)` returns the data of a site, and `sent` names the form of the models at each size."""
    profile, seen = PROFILES[kind_of(task)], []
    for size, form in zip(SIZES, sent, strict=True):
        swarm = planned(task, size, TWO_STEPS | STEPS[step])
        if (swarm.method, form) in seen:
            continue
        seen.append((swarm.method, form))
        sites = [TaskSite(config_of(swarm, folder / f"{size}-{n}", data(n))) for n in range(2)]
        assert assert_as_told(swarm, sites) == {
            "momentum": profile.momentum,
            "squares": profile.squares_every if step == "adam" else 0,
            "running_mean": True,
            "half": form != "float32",
            "changes": form == "changes",
            "bound": profile.max_change > 0,
        }, size


def files(paths):
    return lambda number: DataSettings(path=paths[number])
