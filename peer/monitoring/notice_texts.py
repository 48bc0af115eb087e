"""The texts of notices about problems that the operator can fix."""

import shlex
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import structlog

from peer.config.peer_file import DataSettings
from peer.config.swarm_file import SwarmFile
from peer.core.admission.rejections import EQUIVOCATED, explain_rejection
from peer.core.membership.duplicate_key import OtherDevice
from peer.core.messages import PeerId
from peer.learning.trainer_supervisor import LearningProgress
from peer.monitoring.diagnostics import doubts_about
from peer.quoting import escape_unprintable, listed
from peer.release import VERSION
from peer.status.device import Notice
from peer.status.notices import Notices
from peer.status.waiting import Wait
from peer.store.content_objects import INDEX
from peer.train.client.notices import SCRIPT_FITTED, Topic
from peer.train.client.requests import LabelSuspects
from topology.errors import ComponentError

log = structlog.get_logger()


def note_damage(notices: Notices, name: str, reason: str) -> None:
    """Show a notice about damage in the content store. `name` is a file's CID or the index."""
    if name == INDEX:
        says = f"The list of this device's stored files had a fault, and was rebuilt: {reason}."
        do = "If this happens again, check the disk. This notice ends at the next start."
    else:
        says = f"This stored file is damaged or missing: {reason}."
        do = f"If you need it, `murmuration fetch {name}` downloads it again from other members."
    notices.say(name, says, do)


def note_refusals(
    notices: Notices, faults: Sequence[str], num_links: int, own_id: PeerId, folder: Path, *, is_liar: bool
) -> None:
    """Show a notice while more members reject this device than are linked to it. `faults` lists their reasons."""
    if len(faults) > num_links:
        fault = EQUIVOCATED if is_liar else Counter(faults).most_common(1)[0][0]
        notices.say("membership", *explain_rejection(fault, own_id, str(folder)))
    else:
        notices.end("membership")


def note_outdated(notices: Notices, releases: Mapping[PeerId, str], name: Callable[[PeerId], str]) -> None:
    """Show a notice while this device rejects members because of their `releases`."""
    if not releases:
        notices.end("old release")
        return
    members = listed(sorted(f"{name(peer)} runs {release}" for peer, release in releases.items()))
    says = f"{members}, which cannot train with this release in this swarm."
    notices.say("old release", escape_unprintable(says), f"Update Murmuration there to {VERSION}, and start it again.")


def note_deposed(notices: Notices, yet_to_ban: Mapping[str, Sequence[str]]) -> None:
    """Show a notice while members follow a founder that this device has banned. The keys are such founders' names."""
    if not yet_to_ban:
        notices.end("banned founder")
        return
    says = " ".join(f"{listed(members)} must still ban the founder {one}." for one, members in yet_to_ban.items())
    risk = "Until then, it can read all values and models there."
    do = f"{risk} Type `swarm ban NAME` on each of them."
    notices.say("banned founder", says, do)


def note_disputed_settings(notices: Notices, members_by_path: Mapping[str, Sequence[str]]) -> None:
    """Show a notice while members have other values for these settings, because of a founder that all have banned."""
    if not members_by_path:
        notices.end("disputed settings")
        return
    paths = listed(list(members_by_path))
    members = sorted({name for names in members_by_path.values() for name in names})
    says = (
        f"This device and {listed(members)} make no version together, because they differ in {paths}. "
        "The banned founder has changed that between their bans."
    )
    do = (
        "All take the values of the next founder when it is online and has banned that founder too. "
        "Without one, elect one: type `swarm promote NAME` on most members."
    )
    notices.say("disputed settings", escape_unprintable(says), do)


def note_move(notices: Notices, folder: Path, *, has_moved: bool) -> None:
    """Show a notice while the swarm has moved to a successor."""
    if has_moved:
        do = f"`murmuration move {shlex.quote(str(folder))}` joins the new swarm."
        notices.say("moved", "A new swarm replaces this one.", do)
    else:
        notices.end("moved")


def note_newer_settings(notices: Notices, paths: Sequence[str]) -> None:
    """Show a notice while a founder has set something that this release does not know."""
    if paths:
        says = f"This device needs an update, because version {VERSION} cannot follow the change of {listed(paths)}."
        notices.say("update", escape_unprintable(says), "Update Murmuration and its plug-ins here, and start it again.")
    else:
        notices.end("update")


def note_graph(notices: Notices, error: ComponentError | None) -> None:
    """Show a notice while this device cannot build the swarm's new graph. None ends the notice."""
    if error is not None:
        do = "Install the same packages on all devices."
        notices.say("topology", f"This device cannot follow the swarm's new graph: {error}.", do)
    else:
        notices.end("topology")


def note_labels(notices: Notices, doubts: LabelSuspects, name: Callable[[PeerId], str]) -> None:
    """Show a notice while the labels of this device or of members seem wrong. `name` gives a member's name."""
    mistake = (
        f"{' and '.join(map(repr, doubts.classes))} are swapped" if doubts.classes else "amounts have a wrong sign"
    )
    members = " and ".join(name(peer) for peer in doubts.members)
    if doubts.own:
        says = "The labels of this device contradict the models of most neighbours. Are its labels right?"
        do = f"Check whether {mistake} in its data (data.path). If so, correct the file."
        notices.say("labels", says, do)
    elif members:
        says = f"The models of {members} do worse on your data than all others. Are the labels of {members} right?"
        do = f"Ask the owner whether {mistake} there. `murmuration swarm ban NAME` can exclude a device until then."
        notices.say("labels", says, do)
    else:
        notices.end("labels")


def why_labels_are_unchecked(swarm: SwarmFile) -> str:
    """Return why the devices of this swarm do not check labels against models, or "" if they do."""
    if swarm.privacy.is_on:
        return "noise hides the data of each device ([privacy])"
    if swarm.protocol.params.get("secret"):
        return "no device sees the model of another one (secret merge)"
    return ""


def note_key_in_use(notices: Notices, other: OtherDevice, folder: Path) -> None:
    """Show a notice that this device is idle because another one runs with the same key."""
    since = time.strftime("%Y-%m-%d %H:%M", time.localtime(other.since_s))
    notices.say(
        "identity",
        f"Another device runs with this device's key, at {other.address or 'an unknown address'} since {since}; "
        "this one does not train.",
        f"Is {folder} a copy? `murmuration join TICKET {shlex.quote(str(folder))} --new-key` "
        "gives it a new key. "
        "Otherwise, stop the other device.",
    )


def note_doubtful_matches(notices: Notices, data: DataSettings) -> None:
    """Show a notice with `doubts_about` this device's settings."""
    if (doubts := doubts_about(data)) is not None:
        notices.say(doubts.topic, doubts.says, doubts.do)


def notices_of_data(progress: LearningProgress) -> tuple[Notice, ...]:
    """Return the problems that the trainer has found in this device's data."""
    if progress.wait.reason is Wait.CORRECTION:
        says = "This device does not train, because it cannot use its data."
        return (Notice(topic="trainer", says=says, do="Training begins when the file is corrected."),)
    return () if progress.opened is None or progress.opened.data is None else progress.opened.data.notices


def note_report(notices: Notices, event: Topic | str, detail: str) -> None:
    """Show or end a trainer's notice, or log its event."""
    if isinstance(event, Topic) and detail:
        notices.say(event.name, detail, event.do)
        if event.is_of_column:
            notices.columns.add(event.name)
    elif isinstance(event, Topic):
        notices.end(event.name)
    elif event == SCRIPT_FITTED:
        log.info("script_fitted", detail=detail)
    else:
        log.warning(event, detail=detail)
