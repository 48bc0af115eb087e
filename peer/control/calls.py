"""The calls from the command line to the daemon, with their requests and answers. `--json` prints these structs.

The table at the end declares each call once. The command line runs `CALL.send(peer, request)`, and a handler in
`peer.control.handlers` answers it. Status and file structs are in `peer.status.device` and `peer.status.content`.

Fields may be added. Peers are full peer ids. Times are Unix seconds on the swarm's clock.
"""

import contextlib
import pkgutil
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from peer.control import client
from peer.core.messages import PeerId, Word
from peer.status import device
from peer.status.content import (
    CallDone,
    CallFailed,
    CallProgress,
    CidRequest,
    FetchResult,
    GcRequest,
    Line,
    ModelList,
    ModelRow,
    OnProgress,
    ProvideRequest,
)
from peer.status.jobs import JobRow, SiteList
from peer.status.members import PeerList, Register
from peer.status.progress import JobProgress
from peer.status.versions import VersionStatus

if TYPE_CHECKING:
    from peer.admission.tickets import InvitationTerms
    from peer.config.peer_file import PeerFile
    from peer.status.history import Points, Since
    from peer.status.view import View
    from peer.store.content import GcReport, VerifyReport


class Call[RequestT: msgspec.Struct, AnswerT: msgspec.Struct]:
    """An HTTP call on the daemon's unix socket: one JSON object in, one out.

    A struct may be given as "module:Name", so that its module is imported only by commands that make this call.
    """

    def __init__(self, method: str, path: str, request: type[RequestT] | str, answer: type[AnswerT] | str) -> None:
        self.method, self.path = method, path
        self._request, self._answer = request, answer

    @property
    def request_type(self) -> Any:
        return _resolve(self._request)

    def send(self, peer: PeerFile, request: RequestT | None = None) -> AnswerT:
        """Call the daemon of a device. Raises `RequestRefusedError` with the daemon's message, or `NoAnswerError`."""
        return self.decode(self.send_raw(peer, request))

    def send_raw(self, peer: PeerFile, request: RequestT | None = None) -> bytes:
        """Return the JSON of the answer. It includes fields that only a newer daemon knows."""
        with _checking_lock(peer):
            if self.method == "GET":
                return client.http_get(peer.control.socket, self.path)
            return client.http_post(peer.control.socket, self.path, msgspec.json.encode(request or Empty()))

    def lines(self, peer: PeerFile, request: RequestT | None) -> Generator[bytes]:
        """Yield the JSON lines of a streamed answer. Closing the generator cancels the daemon's work."""
        with _checking_lock(peer):
            yield from client.http_stream(peer.control.socket, self.path, msgspec.json.encode(request or Empty()))

    def decode(self, document: bytes) -> AnswerT:
        answer: AnswerT = _decode(document, _resolve(self._answer))
        return answer


class LongCall[RequestT: msgspec.Struct, AnswerT: msgspec.Struct](Call[RequestT, AnswerT]):
    """A call whose answer is JSON lines: any number of `CallProgress`, then `CallDone` or `CallFailed`."""

    def send(self, peer: PeerFile, request: RequestT | None = None, on_progress: OnProgress | None = None) -> AnswerT:
        with contextlib.closing(self.lines(peer, request)) as lines:
            for line in lines:
                match _decode(line, Line):
                    case CallProgress() as progress if on_progress is not None:
                        on_progress(progress)
                    case CallDone() as done:
                        return self.decode(bytes(done.result))
                    case CallFailed() as failed:
                        raise client.RequestRefusedError(failed.reason)
        raise client.NoAnswerError(f"the daemon at {peer.control.socket} ended before it had answered; see its log")


@contextlib.contextmanager
def _checking_lock(peer: PeerFile) -> Iterator[None]:
    """Replace a `NoDaemonError` by a `NotListeningError` if the device's state is locked."""
    try:
        yield
    except client.NoDaemonError:
        from peer.store.ownership import lock_holder

        holder = lock_holder(peer.store.folder / "daemon.lock")
        if holder is None:
            raise
        if holder.other_host:
            raise client.OtherMachineError(
                f"the daemon runs on {holder.other_host} (pid {holder.pid}); type this command on that machine"
            ) from None
        raise client.NotListeningError(
            f"the daemon (pid {holder.pid}) does not answer here. It may be starting or saving, so try again later. "
            "If it runs on another machine, type this command there"
        ) from None


