"""A model of the swarm replaces the local one: at the start of a new device, and after a merge."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import structlog

from peer.core.messages import Manifest
from peer.errors import StoreError, TrainerError
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.content import IsAdmitted, StartingSnapshot
from peer.node.node import Node
from peer.status.waiting import Wait
from peer.train.client import requests
from peer.train.client.requests import Mixed, TrainerOpened

FindNewest = Callable[[TrainerOpened, IsAdmitted], Awaitable[StartingSnapshot | None]]

log = structlog.get_logger()


class Adoption:
    """Records that the trainer has adopted a model. `on_saved(round)` is called in a thread if it has saved it too."""

    def __init__(
        self,
        node: Node,
        supervisor: TrainerSupervisor,
        gossip_steps: int = 1,
        on_saved: Callable[[int], None] | None = None,
    ) -> None:
        self.gossip_steps = gossip_steps
        self._node = node
        self._supervisor = supervisor
        self._on_saved = on_saved

    async def note(self, mixed: Mixed) -> None:
        if self._supervisor.note_saved(mixed.saved) and self._on_saved is not None:
            try:
                await self._node.offload(self._on_saved, mixed.round // self.gossip_steps)
            except StoreError as error:
                log.warning("mean_not_noted", error=str(error))
        self._supervisor.progress.note_mixed(mixed)


class NewestModel:
    """A `Beginning`: a device without a checkpoint starts from the swarm's newest model, if `find` finds one."""

    def __init__(self, supervisor: TrainerSupervisor, find: FindNewest, adoption: Adoption) -> None:
        self._supervisor = supervisor
        self._find = find
        self._adoption = adoption

    async def begin(self, opened: TrainerOpened) -> TrainerOpened:
        if opened.resumed or not opened.is_whole:
            return opened
        self._supervisor.progress.wait_for(Wait.NEWEST_MODEL)
        newest = await self._find(opened, self._is_admitted)
        self._supervisor.progress.enter("starting")
        if newest is None:
            log.info("begins_with_initial_model")
            return opened
        gossip_step = (newest.round + 1) * self._adoption.gossip_steps
        try:
            mixed = await self._supervisor.call(requests.Adopt(newest.path, gossip_step))
        except TrainerError:  # already logged; the next request opens a new trainer
            return opened
        await self._adoption.note(mixed)
        log.info("begins_with_newest_model", round=mixed.round, accuracy=mixed.accuracy)
        return msgspec.structs.replace(opened, round=mixed.round, resumed=True, accuracy=mixed.accuracy)

    async def _is_admitted(self, path: Path, manifest: Manifest) -> bool:
        try:
            return not (await self._supervisor.call(requests.CheckSnapshot(path, manifest))).reason
        except TrainerError:
            return False
