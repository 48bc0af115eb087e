"""Presents a script's loop and its `evaluate` to the method. Imports torch.

Shapes: D exchanged parameters, M models.
"""

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor

from aggregation.errors import SpaceError
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from aggregation.steps.gradient_step import Direction, Oracle
from aggregation.store import Store
from aggregation.vector_pool import in_pieces
from peer.errors import TrainerError
from peer.evaluation.metrics import HELD_OUT, EvaluationResult
from peer.script.metrics import Function, Metrics, metrics_in
from peer.script.pinning import PinnedVectors
from peer.script.privacy_guard import PrivacyGuard
from peer.script.process import swapped
from peer.script.scores import ScoreDirection
from peer.script.script import Script
from peer.status.device import PrivacyStatus
from peer.store.tensor_file import snapshot_size
from peer.train.client.notices import DOUBTED_SCORE, LATE_PRUNING, UNLIKE_MASKS, NoticeHook
from peer.train.client.protocol import MAX_TEXT
from peer.train.failures import describe_error, traceback_tail
from peer.train.models.changes import check_tensors
from peer.train.models.modes import rewriting
from peer.train.models.pruning import binary_masks, is_binary, pruned_later, settle_mask_
from peer.train.models.quantizers import quantizers_in, renew_zero_point
from peer.train.models.watch import named
from peer.train.oracles.base import Accuracy, Count, GradientOracle, ignore
from peer.train.oracles.site_statistics import SiteStatistics


