"""Makes and adopts provisional versions, while no majority of the voters is online."""

from collections.abc import Callable, Sequence

import msgspec
import structlog
import trio

from peer.core.versions.log import LogEntry, Provisional, ProvisionalId
from peer.core.versions.planning import late_evaluations
from peer.core.versions.survey import Survey
from peer.core.versions.trust import provisional_to_adopt
from peer.errors import NetError
from peer.store.content_index import PROVISIONAL_VERSION
from peer.versions.files import VersionFiles
from peer.versions.posts import PostBoard

log = structlog.get_logger()


class ProvisionalVersions:
    """Those of one device. `next_version(survey)` returns the entry of a version once the leader has one."""

    def __init__(
        self, board: PostBoard, files: VersionFiles, next_version: Callable[[Survey], LogEntry | None]
    ) -> None:
        self._board = board
        self._files = files
        self._log = board.log
        self._next_version = next_version

    async def step(self) -> None:
        """Do the work that is due. Raises `NetError` or `StoreError`."""
        survey = self._board.survey()
        known = self._log.provisionals
        if (newer := provisional_to_adopt(survey)) is not None:
            await self._adopt(newer, survey)
        elif not survey.has_majority and (entry := self._next_version(survey)) and entry.version:
            generation = self._log.generation
            at = max([self._board.timestamp(), *(one.id.at + 1 for one in known)])
            digest = await self._files.add_entry(msgspec.msgpack.encode(entry), PROVISIONAL_VERSION)
            await self._adopt(ProvisionalId(generation, at, digest, entry.version.model), survey)
        elif known and (late := late_evaluations(survey, known[-1].version)):
            await self._save(
                [*known[:-1], msgspec.structs.replace(known[-1], evaluations=known[-1].evaluations + late)]
            )
        elif self._files.ledger.provisionals and not known:
            await self._save([])

    async def _adopt(self, wanted: ProvisionalId, survey: Survey) -> None:
        holders = [peer for peer in survey.training if survey.provisional_of(peer) == wanted]
        entry, _ = await self._files.fetch_entry(wanted.entry, holders, PROVISIONAL_VERSION)
        version = entry.version
        is_valid = version is not None and (version.number, version.model) == (0, wanted.model)
        if version is None or entry.coverage is None or not is_valid or not self._board.is_authentic(entry):
            raise NetError("another member's provisional version is invalid")
        await self._files.keep_version(version, holders)
        default = [one for one in self._log.provisionals if one.version == self._log.default]
        await self._save([*default, Provisional(wanted, version, entry.coverage, entry.evaluations)])
        log.info("version_provisional", hash=version.sha256.hex(), reason=version.reason)

    async def _save(self, provisionals: Sequence[Provisional]) -> None:
        with trio.CancelScope(shield=True):  # the file and the log change together
            await self._files.update_ledger(provisionals=tuple(provisionals))
            self._log.set_provisionals(provisionals)
        needed = [digest for one in provisionals for digest in (one.id.entry, one.id.model)]
        await self._files.release(PROVISIONAL_VERSION, keep=needed)
