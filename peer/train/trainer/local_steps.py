"""Runs the local steps of the swarm's method on the task's model. Imports torch."""

from dataclasses import replace

import torch
from torch import nn

from aggregation.algorithms import registry as algorithms
from aggregation.stages.reach import RoundLength, Sender, reach_of
from aggregation.steps import registry as step_registry
from aggregation.steps.gradient_step import LocalStep
from aggregation.store import Store
from peer.train.hardware.devices import has_float64
from peer.train.hardware.steps import StepsOnGpu
from peer.train.models.layout import written_names
from peer.train.models.watch import FrozenMonitor, named
from peer.train.task import tasks
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import LocalSteps, MixInput, StepsDone

STEP_S = "trainer.step_s"
"""Store key: seconds per local step in the previous round, float64 [1]. Only timed step counts use it."""


class OwnSteps(LocalSteps):
    """The local steps of a task, with the optimizer of the swarm's settings."""

    def __init__(self, learner: Learner) -> None:
        self.learner = learner
        name = learner.config.task.name
        self._watch: FrozenMonitor | None = None
        if name == "file" or not tasks.is_builtin(name):  # built-in models need no check
            self._watch = watch_on(learner, learner.model, "let model() return them unfrozen, in a new swarm")

    def run(self, gossip_step: int, store: Store) -> StepsDone:
        learner = self.learner
        config, oracle = learner.config, learner.oracle
        ctx = learner.ctx(gossip_step)
        rule = learner.method.step_count
        self.rate = float(ctx.lr[0])
        stretch = 1.0

        def count(usual: int) -> int:
            nonlocal stretch
            if not config.local_steps:
                usual = learner.site.common_steps(usual, config.local_epochs, oracle.batch_size)
            usual = learner.method.algorithm.local_steps(store, int(ctx.t[0]), usual, learner.space)
            if rule is not None:
                usual = rule.steps(usual, float(ctx.lr[0]), float(store.get(STEP_S, [0.0])[0]))
            fewer, stretch = learner.site.shortened(usual)
            return learner.turns.steps(fewer, gossip_step, config.total_rounds)

        num_steps = oracle.begin_round(lambda epoch: ctx.rng(0, f"batches of epoch {epoch}"), count)
        oracle.plan_freeze(store, int(ctx.t[0]))
        oracle.after_gradient = learner.personal.new_round(config.step, self.rate)
        method = replace(learner.method, step=step_on_device(learner))
        began = self.worked_s()
        with learner.seeded("training", round=gossip_step // config.gossip_steps):  # for dropout and similar layers
            loss = method.train(store, oracle, torch.tensor([num_steps]), ctx.stretched([stretch]))
        is_timed = rule is not None and getattr(rule, "is_timed", True)
        if is_timed and num_steps:  # saved in the checkpoint, so that a repeated round has the same number of steps
            store[STEP_S] = torch.tensor([(self.worked_s() - began) / num_steps], dtype=torch.float64)
        oracle.end_round()
        if self._watch is not None:
            keep_changed(learner, self._watch.check())
        learner.on_step("training", num_steps, num_steps)
        return StepsDone(float(loss[0]), num_steps)

    def reach(self, mix: MixInput) -> list[float]:
        learner = self.learner
        length = RoundLength(learner.oracle.batch_size, learner.config.local_epochs, learner.config.local_steps)
        rate = float(learner.ctx(mix.gossip_step).lr[0])
        senders = (
            Sender(slot.manifest.samples, slot.manifest.steps / (mix.gossip_step + 1), slot.summand is not None)
            for slot in mix.slots
        )
        step, count = learner.method.step, learner.method.step_count
        return [reach_of(sender, step, count, length, learner.site, rate) for sender in senders]

    def worked_s(self) -> float:
        """Return the clock that times local steps."""
        return self.learner.clock()


def step_on_device(learner: Learner) -> LocalStep:
    """Return the local step. It stays on the CPU if it may need float64 and the GPU lacks that."""
    config, device, step = learner.config, learner.device, learner.method.step
    if device.type == "cpu":
        return step
    is_ours = step_registry.is_builtin(config.step.name) and algorithms.is_builtin(config.algorithm.name)
    return StepsOnGpu(step, device, uses_state=is_ours) if is_ours or has_float64(device) else step


def watch_on(learner: Learner, model: nn.Module, remedy: str) -> FrozenMonitor:
    """Return the check that local steps train no tensor of a team's `model` that the members do not mix."""
    in_space = {segment.name for segment in learner.space.segments}
    exchanged = {name for name, written in written_names(learner.model).items() if written in in_space}
    return FrozenMonitor(model, learner.space, exchanged, remedy)


def keep_changed(learner: Learner, names: list[str]) -> None:
    """Save these frozen parameters in checkpoints from now on, because local steps have changed them."""
    if names:
        learner.local.changed.update(names)
        learner.on_notice("frozen_weights_changed", named(names))
