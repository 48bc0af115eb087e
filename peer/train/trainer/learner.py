"""`Learner` keeps a device's model, data, method and state. Imports torch.

Shapes: D exchanged parameters, W entries of a message.
"""

import math
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor

from aggregation.codecs import registry as codecs
from aggregation.codecs.models import ModelCodec
from aggregation.errors import NeedsError
from aggregation.method import Method
from aggregation.neighbourhood import Ctx, block
from aggregation.param_space import ParamSpace
from aggregation.seeding import rows_rng
from aggregation.sites import Weighting
from aggregation.stages.pieces import Piece, Turns
from aggregation.store import MessageLayout, Store, fits_one_row
from aggregation.vector_pool import empty_like
from peer.config.editions import edition_of
from peer.core.sources import Source
from peer.errors import StoreError, TrainerError
from peer.status.device import DataStatus
from peer.system.file_changes import stamps_of, version_of, written_stamps
from peer.train.client.notices import FROZEN, NoticeHook
from peer.train.client.settings import TrainConfig
from peer.train.data.saved_split import SavedSplit
from peer.train.models.local_state import LocalState
from peer.train.models.personal import SETTING, PersonalLayers
from peer.train.models.statistics import MAX_STATISTIC
from peer.train.models.watch import named
from peer.train.oracles.base import Accuracy, GradientOracle, ProgressHook, PublicSamples
from peer.train.oracles.data_changes import DataSummary, data_notices
from peer.train.oracles.gradient_watch import GradientWatch
from peer.train.oracles.local import LocalOracle
from peer.train.tensors import PIECE_ENTRIES, mean_of, norm
from peer.train.trainer.checkpoint import TrainerState
from peer.train.trainer.optimizer_state import moments_of, start_moments
from peer.train.trainer.pace import StepPacer
from peer.train.trainer.prototypes import ClassSums
from peer.train.trainer.setup import Setup, build_method, initial_model, seeded
from peer.train.trainer.snapshots import SnapshotFormat, snapshot_form

EXACT = ("identity", "half")  # codecs whose rounding is too small to distort the gain


@dataclass(frozen=True)
class TrainingData:
    """Everything that depends on the device's samples. A reload replaces it as a whole."""

    oracle: GradientOracle
    public: PublicSamples | None
    class_sums: ClassSums | None
    status: DataStatus
    split: SavedSplit | None
    summary: DataSummary = DataSummary()  # noqa: RUF009  frozen


class _Norm(NamedTuple):
    """The cached norm of a tensor, valid while the tensor has `version`."""

    of: weakref.ref[Tensor]
    version: int
    value: float


