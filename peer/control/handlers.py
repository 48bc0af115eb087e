"""The daemon's handlers for the calls in `peer.control.calls`.

These routes change the device, name its files or return secrets such as tickets. So they are served only on the unix
socket, whose file mode admits only the owner. A handler raises `MurmurationError` to show the user one line.

`page_actions` gives the status page three of these operations.
"""

import subprocess
import sys
import zipfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import trio
from starlette.types import Send

from peer.admission.settings import LiveSettings, RoundPace
from peer.admission.tickets import InvitationTerms
from peer.config.changes import differing
from peer.config.components import end_of_join
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import as_tables
from peer.control import calls
from peer.control.calls import (
    Changed,
    ChangeRequest,
    ChangeRow,
    Empty,
    KeyList,
    KeyRequest,
    KeyRow,
    MemberRequest,
    MembershipResult,
    PauseRequest,
    PauseResult,
    SetRequest,
    SettingsView,
    TicketMade,
    WrittenRow,
)
from peer.control.page import JoinCommand, PageActions
from peer.control.routing import JsonLines, Routes, send_line
from peer.core.admission.revisions import DatedRevision
from peer.core.hybrid_clock import MAX_SKEW_MS, unix_ms
from peer.core.messages import PeerId
from peer.errors import ConfigError, MurmurationError, StateError, StoreError
from peer.identity import peer_id_of
from peer.planning.unused import warnings_of_swarm
from peer.state.key_values import CurrentValue
from peer.state.shared_state import SharedState
from peer.status.content import (
    CallProgress,
    CidRequest,
    ContentService,
    FetchResult,
    GcRequest,
    ModelList,
    ModelRow,
    OnProgress,
    ProvideRequest,
    pin,
)
from peer.status.members import PeerList, Register
from peer.status.versions import VersionStatus
from peer.store.content import ContentStore, GcReport, VerifyReport
from peer.store.pause import Pause
from peer.system.atomic import plain_reason

if TYPE_CHECKING:
    from peer.admission.service import AdmissionService
    from peer.learning.pauses import TrainingPauses
    from peer.versions.service import VersionService

MAX_LISTED_BYTES = 2 * 1024**2  # half of the largest answer that a client accepts
QUIET_S = 15.0  # between two keep-alive lines of `/kv/watch`
TICKET_NOTES = {
    "open": "This swarm is open, so any device with the ticket can join.",
    "invite": "The ticket admits one device within 7 days. Keep it as secret as a password.",
    "allow-list": "A member must also admit that device with `murmuration swarm allow`.",
}


def training_routes(pauses: TrainingPauses | None, save: Callable[[], Awaitable[None]]) -> Routes:
    """Return the routes that pause training and write a checkpoint. `pauses` is None if the device does not train."""
    routes = Routes()

    @routes.handle(calls.PAUSE)
    async def pause(request: PauseRequest) -> PauseResult:
        return _pause(pauses, request)

    @routes.handle(calls.CHECKPOINT)
    async def checkpoint(_: Empty) -> Empty:
        await save()
        return Empty()

    return routes


def _pause(pauses: TrainingPauses | None, request: PauseRequest) -> PauseResult:
    if pauses is None:
        raise ConfigError("this device does not train")
    pauses.set_pause(Pause(until_s=request.until_s) if request.is_paused else None)
    return PauseResult(waiting_for=pauses.reason)


def page_actions(
    folder: Path, swarm: SwarmFile, ticket: Callable[[InvitationTerms], str], pauses: TrainingPauses | None
) -> PageActions:
    """Return the actions of the status page for the device in `folder`."""

    def invite() -> JoinCommand:
        command = f"murmuration join {ticket(InvitationTerms(label='from the page'))} my-device{end_of_join(swarm)}"
        note = f"`my-device` is the new device's folder. {TICKET_NOTES[swarm.membership.admission]}"
        return JoinCommand(command=command, note=note)

    return PageActions(invite, partial(_pause, pauses), partial(exported, folder))