def _resolve(struct: type | str) -> Any:
    return pkgutil.resolve_name(struct) if isinstance(struct, str) else struct


def _decode(document: bytes, kind: Any) -> Any:
    try:
        return msgspec.json.decode(document, type=kind)
    except msgspec.DecodeError as error:
        message = f"the daemon's answer cannot be read; does it run another version? ({error})"
        raise client.NoAnswerError(message) from error


class Empty(msgspec.Struct, frozen=True):
    """A request or an answer without fields. Also the keep-alive line of `/kv/watch`."""


class KeyRow(msgspec.Struct, frozen=True, kw_only=True):
    """A shared key and its value."""

    key: str
    value: Any  # None: deleted
    written_s: float = 0.0
    author: str = ""


class WrittenRow(KeyRow, frozen=True, kw_only=True):
    """The value of a key after a write."""

    told_in_s: float = 0.0  # until the write is sent to other members, if this device writes nothing else
    stands_for_s: float = 0.0  # how long another value still wins, because a fast clock dated it in the future


class KeyList(msgspec.Struct, frozen=True, kw_only=True):
    """Keys in sorted order. `num_left_out` counts those that did not fit into one answer."""

    keys: tuple[KeyRow, ...]
    num_left_out: int = 0


class KeyRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A key, or a prefix of keys for `list` and `watch`."""

    key: Annotated[str, msgspec.Meta(max_length=1024)] = ""


class SetRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Write a value under a key; null deletes it."""

    key: Annotated[str, msgspec.Meta(max_length=1024)]
    value: Any = None


class ChangeRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """New values of settings by path: {"method.step.lr": 0.02}."""

    set: dict[str, Any] = {}


class ChangeRow(msgspec.Struct, frozen=True, kw_only=True):
    """A change of settings."""

    set: dict[str, Any]
    from_round: int = 0  # 0: at once
    written_s: float = 0.0
    author: str = ""
    holds: bool = True  # False: it was undone