class ScriptLoop(GradientOracle):
    """Presents a script's loop to the trainer as both the oracle and the local step (`aggregation.steps`)."""

    def __init__(
        self,
        script: Script,
        space: ParamSpace,
        batch_size: int,
        on_notice: NoticeHook,
        guard: PrivacyGuard | None = None,
    ) -> None:
        super().__init__(script.model, space, ignore)
        self.guard = guard
        self.num_samples, self.batch_size = script.samples, batch_size
        self.num_steps, self.sum_of_losses = 0, torch.zeros(())  # in the current round
        self.functions = script.functions  # those that can still run
        self.has_named_metrics = False  # `evaluate` returns a dictionary
        self.last_score = math.nan
        self._metric = script.metric
        self.direction = ScoreDirection(script.function or script.metric, script.higher_is_better)
        self.is_trained = False  # the evaluated models have had local steps
        self.statistics = SiteStatistics(script.model, space, is_used=script.has_local_statistics)
        self.masks = binary_masks(script.model, space)
        self._unlike_masks: set[str] = set()
        self._pruned_shares = ""  # in the notice about them
        self._quantizers = list(quantizers_in(script.model).values())
        self._on_notice = on_notice
        self._doubt = ""
        self.vectors = PinnedVectors(script.model, snapshot_size(space.width))
        self._taken: _Taken | None = None  # the vector that equals the module, until either changes
        self.stretch = 1.0  # the factor of this round's progress
        self.progress: dict[ParamSpace, Tensor] = {}  # of each piece in its last round with steps, bfloat16
        self.has_local_model = False  # the module has steps that later pieces will send
        self.has_lost_scores = False  # its `evaluate` can no longer run
        self.has_exited = False  # the script's last lines may have changed its model and released its data

    def begin_round(self, permutation: Callable[[int], torch.Generator], count: Count | None = None) -> int:  # noqa: ARG002
        return self.num_steps

    def rate(self, t: Tensor) -> Tensor:
        """Return 1, because the script's learning rate is unknown. Algorithms that need it are rejected for scripts."""
        return torch.ones(len(t), dtype=torch.float64)

    def step(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx, direction: Direction | None = None) -> Tensor:  # noqa: ARG002
        """Replace `st["x"]` [1, D] with the script's model, unless `H` is 0. Return the mean loss, float64 [1].

        The former vector never changes. So it needs no copy, although it may be the iterate or a part of a checkpoint.
        """
        start_1D = st["x"]
        x_1D = self.vectors.empty_like(start_1D)
        if H.any():
            with self.naming_changes():
                if self.guard is not None:
                    self.guard.check()
                self._forget_soft_masks()
                self._take_model(start_1D[0], x_1D[0], ctx.space)
        else:
            x_1D.copy_(start_1D)
        st["x"] = x_1D
        return torch.tensor([self.mean_loss], dtype=torch.float64)

    @property
    def mean_loss(self) -> float:
        """The mean loss of this round's steps."""
        return float(self.sum_of_losses) / max(1, self.num_steps)

    def _take_model(self, start: Tensor, x: Tensor, space: ParamSpace) -> None:
        """Write the module into `x`, with its stretched progress since `start`."""
        space.flatten(self._model, out=x)
        is_kept = bool(self.num_steps) or space not in self.progress
        if space not in self.progress:
            self.progress[space] = torch.empty_like(x, dtype=torch.bfloat16)
        for spans, is_stretched in ((space.parameters, self.stretch > 1), (space.buffers, False)):
            for piece in in_pieces(*spans):
                progress = x[piece] - start[piece]
                if is_stretched:
                    x[piece].add_(progress, alpha=self.stretch - 1)
                if is_kept:
                    self.progress[space][piece] = progress.mul_(self.stretch) if self.stretch != 1 else progress
        self._taken = _Taken(x) if space is self._space and self.stretch <= 1 else None

    def begin_round_of_script(self) -> None:
        """Count the steps and the losses from now on."""
        self.num_steps, self.sum_of_losses = 0, torch.zeros(())
        if self.guard is not None:
            self.guard.begin_round()

    def forget_taken(self) -> None:
        """Call this before the script may change its module."""
        self._taken = None

    def privacy_status(self) -> PrivacyStatus | None:
        return None if self.guard is None else self.guard.budget.status()

    def load(self, x: Tensor, space: ParamSpace | None = None) -> None:
        """Give the script the model `x` [D], or a piece with `space`. It gets its own statistics if it has asked."""
        is_loaded = self._taken is not None and self._taken.matches(x)
        self._taken = None
        with self.naming_changes(), rewriting(self._model):
            self._forget_soft_masks()
            if not is_loaded:
                (space or self._space).unflatten_(self._model, x)
            self._settle_masks()
            for quantizer in self._quantizers:
                renew_zero_point(quantizer)
        self.statistics.apply()
        if names := pruned_later(self._model, self._space):  # after the last round, no check of the steps follows
            self._on_notice(LATE_PRUNING, f"The script has pruned {named(names)}, which no longer gets the mixes.")

    @contextmanager
    def naming_changes(self) -> Iterator[None]:
        """Name the remedy if the block fails because the script has changed its tensors."""
        try:
            yield
        except SpaceError, AttributeError:
            check_tensors(self._model, self._space)
            raise

    def keep_masks(self, names: Collection[str]) -> None:
        """Treat all other masks as usual buffers from now on."""
        self.masks = {name: written for name, written in self.masks.items() if name in names}
        self._unlike_masks &= self.masks.keys()

    def _forget_soft_masks(self) -> None:
        """`load` leaves each mask binary, so only the script can have written a fraction."""
        self.keep_masks([name for name, written in self.masks.items() if is_binary(self._model.get_buffer(written))])

    def _settle_masks(self) -> None:
        masks = {name: self._model.get_buffer(written) for name, written in self.masks.items()}
        self._unlike_masks.update(name for name, mask in masks.items() if settle_mask_(mask))
        shares = named([f"{name} ({1 - masks[name].float().mean():.0%} pruned)" for name in sorted(self._unlike_masks)])
        if shares != self._pruned_shares:
            self._pruned_shares = shares
            self._on_notice(UNLIKE_MASKS, f"The swarm has replaced unlike pruning masks by their majority: {shares}.")

    def accuracy(self, x: Tensor) -> Accuracy:
        try:
            return Accuracy(None, self._result(x))
        except Exception as error:
            if not self.has_exited:
                raise
            self._on_notice("evaluate_failed", traceback_tail(error, MAX_TEXT) or describe_error(error))
            self.stop_evaluating()
            return Accuracy(None)

    def _result(self, x: Tensor) -> EvaluationResult | None:
        if "evaluate" not in self.functions:
            return None
        score = self.evaluated(x)
        self._judge(score)
        return EvaluationResult(
            data=HELD_OUT, samples=0, metric=self._metric, value=score, better=self.direction.better
        )

    def _judge(self, score: float) -> None:
        direction = self.direction
        if self.is_trained:
            direction.note_score(score)
        elif direction.first_score is None:
            direction.first_score = score
        if bool(direction.doubt) != bool(self._doubt):
            self._doubt = direction.doubt
            self._on_notice(DOUBTED_SCORE, self._doubt and f"{self._doubt}, but a swarm assumes that larger is better.")

    def evaluator(self, rng: torch.Generator) -> ScriptEvaluator:  # noqa: ARG002  the script chooses its samples
        return ScriptEvaluator(self)

    def evaluated(self, x: Tensor) -> float:
        """Return the script's score for the model `x` [D]. Raises `TrainerError` if it has no `evaluate`."""
        if "evaluate" not in self.functions:
            raise TrainerError("the swarm's method judges models: give murmuration.join a function `evaluate`")
        metrics = self.metrics("evaluate", x)
        self._follow_name(metrics.name)
        self.last_score = metrics.score
        return metrics.score

    def _follow_name(self, name: str) -> None:
        """Let the first entry of a dictionary name the score. A later change would compare unlike metrics."""
        if self.has_named_metrics and name != self._metric:
            found = f"begins with {name!r}" if name else "is one number"
            raise TrainerError(
                f"the result of `evaluate` {found}, but earlier ones began with {self._metric!r}; "
                "always return the same entry first, because it ranks the models"
            )
        if name and not self.has_named_metrics:
            self.has_named_metrics, self._metric = True, name
            self.direction.rename(name)

    @torch.no_grad()
    def metrics(self, function: Function, x: Tensor) -> Metrics:
        """Call one of `functions` with the model `x` [D]."""
        measure = self.functions[function]
        if self.has_exited:  # a parameter that the last lines have pruned would not get the values of `x`
            check_tensors(self._model, self._space)
        if not self.has_local_model:
            self.load(x)
            return metrics_in(measure(self._model), function)
        with swapped(self._model, partial(self.load, x)):
            return metrics_in(measure(self._model), function)

    def stop_evaluating(self) -> None:
        self.has_lost_scores |= "evaluate" in self.functions
        self.functions = {}

    def _look(self, x: Tensor, h: int, *, learns: bool) -> Tensor:  # noqa: ARG002  the interface
        raise TrainerError("the swarm's method needs gradients, which a script does not provide; choose another")


class _Taken:
    """A vector with its present values."""

    def __init__(self, x: Tensor) -> None:
        self._x, self._version = x, x._version  # noqa: SLF001  torch's only count of writes

    def matches(self, x: Tensor) -> bool:
        return x.data_ptr() == self._x.data_ptr() and x._version == self._version  # noqa: SLF001  as above


class ScriptEvaluator:
    """`aggregation.neighbourhood.Evaluator` for one node, based on the script's `evaluate`."""

    def __init__(self, loop: ScriptLoop) -> None:
        self._loop = loop

    def loss(self, models: Tensor) -> Tensor:
        """Return each model's score if that is a loss, or else its negative logarithm: [1, M, D] -> [1, M]."""
        scores = torch.tensor([[self._loop.evaluated(x_D) for x_D in models[0]]], dtype=torch.float64)
        return scores if self._loop.direction.better == "lower" else -scores.log()

    def per_class_f1(self, models: Tensor) -> Tensor:  # noqa: ARG002  the interface
        raise TrainerError("the swarm's method judges models class by class, which a script does not")
