"""Entering a private swarm: the greeting between its members, and the client of `/murmuration/join/1`."""

import hmac
import math
import os
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Literal, NamedTuple

import msgspec
import structlog
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from peer.core.admission.grants import proof_text
from peer.core.admission.messages import (
    MAX_ANSWER_BYTES,
    JoinAccepted,
    JoinAnswer,
    JoinRedirect,
    JoinRejected,
    JoinRequest,
    MemberAddress,
)
from peer.core.admission.rejections import RAISE_LIMIT, REJECTION_REASONS, SWARM_FULL
from peer.core.admission.ticket import Ticket
from peer.core.messages import NOT_A_MEMBER, PROTOCOL_VERSION, Grants, Hello, PeerId
from peer.core.routing.addresses import endpoint_of, is_circuit
from peer.core.routing.proxy import DialObstacle
from peer.errors import FramingError, JoinRejectedError, NetError, UnsupportedProtocolError
from peer.identity import Identity, peer_id_of, public_key_of
from peer.net.admission.serving import FILE_PACE, JOIN_PROTOCOL
from peer.net.content.protocol import receive_exactly
from peer.net.dialing import DialRace, wait_for_punch
from peer.net.link import MessageReader, send_message
from peer.net.transport import Transport

MAX_SHARED = 4096  # peers whose discovery key is remembered; the oldest entry is dropped
_NONCE_BYTES = 12
SHOWN_TO_FORMER_MEMBERS = frozenset({"banned", "invited_by_banned", "used_up"})
"""Reasons that a peer with an older discovery key may learn.

With any other fault, it got the key from a former member.
"""

_decoder = msgspec.msgpack.Decoder(Grants)


def discovery_name(door_key: bytes) -> bytes:
    """Return the 32 bytes by which members find each other in the DHT, at meeting points and in the LAN."""
    return hmac.digest(door_key, b"murmuration/rendezvous/1", "sha256")


class _Shared(NamedTuple):
    """The discovery key with which we greet a peer, and the evidence that the peer may see it."""

    key: bytes
    grants: Grants = ()  # from its last Hello
    is_expected: bool = False