async def exported(folder: Path, scratch: Path) -> Path:
    """Export the model of the device in `folder`, and return it as a ZIP file in `scratch`.

    A child process runs `murmuration export`, because that loads torch. Raises `MurmurationError` with its message.
    """
    output = scratch / "model"
    command = [sys.executable, "-P", "-m", "peer.cli.main", "export", str(folder.absolute()), "-o", str(output)]
    try:
        ended = await trio.run_process(command, stdout=subprocess.DEVNULL, capture_stderr=True, check=False)
        if ended.returncode:
            lines = ended.stderr.decode(errors="replace").strip().splitlines()
            raise MurmurationError(lines[-1] if lines else f"the export ended with code {ended.returncode}")
        return await trio.to_thread.run_sync(_zipped, output)
    except OSError as error:
        raise StoreError(f"the model cannot be exported to {scratch}: {plain_reason(error)}") from error


def _zipped(folder: Path) -> Path:
    """Pack a folder into a ZIP file beside it. Weights hardly shrink, so nothing is compressed."""
    path = folder.with_suffix(".zip")
    with zipfile.ZipFile(path, "w", strict_timestamps=False) as archive:
        for file in sorted(folder.rglob("*")):
            archive.write(file, file.relative_to(folder.parent))
    return path


def admission_routes(admission: AdmissionService, hand_over: Callable[[], Awaitable[PeerId | None]]) -> Routes:
    """Return the routes for members, tickets and bans. `hand_over()` returns the member that keeps our entries."""
    routes = Routes()

    @routes.handle(calls.REGISTER)
    async def register(_: Empty) -> Register:
        return admission.register()

    @routes.handle(calls.TICKET)
    async def ticket(terms: InvitationTerms) -> TicketMade:
        return TicketMade(ticket=admission.ticket(terms))

    @routes.handle(calls.WITHDRAW)
    async def withdraw(request: TicketMade) -> MembershipResult:
        await admission.withdraw(request.ticket)
        return MembershipResult()

    @routes.handle(calls.ALLOW)
    async def allow(request: MemberRequest) -> MembershipResult:
        await admission.allow(PeerId(request.peer), may_invite=request.may_invite)
        return MembershipResult()

    @routes.handle(calls.BAN)
    async def ban(request: MemberRequest) -> MembershipResult:
        is_banned = await admission.ban(
            PeerId(request.peer), request.reason, with_invited=request.with_invited, keeps_model=request.keeps_model
        )
        is_local = request.peer in admission.policy.deposed
        return MembershipResult(
            peer=request.peer,
            is_banned=is_banned,
            is_local=is_local,
            yet_to_ban=tuple(sorted({name for names in admission.members_yet_to_ban().values() for name in names})),
            founders=admission.policy.founders if is_local else (),
            num_tickets=len(admission.register().tickets),
        )

    @routes.handle(calls.UNBAN)
    async def unban(request: MemberRequest) -> MembershipResult:
        return MembershipResult(peer=request.peer, is_banned=await admission.unban(PeerId(request.peer)))

    @routes.handle(calls.PROMOTE)
    async def promote(request: MemberRequest) -> MembershipResult:
        is_founder = await admission.promote(PeerId(request.peer))
        votes, needed = admission.ballot(PeerId(request.peer))
        return MembershipResult(peer=request.peer, is_founder=is_founder, votes=votes, votes_needed=needed)

    @routes.handle(calls.DEMOTE)
    async def demote(request: MemberRequest) -> MembershipResult:
        return MembershipResult(peer=request.peer, is_founder=await admission.demote(PeerId(request.peer)))

    @routes.handle(calls.MOVE)
    async def move(request: TicketMade) -> MembershipResult:
        await admission.move(request.ticket)
        return MembershipResult()

    @routes.handle(calls.SUCCESSOR)
    async def successor(_: Empty) -> TicketMade:
        return TicketMade(ticket=admission.successor())

    @routes.handle(calls.LEAVE)
    async def leave(_: Empty) -> MembershipResult:
        return MembershipResult(peer=await hand_over() or "")

    return routes


