"""Lets the last *joint* model compete for the version: the last one that all sites have trained.

The other sites prefer a model that has forgotten a lost site. So they keep all candidates as an `OpenChoice`. When that
site reconnects, it evaluates them too, and the next version is the best one for all (`Survey.open_choice`). The earlier
evaluations still count, because those scripts may have ended.

A changed script, a new site, new settings, a rollback or `swarm finish` prevent this second choice.
"""

import math
from collections.abc import Set

from peer.core.messages import PeerId
from peer.core.versions.posts import JointModel
from peer.core.versions.survey import Survey


def is_current(survey: Survey, peer: PeerId, joint: JointModel) -> bool:
    """Return whether a site's joint model belongs to the next version. A new run changes the site's data stamp."""
    site = survey.sites.get(peer)
    is_clean = survey.banned <= survey.log.banned
    return site is not None and is_clean and (joint.generation, joint.data) == (survey.log.generation, site.data)


def joint_models(survey: Survey) -> dict[PeerId, JointModel]:
    """Return those of the online sites. A site that has noticed the gap later has no joint model."""
    posts = {peer: survey.posts[peer].joint for peer in survey.training}
    found = {peer: one for peer, one in posts.items() if one and is_current(survey, peer, one)}
    first = min((one.round for one in found.values()), default=0)
    return {peer: one for peer, one in found.items() if one.round == first}


def missing_sites(survey: Survey) -> Set[PeerId]:
    """Return the sites that the rounds after the joint model have lacked."""
    return {peer for one in joint_models(survey).values() for peer in survey.sites_in(one.missing)}


def must_win(survey: Survey, ended: Set[PeerId]) -> bool:
    """Return whether the joint model wins without a comparison. `ended` has the sites whose scripts cannot judge.

    It does if the later rounds have lacked such sites with half of the rows, as after a join after the end. The other
    sites would choose a model that has forgotten them.
    """
    weights = survey.weights(survey.sites)
    return math.fsum(weights.get(peer, 0.0) for peer in ended & missing_sites(survey)) >= 0.5 - 1e-9