class PrivateGreeting:
    """The greeting of a private swarm. A peer that is no member learns nothing from our Hello or from our answer.

    Members receive the swarm's *discovery keys* (32 bytes each) with their admission. A Hello contains:

        swarm        HMAC-SHA256(discovery key, sender, receiver): meaningless to others, and valid for this pair only
        credentials  the sender's grants, encrypted by AES-GCM with a key derived from the discovery key

    So the swarm file is not enough to greet a member, and dialing a wrong address reveals no secret. A discovery key
    does not prove membership, because a banned member still has older keys. Only the grants prove it.

    A member first greets with the current key. A remote may lack that key, because it was offline.
    The member then falls back to the first key, which all members have. An answer uses the key of the
    greeting. The shared state may omit a member that was offline for an hour, so the grants in a Hello count too.

    `discovery_keys()` returns the current key first. `own_grants()` returns the grants that we present.
    `rejection_reason(public key, grants)` returns "" for a member. Without grants, it judges by the key alone.
    """

    is_private = True

    def __init__(
        self,
        discovery_keys: Callable[[], Sequence[bytes]],
        own_id: PeerId,
        *,
        own_grants: Callable[[], Grants],
        rejection_reason: Callable[[bytes, Grants], str],
        agent: str = "",
    ) -> None:
        self._discovery_keys = discovery_keys
        self._shared: dict[PeerId, _Shared] = {}
        self._own_id = own_id
        self._own_grants = own_grants
        self._rejection_reason = rejection_reason
        self._agent = agent

    def hello_to(self, peer: PeerId) -> Hello:
        key = self._key_for(peer)
        word, nonce = hello_token(key, self._own_id, peer), os.urandom(_NONCE_BYTES)
        sealed = cipher_of(key).encrypt(nonce, msgspec.msgpack.encode(self._own_grants()), word)
        return Hello(word, agent=self._agent, credentials=nonce + sealed)

    def rejection_for(self, theirs: Hello, peer: PeerId) -> str:
        """Return the reason to reject `peer`, or "". A peer without a discovery key only learns `not_a_member`."""
        if theirs.version != PROTOCOL_VERSION:
            return "wrong_version"
        keys = self._discovery_keys()
        key = next(
            (key for key in keys if hmac.compare_digest(theirs.swarm, hello_token(key, peer, self._own_id))), None
        )
        if key is None:
            return NOT_A_MEMBER
        nonce, sealed = theirs.credentials[:_NONCE_BYTES], theirs.credentials[_NONCE_BYTES:]
        try:
            grants: Grants = _decoder.decode(cipher_of(key).decrypt(nonce, sealed, theirs.swarm))
            fault = self._rejection_reason(public_key_of(peer), grants)
        except InvalidTag, ValueError, RecursionError:  # ValueError: from msgspec, or an invalid nonce
            return NOT_A_MEMBER
        if not fault:
            self._share(peer, _Shared(key, grants))
        return fault if key == keys[0] or not fault or fault in SHOWN_TO_FORMER_MEMBERS else NOT_A_MEMBER

    def try_next_hello(self, peer: PeerId, *, is_expected: bool) -> bool:
        """Fall back to the first key. Returns False if that key was already tried or `peer` may not see it."""
        keys = self._discovery_keys()
        shared = self._shared.get(peer, _Shared(keys[0]))
        shared = shared._replace(is_expected=shared.is_expected or is_expected)
        goes_back = self._key_for(peer) != keys[-1] and self._may_see_older_key(peer, shared)
        self._share(peer, shared._replace(key=keys[-1] if goes_back else keys[0]))
        return goes_back

    def _share(self, peer: PeerId, shared: _Shared) -> None:
        self._shared.pop(peer, None)
        self._shared[peer] = shared
        if len(self._shared) > MAX_SHARED:
            del self._shared[next(iter(self._shared))]

    def _key_for(self, peer: PeerId) -> bytes:
        keys, shared = self._discovery_keys(), self._shared.get(peer)
        return (
            shared.key
            if shared is not None and shared.key in keys and self._may_see_older_key(peer, shared)
            else keys[0]
        )

    def _may_see_older_key(self, peer: PeerId, shared: _Shared) -> bool:
        """Return whether `peer` may be greeted with an older key: it is a member, or expected and merely unknown."""
        try:
            fault = self._rejection_reason(public_key_of(peer), shared.grants)
        except ValueError:  # a key of another kind
            return False
        return not fault or (shared.is_expected and fault == "not_invited")


def hello_token(key: bytes, sender: PeerId, receiver: PeerId) -> bytes:
    """Return the `swarm` field of the Hello from `sender` to `receiver`."""
    return hmac.digest(key, f"murmuration/hello/1/{sender}/{receiver}".encode(), "sha256")


def cipher_of(key: bytes) -> AESGCM:
    """Return the cipher for the `credentials` field."""
    return AESGCM(hmac.digest(key, b"murmuration/credentials/1", "sha256"))


DIAL_S = 10.0
ANSWER_S = 25.0
SLOW_S = 5.0
BUSY_S = 60.0  # how long busy members are retried, because a whole class may join at once
BUSY_PAUSE_S = (0.5, 3.0)
STARTING_S = 30.0  # how long unreachable members are retried, because their daemons may still be starting
STARTING_PAUSE_S = 0.5
MAX_ASKED = 32
MAX_NAMED = 3  # addresses in an error
VERSION_FAULTS = ("unknown_protocol", "bad_message")
MAX_FILES_BYTES = 32 * 1024**2  # all files of a task together; more than any member sends

log = structlog.get_logger()


class NoDirectPathError(NetError):
    """The member is online, but only a limited relay leads to it."""


class Admitted(NamedTuple):
    """The answer of the member that admits us, and the contents of the task's files. Both are unverified."""

    welcome: JoinAccepted
    files: tuple[bytes, ...] = ()


