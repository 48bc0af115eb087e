"""Variants of the trainer for synchronous rounds, the choice of a trainer, and `InlineExecutor`. Imports torch."""

from __future__ import annotations

import hashlib
import math
import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import structlog
import torch
import trio
from torch import Tensor

from aggregation.algorithms import registry as algorithms
from aggregation.algorithms.base import PublicCopies
from aggregation.neighbourhood import Ctx
from aggregation.sites import Weighting
from aggregation.store import Store, public_copy_alone
from aggregation.wrappers import contraction_of
from peer.errors import ConfigError, MurmurationError, StoreError, TrainerError, UnfitDataError
from peer.store.atomic import Disk, Sink, atomic_write
from peer.store.content_folder import refusals
from peer.store.tensor_file import TensorFile
from peer.train import requests
from peer.train.checkpoint import State
from peer.train.event_trainers import PairTrainer, PushTrainer, SlicedTrainer
from peer.train.oracle import NoticeHook, ProgressHook, ignore
from peer.train.protocol import as_trainer_error
from peer.train.requests import A, Difference, Followed, Handlers, Opened, Request, Standing, Trained
from peer.train.settings import TrainConfig, can_take_on
from peer.train.snapshot_form import PublicCopy
from peer.train.trainer import Trainer
from topology.errors import PieceError
from topology.registry import Piece


class OverlapTrainer(SlicedTrainer):
    """Runs the next round's local steps (`Begin`, `GoOn`) while the current round's models are in transit.

        y                the model as sent; the next local steps lead from y to z
        m                y mixed with the models that have arrived meanwhile
        x ← z + β·(m − y)

    β is `overlap`. With β = 1, local steps and mixing would both correct the same error, and models would oscillate.
    """

    _round = -1  # of the local steps that have begun

    def handlers(self) -> Handlers:
        return super().handlers() | {requests.Begin: self._begin_steps, requests.GoOn: self._do_steps}

    def close(self) -> None:
        self._drop_slices()
        super().close()

    def _begin_steps(self, round: int, at: float, site: Weighting) -> Standing:  # noqa: ARG002  rounds have no `at`
        """Begin the local steps of `round` before the previous round is mixed."""
        self._drop_slices()
        self._round, self._site = round, site
        self._begin_slices(round)
        return Standing(is_done=False)

    def _do_steps(self, budget_s: float) -> Standing:
        return Standing(is_done=self._slices is None or self._slices.go_on(budget_s))

    def _before_steps(self) -> State:
        before = super()._before_steps()
        if self._begun is not None:
            before.local = self._begun[0].local
        return before

    def _steps_of(self, round: int) -> tuple[float, int]:
        if self._slices is None or self._begun is None or self._round != round:
            self._drop_slices()
            return super()._steps_of(round)
        try:
            while not self._slices.go_on(math.inf):  # a hurry request ends a slice early, so repeat
                pass
        except BaseException:
            self._drop_slices()
            raise
        (before, after), self._slices, self._begun = self._begun, None, None
        if self._done[1]:
            self._apply_steps(before.store, after)
        return self._done

    def _apply_steps(self, before: Store, after: Store) -> None:
        """Combine the local steps from `before` to `after` with the mix that happened meanwhile."""
        store = self._state.store
        after["x"] += self._config.overlap * (store["x"] - before["x"])
        store["x"].copy_(after.pop("x"))
        for name, tensor in after.items():  # the optimizer's state, which mixing does not change
            if name not in before or not torch.equal(tensor, before[name]):
                store[name] = tensor


_SUFFIX = ".safetensors"


