"""Names the offline members that an online one seems to replace, as after the loss of a site's disk.

Only a founder can know that such a device is lost, because any newcomer can choose any name.
"""

from peer.core.messages import PeerId
from peer.core.versions.survey import Survey
from peer.quoting import escape_unprintable, listed, short_id
from peer.status.notices import Notices

TOPIC = "same name"
MAX_NAMED = 3


def note_namesakes(notices: Notices, survey: Survey) -> None:
    """Show a notice while an offline member has the name of an online one."""
    earlier = _offline_namesakes(survey)[:MAX_NAMED]
    if not earlier:
        notices.end(TOPIC)
        return
    devices = listed([f"{survey.name_of(peer)} ({short_id(peer)})" for peer in earlier])
    commands = "; ".join(f"murmuration swarm ban --keep-model {peer}" for peer in earlier)
    says = f"An online member has the same name as an offline one, so a site may count twice. Offline: {devices}."
    do = f"If that is the site's earlier device and is lost, a founder retires it: `{commands}`"
    notices.say(TOPIC, escape_unprintable(says), do)


def _offline_namesakes(survey: Survey) -> list[PeerId]:
    """The document of a lost device expires, but the version log still counts it."""
    members = {*survey.posts, *survey.log.voters, *survey.log.served_by_default} - survey.gone
    names = {survey.name_of(peer) for peer in members & survey.online} - {""}
    return sorted(peer for peer in members - survey.online if survey.name_of(peer) in names)
