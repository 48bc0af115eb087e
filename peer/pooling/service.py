"""Answers a script's calls of `all_gather` and its helpers, and explains each wait and error."""

from collections.abc import Callable

import structlog
import trio

from peer.core.pooling.agreement import PoolView, awaited, dissent, longer_list
from peer.core.pooling.posts import PoolCall
from peer.core.pooling.results import MAX_RESULTS, PoolResult, distance_of_means, input_stamp
from peer.core.sources import Source
from peer.errors import TrainerError
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.device_parts import DeviceParts
from peer.pooling.files import PoolFiles
from peer.pooling.member import REPLACE_DEVICE, TWO_RESULTS, PoolMember
from peer.pooling.notices import RENAME, note_results
from peer.pooling.server import serve_calls
from peer.quoting import escape_unprintable
from peer.status.failures import POOLING
from peer.status.waiting import Wait
from peer.train.client.outcome import ScriptStage
from peer.train.client.pool_socket import REUSED, PoolRequest
from peer.train.client.requests import Executor
from peer.train.client.script_executor import ScriptExecutor
from peer.versions.files import VersionFiles
from peer.versions.posts import PostBoard
from peer.versions.retries import Retries

REUSED_TOPIC = "pooled twice"
MAX_DEVIATIONS = 10  # from the first result; a mean beyond that is of another quantity, and not of validation rows

log = structlog.get_logger()