OF_SITES = ("membership.", "limits.max_members")
"""The settings that have an effect in a swarm of jobs."""


def settings_routes(settings: LiveSettings, pace: Callable[[], RoundPace], members: Callable[[], PeerList]) -> Routes:
    """Return the routes that show and change the settings of a running swarm."""
    routes = Routes()

    def outcome(written: DatedRevision, paths: dict[str, Any]) -> Changed:
        now, rows = pace(), [row for row in members().peers if row.state in ("here", "alive", "suspected")]
        from_round = written.revision.from_round
        return Changed(
            set=paths,
            from_round=from_round,
            in_s=max(0, from_round - now.round) * now.round_s,
            num_devices=len(rows),
            warnings=tuple(warnings_of_swarm(settings.coming())),
        )

    @routes.handle(calls.SETTINGS)
    async def show(_: Empty) -> SettingsView:
        return SettingsView(
            settings=as_tables(settings.present),
            changed={path: first for path, (first, _) in differing(settings.genesis, settings.present).items()},
            history=tuple(_change_row(change, holds) for change, holds in settings.history()),
            round=pace().round,
        )

    @routes.handle(calls.CHANGE_SETTINGS)
    async def change(request: ChangeRequest) -> Changed:
        for path in request.set if settings.genesis.jobs else ():
            if not path.startswith(OF_SITES):
                raise ConfigError(
                    f"{path}: this swarm runs jobs, and each has its own settings; "
                    f"use `murmuration job submit --set {path}=VALUE`"
                )
        written = await settings.set(request.set, pace())
        return outcome(written, written.revision.set)

    @routes.handle(calls.UNDO_SETTINGS)
    async def undo(_: Empty) -> Changed:
        before = settings.coming()
        written = await settings.undo(pace())
        return outcome(written, {path: now for path, (_, now) in differing(before, settings.coming()).items()})

    return routes


def wait_routes(versions: VersionService) -> Routes:
    """Return the route that ends the wait of a script's run. A swarm that runs jobs has its own."""
    routes = Routes()

    @routes.handle(calls.CONTINUE)
    async def end_wait(_: Empty) -> calls.WaitEnded:
        return calls.WaitEnded(sites=await versions.end_wait())

    return routes


def version_routes(versions: VersionService) -> Routes:
    """Return the routes for the founders' orders about versions."""
    routes = Routes()

    @routes.handle(calls.FINISH)
    async def finish(request: calls.FinishRequest) -> VersionStatus:
        return await versions.finish(without_offline=request.without_offline)

    @routes.handle(calls.ROLLBACK)
    async def roll_back(request: calls.RollbackRequest) -> VersionStatus:
        return await versions.roll_back(request.number)

    return routes


def _change_row(change: DatedRevision, holds: bool) -> ChangeRow:
    return ChangeRow(
        set=change.revision.set,
        from_round=change.revision.from_round,
        written_s=unix_ms(change.at) / 1000,
        author=change.author,
        holds=holds,
    )


def state_routes(state: SharedState, members: Callable[[], PeerList]) -> Routes:
    """Return the routes for the list of members and the keys that they share."""
    routes = Routes()

    @routes.handle(calls.PEERS)
    async def peers(_: Empty) -> PeerList:
        return members()

    @routes.handle(calls.KV_GET)
    async def get(request: KeyRequest) -> KeyRow:
        standing = state.values.get(request.key)
        if standing is None or standing.value is None:
            raise StateError(f"there is no key {request.key!r}; `murmuration kv list` shows all")
        return _key_row(request.key, standing)

    @routes.handle(calls.KV_SET)
    async def set_(request: SetRequest) -> WrittenRow:
        return await _set(state, request)

    @routes.handle(calls.KV_LIST)
    async def list_(request: KeyRequest) -> KeyList:
        rows = [_key_row(key, standing) for key, standing in state.values.all().items() if key.startswith(request.key)]
        size_bytes = 0
        for index, row in enumerate(rows):
            size_bytes += len(msgspec.json.encode(row))
            if size_bytes > MAX_LISTED_BYTES:
                return KeyList(keys=tuple(rows[:index]), num_left_out=len(rows) - index)
        return KeyList(keys=tuple(rows))

    @routes.handle(calls.KV_WATCH)
    async def watch(request: KeyRequest) -> JsonLines:
        return _KeyChanges(state, request.key)

    return routes