class Changed(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of a change of settings, or of an undo."""

    set: dict[str, Any]  # the new values; null: not set
    from_round: int = 0  # 0: at once
    in_s: float = 0.0  # estimated time until that round
    num_devices: int = 1  # online devices that will apply the change, this one included
    warnings: tuple[str, ...] = ()


class SettingsView(msgspec.Struct, frozen=True, kw_only=True):
    """The current settings of the swarm, and their history."""

    settings: dict[str, Any]  # as TOML tables
    changed: dict[str, Any] = {}  # path -> the value in the swarm file; null: not set there
    history: tuple[ChangeRow, ...] = ()  # the oldest first
    round: int = 0  # the newest known round


class TicketMade(msgspec.Struct, frozen=True, kw_only=True):
    """A ticket. Secret."""

    ticket: str


class MemberRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The member that a command is about, and the options that some commands take."""

    peer: Annotated[str, msgspec.Meta(max_length=64)]
    may_invite: bool = False
    reason: Word = ""
    with_invited: bool = False
    keeps_model: bool = False

    def __post_init__(self) -> None:
        from peer.identity import public_key_of

        public_key_of(PeerId(self.peer))  # msgspec turns a ValueError into a validation error


class MembershipResult(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a member after a command."""

    peer: str = ""
    is_banned: bool = False
    is_founder: bool = False
    votes: int = 0  # to make it a founder
    votes_needed: int = 0
    num_tickets: int = 0  # that are still open after a ban
    yet_to_ban: tuple[str, ...] = ()  # the members that must repeat this device's ban of a higher founder
    founders: tuple[str, ...] = ()  # that remain on this device; only after such a ban
    is_local: bool = False  # the ban was of that kind


class PauseRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Pause or resume training."""

    is_paused: bool
    until_s: float | None = None  # None: until `resume`


class PauseResult(msgspec.Struct, frozen=True, kw_only=True):
    """The reason why training does not run; "" if it runs."""

    waiting_for: str = ""


class WaitEnded(msgspec.Struct, frozen=True, kw_only=True):
    """The sites without which training goes on, in words."""

    sites: str


class FinishRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Whether voters that are offline lose their votes."""

    without_offline: bool = False


class RollbackRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The version to return to."""

    number: int


class SubmitRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A job whose files wait in a folder of the daemon's outbox."""

    folder: Annotated[str, msgspec.Meta(pattern=r"^\w{1,64}\Z")]


class JobRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A job by its whole id. That hash covers all that an operator approves."""

    id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]


class PageAddress(msgspec.Struct, frozen=True, kw_only=True):
    """The URL of the status page. It contains a secret token that admits one browser."""

    url: str


STATUS = Call("GET", "/status", Empty, device.Status)
VIEW: Call[Empty, View] = Call("GET", "/view", Empty, "peer.status.view:View")
HISTORY: Call[Since, Points] = Call("POST", "/history", "peer.status.history:Since", "peer.status.history:Points")
PAGE = Call("POST", "/page", Empty, PageAddress)
PAUSE = Call("POST", "/pause", PauseRequest, PauseResult)
CONTINUE = Call("POST", "/continue", Empty, WaitEnded)
CHECKPOINT = Call("POST", "/checkpoint", Empty, Empty)  # returns when the current model is on disk

PEERS = Call("GET", "/peers", Empty, PeerList)
KV_GET = Call("POST", "/kv/get", KeyRequest, KeyRow)
KV_SET = Call("POST", "/kv/set", SetRequest, WrittenRow)
KV_LIST = Call("POST", "/kv/list", KeyRequest, KeyList)
KV_WATCH = Call("POST", "/kv/watch", KeyRequest, KeyRow)  # read with `lines`: a row for each change

REGISTER = Call("GET", "/swarm/register", Empty, Register)
TICKET: Call[InvitationTerms, TicketMade] = Call(
    "POST", "/swarm/ticket", "peer.admission.tickets:InvitationTerms", TicketMade
)
WITHDRAW = Call("POST", "/swarm/withdraw", TicketMade, MembershipResult)
ALLOW = Call("POST", "/swarm/allow", MemberRequest, MembershipResult)
BAN = Call("POST", "/swarm/ban", MemberRequest, MembershipResult)
UNBAN = Call("POST", "/swarm/unban", MemberRequest, MembershipResult)
PROMOTE = Call("POST", "/swarm/promote", MemberRequest, MembershipResult)
DEMOTE = Call("POST", "/swarm/demote", MemberRequest, MembershipResult)
LEAVE = Call("POST", "/swarm/leave", Empty, MembershipResult)  # `peer` keeps this device's entries; "": no member
MOVE = Call("POST", "/swarm/move", TicketMade, MembershipResult)  # sends all members a ticket of a new swarm
SUCCESSOR = Call("GET", "/swarm/successor", Empty, TicketMade)  # that ticket, or ""

SETTINGS = Call("GET", "/swarm/settings", Empty, SettingsView)
CHANGE_SETTINGS = Call("POST", "/swarm/set", ChangeRequest, Changed)
UNDO_SETTINGS = Call("POST", "/swarm/undo", Empty, Changed)

FINISH = Call("POST", "/swarm/finish", FinishRequest, VersionStatus)  # answers the state before the order
ROLLBACK = Call("POST", "/swarm/rollback", RollbackRequest, VersionStatus)

JOB_SITES = Call("GET", "/jobs/sites", Empty, SiteList)
JOB_PROGRESS = Call("POST", "/jobs/progress", JobRequest, JobProgress)
SUBMIT = Call("POST", "/jobs/submit", SubmitRequest, JobRow)
APPROVE = Call("POST", "/jobs/approve", JobRequest, JobRow)
DECLINE = Call("POST", "/jobs/decline", JobRequest, JobRow)
CANCEL = Call("POST", "/jobs/cancel", JobRequest, JobRow)
RELEASE = Call("POST", "/jobs/release", JobRequest, JobRow)
REMOVE = Call("POST", "/jobs/remove", JobRequest, JobRow)

MODELS = Call("GET", "/models", Empty, ModelList)
PIN = Call("POST", "/store/pin", CidRequest, ModelRow)
UNPIN = Call("POST", "/store/unpin", CidRequest, ModelRow)
GC: Call[GcRequest, GcReport] = Call("POST", "/store/gc", GcRequest, "peer.store.content:GcReport")
VERIFY: LongCall[Empty, VerifyReport] = LongCall("POST", "/store/verify", Empty, "peer.store.content:VerifyReport")
PROVIDE = LongCall("POST", "/provide", ProvideRequest, ModelRow)
FETCH = LongCall("POST", "/fetch", CidRequest, FetchResult)
