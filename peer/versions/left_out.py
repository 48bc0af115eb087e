"""Tells a site that other members leave its models out, or that the current version has not learned from it."""

from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.rounds.influence import WeightLossCause
from peer.core.versions.posts import SiteState
from peer.core.versions.survey import Survey
from peer.quoting import listed, short_id
from peer.status.notices import Notices

BY_MEMBERS, BY_VERSION = "left out by others", "not in the version"  # topics
CHANGE = "change"
CHECK = "Check the data and the learning rate of this device."
CAUSES = {  # the reason and the remedy, in the order of their importance
    WeightLossCause.INVALID.value: (
        "its models are far too large, not finite or damaged, as after a divergence",
        f"{CHECK} If large weights are right, a founder can raise `limits.norm_cap_factor`.",
    ),
    CHANGE: (
        "its models change more than training can explain, or point the opposite way",
        f"{CHECK} If they are right, all members need the newest release, or `method.max_change` must be 0.",
    ),
    WeightLossCause.REJECTED.value: (
        "the mixing rule rejects its models as unlike the others",
        f"{CHECK} If they are right, `murmuration status` at the other members names the settings that keep it.",
    ),
    WeightLossCause.LATE.value: (
        "its models arrive too late or not at all",
        "A founder can make rounds wait longer with `rounds.max_wait_s` and `rounds.quorum`.",
    ),
}
ONLY_NAN = ("its local steps give NaN", "Look for missing or huge values in the data of this device.")
NOT_MIXED = ("the members had not mixed its models", "Keep this device online while the swarm trains again.")


def note_left_out(notices: Notices, survey: Survey, own_id: PeerId) -> None:
    """Show or end the two notices of the site `own_id`."""
    causes = {peer: _cause(site, mark_of(own_id), survey) for peer, site in survey.sites.items()}
    online = {peer: cause for peer, cause in causes.items() if peer in survey.learners}
    if not survey.is_resting and (cause := next((one for one in CAUSES if one in online.values()), "")):
        names = listed(sorted(survey.name_of(peer) or short_id(peer) for peer in online if online[peer] == cause))
        reason, remedy = CAUSES[cause]
        notices.say(BY_MEMBERS, f"This device is left out of the model at {names}, because {reason}.", remedy)
    else:
        notices.end(BY_MEMBERS)
    version = survey.current
    if version is None or own_id not in version.present - version.learned_from:
        notices.end(BY_VERSION)
        return
    reason, remedy = next((CAUSES[one] for one in CAUSES if one in causes.values()), NOT_MIXED)
    if own_id in survey.sites and survey.sites[own_id].has_only_nan:
        reason, remedy = ONLY_NAN
    notices.say(BY_VERSION, f"The current version has not learned from this device, because {reason}.", remedy)


def _cause(judge: SiteState, mark: int, survey: Survey) -> str:
    """Return why `judge` leaves out the member with `mark`, or ""."""
    cause = dict(judge.left_out).get(mark, "")
    is_far = survey.is_bounded and mark in judge.broken and cause != WeightLossCause.INVALID.value
    return CHANGE if is_far else cause
