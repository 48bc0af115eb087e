"""Measures how much of a device's data an attacker could reconstruct from one of its messages. Imports torch.

As in the papers, the attacker knows the model before the round, the message, the labels and the hyperparameters. It
searches for the inputs of the first trained layer. For a table, these are the normalised columns, which reveal the
categories and the numbers.

Shapes: N samples, D exchanged parameters, V words.
"""

import contextlib
import copy
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from aggregation.audits import Exposure, Report, registry
from aggregation.errors import SpaceError
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from aggregation.seeding import rows_rng
from aggregation.stages import best_model
from peer.config.editions import edition_of
from peer.errors import TrainerError
from peer.evaluation.audits import AttackResult, AuditResult
from peer.inference.model import as_local
from peer.tasks.table.model import Blend, ColumnEncoder
from peer.tasks.table.network import NetworkBlend
from peer.train.client.settings import TrainConfig
from peer.train.data.splits import is_indexable, split_data
from peer.train.local_task import LocalTask
from peer.train.models.modes import in_evaluation
from peer.train.oracles.base import Batches, ProgressHook, ignore
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.setup import share_of_public_set, task_setup


class NoAttackError(TrainerError):
    """No attack suits this task."""


class ObservedUpdate(NamedTuple):
    """The model [D] before a round, and after it as the neighbours decode it."""

    before: Tensor
    sent: Tensor
    round: int
    steps: int
    lr: float


class AuditSamples(NamedTuple):
    """A batch of the `num_seen` samples that a round has trained on, and `others` that it has not, if there are any."""

    batch: Any
    num_seen: int
    others: Any | None


