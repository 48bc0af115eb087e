"""The parts that all exchange protocols of the daemon share.

A *core* (`peer/core/`) makes the decisions of a protocol and does no I/O. A *shell* does the I/O and decides nothing.

    node ── link, message, timer ──▶ core ── events ───▶ shell.do ───▶ trainer, content store
                                          ── messages ─▶ shell.send ─▶ links

`CoreShell` is the base class of the shells; the simulator has the same in `netsim/virtual/exchanges/shell.py`.
`LearningLoop` is the interface of the learning loops. `ModelTransfers` stores and fetches models. `WriteAheadSender`
saves a protocol's state before its messages leave.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence, Set
from functools import partial
from typing import Any, Protocol

import trio

from peer.admission.settings import ROUND
from peer.core.interface import Core, Linked
from peer.core.messages import FileRequest, Message, PeerId
from peer.core.progress import ProgressMonitor
from peer.core.run.phases import Fact, Start, fact_if
from peer.identity import public_key_of
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import LearningProgress, TrainerSupervisor
from peer.node.node import Node
from peer.state.schema import read
from peer.status.waiting import Wait, Waiting

LOOK_S = 2.0  # between two checks whether other members have started to train
SITES_LOOK_S = 0.25  # between two checks whether the sites of a run are present
MEETING_S = 60.0  # a daemon has met all online members this long after its start


class LearningLoop(Protocol):
    """The learning loop of one protocol, as the daemon sees it."""

    supervisor: TrainerSupervisor
    progress: LearningProgress
    sites: Sites
    monitor: ProgressMonitor

    @property
    def round(self) -> int:
        """The current round of the method: of this device, or of the swarm as far as it is known."""

    @property
    def counters(self) -> Counter[str]:
        """Counts of events, for the status and the metrics."""

    async def run(self) -> None:
        """Learn, then keep serving. Only cancellation ends this, after the state is saved."""

    async def forget_exchanges(self) -> None:
        """Before `run`, discard saved models and open exchanges, because a version has replaced the trainer's model."""


async def next_look() -> None:
    """Return when the next check of the sites is due."""
    await trio.sleep(SITES_LOOK_S)


async def wait_for_sites(supervisor: TrainerSupervisor, changed: Callable[[], Awaitable[None]] = next_look) -> None:
    """Return when the phase of the run lets the next round start. `changed()` returns when it may be another one."""
    while True:
        row, waiting = supervisor.run.look()
        if row.start is not Start.LATER:
            return
        supervisor.progress.wait_for(waiting.reason, waiting.detail)
        await changed()


async def wait_for_learners(node: Node, sites: Sites, number: int, supervisor: TrainerSupervisor) -> None:
    """Wait until `number` members are ready to train, this one included, or until another member has started.

    The second condition keeps a new device from waiting for members that have left permanently.
    """

    def guide(_: Fact) -> tuple[Fact, Waiting]:
        ready = sites.num_ready()
        are_few = sites.needs_start_members and ready + sites.num_excused() < number and not _has_begun(node)
        return fact_if(Fact.SITES_ARE_MISSING, are_few), Waiting(Wait.MEMBERS, f"{ready} of {number}")

    sites.publish(supervisor.progress.samples)
    with supervisor.run.guided_by(guide):
        await wait_for_sites(supervisor, partial(sites.changed, LOOK_S))


async def wait_before_merge(node: Node, number: int, started_at: float, progress: LearningProgress) -> None:
    """Wait until `node` knows `number` members with a trainer, itself included, but at most `MEETING_S` from the start.

    A daemon that has just started knows no members yet, and would otherwise merge alone.
    """
    with trio.move_on_at(started_at + MEETING_S):
        while (known := len(node.membership.learners())) < number:
            progress.wait_for(Wait.MEMBERS, f"{known} of {number}")
            await node.view_changed.wait()


def _has_begun(node: Node) -> bool:
    """Return whether another online member reports a round above 0 in the shared state."""
    membership, state = node.membership, node.state
    if state is None:
        return False
    others = [public_key_of(peer) for peer in membership.learners() if peer != membership.own_id]
    rounds = [state.documents.entries(author).get(ROUND) for author in others]
    return any(read(*ROUND, round) > 0 for round in rounds if round is not None)


class CoreShell[C: Core](ABC):
    """Connects `core` to a running `node`.

    Implements `peer.node.node.ProtocolShell`, which describes the node's calls.
    """

    def __init__(self, node: Node, core: C) -> None:
        self.core = core
        self.node = node

    @property
    def counters(self) -> Counter[str]:
        return self.core.counters

    @abstractmethod
    def do(self, event: Any, now: float) -> None:
        """Handle one event of the core."""

    def send(self, messages: Sequence[tuple[PeerId, Message]]) -> None:
        for peer, message in messages:
            self.node.send_to_member(peer, message)

    def more_timers(self) -> Sequence[float | None]:
        """Return the times at which the shell itself needs `handle_timer`."""
        return ()

    # Calls from the node --------------------------------------------------------------------------------------------

    def link_up(self, peer: PeerId, now: float) -> None:
        core: object = self.core
        if isinstance(core, Linked):
            core.link_up(peer, now)

    def link_down(self, peer: PeerId, now: float) -> None:
        core: object = self.core
        if isinstance(core, Linked):
            core.link_down(peer, now)

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:  # noqa: B027  an optional hook
        """Do nothing, because not every core has neighbours."""

    def set_starting(self, peers: Set[PeerId], now: float) -> None:  # noqa: B027  an optional hook
        """Do nothing, because not every core waits for members."""

    def set_needed(self, peers: Set[PeerId], now: float) -> None:  # noqa: B027  an optional hook
        """Do nothing, because only the protocol `rounds` keeps a round open."""

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        self.core.receive_message(message, sender, now)

    def get_timer(self) -> float | None:
        timers = (self.core.get_timer(), *self.more_timers())
        return min((timer for timer in timers if timer is not None), default=None)

    def handle_timer(self, now: float) -> None:
        self.core.handle_timer(now)

    def act(self, now: float) -> None:
        while (event := self.core.next_event()) is not None:
            self.do(event, now)
        self.send(self.core.messages_to_send(now))

    def may_serve(self, peer: PeerId, want: FileRequest) -> bool | None:  # noqa: ARG002  the digest is enough to fetch a file
        return None
