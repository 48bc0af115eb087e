"""The work behind `peer.train.client.trial`: the real trainer runs a few steps. Imports torch."""

import sys
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace

import msgspec
import torch

from aggregation.algorithms import registry as algorithms
from aggregation.algorithms.base import PublicCopies
from aggregation.codecs.exact_tensors import is_huge, is_small
from aggregation.features import PLAIN_GOSSIP
from aggregation.store import MessageLayout, Store
from peer.config.editions import edition_of
from peer.store.privacy_ledger import PrivacyLedger
from peer.train.client import protocol
from peer.train.client.notices import NoticeHook
from peer.train.client.settings import TrainConfig
from peer.train.client.trial import Trial, TrialRequest, batch_size_for
from peer.train.data.splits import split_data
from peer.train.evaluation.rate_search import USUAL_RUNS, rate_factor
from peer.train.failures import describe_error, user_traceback
from peer.train.local_task import LocalTask
from peer.train.oracles.base import ProgressHook
from peer.train.oracles.local import LocalOracle
from peer.train.tensors import packet_layout
from peer.train.trainer.local_steps import step_on_device
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.setup import LoadedData, Setup, load_task_data, task_setup
from peer.train.trainer.snapshots import snapshot_form
from topology.registry import ComponentSpec

RATE_STEPS, MIN_RATE_STEPS = 30, 3  # in each half of a run that tries a rate
RATES_S = 90.0  # for the usual runs together