async def ask_to_join(
    transport: Transport,
    identity: Identity,
    ticket: Ticket,
    on_progress: Callable[[str], None],
    *,
    only_looks: bool = False,
    patience_s: float = STARTING_S,
    obstacle_to: Callable[[Iterable[str]], DialObstacle | None] = lambda _: None,
    on_retry: Callable[[], None] = lambda: None,
) -> Admitted:
    """Contact members one after another, and return the answer of the first that admits us. The transport must run.

    `on_progress` receives a line for each attempt. `only_looks` fetches the swarm's settings without using the ticket.
    Unreachable members are retried for `patience_s`, unless `obstacle_to` their addresses is a proxy's refusal.

    Raises `JoinRejectedError` with the reason in plain words, or `NetError` if no member is reachable.
    """
    # Relays come first, because they serve only newcomers whose ticket they have seen.
    places, asked = deque(sorted(ticket.places, key=lambda place: any(map(is_circuit, place.addresses)))), set[PeerId]()
    busy, unreachable = list[MemberAddress](), list[MemberAddress]()
    refusal, is_other_version, is_strict = "", False, False
    addresses = [address for place in ticket.places for address in place.addresses]
    began = trio.current_time()
    while places and len(asked) < MAX_ASKED:
        place = places.popleft()
        member = peer_id_of(place.member)
        if member not in asked and member != identity.peer_id:
            asked.add(member)
            on_progress(f"asking the member {member} for admission")
            match await _try_member(transport, place, _request_join(ticket, identity, place, only_looks=only_looks)):
                case Admitted() as admitted:
                    return admitted
                case JoinRedirect(places=others):
                    places.extend(others)
                    refusal = refusal or "not_here"
                case JoinRejected(reason="busy"):
                    busy.append(place)
                case JoinRejected(max_members=limit) if limit:
                    raise JoinRejectedError(SWARM_FULL, _full_message(limit))
                case JoinRejected(reason=reason) if reason in REJECTION_REASONS:
                    refusal = reason
                case "of another version":
                    is_other_version = True
                case "unreachable":
                    unreachable.append(place)
                case "no direct path":
                    is_strict = True
        obstacle = obstacle_to(addresses)
        is_worth_waiting = refusal in ("", "not_here") and not (obstacle and obstacle.is_refusal)
        again, limit_s = (busy, BUSY_S) if busy else (unreachable, patience_s if is_worth_waiting else 0.0)
        if not places and again and trio.current_time() < began + limit_s:
            on_progress(f"no answer yet; trying for up to {limit_s:g} s")
            on_retry()
            await trio.sleep(random.uniform(*BUSY_PAUSE_S) if busy else STARTING_PAUSE_S)
            asked.difference_update(peer_id_of(place.member) for place in again)
            places.extend(again)
            again.clear()
    if refusal:
        raise JoinRejectedError(refusal, REJECTION_REASONS[refusal])
    if is_strict:
        raise NoDirectPathError(
            "no direct connection to the member, because both routers are strict. The ticket was not used. Forward "
            "the port of net.listen in one of the two routers, or first let a machine with a public address join: "
            "murmuration join TICKET --no-train --public-network"
        )
    if is_other_version:
        raise NetError("the members reject this version; install the same version of Murmuration as theirs")
    if busy:
        raise NetError("the members do not answer in time; try again in a minute")
    raise NetError(_unreachable_message(len(asked), addresses, obstacle_to(addresses)))


async def ask_again(transport: Transport, member: PeerId, swarm: bytes) -> JoinAccepted | None:
    """Request a new `JoinAccepted` from a connected member, as an admitted device.

    Returns None for any other outcome.
    """
    try:
        answer = await _answer(transport, member, JoinRequest(swarm, wants_files=False))
    except NetError, trio.TooSlowError:
        return None
    return answer.welcome if isinstance(answer, Admitted) else None


async def _try_member(
    transport: Transport, place: MemberAddress, request: JoinRequest
) -> Admitted | JoinRedirect | JoinRejected | Literal["unreachable", "no direct path", "of another version"]:
    """Contact one member. It counts as busy if it accepts the connection and then fails slowly."""
    member, asked_at = peer_id_of(place.member), trio.current_time()
    has_answered = False

    async def watch_handshakes() -> None:
        nonlocal has_answered
        await trio.sleep(SLOW_S)
        has_answered = transport.has_answered(member)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch_handshakes)
        is_connected = await _is_connected(transport, member, place)
        nursery.cancel_scope.cancel()
    if transport.path(member) == "limited":
        return "no direct path"
    try:
        if is_connected:
            return await _answer(transport, member, request)
    except (NetError, trio.TooSlowError) as error:
        log.debug("member_did_not_answer", peer=member, error=str(error))
        if isinstance(error, FramingError) and error.kind in VERSION_FAULTS:
            return "of another version"
    is_slow = trio.current_time() - asked_at > SLOW_S
    return JoinRejected("busy") if is_slow and (is_connected or has_answered) else "unreachable"


