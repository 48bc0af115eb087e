"""Reads and writes the admission statements in a member's document, and builds the register that users see.

    bans       peer id -> Ban
    admitted   "invitation/peer id" -> at            a use of an invitation with a limited number of uses
               at -> short ids of invitations        older uses, compacted to 8 characters each
               "invitation/" -> at                   the invitation is closed
               "founder/peer id" -> at               a vote to promote
               "dismissed/peer id" -> at             a vote to demote
               "deposed/peer id" -> at               the ban of this higher founder applies on the author's device
               "elected/peer id" -> at               the author has seen this founder elected for good
               "revision/at" -> Revision             a change of the swarm's settings, as JSON in a text
               "copied/peer id" -> 0                 the author publishes its copy of this deposed founder's revisions
               "copied/peer id/at" -> Revision       one of them
               "called/peer id" -> name              a banned device's name, because its document is deleted
               "kept/peer id" -> at                  the ban of this device keeps the model
               "door/at" -> two marks                of a new discovery key, and of the keys that its maker knew;
                                                     16 characters each
               "moved/at" -> ticket                  of the swarm that succeeds this one
    allowed    peer id -> its chain of grants        base64 of MessagePack; includes the author's own chain
               "peer id/number" -> marks of grants   the guests of a banned device that may stay; 16 characters each

New kinds of statement go under `admitted`, where the first release forwards and ignores unknown keys. It would reject
a whole entry that has a new map. A document has 32 kB, enough for the uses of 2,000 tickets in a month.
"""

import base64
import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

import msgspec

from peer.core.admission.discovery_keys import FINGERPRINT_BYTES, KeyAnnouncement
from peer.core.admission.grants import grant_fingerprint
from peer.core.admission.policy import SHORT_BYTES, Statements
from peer.core.admission.revisions import Revision
from peer.core.messages import Count, Grant, Grants, PeerId
from peer.identity import public_key_of
from peer.state.member_report import KEPT, bans_keeping_model
from peer.state.schema import MAX_DEPTH, Ban, Entries, as_text, depth_of, read

FOUNDER, DISMISSED, REVISION, CALLED, MOVED = "founder", "dismissed", "revision", "called", "moved"
DISCOVERY_KEY, DEPOSED, ELECTED, COPIED = "door", "deposed", "elected", "copied"

Changes = dict[tuple[str, str], str | None]

PIECE = 120  # marks in one text
MAX_PIECES = 12
MAX_LISTED = 64  # uses that are listed with peer and time; beyond this, the older half is compacted
MAX_REVISION = 2000  # characters; a little less than `peer.state.schema` allows under `admitted`

_grants = msgspec.msgpack.Decoder(Grants)
_at = msgspec.json.Decoder(Count)
_revision = msgspec.json.Decoder(Revision)


def statements_in(entries: Entries) -> Statements:
    """Return a document's admission statements. Every member ignores the same unreadable ones."""
    bans, admitted, allowed = set[PeerId](), dict[tuple[bytes, PeerId], int](), dict[PeerId, Grants]()
    settled, closed, guests = Counter[bytes](), set[bytes](), dict[PeerId, frozenset[bytes]]()
    named, dismissed, revisions = dict[PeerId, int](), set[PeerId](), dict[int, Revision]()
    key_fingerprints = dict[int, KeyAnnouncement]()
    deposed, elected = set[PeerId](), dict[PeerId, int]()
    copied = dict[PeerId, dict[int, Revision]]()
    for (root, key), text in entries.items():
        first, is_pair, second = key.partition("/")
        try:
            if root == "bans":
                public_key_of(PeerId(key))  # raises ValueError for an invalid id
                bans.add(PeerId(key))
            elif root == "admitted" and first == FOUNDER:
                public_key_of(PeerId(second))
                named[PeerId(second)] = _at.decode(text)
            elif root == "admitted" and first == DISMISSED:
                dismissed.add(PeerId(second))
            elif root == "admitted" and first == DEPOSED:
                deposed.add(PeerId(second))
            elif root == "admitted" and first == ELECTED:
                public_key_of(PeerId(second))
                elected[PeerId(second)] = _at.decode(text)
            elif root == "admitted" and first == REVISION:
                revisions[_time_in(second)] = _revision_in(msgspec.json.decode(text, type=str).encode())
            elif root == "admitted" and first == COPIED:
                founder, _, at = second.partition("/")
                copy = copied.setdefault(PeerId(founder), {})
                if at:
                    copy[_time_in(at)] = _revision_in(msgspec.json.decode(text, type=str).encode())
            elif root == "admitted" and first == DISCOVERY_KEY:
                mark, known, *_ = *_unpacked(text, FINGERPRINT_BYTES), b""
                key_fingerprints[_time_in(second)] = KeyAnnouncement(mark, known)
            elif root == "admitted" and is_pair and not second:
                closed.add(bytes.fromhex(first))
            elif root == "admitted" and is_pair:
                admitted[bytes.fromhex(first), PeerId(second)] = _at.decode(text)
            elif root == "admitted":
                settled.update(_unpacked(text, SHORT_BYTES))
            elif root == "allowed" and is_pair:
                guests[PeerId(first)] = guests.get(PeerId(first), frozenset()).union(_unpacked(text, FINGERPRINT_BYTES))
            elif root == "allowed":
                allowed[PeerId(key)] = _grants_in(base64.b64decode(msgspec.json.decode(text, type=str)))
        except ValueError, RecursionError:  # msgspec's errors are ValueErrors
            continue
    return Statements(
        frozenset(bans),
        admitted,
        allowed,
        settled,
        frozenset(closed),
        guests,
        named=named,
        dismissed=frozenset(dismissed),
        revisions=revisions,
        key_fingerprints=key_fingerprints,
        keeps_model=bans_keeping_model(entries),
        deposed=frozenset(deposed & bans),
        elected=elected,
        copied=copied,
    )