class PoolService:
    """The pooled values of a device in a script's swarm. `supervisor()` is that of `executor`."""

    def __init__(
        self,
        device: DeviceParts,
        board: PostBoard,
        files: VersionFiles,
        executor: Executor | None,
        supervisor: Callable[[], TrainerSupervisor],
    ) -> None:
        self._device = device
        self._notices = device.notices
        self._board = board
        self._script = executor if isinstance(executor, ScriptExecutor) else None
        self._supervisor = supervisor
        self._files = PoolFiles(device.node, files)
        self._member = PoolMember(device, board, self._files, self._joined_with)
        self._turn = trio.Lock()  # a post has room for one open call
        self._idle = trio.CancelScope()
        self._num_starts = 0
        self._inputs: dict[str, dict[str, bytes]] = {}  # the first stamps of this start, by name and rank
        self._changed: set[str] = set()  # the names that have had other inputs in this start

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. The script may start after `started`."""
        async with trio.open_nursery() as nursery:
            if self._script is not None:
                await nursery.start(serve_calls, self._script, self.answer)
            task_status.started()
            await Retries(self._notices, self._device.rng).repeat(self._member.step, self._until_news, POOLING)

    async def answer(self, request: PoolRequest) -> bytes:
        """Return the result of a call, as soon as there is one. Raises `TrainerError` or `StoreError`."""
        call, policy = request.call, self._board.policy
        if not policy.allows(Source.POOLED):
            raise TrainerError(
                f"no value leaves this site, because {policy.why_hidden}; use public values as constants instead"
            )
        stamp = await self._device.node.offload(input_stamp, call.function, request.value)
        self._note_input(request, stamp)
        if call.name not in self._files.results:
            async with self._turn:
                await self._wait(request)
        self._check_rivals(self._member.view())
        result = self._files.results[call.name]
        if result.error:
            raise TrainerError(f"it has no result, because {result.error}; {RENAME}")
        if not result.call.fits(call):
            raise TrainerError(
                f"this site has {call.form or 'no values'}, but the swarm has fixed {result.call.with_form}; "
                f"correct this site, or {RENAME}"
            )
        if request.is_reused:
            await self._check_reuse(request, result)
            self._note_reuse(call)
        else:
            await self._compare_input(result, stamp)
        self._show_notices()
        log.info("pooled_result", call=str(call), sites=self._member.names(result.inputs))
        return result.value

    async def _until_news(self) -> None:
        with trio.CancelScope() as self._idle:
            await self._board.changed()

    def _forget_earlier_start(self) -> None:
        if self._script is not None and self._script.num_starts != self._num_starts:
            self._num_starts, self._inputs, self._changed = self._script.num_starts, {}, set()
            self._notices.end(REUSED_TOPIC)
            self._show_notices()

    def _joined_with(self) -> frozenset[str] | None:
        self._forget_earlier_start()
        has_joined = self._script is not None and self._script.stage > ScriptStage.STARTING
        return frozenset(self._inputs.keys() & self._files.results.keys()) if has_joined else None

    async def _check_reuse(self, request: PoolRequest, result: PoolResult) -> None:
        if request.call.function != "pooled_mean_std":
            return
        distance = await self._device.node.offload(distance_of_means, request.value, result.value)
        if distance > MAX_DEVIATIONS:
            raise TrainerError(f"a mean is {distance:,.1f} deviations from the first result; {REUSED}")

    def _note_reuse(self, call: PoolCall) -> None:
        says = f"The script has called {call} again with other data, and has got the result of its first call."
        self._notices.say(REUSED_TOPIC, says, f"If these data need their own result, {RENAME}.")

    def _note_input(self, request: PoolRequest, stamp: bytes) -> None:
        if self._joined_with() is not None:
            if request.call.name not in self._files.results:
                raise TrainerError("call it before murmuration.join, or before the training with a callback")
            return
        by_rank = self._inputs.setdefault(request.call.name, {})
        by_rank.setdefault(request.rank, stamp)
        if len(set(by_rank.values())) > 1:
            self._member.request = None
            raise TrainerError("the ranks have different data; call torch.distributed.init_process_group first")

    def _check_rivals(self, view: PoolView) -> None:
        if view.rivals:
            raise TrainerError(f"{TWO_RESULTS.format(self._member.names(view.rivals))} {REPLACE_DEVICE}")

    async def _wait(self, request: PoolRequest) -> None:
        call = request.call
        if call.name in self._files.results:  # another rank has had its turn
            return
        if len(self._files.results) >= MAX_RESULTS:
            raise TrainerError(f"a swarm has at most {MAX_RESULTS} results; gather several values in one dictionary")
        self._member.request = request
        self._idle.cancel()
        try:
            while call.name not in self._files.results:
                view = self._member.view()
                self._check_members(view, call)
                self._supervisor().progress.wait_for(Wait.POOL, f"{call}, which needs {self._missing(view)}")
                await self._board.changed()
        finally:
            if (progress := self._supervisor().progress).wait.reason is Wait.POOL:
                progress.enter("starting")

    def _check_members(self, view: PoolView, call: PoolCall) -> None:
        self._check_rivals(view)
        if view.founder is None:
            raise TrainerError("this swarm has no founder to fix the result; `murmuration swarm new` makes a new one")
        for peer, other in dissent(view, call).items():
            if peer != view.own_id:
                does = f"calls {escape_unprintable(other.with_form)}" if other else "has joined without this call"
                has = f"this site has {call.form}, but " if other and other.name == call.name and call.form else ""
                raise TrainerError(
                    f"{has}the script at {self._member.names([peer])} {does}; "
                    "all sites must make the same calls in the same order, with the same shapes"
                )

    def _missing(self, view: PoolView) -> str:
        names, survey = self._member.names, self._board.survey()
        if (longer := longer_list(view)) is not None:
            return f"the results of {names(longer.holders)}"
        starting, num_absent = awaited(view)
        parts = [f"the script at {names(others)}"] if (others := set(starting) - {view.own_id}) else []
        if num_absent:
            absent = survey.posts.keys() - survey.gone - view.learners - view.offers.keys() - {view.own_id}
            known = f"; offline, paused or failing: {names(absent)}" if absent else ""
            parts.append(f"{num_absent} more of {view.start_members} members (rounds.start_members{known})")
        if view.founder is not None and not (parts and view.founder in view.online):
            parts.append(f"the founder {names([view.founder])}")
        return ", and ".join(parts)

    async def _compare_input(self, result: PoolResult, stamp: bytes) -> None:
        name, late = result.call.name, self._files.record.late_inputs
        first = result.inputs.get(self._board.own_id) or late.get(name)
        if first is None:
            await self._files.update(late_inputs={**late, name: stamp})
        elif first != stamp:
            self._changed.add(name)

    def _show_notices(self) -> None:
        used = [result for name, result in self._files.results.items() if name in self._inputs]
        note_results(self._notices, used, self._changed, is_alone=self._device.is_alone)
