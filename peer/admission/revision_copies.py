"""Lets the members agree on the settings of a founder that each of them has banned at another time.

A stolen founder can change a setting between two bans, so the members' copies of its document can differ
(`peer.admission.frozen`). Members with different settings make no version. So each member publishes its copy of that
founder's revisions, and takes the copy of the highest remaining founder, which may change the settings anyway.
Without such a founder, each member keeps its own copy, and the published ones show which settings differ.
"""

import contextlib
from collections.abc import Mapping

from peer.admission.statements import Changes, announce_copy, copy_revision, delete_copies
from peer.core.admission.revisions import DatedRevision, Revision, superseded
from peer.core.messages import PeerId
from peer.state.documents import document_bytes
from peer.state.room import applied, room_for_evaluations
from peer.state.schema import Entries

MAX_COPY_BYTES = 8192  # some 50 revisions; a thief may have filled its document with them
SPARE_BYTES = 1024  # that copies leave free in a document


def publish_copies(own: Entries, copies: Mapping[PeerId, Mapping[int, Revision]]) -> Changes:
    """Return the changes after which the document `own` has exactly these `copies`, or none if they do not fit."""
    wanted = delete_copies(own)
    for founder, revisions in copies.items():
        wanted |= _bounded(founder, revisions)
    changes = {key: text for key, text in wanted.items() if own.get(key) != text}
    return changes if room_for_evaluations(applied(own, changes)) >= SPARE_BYTES else {}


def _bounded(founder: PeerId, revisions: Mapping[int, Revision]) -> Changes:
    """Return the entries of a copy. One that is too large loses its obsolete revisions, and then its newest ones."""
    entries = _entries(founder, revisions)
    if _size_bytes(entries) > MAX_COPY_BYTES:
        dated = [DatedRevision(at, founder, revision) for at, revision in revisions.items()]
        obsolete = {one.at for one in superseded(dated, (), max(revisions) + 1)}
        entries = _entries(founder, {at: one for at, one in revisions.items() if at not in obsolete})
    while _size_bytes(entries) > MAX_COPY_BYTES:
        entries.popitem()
    return entries


def _entries(founder: PeerId, revisions: Mapping[int, Revision]) -> Changes:
    entries = announce_copy(founder)
    for at in sorted(revisions):
        with contextlib.suppress(ValueError):  # too large, so no honest founder has written it
            entries |= copy_revision(founder, revisions[at], at)
    return entries


def _size_bytes(changes: Changes) -> int:
    return document_bytes({key: text for key, text in changes.items() if text is not None})
