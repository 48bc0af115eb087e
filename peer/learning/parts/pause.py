"""The pause between two rounds, which grows while the model does not improve."""

import time
from collections.abc import Awaitable, Callable

import trio

from peer.core.progress import ProgressMonitor
from peer.learning.parts.records import ends_round
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Observer, RoundResult
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.status.waiting import Wait
from peer.store.pause import clock_time

MAX_SEEN = 10_000  # members that `RoundPause` remembers


class RoundPause(Observer):
    """A `Gate` that starts rounds at least `interval_s` apart. With pieces, a whole cycle counts as one round.

    `monitor` lengthens the pause while the model does not improve.
    A longer pause ends early when a neighbour publishes a snapshot of this round, when a new member joins, or
    with new data. A member that only reconnects does not end it.
    """

    def __init__(self, node: Node, supervisor: TrainerSupervisor, interval_s: float, monitor: ProgressMonitor) -> None:
        self._node = node
        self._supervisor = supervisor
        self._interval_s = interval_s
        self._monitor = monitor
        self._plateau = monitor.backoff
        self._seen: frozenset[str] = frozenset()  # members that have trained with this device
        self._pause_scope = trio.CancelScope()

    async def until_due(self, exchange: RoundExchange) -> None:
        began = self._supervisor.progress.round_began
        if (next_round_at := began + self._interval_s / self._supervisor.progress.num_pieces) > trio.current_time():
            self._supervisor.progress.wait_for(Wait.NEXT_ROUND)
            await trio.sleep_until(next_round_at)
        if self._plateau is None:
            return
        self._notice_new_members()
        if (rest_until := began + self._monitor.rest_s / self._supervisor.progress.num_pieces) > trio.current_time():
            at = clock_time(time.time() + rest_until - trio.current_time())
            self._supervisor.progress.wait_for(Wait.PLATEAU, at)
            with trio.move_on_at(rest_until) as self._pause_scope:
                await self._until_woken(exchange)

    def note_new_data(self) -> None:
        """Return to the normal rate of rounds at once. The neighbours follow, because each round wakes them."""
        self._monitor.note_new_data()
        self._supervisor.progress.rest_s = 0.0
        self._pause_scope.cancel()

    def step_ended(self, exchange: RoundExchange, result: RoundResult) -> None:
        if ends_round(exchange, result) and result.ready.next_gossip_step % self._supervisor.progress.num_pieces == 0:
            rounds_without = result.mixed.rounds_without_progress
            has_end = bool(exchange.core.config.total_rounds)  # the founder then wants all rounds soon
            self.round_ended(None if has_end else rounds_without)
            self._monitor.alone.round_ended(self._supervisor.progress.main_metric, rounds_without)

    def round_ended(self, rounds_without: int | None = None) -> None:
        """Update the length of the pause from the figures of the last round. See `PlateauBackoff.round_ended`."""
        progress = self._supervisor.progress
        if self._plateau is None:
            return
        accuracy = progress.main_metric
        loss = progress.trained.loss if progress.trained is not None else None
        if self._plateau.is_private:
            has_common_test = progress.opened is not None and progress.opened.has_common_test
            accuracy = accuracy if has_common_test else None
            loss = None
        self._monitor.round_ended(accuracy, loss, rounds_without)
        progress.rest_s = self._monitor.rest_s

    async def _until_woken(self, exchange: RoundExchange) -> None:
        async with trio.open_nursery() as nursery:

            async def ends(wait: Callable[[], Awaitable[None]]) -> None:
                await wait()
                nursery.cancel_scope.cancel()

            async def neighbour_begins() -> None:
                while not exchange.core.is_awaited():
                    await exchange.admitted.wait()

            async def members_change() -> None:
                while not self._notice_new_members():
                    await self._node.view_changed.wait()

            nursery.start_soon(ends, neighbour_begins)
            nursery.start_soon(ends, members_change)

    def _notice_new_members(self) -> bool:
        """Reset the search for progress if a member trains here for the first time. Return whether one does."""
        assert self._plateau is not None
        learners = frozenset(self._node.membership.learners())
        if learners <= self._seen:
            return False
        self._seen = learners | self._seen if len(self._seen) < MAX_SEEN else learners
        self._plateau.reset()
        return True
