"""The endings of the rounds: a device offers its final model, and may merge it with those of all members."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NoReturn

import structlog
import trio

from peer.core.run.phases import Fact
from peer.learning.parts.newest_model import Adoption
from peer.learning.protocols.merge import AgreedModels, MergeShell
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.snapshot_files import SnapshotWriter
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.shell import wait_before_merge
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.status.waiting import Wait
from peer.train.client import requests
from peer.train.client.requests import SnapshotWritten, TrainerOpened, TrainerRequest

Freeze = Callable[[ModelTransfers], Awaitable[bytes]]
"""Adds the final model to the given transfers, and returns its digest."""
MakeMerge = Callable[[TrainerSupervisor, TrainerOpened, Freeze], MergeShell[Any]]


log = structlog.get_logger()


class FinalModel:
    """An `Ending` that offers the local model to late devices. The other endings are built from its steps."""

    def __init__(self, supervisor: TrainerSupervisor, writer: SnapshotWriter) -> None:
        self.supervisor = supervisor
        self._writer = writer

    async def run(self, exchange: RoundExchange, opened: TrainerOpened, started_at: float) -> NoReturn:  # noqa: ARG002
        await self.publish(exchange, requests.WriteSnapshot())
        await self.idle_forever(exchange)

    async def publish(self, exchange: RoundExchange, request: TrainerRequest[SnapshotWritten]) -> SnapshotWritten:
        """Have the trainer write a model, and offer it as the final one."""
        core = exchange.core
        written = await self._writer.write(request, core.gossip_step, exchange.files)
        exchange.publish_final(self._writer.sign(written, core.gossip_step, exchange.sites.degree(core.neighbours)))
        return written

    async def freeze(self, transfers: ModelTransfers, gossip_step: int) -> bytes:
        """Add the local model to `transfers`, and return its digest."""

        async def write_and_keep() -> bytes:
            written = await self.supervisor.executor.do(requests.WriteSnapshot())
            describe = self._writer.describe(written, gossip_step)
            return await transfers.keep(written.path, describe, written.chunks, durable=True)

        return await self.supervisor.retry_until_done(write_and_keep)

    async def idle_until[T](self, exchange: RoundExchange, news: Callable[[], Awaitable[T]]) -> T:
        """Report that learning is done, let a script run its last lines, and return the result of `news()`."""
        progress = self.supervisor.progress
        progress.enter("done")
        log.info("learning_done", round=exchange.core.round, accuracy=progress.accuracy, metric=progress.metric)
        self.supervisor.run.note(Fact.ROUNDS_ARE_OVER, True)
        result = await news()
        self.supervisor.run.note(Fact.ROUNDS_ARE_OVER, False)
        return result

    async def idle_forever(self, exchange: RoundExchange) -> NoReturn:
        while True:
            await self.idle_until(exchange, trio.sleep_forever)


class GroupMerge:
    """An `Ending` in which all members take the mean of their final models. It begins with `start_members` members."""

    def __init__(self, final: FinalModel, make_merge: MakeMerge, adoption: Adoption, start_members: int) -> None:
        self._final = final
        self._supervisor = final.supervisor
        self._make_merge = make_merge
        self._adoption = adoption
        self._start_members = start_members

    async def run(self, exchange: RoundExchange, opened: TrainerOpened, started_at: float) -> NoReturn:
        await self._final.publish(exchange, requests.WriteSnapshot())
        await self.merge(exchange, opened, started_at)

    async def merge(self, exchange: RoundExchange, opened: TrainerOpened, started_at: float) -> NoReturn:
        """Take part in the merge. In rare cases it gets another result later, which then replaces the first."""
        progress = self._supervisor.progress
        await wait_before_merge(exchange.node, self._start_members, started_at, progress)
        freeze = partial(self._final.freeze, gossip_step=exchange.core.gossip_step)
        merge = exchange.side = self._make_merge(self._supervisor, opened, freeze)
        async with trio.open_nursery() as nursery:
            await nursery.start(merge.run)
            progress.wait_for(Wait.MERGE)
            agreed = await merge.parts()
            while True:
                await self._take_mean(exchange, agreed)
                agreed = await self._final.idle_until(exchange, merge.parts)
        raise AssertionError("only cancellation ends a merge")

    async def _take_mean(self, exchange: RoundExchange, agreed: AgreedModels) -> None:
        """Replace the local model with the mean of the agreed final models, as all members do."""
        if not agreed.paths:
            return
        if agreed.authors:
            self._supervisor.progress.has_contributed = exchange.node.membership.own_id in agreed.authors
        weights = exchange.sites.mean_weights(agreed.rows)
        mean = await self._final.publish(exchange, requests.AverageModels(agreed.paths, weights))
        adopt = requests.Adopt(mean.path, exchange.core.gossip_step)
        await self._adoption.note(await self._supervisor.retry_until_done(adopt))


class SecretMerge:
    """An `Ending` like `group`, in which a device never publishes its local model."""

    def __init__(self, final: FinalModel, group: GroupMerge) -> None:
        self._final = final
        self._group = group

    async def run(self, exchange: RoundExchange, opened: TrainerOpened, started_at: float) -> NoReturn:
        core = exchange.core
        has_mean = (
            core.gossip_step > core.config.total_rounds * core.config.gossip_steps
        )  # it has joined after the merge
        if has_mean:
            self._final.supervisor.progress.has_contributed = False
            await self._final.run(exchange, opened, started_at)
        else:
            await self._group.merge(exchange, opened, started_at)
