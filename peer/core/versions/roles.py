"""Decides what a script with `samples=0` does. It does no I/O.

Beside a site with samples, it has no weight, so it only measures. If no site has samples, as with streams, all train.
"""

from enum import Enum, auto

from peer.core.messages import PeerId
from peer.core.versions.survey import Survey


class Role(Enum):
    """The part of a site without samples."""

    UNKNOWN = auto()  # a site with samples may still start
    MEASURES = auto()
    TRAINS = auto()


def role_without_samples(survey: Survey, own: PeerId, start_members: int, *, has_rows: bool) -> Role:
    """Return the role of the member `own`. The posts lack their rows unless the swarm `has_rows`."""
    lacking = survey.lacking_samples - survey.gone
    if own not in lacking:  # the others must know it before this site trains
        return Role.UNKNOWN
    if _has_samples(survey) if has_rows else survey.sites.keys() - lacking:
        return Role.MEASURES
    knows_swarm = own in survey.founders or len(survey.online) > 1
    have_all_joined = knows_swarm and len(lacking) >= start_members and survey.learners <= lacking
    return Role.TRAINS if survey.sites or have_all_joined else Role.UNKNOWN


def _has_samples(survey: Survey) -> bool:
    """A site that only measures has withdrawn its post, but a version may have learned from it."""
    contributors = survey.current.contributors if survey.current else ()
    return any(site.rows for site in survey.sites.values()) or any(site.rows for site in contributors)