def announce_move(ticket: str, at: int) -> Changes:
    """Announce the successor swarm, which `ticket` opens. Raises `ValueError` if the ticket is too long."""
    if len(ticket) > MAX_REVISION:
        raise ValueError(f"{len(ticket)} characters")
    return {("admitted", f"{MOVED}/{at}"): as_text(ticket)}


def moves_in(entries: Entries) -> dict[int, str]:
    """Return the tickets of the successor swarms in a document, by their time."""
    found = {}
    for (root, key), text in entries.items():
        if root == "admitted" and key.startswith(f"{MOVED}/"):
            with contextlib.suppress(ValueError):
                found[_time_in(key.removeprefix(f"{MOVED}/"))] = str(read(root, key, text))
    return found


def _time_in(text: str) -> int:
    """Parse the time in a key. Raises `ValueError` unless it is canonical, so that two keys never mean one time."""
    at = _at.decode(text)
    if str(at) != text:
        raise ValueError("not canonical")
    return at


def _revision_in(data: bytes) -> Revision:
    """Parse a revision. Raises `ValueError`. The schema sees only a text, so the nesting is checked here."""
    if depth_of(data) > MAX_DEPTH:
        raise ValueError("value_too_deep")
    return _revision.decode(data)


def names_in(entries: Entries) -> dict[str, str]:
    """Return the names that a document records for banned devices."""
    return {
        key.removeprefix(f"{CALLED}/"): str(read(root, key, text))
        for (root, key), text in entries.items()
        if root == "admitted" and key.startswith(f"{CALLED}/")
    }


def _grants_in(packed: bytes) -> Grants:
    """Parse canonical grants. Other encodings may nest so deep that only some members could read them."""
    grants = _grants.decode(packed)
    if msgspec.msgpack.encode(grants) != packed:
        raise ValueError("not canonical")
    return grants


def _packed(parts: Iterable[bytes]) -> str:
    return as_text(base64.b64encode(b"".join(parts)).decode())


def _unpacked(text: str, size: int) -> list[bytes]:
    data = base64.b64decode(msgspec.json.decode(text, type=str))
    return [data[start : start + size] for start in range(0, len(data) - size + 1, size)]


def vote_to_ban(peer: PeerId, reason: str, at: int, guests: Iterable[Grant] | None, name: str = "") -> Changes:
    """Vote to ban `peer`, which is called `name`. `guests` are the grants of its guests that stay; None bans all."""
    marks = sorted({grant_fingerprint(grant) for grant in guests or ()})
    if len(marks) > MAX_PIECES * PIECE:
        raise ValueError(f"more than {MAX_PIECES * PIECE} guests")
    pieces = (marks[number * PIECE : (number + 1) * PIECE] for number in range(MAX_PIECES))
    changes: Changes = {("bans", peer): as_text(Ban(reason, guests is None, at))}
    changes["admitted", f"{CALLED}/{peer}"] = as_text(name) if name else None
    return changes | {("allowed", f"{peer}/{i}"): _packed(piece) if piece else None for i, piece in enumerate(pieces)}


def keep_model(peer: PeerId, at: int | None) -> Changes:
    """Mark the ban of `peer` as one that keeps the model. With None, remove the mark."""
    return {("admitted", f"{KEPT}/{peer}"): None if at is None else as_text(at)}


def depose(peer: PeerId, at: int | None) -> Changes:
    """Mark the ban of `peer` as that of a higher founder. With None, remove the mark."""
    return {("admitted", f"{DEPOSED}/{peer}"): None if at is None else as_text(at)}


def record_elections(elected: Mapping[PeerId, int]) -> Changes:
    """Record that these members are elected for good, each with the time of its last vote."""
    return {("admitted", f"{ELECTED}/{peer}"): as_text(at) for peer, at in elected.items()}


def without_ban(entries: Entries, peer: PeerId) -> Entries:
    """Return a founder's entries without its ban and its dismissal of `peer`."""
    removed = {*withdraw_ban(peer), ("admitted", f"{DISMISSED}/{peer}")}
    return {key: text for key, text in entries.items() if key not in removed}