async def _set(state: SharedState, request: SetRequest) -> WrittenRow:
    await state.set_value(request.key, request.value)
    row = _key_row(request.key, state.values.get(request.key))
    stands_for_s = max(0.0, row.written_s - state.clock.now_ms() / 1000 - MAX_SKEW_MS / 1000)
    told_in_s = state.core.told_in_s(trio.current_time())
    return WrittenRow(**msgspec.structs.asdict(row), told_in_s=told_in_s, stands_for_s=stands_for_s)


def _key_row(key: str, standing: CurrentValue | None) -> KeyRow:
    if standing is None:
        return KeyRow(key=key, value=None)
    author = peer_id_of(standing.author)
    return KeyRow(key=key, value=standing.value, written_s=unix_ms(standing.at) / 1000, author=author)


class _KeyChanges(JsonLines):
    """Sends the current values of all keys with a prefix, then each change. A slow client gets only newest values."""

    def __init__(self, state: SharedState, prefix: str) -> None:
        super().__init__()
        self._values = state.values
        self._prefix = prefix
        self._unsent: dict[str, CurrentValue | None] = {}
        self._changed = trio.Event()

    async def send_lines(self, send: Send) -> None:
        for key, standing in self._values.all().items():
            self._note(key, standing)
        self._values.listeners[self._note] = None
        try:
            while True:
                with trio.move_on_after(QUIET_S):
                    await self._changed.wait()
                if not self._unsent:
                    await send_line(send, Empty())
                while self._unsent:
                    key = next(iter(self._unsent))
                    await send_line(send, _key_row(key, self._unsent.pop(key)))
                self._changed = trio.Event()
        finally:
            del self._values.listeners[self._note]

    def _note(self, key: str, standing: CurrentValue | None) -> None:
        if key.startswith(self._prefix):
            self._unsent[key] = standing
            self._changed.set()


def content_routes(content: ContentService, store: ContentStore) -> Routes:
    """Return the routes for files. `content` does the work that needs the network; `store` blocks, so in threads."""
    routes = Routes()

    @routes.handle(calls.MODELS)
    async def models(_: Empty) -> ModelList:
        return await content.models()

    @routes.handle(calls.PIN)
    async def pin_(request: CidRequest) -> ModelRow:
        return await trio.to_thread.run_sync(pin, store, request)

    @routes.handle(calls.UNPIN)
    async def unpin(request: CidRequest) -> ModelRow:
        return await content.unpin(request)

    @routes.handle(calls.GC)
    async def gc(request: GcRequest) -> GcReport:
        return await trio.to_thread.run_sync(store.gc, request.to_bytes)

    @routes.handle_long(calls.PROVIDE)
    async def provide(request: ProvideRequest, _on_progress: OnProgress) -> ModelRow:
        return await content.provide(Path(request.path), request.name)

    @routes.handle_long(calls.FETCH)
    async def fetch(request: CidRequest, on_progress: OnProgress) -> FetchResult:
        return await content.fetch(request.digest, on_progress)

    @routes.handle_long(calls.VERIFY)
    async def verify(_: Empty, on_progress: OnProgress) -> VerifyReport:
        def note(done_bytes: int, total_bytes: int) -> None:
            on_progress(CallProgress(done_bytes=done_bytes, total_bytes=total_bytes))
            trio.from_thread.check_cancelled()

        return await trio.to_thread.run_sync(store.verify, note)

    return routes