def _request_join(ticket: Ticket, identity: Identity, place: MemberAddress, *, only_looks: bool) -> JoinRequest:
    request = JoinRequest(ticket.swarm, wants_files=not only_looks, only_looks=only_looks, knows_limit=True)
    if ticket.invitation is None:
        return request
    proof = Identity(ticket.secret).sign(proof_text(ticket.swarm, identity.public_key, place.member))
    return msgspec.structs.replace(request, invitation=ticket.invitation, proof=proof)


async def _is_connected(transport: Transport, member: PeerId, place: MemberAddress) -> bool:
    """Dial all addresses of a member. Through a limited relay, wait for the direct path, because files follow."""

    async def attempt(address: str) -> bool:
        try:
            with trio.fail_after(DIAL_S):
                await transport.dial(f"{address}/p2p/{member}", is_fresh=True)
        except (NetError, trio.TooSlowError) as error:
            log.debug("member_not_reached", address=address, error=str(error))
            return False
        return await wait_for_punch(transport, member)

    race = DialRace(attempt, trio.CapacityLimiter(MAX_ASKED), has_answered=lambda: transport.has_answered(member))
    return await race.run(place.addresses)


async def _answer(transport: Transport, member: PeerId, request: JoinRequest) -> Admitted | JoinRedirect | JoinRejected:
    """Send the request to a connected member and read its answer. Raises `NetError` or `trio.TooSlowError`."""
    with trio.fail_after(ANSWER_S) as scope:
        try:
            stream = await transport.open_stream(member, JOIN_PROTOCOL)
        except NetError as error:
            if isinstance(error, UnsupportedProtocolError):
                raise FramingError("unknown_protocol", str(error)) from error
            raise
        try:
            await send_message(stream, request)
            reader = MessageReader[JoinAnswer](stream, JoinAnswer, MAX_ANSWER_BYTES)
            answer = await reader.receive()
            if isinstance(answer, JoinAccepted):
                scope.deadline = math.inf  # `FILE_PACE` sets the deadlines for files
                return Admitted(answer, await _files(reader, answer.file_bytes if request.wants_files else ()))
        finally:
            with trio.CancelScope(shield=True):  # does not block
                await stream.reset()
    if answer is None:
        raise NetError("closed without an answer")
    return answer


async def _files(reader: MessageReader[JoinAnswer], sizes: tuple[int, ...]) -> tuple[bytes, ...]:
    """Receive the files that follow a `JoinAccepted`. Raises `NetError` or `trio.TooSlowError`."""
    if sum(sizes) > MAX_FILES_BYTES:
        raise FramingError("frame_too_long", f"files of {sum(sizes)} bytes, {MAX_FILES_BYTES} allowed")
    files = [bytearray(size) for size in sizes]
    for file in files:
        await receive_exactly(reader, memoryview(file), FILE_PACE)
    return tuple(map(bytes, files))


def _full_message(limit: int) -> str:
    return (
        f"the swarm is full, because it has {limit:,} members. The ticket was not used. Try again when a member has "
        f"left, or when a founder has raised the limit: {RAISE_LIMIT}"
    )


def _unreachable_message(num_asked: int, addresses: Sequence[str], obstacle: DialObstacle | None) -> str:
    """Return the message for members that do not answer. It has the addresses that a firewall must allow."""
    if not num_asked:
        return "the ticket names no member to contact; ask for one that was made while a daemon was running"
    named = list(dict.fromkeys(f"{at.ip} port {at.port}" for at in map(endpoint_of, addresses) if at))
    at = f" at {', '.join(named[:MAX_NAMED])}" if named else ""
    who = "the member" if num_asked == 1 else f"the {num_asked} members"
    if obstacle is not None and obstacle.target:
        return f"{who} cannot be reached. {obstacle.says} {obstacle.advice}"
    message = f"{who}{at} cannot be reached. Is the daemon running there, and does the firewall allow the connection?"
    if obstacle is not None:
        message += f" {obstacle.says} {obstacle.advice}"
    return message
