"""Runs a trainer in the test's own process, so that virtual time works."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
import structlog
import trio

from peer.errors import ConfigError, MurmurationError, StoreError, TrainerError, UnfitDataError
from peer.train.client.requests import OutgoingFile, TrainerOpened, TrainerRequest
from peer.train.client.settings import TrainConfig, can_reconfigure
from peer.train.failures import as_trainer_error
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer

log = structlog.get_logger()


class InlineExecutor:
    """An `Executor` in the calling task, for tests and virtual time. It is deterministic, and blocks the event loop."""

    def __init__(self, config: TrainConfig) -> None:
        self._config = self._trainer_config = config
        self._trainer: Trainer | None = None

    def configure(self, changes: Mapping[str, Any]) -> None:
        self._config = msgspec.structs.replace(self._config, **changes)

    async def open(self) -> TrainerOpened:
        if (trainer := self._trainer) is not None:
            if can_reconfigure(self._trainer_config, self._config):
                self._trainer_config = self._config
                return await self._run(lambda: trainer.reconfigure(self._config))
            await self.aclose()
        opening = await self._run(
            lambda: new_trainer(self._config, on_notice=lambda event, detail: log.warning(str(event), detail=detail))
        )
        opened = await self._run(opening.open)
        self._trainer, self._trainer_config = opening, self._config
        return opened

    async def do[A](self, request: TrainerRequest[A]) -> A:
        return await self._run(lambda: self._opened().do(request))

    async def write_whole(self, snapshot: bytes) -> OutgoingFile:
        await trio.lowlevel.checkpoint()
        if self._trainer is None:
            raise StoreError("the trainer has stopped")
        return self._trainer.write_whole(snapshot)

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

    async def _run[T](self, operation: Callable[[], T]) -> T:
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
