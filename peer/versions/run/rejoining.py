"""Gives a restarted trainer the last mixed model, so that it does the open round again.

The run has waited for this site, so the model has all its steps before that round. Only its checkpoint is older.

    the trainer has started ─▶ it posts a question ─▶ each needed site posts its round, and that round's start
"""

from functools import partial

import structlog
from msgspec.structs import replace

from peer.core.messages import PeerId
from peer.core.run.needs import LastMix, source_of_last_mix
from peer.core.sources import Source
from peer.errors import NetError, StateError, StoreError, TrainerError
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.rounds import RoundLearning
from peer.status.failures import DOWNLOADS
from peer.status.waiting import Wait
from peer.store.content_index import LAST_MIX_MODEL
from peer.train.client.requests import TrainerOpened
from peer.train.client.version_requests import AdmitModel, TakeRoundStart, WriteRoundStart
from peer.versions.files import VersionFiles
from peer.versions.posts import LAST_MIX, PostBoard
from peer.versions.run.waiting import SiteWait

log = structlog.get_logger()


class Rejoining:
    """Asks and answers for the loop `learning`."""

    def __init__(self, board: PostBoard, files: VersionFiles, learning: RoundLearning, wait: SiteWait) -> None:
        self._board, self._files, self._learning, self._wait = board, files, learning, wait
        self._supervisor = learning.supervisor
        self._post = replace(board.own.last_mix or LastMix(), asked_at=0)
        self._rejoined: TrainerOpened | None = None  # the trainer that has the model of the open round

    async def rejoin(self, exchange: RoundExchange) -> None:
        """Return when the trainer can do the open round, or when the run no longer waits for this site."""
        supervisor = self._supervisor
        while self._is_new_trainer and exchange.waits_for_needed and self._wait.need().is_awaited:
            opened = await supervisor.open()
            try:
                if not supervisor.run.has_loop_ended:
                    await self._rejoin(exchange)
                self._rejoined = opened
            except TrainerError:  # already logged; the next trainer asks again
                continue
            except (NetError, StateError, StoreError) as error:
                exchange.node.notices.fail(DOWNLOADS, error)
                await self._board.changed()
            finally:
                self._wait.is_rejoining, self._post = False, replace(self._post, asked_at=0)
                self._board.note_change()
        self._rejoined = supervisor.progress.opened

    @property
    def _is_new_trainer(self) -> bool:
        return not self._supervisor.is_open or self._supervisor.progress.opened is not self._rejoined

    async def _rejoin(self, exchange: RoundExchange) -> None:
        core = exchange.core
        saved_round = core.schedule.round_of(self._supervisor.progress.trainer_round)
        answers = await self._answers(saved_round)
        rounds = {peer: one.round for peer, one in answers.items() if one.files and peer in core.neighbours}
        if (source := source_of_last_mix(rounds, saved_round, core.round)) is not None:
            await self._take(exchange, source, answers[source])

    async def _answers(self, saved_round: int) -> dict[PeerId, LastMix]:
        board, progress, asked_at = self._board, self._supervisor.progress, self._board.timestamp()
        self._wait.is_rejoining, self._post = True, replace(self._post, asked_at=asked_at, own_round=saved_round)
        await self._publish()
        while (need := self._wait.need()).is_awaited:
            answers = {peer: one for peer, one in self._posts().items() if one.answered_at >= asked_at}
            if need.sites <= answers.keys():
                return answers
            waiting = self._wait.waiting(need)
            progress.wait_for(waiting.reason or Wait.NEWEST_MODEL, waiting.detail)
            await board.changed()
        return {}

    async def _take(self, exchange: RoundExchange, source: PeerId, answer: LastMix) -> None:
        supervisor, max_bytes = self._supervisor, exchange.core.config.max_model_bytes
        supervisor.progress.wait_for(Wait.NEWEST_MODEL)
        paths = [(await self._files.fetch(one, [source], LAST_MIX_MODEL, max_bytes)).path for one in answer.files]
        verdicts = [await supervisor.call(AdmitModel(path)) for path in paths]
        if not any(one.reason for one in verdicts):
            mixed = await supervisor.call(TakeRoundStart(answer.round, *paths))
            supervisor.note_saved(mixed.saved)
            supervisor.progress.note_mixed(mixed)
            exchange.continue_at(mixed)
            exchange.node.notices.recover(DOWNLOADS)
            log.info("round_rejoined", round=answer.round, peer=source)

    async def answer(self) -> None:
        """Answer the needed sites, and delete the models that none of them wants. Call it after each change."""
        sites, exchange = self._wait.need().sites, self._learning.exchange
        questions = [one for peer, one in self._posts().items() if one.asked_at and peer in sites]
        asked_at = max((one.asked_at for one in questions), default=0)
        if asked_at > self._post.answered_at and exchange is not None:
            round, files = await self._supervisor.call(partial(self._last_mix, exchange, questions))
            self._post = replace(self._post, answered_at=asked_at, round=round, files=files)
        elif not questions:
            self._post = replace(self._post, files=())
        if self._post != (self._board.own.last_mix or LastMix()):
            await self._publish()
            if not self._wait.is_rejoining:
                await self._files.release(LAST_MIX_MODEL, keep=self._post.files)

    async def _last_mix(self, exchange: RoundExchange, questions: list[LastMix]) -> tuple[int, tuple[bytes, ...]]:
        """Run this in one turn of the trainer, so that no mix comes in between."""
        progress = self._supervisor.progress
        assert progress.opened is not None
        round = exchange.core.schedule.round_of(progress.trainer_round)
        if all(round <= one.own_round for one in questions) or not self._board.policy.allows(Source.LOCAL_MODEL):
            return round, ()
        start = await self._supervisor.executor.do(WriteRoundStart())
        add = partial(self._files.add_model, name=LAST_MIX_MODEL, round=round, space=progress.opened.space)
        stored = [await add(written, pin=LAST_MIX_MODEL) for written in start.files]
        return round, tuple(one.digest for one in stored)

    def _posts(self) -> dict[PeerId, LastMix]:
        posts = self._board.survey().posts
        return {peer: one.last_mix for peer, one in posts.items() if one.last_mix and peer != self._board.own_id}

    async def _publish(self) -> None:
        await self._board.confirmed()
        await self._board.publish({LAST_MIX: self._post})