def withdraw_ban(peer: PeerId) -> Changes:
    """Withdraw a vote to ban."""
    guests = [("allowed", f"{peer}/{number}") for number in range(MAX_PIECES)]
    marks = keep_model(peer, None) | depose(peer, None)
    return dict.fromkeys([("bans", peer), ("admitted", f"{CALLED}/{peer}"), *guests]) | marks


def publish_grants(chains: Mapping[PeerId, Grants]) -> Changes:
    """Publish the chains of grants that make these devices members."""
    return {("allowed", peer): _packed([msgspec.msgpack.encode(grants)]) for peer, grants in chains.items()}


def record_use(grant: Grant, by: PeerId) -> Changes:
    """Record that the device `by` has used the invitation of this grant."""
    return {("admitted", f"{grant.invitation.hex()}/{by}"): as_text(grant.at)} if grant.uses else {}


def compact_uses(own: Statements, holds: Callable[[bytes, PeerId], bool]) -> Changes:
    """Compact the oldest uses if there are many. A use needs `holds`, so that compacting readmits no device."""
    if len(own.admitted) <= MAX_LISTED:
        return {}
    old = sorted(own.admitted.items(), key=lambda use: use[1])[: MAX_LISTED // 2]
    uses = [(invitation, peer, at) for (invitation, peer), at in old if holds(invitation, peer)]
    if not uses:
        return {}
    changes: Changes = {("admitted", f"{invitation.hex()}/{peer}"): None for invitation, peer, _ in uses}
    return changes | {("admitted", str(uses[-1][2])): _packed(invitation[:SHORT_BYTES] for invitation, _, _ in uses)}


def close_invitation(invitation: bytes, at: int) -> Changes:
    """Close an invitation."""
    return {("admitted", f"{invitation.hex()}/"): as_text(at)}


def vote_to_promote(peer: PeerId, at: int) -> Changes:
    """Vote to make `peer` a founder."""
    return {("admitted", f"{FOUNDER}/{peer}"): as_text(at), ("admitted", f"{DISMISSED}/{peer}"): None}


def vote_to_demote(peer: PeerId, at: int) -> Changes:
    """Vote to demote the founder `peer`."""
    return {("admitted", f"{FOUNDER}/{peer}"): None, ("admitted", f"{DISMISSED}/{peer}"): as_text(at)}


def announce_key(own: Statements, entry: KeyAnnouncement, at: int) -> Changes:
    """Announce a new discovery key, and delete the author's earlier ones."""
    changes: Changes = {("admitted", f"{DISCOVERY_KEY}/{before}"): None for before in own.key_fingerprints}
    return changes | {("admitted", f"{DISCOVERY_KEY}/{at}"): _packed(entry)}


def announce_revision(revision: Revision, at: int) -> Changes:
    """Announce changed settings. Raises `ValueError` if the revision is too large for one value."""
    return {("admitted", f"{REVISION}/{at}"): _revision_text(revision)}


def announce_copy(founder: PeerId) -> Changes:
    """Announce that the author publishes its copy of a deposed founder's revisions, which may be empty."""
    return {("admitted", f"{COPIED}/{founder}"): as_text(0)}


def copy_revision(founder: PeerId, revision: Revision, at: int) -> Changes:
    """Add a revision to that copy. Raises `ValueError` if it is too large for one value."""
    return {("admitted", f"{COPIED}/{founder}/{at}"): _revision_text(revision)}


def delete_copies(entries: Entries) -> Changes:
    """Delete all copies of revisions in a document."""
    return {(root, key): None for root, key in entries if root == "admitted" and key.startswith(f"{COPIED}/")}


def _revision_text(revision: Revision) -> str:
    data = msgspec.json.encode(revision)
    _revision_in(data)  # the same check that all other members apply
    text = as_text(data.decode())
    if len(text) > MAX_REVISION:
        raise ValueError(f"{len(text)} characters")
    return text


def delete_revisions(revisions: Iterable[int]) -> Changes:
    """Delete the revisions with these times."""
    return {("admitted", f"{REVISION}/{at}"): None for at in revisions}


def delete_outdated(entries: Entries, before: int) -> Changes:
    """Delete compacted uses and closed invitations from before the time `before`, because they have expired."""
    times = {key: text if key.endswith("/") else key for (root, key), text in entries.items() if root == "admitted"}
    return {("admitted", key): None for key, at in times.items() if at.isdecimal() and int(at) < before}


def delete_obsolete(
    own: Statements, others: Iterable[Statements], shown: Mapping[PeerId, Grants], own_id: PeerId, before: int
) -> Changes:
    """Delete obsolete statements to free room in the document.

    These are chains that their members now show themselves (`shown`), and uses from before the time `before`.
    A use stays if another member has admitted by the same invitation, because their order decides who is a member.
    """
    elsewhere = {invitation for other in others for invitation, _ in other.admitted}
    chains = [peer for peer, grants in own.allowed.items() if peer != own_id and shown.get(peer) == grants]
    uses = [use for use, at in own.admitted.items() if at < before and use[0] not in elsewhere]
    changes: Changes = {("allowed", peer): None for peer in chains}
    changes.update({("admitted", f"{invitation.hex()}/{peer}"): None for invitation, peer in uses})
    return changes
