"""Replaces the local log by a branch that wins against it (`peer.core.versions.branches`), and tells all members.

The replaced versions are *set aside*. They lose their numbers, but `--cid` can use them until this happens again.
Bans stay in force. A rollback stays too, unless its target was set aside.
"""

from collections.abc import Sequence

import structlog
import trio

from peer.core.hybrid_clock import unix_ms
from peer.core.versions.log import VersionLog
from peer.core.versions.posts import MAX_SET_ASIDE, SetAside
from peer.core.versions.survey import Survey
from peer.quoting import listed, short_id
from peer.status.notices import Notices
from peer.store.dag import root_cid
from peer.versions.files import VersionFiles
from peer.versions.ledger import Partners
from peer.versions.posts import SET_ASIDE, VOTER_ORDER, PostBoard

NOTICE_MS = 7 * 86_400_000
TOPIC = "versions set aside"

log = structlog.get_logger()


async def adopt_branch(
    board: PostBoard, files: VersionFiles, winner: VersionLog, entries: Sequence[tuple[bytes, bytes]]
) -> None:
    """Take `winner`, whose stored form is `entries`. Raises `StateError` or `StoreError`, and can then be repeated."""
    abandoned = (entry.version for digest, entry in board.log.entries.items() if digest not in winner.entries)
    versions = [version for version in abandoned if version is not None]
    await board.publish({VOTER_ORDER: None})  # it would take the winners' votes again
    if versions:
        models = tuple((version.number, version.model) for version in versions[-MAX_SET_ASIDE:])
        await board.publish({SET_ASIDE: SetAside(board.timestamp(), models)})
        await files.set_aside(versions)
    with trio.CancelScope(shield=True):  # the file and the log change together
        await files.update_ledger(
            entries=tuple(entries), provisionals=(), rolled_back_to=0, restored=(), reviewed=(), partners=Partners()
        )
        board.log.replace_by(winner)
    log.warning("versions_set_aside", versions=[version.number for version in versions])


def note_reunions(notices: Notices, survey: Survey, now: int) -> None:
    """Name the versions that members have set aside lately. `now` is a time of the hybrid clock."""
    found = {peer: posts.set_aside for peer, posts in survey.posts.items() if posts.set_aside}
    recent = {peer: one for peer, one in found.items() if unix_ms(now) < unix_ms(one.at) + NOTICE_MS}
    if not recent:
        notices.end(TOPIC)
        return
    models = sorted({pair for one in recent.values() for pair in one.models})
    versions = listed([f"version {number} ({root_cid(model)})" for number, model in models])
    names = listed(sorted(survey.name_of(peer) or short_id(peer) for peer in recent))
    says = f"The members were separated, and the majority's versions now replace those of {names}: {versions}."
    notices.say(TOPIC, says, "Export again if you use such a version. On those devices, `--cid CID` still reads it.")