class StreamTrainer(Trainer):
    """A trainer for algorithms whose members keep a public copy of each neighbour's model.

    Its snapshot is the public copy. With each snapshot it writes the difference from the previous one, and neighbours
    fetch only that. The neighbours' copies stay on disk until `Keep` drops them.
    """

    _form: PublicCopy

    def open(self) -> Opened:
        self._folder = self._config.folder / "public-copies"
        with refusals(self._folder):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        return self._with_initial(super().open())

    def go_on(self, config: TrainConfig) -> Opened:
        return self._with_initial(super().go_on(config))

    def _with_initial(self, opened: Opened) -> Opened:
        return msgspec.structs.replace(opened, initial=_content_hash(self._first_copy()))

    def handlers(self) -> Handlers:
        return super().handlers() | {requests.Follow: self._follow, requests.Keep: self._keep}

    def _follow(self, name: str, base: Path | None, steps: Sequence[Path]) -> Followed:
        """Bring a neighbour's public copy up to date."""
        path = self._folder / (name + _SUFFIX)
        if base is None:
            atomic_write(path, self._first_copy().write, durable=False)
        else:
            with refusals(path):
                shutil.copyfile(base, path)
        reason = self._form.follow(path, steps, self._space) or self.admit(path).reason
        return Followed(path, b"" if reason else _file_hash(path), reason)

    def _keep(self, names: Sequence[str]) -> Standing:
        with refusals(self._folder):
            for path in list(self._folder.iterdir()):
                if path.name.removesuffix(_SUFFIX) not in names:
                    path.unlink()
        return Standing()

    def _written(self, x: Tensor, ctx: Ctx, accuracy: float) -> Trained:
        hat, _ = self._algorithm.snapshot(self._state.store)
        base = _content_hash(self._form.file_of(hat, ctx))
        trained = super()._written(x, ctx, accuracy)
        assert self._form.difference is not None
        path = self._folder / "own.difference"
        atomic_write(path, self._form.difference.write, durable=False)
        difference = Difference(path, self._form.difference.size_bytes, base, _file_hash(trained.path))
        return msgspec.structs.replace(trained, difference=difference)

    def _sent(self, ctx: Ctx) -> Tensor:  # noqa: ARG002  `PublicCopy` encodes it
        return self._algorithm.followed(self._state.store)

    def _build_model(self) -> None:
        super()._build_model()
        store, codec = self._state.store, self._algorithm.codec(self._ctx(0, degree=0))
        contraction_of(codec, self._algorithm.followed(store), self._config.algorithm.name)  # fails now, not in a round
        self._form = PublicCopy(self._algorithm, codec, self._message)
        self._form.init(store)

    def _first_copy(self) -> TensorFile:
        """Return the initial public copy, which is the same on all members."""
        first = Store(x=self._initial().unsqueeze(0))
        return self._form.file_of(self._algorithm.followed(first), self._ctx(0, degree=0))

    def _initial(self) -> Tensor:
        """Return the initial model [D]."""
        with self._seeded("model", node=""):
            model = self._new_model()
        return self._space.flatten(model, out=torch.empty(self._space.width))

    def _check_channels(self) -> None:
        algorithm = self._method.algorithm
        if not isinstance(algorithm, PublicCopies) or not public_copy_alone(algorithm.channels):
            raise TrainerError(f"algorithm {self._config.algorithm.name!r} keeps no public copy of the model alone")
        self._algorithm = algorithm


class _NullDisk(Disk):
    def write(self, fd: int, data: memoryview) -> int:  # noqa: ARG002
        return len(data)


def _file_hash(path: Path) -> bytes:
    with refusals(path), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _content_hash(content: TensorFile) -> bytes:
    """Return the SHA-256 of `content` without writing a file."""
    sink = Sink(_NullDisk(), -1)
    content.write(sink)
    return sink.written().sha256


_BY_EVENTS: dict[str, type[Trainer]] = {"pairs": PairTrainer, "pushes": PushTrainer}


def new_trainer(config: TrainConfig, *, on_progress: ProgressHook = ignore, on_notice: NoticeHook = ignore) -> Trainer:
    """Return an unopened trainer for the protocol and the algorithm of `config`."""
    return trainer_kind(config)(config, on_progress=on_progress, on_notice=on_notice)


def trainer_kind(config: TrainConfig) -> type[Trainer]:
    """Return the trainer class for the protocol and the algorithm of `config`."""
    if config.protocol in _BY_EVENTS:
        return _BY_EVENTS[config.protocol]
    if config.overlap:
        return OverlapTrainer
    return StreamTrainer if _sends_differences(config.algorithm) else Trainer


def _sends_differences(algorithm: Piece) -> bool:
    try:
        return public_copy_alone(algorithms.build(algorithm.name, algorithm.params).channels)
    except PieceError:  # `open` reports the error
        return False


T = TypeVar("T")
log = structlog.get_logger()


class InlineExecutor:
    """An `Executor` in the calling task, for tests and virtual time. It is deterministic, and blocks the event loop."""

    def __init__(self, config: TrainConfig) -> None:
        self._config = self._trainer_config = config
        self._trainer: Trainer | None = None

    def configure(self, changes: Mapping[str, Any]) -> None:
        self._config = msgspec.structs.replace(self._config, **changes)

    async def open(self) -> Opened:
        if (trainer := self._trainer) is not None:
            if can_take_on(self._trainer_config, self._config):
                self._trainer_config = self._config
                return await self._run(lambda: trainer.go_on(self._config))
            await self.aclose()
        opening = new_trainer(self._config, on_notice=lambda event, detail: log.warning(event, detail=detail))
        opened = await self._run(opening.open)
        self._trainer, self._trainer_config = opening, self._config
        return opened

    async def do(self, request: Request[A]) -> A:
        return await self._run(lambda: self._opened().do(request))

    def hurry(self) -> None:
        """Do nothing, because a request blocks its caller until it is done."""

    async def over(self) -> None:
        pass

    async def aclose(self) -> None:
        trainer, self._trainer = self._trainer, None
        if trainer is not None:
            try:
                trainer.close()
            except StoreError as error:
                log.warning("checkpoint_not_saved", detail=str(error))
        await trio.lowlevel.checkpoint()

    def _opened(self) -> Trainer:
        if self._trainer is None:
            raise TrainerError("the trainer is not open")
        return self._trainer

    async def _run(self, operation: Callable[[], T]) -> T:
        await trio.lowlevel.checkpoint()
        try:
            return operation()
        except StoreError:
            raise
        except Exception as error:  # the team's code may raise anything, but callers expect our errors
            self._trainer = None
            if isinstance(error, ConfigError) and (files := self._config.data.files):
                raise UnfitDataError(str(error), files) from error
            if isinstance(error, MurmurationError):
                raise
            raise as_trainer_error(error) from error