class DryRun:
    """Runs one round to find the message that a device would send next, with codec, selector and noise.

    It works in a separate folder, on a copy of the device's newest checkpoint.
    """

    def __init__(self, config: TrainConfig, *, on_progress: ProgressHook = ignore) -> None:
        setup = replace(task_setup(config, on_progress), is_dry_run=True)
        self._trainer = Trainer(config, setup=setup, on_progress=on_progress)
        self._learner = self._trainer.learner

    def close(self) -> None:
        self._trainer.close()

    def message(self) -> ObservedUpdate:
        """Run the local steps of the next round, and return the message."""
        per_round = self._learner.config.gossip_steps
        round = -(-self._learner.state.gossip_step // per_round)
        self._learner.state.begin(round * per_round)
        best_model.resume(self._learner.state.store)  # neighbours know the iterate, from which the steps start
        before, steps = self._learner.x.cpu().clone(), self._learner.state.steps
        trained = self._trainer.train(round * per_round)
        received = self._learner.message.unpack(self._learner.format.read([trained.path], before).models)["x"]
        sent = received.slot(0, slice(0, self._learner.space.width), before.device)[0].clone()
        lr = float(self._learner.ctx(round * per_round).lr[0])
        return ObservedUpdate(before, sent, round, trained.steps - steps, lr)

    def samples(self, message: ObservedUpdate, most: int) -> AuditSamples:
        """Return at most `most` of the samples that produced `message`."""
        seen = self._numbers(message)
        some = seen[torch.linspace(0, len(seen) - 1, min(most, len(seen))).long()]
        task = self._learner.task
        assert task is not None
        if not isinstance(task, LocalTask):
            train, test = share_of_public_set(self._learner.setup, task, self._learner.config)
            return AuditSamples((train.inputs[some].cpu(), train.targets[some].cpu()), len(seen), (test.inputs.cpu(),))
        config = self._learner.config
        sets = split_data(task, config.data, edition_of(config), config.folder)
        if not is_indexable(sets.train):
            raise TrainerError("data() returns a stream: audits need to know the samples of a round")
        others = sets.held_out
        if others is not None:
            is_there = is_indexable(others) and len(others)
            others = task.collate([others[place] for place in range(min(most, len(others)))]) if is_there else None
        return AuditSamples(task.collate([sets.train[place] for place in some.tolist()]), len(seen), others)

    def model(self) -> tuple[nn.Module, ParamSpace, LocalTask]:
        """Return the model in evaluation mode on the CPU, its layout and its task. Do not train after this."""
        assert self._learner.task is not None
        return (
            in_evaluation(self._learner.model.cpu()),
            self._learner.space,
            as_local(self._learner.task, self._learner.config.task.name),
        )

    def _numbers(self, message: ObservedUpdate) -> Tensor:
        """Return the sorted indices, int64 [N], of the samples in the local steps."""
        if not message.steps:
            raise TrainerError("this device has no data to learn from, so its messages reveal nothing")
        config, ctx = self._learner.config, self._learner.ctx(message.round * self._learner.config.gossip_steps)
        batches = Batches(
            self._learner.oracle.num_samples,
            getattr(self._learner.oracle, "batch_size", config.batch_size),
            epochs=0,
            steps=message.steps,
            permutation=lambda epoch: ctx.rng(0, f"batches of epoch {epoch}"),
        )
        numbers: Tensor = torch.unique(torch.cat([batches[h] for h in range(len(batches))]))
        return numbers


MAX_SAMPLES = 256
"""The most samples in one search. A larger search is slow and finds only mixtures."""

MAX_ITERATIONS, MIN_ITERATIONS = 400, 40
RESTARTS = 2
MAX_WORDS = 40
SEARCHES = ("dlg", "sme")
OnStep = Callable[[str, float], None]  # (attack, its progress from 0 to 1)


class AuditedModel(NamedTuple):
    """A model in evaluation mode with its layout and its task."""

    model: nn.Module
    space: ParamSpace
    task: LocalTask
    is_private: bool


class Reconstructions(NamedTuple):
    """Samples and their reconstructions, both [N, ...], best first. `errors` is [N]. `columns` is set for a table."""

    truth: Tensor
    found: Tensor
    errors: Tensor
    columns: ColumnEncoder | None = None


def audit(
    subject: AuditedModel, message: ObservedUpdate, samples: AuditSamples, *, seconds: float, on_step: OnStep
) -> tuple[AuditResult, Reconstructions | None]:
    """Attack `message` for about `seconds`. Raises `NoAttackError` or another `TrainerError`."""
    if isinstance(samples.batch, Mapping):
        return _words(subject, message, samples), None
    inputs, labels = samples.batch
    if not isinstance(inputs, Tensor) or not inputs.is_floating_point():
        raise NoAttackError("it needs samples that are numbers, images or texts, and this task has others")
    view = _View(subject, message.sent)
    others = None if samples.others is None else view.seen(samples.others[0])
    attack = _Attack(subject, message, view, on_step)
    exposure, reports = attack.run(attack.exposure(view.seen(inputs), labels, others), seconds)
    report = min(reports.values(), key=lambda report: float(report.mse.mean()) / max(report.baseline, 1e-30))
    found = AuditResult(
        kind=view.kind(exposure.inputs),
        round=message.round,
        steps=message.steps,
        samples=samples.num_seen,
        searched=len(exposure.inputs),
        attempts=tuple(
            AttackResult(name=name, error=float(one.mse.mean()), closest=float(one.mse.min()), by_chance=one.baseline)
            for name, one in reports.items()
        ),
        error=float(report.mse.mean()),
        by_chance=report.baseline,
        is_private=subject.is_private,
    )
    best_first = report.mse.argsort()
    pairs = Reconstructions(exposure.inputs[best_first], report.found[best_first], report.mse[best_first], view.columns)
    return found, pairs


def _words(subject: AuditedModel, message: ObservedUpdate, samples: AuditSamples) -> AuditResult:
    """Guess the words in the data: those whose embedding rows changed most in the round."""
    table = next((s for s in subject.space.segments if s.kind == "embedding" and not s.is_frozen), None)
    if table is None:
        raise NoAttackError("it needs the word embeddings, which this swarm does not train or send")
    moved_V = (message.sent - message.before)[table.span].view(table.shape).norm(dim=1)
    there = samples.batch["input_ids"].unique()
    named = moved_V.topk(len(there)).indices
    right = named[torch.isin(named, there) & (moved_V[named] > 0)]
    processor = subject.task.processor
    words = () if processor is None else tuple(processor.decode([int(word)]).strip() for word in right[:MAX_WORDS])
    return AuditResult(
        kind="text",
        round=message.round,
        steps=message.steps,
        samples=samples.num_seen,
        searched=len(there),
        error=len(right) / len(there),
        by_chance=len(there) / len(moved_V),
        is_private=subject.is_private,
        words=tuple(word for word in words if word),
    )


class _Parts(nn.Module):
    """Maps encoded rows to the outputs of both parts of a `Blend`, because each part trains by a separate loss."""

    def __init__(self, blend: Blend) -> None:
        super().__init__()
        self.linear, self.perceptron = blend.linear, blend.perceptron
        self.forward = blend.parts_from


class _NetworkParts(nn.Module):
    """The same for a `NetworkBlend`. Its rows are encoded as for a perceptron, so that categories are continuous."""

    def __init__(self, blend: NetworkBlend) -> None:
        super().__init__()
        self.blend = blend
        self.columns = ColumnEncoder(blend.num_numbers, blend.sizes).eval()
        self.columns.norm = copy.deepcopy(blend.columns.norm)  # `functional_call` does not restore a shared layer

    def forward(self, inputs: Tensor) -> Tensor:
        blend, norm, count = self.blend, self.blend.columns.norm, self.blend.num_numbers
        numbers, *chosen = torch.split(inputs, [2 * count, *(size + 1 for size in blend.sizes)], dim=1)
        values = numbers[:, :count]
        if norm is not None:
            assert norm.running_mean is not None, "it is tracked"
            assert norm.running_var is not None, "it is tracked"
            values = values * norm.running_var.sqrt() + norm.running_mean
        values = torch.where(numbers[:, count:] > 0.5, torch.nan, values)
        _, ranks, places = blend.encoded(torch.cat([values, values.new_zeros(len(values), len(chosen))], dim=1))
        weights = blend.category_weights()
        of_dates = places[:, len(chosen) :]
        weights_NC, vectors = weights[of_dates].sum(dim=1), []
        for start, shares in zip(blend.starts.tolist(), chosen, strict=False):
            shares = torch.cat([1 - shares.sum(dim=1, keepdim=True), shares], dim=1)  # the first is the missing one
            weights_NC = weights_NC + shares @ weights[start : start + shares.shape[1]]
            vectors.append(shares @ blend.vectors[start : start + shares.shape[1]])
        return blend.parts_of(
            numbers, ranks, weights_NC, torch.cat([*vectors, blend.vectors[of_dates].flatten(1)], dim=1)
        )


class _View:
    """The part of the model whose inputs are continuous and can be searched.

    For a table, it starts after `ColumnEncoder`.
    """

    def __init__(self, subject: AuditedModel, sent: Tensor) -> None:
        subject.space.unflatten_(subject.model, sent)
        first = subject.model[0] if isinstance(subject.model, nn.Sequential) else None
        self.columns = first if isinstance(first, ColumnEncoder) else None
        self.net = subject.model
        self._prefix = ""  # of the model's tensors in `net`
        if self.columns is not None:
            assert isinstance(subject.model, nn.Sequential)
            self.net = nn.Sequential(nn.Identity(), *list(subject.model)[1:])
        elif isinstance(subject.model, NetworkBlend):
            self.net = _NetworkParts(subject.model)
            self.columns, self._prefix = self.net.columns, "blend."
        elif isinstance(subject.model, Blend):
            self.columns, self.net = subject.model.columns, _Parts(subject.model)
        named = (*self.net.named_parameters(), *self.net.named_buffers())
        self._names = {name.removeprefix(self._prefix) for name, _ in named}

    @torch.no_grad()
    def seen(self, inputs: Tensor) -> Tensor:
        """Convert samples to the inputs of `net`."""
        return inputs if self.columns is None else self.columns(inputs)

    def at(self, x_D: Tensor, space: ParamSpace) -> _At:
        """Return `net` with the parameters `x_D`."""
        tensors = {s.name: x_D[s.span].view(s.shape) for s in space.segments if s.name in self._names}
        tensors |= {
            s.name: tensors[s.name].detach() for s in space.segments if s.kind == "buffer" and s.name in tensors
        }
        return _At(self.net, {self._prefix + name: tensor for name, tensor in tensors.items()})

    def kind(self, inputs: Tensor) -> Any:
        """Return the value for `AuditResult.kind`."""
        if self.columns is not None:
            return "table"
        return "image" if as_images(inputs) is not None else "numbers"


def as_images(inputs: Tensor) -> Tensor | None:
    """Return samples as [N, H, W, channels], or None if they are not images. Flat squares count as images."""
    if inputs.ndim == 4 and inputs.shape[1] in (1, 3):
        return inputs.permute(0, 2, 3, 1)
    if inputs.ndim == 3:
        return inputs[..., None]
    side = round(inputs.shape[1] ** 0.5) if inputs.ndim == 2 else 0
    return inputs.view(-1, side, side, 1) if side >= 8 and side * side == inputs.shape[1] else None


class _At:
    """Calls a model with other parameters."""

    def __init__(self, model: nn.Module, tensors: dict[str, Tensor]) -> None:
        self._model, self._tensors = model, tensors

    def __call__(self, *args: Any, **named: Any) -> Any:
        return torch.func.functional_call(self._model, self._tensors, args, named)


class _Attack:
    """Runs all attacks on one message."""

    def __init__(self, subject: AuditedModel, message: ObservedUpdate, view: _View, on_step: OnStep) -> None:
        self._subject, self._message, self._view, self._on_step = subject, message, view, on_step
        self._name, self._calls, self._iterations = "", 0, 1
        rng = rows_rng(0, "audit", ["me"], [message.round])
        self._ctx = Ctx.single(t=message.round, lr=message.lr, neighbours=1, space=subject.space, rng=rng)

    def exposure(self, inputs: Tensor, labels: Tensor, others: Tensor | None) -> Exposure:
        """Return the attacker's knowledge. It treats several steps as one step with their mean gradient."""
        known = inputs if others is None else torch.cat([inputs, others])
        if others is not None:
            others = others[torch.arange(max(len(inputs), len(others))) % len(others)]
        sent = self._message.sent.clone()
        for still in self._subject.space.untrained:  # running statistics, which gradients do not change
            sent[still] = self._message.before[still]
        return Exposure(
            self._message.before,
            sent,
            self._loss,
            self._message.lr * max(1, self._message.steps),
            inputs,
            labels,
            box=(float(known.min()), max(float(known.max()), float(known.min()) + 1e-6)),
            others=others,
        )

    def _loss(self, x_D: Tensor, inputs: Tensor, labels: Tensor) -> Tensor:
        self._calls += 1
        self._on_step(self._name, min(1.0, self._calls / self._iterations))
        net: Any = self._view.at(x_D, self._subject.space)
        if isinstance(self._view.net, _Parts | _NetworkParts):
            losses = [self._subject.task.loss(nn.Identity(), (outputs, labels)) for outputs in net(inputs)]
            return torch.stack(losses).sum()
        return self._subject.task.loss(net, (inputs, labels))

    def run(self, exposure: Exposure, seconds: float) -> tuple[Exposure, dict[str, Report]]:
        fewer, iterations = self._within(exposure, seconds / len(SEARCHES))
        exposure = fewer if iterations else exposure
        reports = {}
        with contextlib.suppress(SpaceError):  # for example, the first layer is a convolution
            reports["first-layer"] = registry.build("first-layer").run(exposure, self._subject.space, self._ctx)
        for name in SEARCHES if iterations else ():
            reports[name] = self._search(name, exposure, iterations, seconds / len(SEARCHES))
        if not reports:
            raise TrainerError(f"the model is too large for a search of {seconds:g} s; --seconds gives it more")
        return exposure, reports

    def _within(self, exposure: Exposure, seconds: float) -> tuple[Exposure, int]:
        """Return the samples and the iterations that fit into `seconds`. 0 iterations: not even one sample fits."""
        while True:
            began = time.monotonic()
            self._search(SEARCHES[0], exposure, 1, seconds)
            iterations = int(seconds / ((time.monotonic() - began) / 2))
            if iterations >= MIN_ITERATIONS:
                return exposure, min(iterations, MAX_ITERATIONS)
            if len(exposure.inputs) == 1:
                return exposure, 0
            some = torch.arange(0, len(exposure.inputs), 2)
            exposure = replace(exposure, inputs=exposure.inputs[some], labels=exposure.labels[some])

    def _search(self, name: str, exposure: Exposure, iterations: int, seconds: float) -> Report:
        end = time.monotonic() + seconds
        exposure = replace(exposure, is_over=lambda: time.monotonic() > end)
        self._name, self._calls, self._iterations = name, 0, iterations + 1
        audit = registry.build(name, {"iterations": iterations, "restarts": RESTARTS})
        return audit.run(exposure, self._subject.space, self._ctx)


def readable(
    pairs: Reconstructions, params: Mapping[str, Any], most: int
) -> tuple[list[str], list[list[str]], list[list[str]]]:
    """Return a table's column names, its best rows, and their reconstructions, all as text."""
    assert pairs.columns is not None
    numbers = [*params.get("numbers", ()), *params.get("dates", ())]
    categories: Mapping[str, Any] = params.get("categories", {})
    norm = pairs.columns.norm

    def cells(row: Tensor) -> list[str]:
        texts = []
        for place in range(len(numbers)):
            assert norm is not None
            assert norm.running_mean is not None
            assert norm.running_var is not None
            value = float(row[place] * norm.running_var[place].sqrt() + norm.running_mean[place])
            texts.append("-" if row[len(numbers) + place] > 0.5 else f"{value:.4g}")
        begin = 2 * len(numbers)
        for _, names in sorted(categories.items()):
            inputs = [*names, *["other"] * (params.get("spares", 0) + 1)]
            texts.append(str(inputs[int(row[begin : begin + len(inputs)].argmax())]))
            begin += len(inputs)
        return texts

    shown = [[cells(row) for row in rows[:most]] for rows in (pairs.truth, pairs.found)]
    return [*numbers, *sorted(categories)], shown[0], shown[1]