class Learner:
    """A device's model, data, method and state. The trainer and all its parts work on them.

    `new_format(learner)` returns the format of snapshots. It raises `TrainerError` if the protocol cannot carry the
    algorithm's messages. `Trainer` describes the hooks.
    """

    def __init__(
        self,
        config: TrainConfig,
        setup: Setup,
        new_format: Callable[[Learner], SnapshotFormat],
        on_progress: ProgressHook,
        on_notice: NoticeHook,
    ) -> None:
        self.clock: Callable[[], float] = time.monotonic  # times the local steps
        self.config = config
        self.on_notice = on_notice
        self.heartbeat = on_progress  # for work other than local steps, which `StepPacer` must not slow down
        self.on_step = StepPacer(config.train.step_s, on_progress) if config.train.step_s else on_progress

        self.setup = setup
        self.device = setup.device
        self.task = setup.task
        self.method = self._with_step(setup.method)
        self.attacker = setup.attacker
        self.model = setup.model
        self.space = setup.space
        self.judged = setup.judged or setup.space
        has_pieces = bool(self.method.features.pieces) and self.attacker is None and not setup.is_dry_run
        self.turns = Turns(self.space, has_pieces=has_pieces)
        self.personal = PersonalLayers(self.model, self.space, config.selector)
        if self.personal.trained and config.privacy.epsilon:
            raise TrainerError(f"{SETTING}: privacy.epsilon forbids layers that learn without noise; set it to false")
        self._warn_of_untrained_tensors()

        self.data = self._first_data()
        self.gradients = GradientWatch()
        self.site = Weighting()  # from the newest request that has local steps or a mix
        self.measured = Accuracy(None)  # the newest evaluation
        self._cached_norm: _Norm | None = None

        x_D = self._first_model()
        personal = self.personal.trained.values()
        self.local = LocalState(self.model, self.space, personal) if setup.local is None else setup.local
        self.state = TrainerState(Store(x=x_D.unsqueeze(0)), self.local)
        self.message = MessageLayout(self.method.algorithm.channels, self.space)
        self.format = new_format(self)
        self.init_method(0)
        moments = moments_of(self.method.step, self.method.outer)
        self.state.store.update(start_moments(moments, config.task, self.space))
        self.state.is_alone = self.can_measure_others  # a checkpoint overrides this

    @property
    def x(self) -> Tensor:
        """The model [D]."""
        return self.state.store["x"][0]

    @property
    def round(self) -> int:
        """The number of finished rounds."""
        return self.state.gossip_step // self.config.gossip_steps

    @property
    def piece(self) -> Piece:
        """The part of the model that this round sends."""
        return self.turns.piece(self.round)

    @property
    def begins_cycle(self) -> bool:
        """Whether all pieces have just had their turn, or the rounds are over."""
        return self.begins_cycle_at(self.state.gossip_step)

    def begins_cycle_at(self, gossip_step: int) -> bool:
        """Return whether `gossip_step` sends the first piece, or comes after the last round."""
        return not self.turns.piece(gossip_step // self.config.gossip_steps).number or self.is_over(gossip_step)

    @property
    def cycle(self) -> int:
        """The number of times that the whole model was mixed."""
        return self.turns.cycle(self.state.store, self.round)

    @property
    def oracle(self) -> GradientOracle:
        return self.data.oracle

    @property
    def has_own_model(self) -> bool:
        """False if a training script also writes to the module."""
        return self.task is not None

    @property
    def can_measure_others(self) -> bool:
        """Whether a snapshot is its author's exact model, and measuring it can neither disturb training nor leak."""
        config = self.config
        is_plain = config.takes_turns and not self.turns.has_pieces and config.disclosure.allows(Source.SOLO_MODEL)
        is_shared = self.format.is_whole and not any(t.is_floating_point() for t in self.state.local.values())
        is_exact = not self.format.sends_differences and (config.codec is None or config.codec.name in EXACT)
        return is_plain and is_shared and is_exact and isinstance(self.oracle, LocalOracle)

    @property
    def norm(self) -> float:
        """The norm of the model's parameters, cached until they change. With pieces, it is measured once a cycle."""
        x = self.state.store["x"]
        version = self.cycle if self.turns.has_pieces else x._version  # noqa: SLF001  torch's only count of writes
        if self._cached_norm is None or self._cached_norm.of() is not x or self._cached_norm.version != version:
            self._cached_norm = _Norm(weakref.ref(x), version, norm(self.x, self.judged.parameters))
        return self._cached_norm.value

    @property
    def norm_cap(self) -> float:
        """The largest norm that a received model may have."""
        if self.setup.may_start_at_zero and not self.norm:
            return MAX_STATISTIC
        return self.config.norm_cap_factor * max(self.norm, 1.0)

    def is_over(self, gossip_step: int) -> bool:
        """Return whether `gossip_step` comes after the last round, and so belongs to the final merge."""
        config = self.config
        return 0 < config.total_rounds * config.gossip_steps <= gossip_step and not self.setup.is_dry_run

    def reconfigure(self, config: TrainConfig) -> None:
        self.config = config
        self.method = self._with_step(build_method(config, config.features, config.total_rounds))

    def init_method(self, gossip_step: int, *, is_behind: bool = False) -> None:
        """Start the state of the method from the current model. `is_behind`: its pieces are outdated."""
        self.turns.init(self.method, self.state.store, self.ctx(gossip_step), is_behind=is_behind)
        self.format.init(self.state.store)
        self._cached_norm = None

    def accuracy(self, x: Tensor | None = None) -> float:
        """Evaluate the model, or `x` [D], on the common test set, or else on held-out data. NaN if there is neither."""
        if self.setup.is_dry_run:
            return math.nan
        self.measured = self.oracle.accuracy(self.x if x is None else x)
        return self.last_accuracy

    @property
    def last_accuracy(self) -> float:
        """The result of the last evaluation."""
        found = self.measured.common or self.measured.own
        if found is None or found.value is None:
            return math.nan
        return found.value

    def ctx(self, gossip_step: int, degree: int = 0) -> Ctx:
        """Return what the method's components may know about `gossip_step`."""
        config = self.config
        round = gossip_step // config.gossip_steps
        total = config.total_rounds
        in_schedule = round % total if total and self.setup.is_dry_run else round
        return Ctx.single(
            t=round,
            lr=float(self.method.step.rate(torch.tensor([in_schedule]))[0]),
            neighbours=degree,
            space=self.space,
            rng=rows_rng(config.seed, config.swarm, [config.node], [round]),
            public=self.data.public,
            embedded=self.data.class_sums,
            node=config.node,
            site=self.site,
            frac=min(1.0, round / total) if total else None,
        )

    @contextmanager
    def in_turn(self, gossip_step: int, degree: int = 0) -> Iterator[tuple[Store, Ctx]]:
        """Yield the state and the context of the piece that `gossip_step` sends."""
        with self.turns.within(self.state.store, self.ctx(gossip_step, degree)) as found:
            yield found

    def note_steps(self, before: Store) -> None:
        """Measure the gradients of the local steps that have led from `before` to the state."""
        self.gradients.note_steps(self.method.algorithm, before, self.state.store, self.turns.pieces[0])

    def note_divergence(self, gossip_step: int, x: Tensor, space: ParamSpace | None = None) -> None:
        """Report that local steps are undone, because they have led to the model `x`, or to a piece with `space`."""
        wrong = named([one.name for one in (space or self.space).segments if not x[one.span].isfinite().all()])
        detail = f"round {gossip_step}: the model is not finite; its steps are undone ({wrong})"
        self.on_notice("training_diverged", detail)
        self.gradients.note_undone_steps()

    def outgoing(self) -> tuple[Tensor, Ctx]:
        """Return the message [1, W] for the neighbours, and the context for encoding it.

        The context has new random numbers in each gossip step, so that a sparse codec sends other entries each time.
        """
        config, gossip_step = self.config, self.state.gossip_step
        ctx = self.ctx(gossip_step)
        sent = self.format.message(self.state.store, lambda: self._packed_outbox(ctx))
        drawn = rows_rng(config.seed, config.swarm, [config.node], [gossip_step])
        return sent, replace(ctx, t=torch.tensor([gossip_step]), rng=drawn)

    def as_sent(self, message: Tensor, ctx: Ctx) -> Tensor:
        """Return `message` [1, W]. A simulated attacker returns a forged one."""
        if self.attacker is None:
            return message
        parts = {name: self.attacker.sent(name, message[:, span], ctx) for name, span in self.message.spans.items()}
        return self.message.pack(parts)

    def read_mean(self, paths: Sequence[Path], weights: Sequence[float] = ()) -> Tensor:
        """Return the mean [D] of the models in the snapshots `paths`, as `mean_of` computes it."""
        if not self.format.is_whole:
            raise TrainerError("this swarm sends only parts of models, so a device cannot begin with one")
        mean = empty_like(self.x)
        models = self.message.unpack(self.format.read(paths, self.x).models)["x"]
        if self.attacker is not None:
            self.attacker.observe("x", models)
        for start in range(0, len(mean), PIECE_ENTRIES):
            piece = slice(start, min(start + PIECE_ENTRIES, len(mean)))
            mean[piece] = mean_of(block(models, piece, mean.device)[0], weights)
        return mean

    def model_codec(self) -> ModelCodec | None:
        spec = self.config.codec
        if spec is None:
            return None
        try:
            return ModelCodec(codecs.build(spec.name, spec.params), self.space)
        except NeedsError as error:  # a third-party codec; ours are checked with the swarm file
            raise TrainerError(str(error)) from error

    def load_data(self, version: str, before: DataSummary) -> TrainingData:
        """Load and return the samples from files that have `version`, and compare them with those `before`."""
        files = self.config.data.files
        stamps = stamps_of(files, self.config.folder.parent)
        before.check_ends(stamps)
        with self.seeded("data"):
            oracle, public = self.setup.load_data(self.setup, self.config, self.on_step, self.on_notice)
        class_sums = None
        if self.method.algorithm.embeds:
            class_sums = ClassSums(self.model, self.space, oracle)
        if not isinstance(oracle, LocalOracle):
            status = DataStatus(samples=oracle.num_samples, is_noisy=bool(self.config.privacy.epsilon))
            return TrainingData(oracle, public, class_sums, status, split=None)
        split = oracle.split.of_version(version)
        summary = before.next(oracle, stamps, version)
        notices = data_notices(oracle, summary, files, edition_of(self.config))
        status = DataStatus(
            samples=oracle.num_samples,
            held_out=oracle.num_held_out,
            is_stream=oracle.is_stream,
            since_s=split.since_s,
            version=version,
            persons_in_loss=oracle.releases.num_training_persons,
            is_noisy=bool(self.config.privacy.epsilon),
            notices=tuple(msgspec.structs.replace(notice, since_s=split.since_s) for notice in notices),
        )
        return TrainingData(oracle, public, class_sums, status, split, summary)

    def save_split(self) -> None:
        """Save which samples are held out. A full disk is only reported, because small models can train without one."""
        split = self.data.split
        try:
            if split is not None and split != SavedSplit.read(self.config.folder):
                self.gradients.note_new_data()
                split.write(self.config.folder)
            if split is not None:
                self.data.summary.write(self.config.folder)
        except StoreError as error:
            self.on_notice("split_not_saved", str(error))

    def seeded(self, purpose: str, *, round: int = 0, node: str | None = None) -> AbstractContextManager[None]:
        return seeded(self.config, self.device, purpose, round=round, node=node)

    def _with_step(self, method: Method) -> Method:
        return method if self.setup.step is None else replace(method, step=self.setup.step)

    def _warn_of_untrained_tensors(self) -> None:
        if self.personal.frozen and self.has_own_model:  # a script trains them itself
            self.on_notice(FROZEN, self.personal.warning)
        if forgotten := [name for name in self.space.forgotten(self.model) if name not in self.personal.trained]:
            self.on_notice(
                "not_trained",
                f"selector {self.config.selector.name!r} leaves out {len(forgotten)} tensors that the model wants "
                f"trained, such as {forgotten[0]}; selector 'trained' trains and sends all of them",
            )

    def _first_model(self) -> Tensor:
        """Return the model [D] with which this device begins."""
        x = self.space.flatten(self.model, out=torch.empty(self.space.width))
        if self.config.first_weights == "own" and self.task is not None:
            with self.seeded("model"):
                self.space.take_trained_(x, initial_model(self.task))
        return x

    def _first_data(self) -> TrainingData:
        """Load the samples, as soon as no program writes to their files."""
        self.on_step("loading data", 0, 0)
        stamps = written_stamps(
            self.config.data.files,
            self.config.folder.parent,
            lambda: self.heartbeat("waiting for data that is being written", 0, 0),
        )
        before = DataSummary.read(self.config.folder) if self.config.folder.is_dir() else DataSummary()
        return self.load_data(version_of(stamps), before)

    def _packed_outbox(self, ctx: Ctx) -> Tensor:
        sent = self.message.pack(self.method.outbox(self.state.store, ctx, torch.tensor([1])))
        level = self.message.level(self.state.gossip_step, self.config.total_rounds * self.config.gossip_steps)
        self.message.shorten(sent, torch.tensor([level]))
        return sent


def round_format(learner: Learner) -> SnapshotFormat:
    """Return the format of snapshots in rounds. Raises `TrainerError` if rounds cannot carry the messages."""
    channels = learner.method.algorithm.channels
    if not fits_one_row(channels):
        sent = ", ".join(f"{channel.name} ({channel.delivery.value})" for channel in channels)
        raise TrainerError(f"algorithm {learner.config.algorithm.name!r} sends {sent}, which rounds do not carry")
    return snapshot_form(learner.model_codec(), learner.message)