class TrialTrainer:
    """Records the time per step, the model's size and the message size.

    It trains with plain gossip, because the real algorithm may need neighbours or run no steps.
    """

    def __init__(
        self, config: TrainConfig, *, fits_batches: bool = False, on_stage: Callable[[str], None] = lambda _: None
    ) -> None:
        self._algorithm = config.algorithm
        self._fits_batches = fits_batches
        self._on_stage = on_stage
        self._has_own_batches = False
        self._step_times: list[float] = []
        self._skipped_gpus: list[str] = []
        plain = msgspec.structs.replace(config, algorithm=ComponentSpec("gossip"), swarm_features=PLAIN_GOSSIP)
        setup = replace(task_setup(plain, self._note, self._notice), load_data=self._load_data)
        self._trainer = Trainer(plain, setup=setup, on_progress=self._note, on_notice=self._notice)
        self.learner = self._trainer.learner

    def _notice(self, event: object, detail: str) -> None:
        if event == "gpu_not_used":
            self._skipped_gpus.append(detail)

    def _note(self, stage: str, _done: int, _total: int) -> None:
        self._on_stage(stage)
        if stage == "training":
            self._step_times.append(time.perf_counter())

    def _load_data(self, setup: Setup, config: TrainConfig, on_step: ProgressHook, on_notice: NoticeHook) -> LoadedData:
        task = setup.task
        if config.privacy.epsilon:  # nothing is sent, so the trial has a budget of its own
            PrivacyLedger().write(config.folder.parent)
        if config.privacy.epsilon or not isinstance(task, LocalTask):
            return load_task_data(setup, config, on_step, on_notice)
        sets, common = split_data(task, config.data, edition_of(config)), task.common_test()
        self._has_own_batches = sets.loader is not None and sets.loader.batch_size is not None
        if self._fits_batches and not sets.is_stream:
            config = msgspec.structs.replace(config, batch_size=batch_size_for(len(sets.train)))
        oracle = LocalOracle(setup.model, setup.space, task, sets, common, config, setup.device, on_step, on_notice)
        return LoadedData(oracle)

    def result(self, *, compares_rates: bool = False) -> Trial:
        """Run one round and evaluate. Exceptions from the team's code propagate."""
        opened = self._trainer.open()
        start = self._saved_start() if compares_rates else None
        trained = self._trainer.train(0)
        step_s = (self._step_times[-1] - self._step_times[-2]) * getattr(self.learner.method.step, "passes", 1)
        own = self.learner.oracle if isinstance(self.learner.oracle, LocalOracle) else None
        parameters = list(self.learner.model.parameters())
        space = self.learner.space
        of_data = [f"{notice.says} {notice.do}" for notice in self.learner.data.status.notices]
        return Trial(
            samples=getattr(own, "num_units", opened.samples),  # without the noise of `privacy.epsilon`
            is_stream=own is not None and own.is_stream,
            batch_size=own.batch_size if own else self.learner.config.batch_size,
            has_own_batches=self._has_own_batches,
            is_public=own is None,
            parameters=sum(parameter.numel() for parameter in parameters),
            trained=sum(span.stop - span.start for span in self.learner.space.trained),
            personal=sum(parameter.numel() for parameter in self.learner.personal.trained.values()),
            model_bytes=max(trained.size_bytes, self._message_bytes()),
            step_s=step_s,
            device=opened.device,
            mean_bytes=self._mean_bytes(),
            warnings=(*of_data, *filter(None, [self.learner.personal.warning]), *(own.warnings() if own else ())),
            outputs=own.task.outputs if own else "",
            labels=own.task.labels if own else "",
            trains_on_logits=own is not None and own.task.trains_on_logits,
            has_samples_first=own is None or own.task.layout.has_samples_first,
            exact_share=sum(one.size for one in space.segments if is_small(one) or one.kind == "buffer") / space.width,
            has_huge_tensors=any(is_huge(one, self.learner.x[one.span]) for one in space.segments),
            writes_text=_writes_text(self.learner.model),
            skipped_gpus=tuple(self._skipped_gpus),
            rate=None if start is None else self._suited_rate(start, step_s),
            largest_weight=max(
                (float(self.learner.x[span].norm(torch.inf)) for span in self.learner.space.trained), default=0.0
            ),
        )

    def _saved_start(self) -> Callable[[], Store]:
        """Return a function that returns to the present model. It also resets the buffers that are not exchanged."""
        x_1D = self.learner.state.store["x"].clone()
        buffers = {name: buffer.clone() for name, buffer in self.learner.model.named_buffers()}
        personal = [(parameter, parameter.detach().clone()) for parameter in self.learner.personal.trained.values()]

        def restart() -> Store:
            for parameter, values in personal:
                parameter.data.copy_(values)
            for name, buffer in buffers.items():
                layer, _, attribute = name.rpartition(".")
                setattr(self.learner.model.get_submodule(layer), attribute, buffer.clone())
            return Store(x=x_1D.clone())

        return restart

    def _suited_rate(self, restart: Callable[[], Store], step_s: float) -> float | None:
        """Compare learning rates on the same batches. Return None if the steps are too slow for that."""
        steps = min(RATE_STEPS, int(RATES_S / (2 * USUAL_RUNS * step_s)))
        if steps < MIN_RATE_STEPS:
            return None
        usual = float(self.learner.config.step.params["lr"])

        def loss_with(factor: float) -> float:
            store = restart()
            try:
                self._mean_loss(store, 0, steps, factor * usual)
                return self._mean_loss(store, 1, steps, factor * usual)
            except RuntimeError, ValueError, AssertionError:  # some losses reject the outputs of a diverged model
                return torch.inf

        first_loss = self._mean_loss(restart(), 1, steps, 0.0)
        return float(f"{usual * rate_factor(first_loss, loss_with):.2g}")

    def _mean_loss(self, store: Store, round: int, steps: int, rate: float) -> float:
        """Do local steps on `store`, and return their mean loss."""
        ctx = self.learner.ctx(round)
        ctx = replace(ctx, lr=torch.full_like(ctx.lr, rate))
        self.learner.oracle.begin_round(lambda epoch: ctx.rng(0, f"batches of epoch {epoch}"), lambda _: steps)
        self.learner.oracle.after_gradient = self.learner.personal.new_round(self.learner.config.step, rate)
        try:
            with self.learner.seeded("training", round=round):
                return float(
                    step_on_device(self.learner).step(store, self.learner.oracle, torch.tensor([steps]), ctx)[0]
                )
        finally:
            self.learner.oracle.end_round()

    def _mean_bytes(self) -> tuple[tuple[int, int], ...]:
        """Return `Trial.mean_bytes`. Many algorithms send their largest channels rarely, or only in a warm-up."""
        algorithm = algorithms.build(self._algorithm.name, self._algorithm.params)
        message = MessageLayout(algorithm.channels, self.learner.space)
        if isinstance(algorithm, PublicCopies):
            return ((0, packet_layout(algorithm.codec(self.learner.ctx(0)).layout(message.width)).size_bytes),)
        return () if message.is_model else message.means(snapshot_form(None, message).sizes_bytes)

    def _message_bytes(self) -> int:
        channels = algorithms.build(self._algorithm.name, self._algorithm.params).channels
        return snapshot_form(self.learner.model_codec(), MessageLayout(channels, self.learner.space)).size_bytes


def report_on(request: TrialRequest) -> protocol.CommandDone | protocol.CommandFailed:
    """Run a trial, and return its result or the cause of its failure."""
    stages: deque[str] = deque(maxlen=1)
    try:
        algorithm = request.config.algorithm
        if algorithms.build(algorithm.name, algorithm.params).public:
            Trainer(request.config)  # checks the public samples, which plain gossip does not read
        trainer = TrialTrainer(request.config, fits_batches=request.fits_batches, on_stage=stages.append)
        return protocol.CommandDone(1, protocol.encode_result(trainer.result(compares_rates=request.compares_rates)))
    except Exception as error:  # the team's code may raise anything
        message = describe_error(error)
        if stages:
            message += f", while {stages[0]}"
        return protocol.CommandFailed(
            1, message[: protocol.MAX_TEXT], traceback=user_traceback(error, protocol.MAX_TEXT)
        )


def _writes_text(model: torch.nn.Module) -> bool:
    library = sys.modules.get("transformers")
    if library is None:
        return False
    return any(isinstance(part, library.PreTrainedModel) and part.can_generate() for part in model.modules())
