"""Chooses the model of the next version, and builds its entry. Sites count as they do in the mix."""

import math
import statistics
from collections.abc import Collection, Iterable, Sequence

import msgspec

from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.versions.log import MAX_VOTERS, Contributor, Coverage, LogEntry, Version, is_clearly_worse
from peer.core.versions.survey import Survey

FAN_OUT = 3  # members that fetch the candidates from one member


def contributors(survey: Survey, present: Collection[PeerId]) -> tuple[Contributor, ...]:
    """Return the sites with their shares in a merge of the `present` members' models.

    A site stays in this list while the default version serves it, however long it is offline.
    """
    known = dict.fromkeys([*sorted(survey.voters), *present, *sorted(survey.log.served_by_default)])
    members = sorted([peer for peer in known if peer in survey.sites][:MAX_VOTERS])
    trained = [peer for peer in members if peer in present and survey.sites[peer].trained]
    shares = survey.weights([peer for peer in trained if _is_learned(survey, peer)] or trained)
    most_rows = max((site.rows for peer, site in survey.sites.items() if peer not in survey.broken), default=0)
    rows = {peer: min(survey.sites[peer].rows, most_rows) for peer in members}  # a broken site may claim any number
    return tuple(
        Contributor(peer, survey.posts[peer].name, rows[peer], min(1.0, shares.get(peer, 0.0)), peer in present)
        for peer in members
    )


def _is_learned(survey: Survey, peer: PeerId) -> bool:
    """Return whether the members' models have learned from a site."""
    log = survey.log
    if survey.sites[peer].has_only_nan or peer in survey.broken:
        return False
    has_same_rounds = survey.has_last_round and survey.covers_settings and not log.ends_training
    if has_same_rounds and log.current is not None and log.provisional_id is None:
        earlier = {one.peer for one in log.current.contributors if one.share or not one.is_present}
        if peer not in earlier:  # it has joined after the last round
            return False
    mark = mark_of(peer)
    others = [offer for author, offer in survey.offers.items() if author != peer]
    num_mixing = sum(mark in offer.mixed for offer in others)
    num_rejecting = sum(mark in offer.rejected for offer in others)
    if num_rejecting > max(1, num_mixing):
        return False
    return survey.sites[peer].has_contributed or num_mixing > 0


def is_mixed(survey: Survey, peer: PeerId) -> bool:
    """Return whether other members have mixed a site's model lately, so that their models have learned from it."""
    mark = mark_of(peer)
    return any(mark in offer.mixed for author, offer in survey.offers.items() if author != peer)


def source_of(survey: Survey, member: PeerId) -> PeerId | None:
    """Return the member from which `member` fetches the candidates. They form a tree, with the leader at its root."""
    ranked = list(dict.fromkeys([survey.leader, *survey.offers, member]))
    return ranked[max(0, ranked.index(member) - 1) // FAN_OUT]


def best_candidate(survey: Survey, models: Sequence[bytes]) -> bytes:
    """Return the candidate with the lowest loss. The earlier one wins a tie.

    A median ignores how much one site loses. So a candidate that clearly harms a site must also win clearly. A hostile
    site can then prevent only a small gain.
    """
    best, *others = models
    for model in others:
        losses, signed = _paired_losses(survey, best, model), survey.counted_evaluations(model)
        gain = _typical_gain(survey, losses)
        harms = any(is_clearly_worse(new, old, signed[peer].rows) for peer, (old, new) in losses.items())
        if gain > 0 and (not (survey.is_robust and harms) or _is_clear_gain(gain, losses)):
            best = model
    return best


def _is_clear_gain(gain: float, losses: dict[PeerId, tuple[float, float]]) -> bool:
    level = statistics.median(second for _, second in losses.values())
    return is_clearly_worse(level + gain, level)


def is_outweighed(survey: Survey, version: Version) -> bool:
    """Return whether a version lacks online sites with as many rows as it has, and no founder has chosen it."""
    if version.reason == "finish" or survey.rollbacks or survey.log.is_rolled_back or survey.banned:
        return False
    return _share_of(survey, survey.training.keys() - version.present) >= _share_of(survey, version.present) - 1e-9


def _share_of(survey: Survey, sites: Iterable[PeerId]) -> float:
    weights = survey.weights(survey.sites)
    return math.fsum(weights.get(peer, 0.0) for peer in sites)


def is_parent_better(survey: Survey, candidate: Version, parent: Version) -> bool:
    """Return whether the next version should have the model of its parent again.

    The parent loses if the candidate clearly helps one site and clearly harms none, unless that site may be hostile.
    If the candidate has learned from further sites, the parent must win clearly, because few rows favour it by chance.
    It never does if a minority has trained it, and a minority has judged both.
    """
    losses = _paired_losses(survey, candidate.model, parent.model)
    signed = survey.counted_evaluations(candidate.model)
    helps = any(is_clearly_worse(old, new, signed[peer].rows) for peer, (new, old) in losses.items())
    harms = any(is_clearly_worse(new, old, signed[peer].rows) for peer, (new, old) in losses.items())
    if not losses or (helps and not harms and not survey.is_robust):
        return False
    covers_more = candidate.learned_from > parent.learned_from
    is_of_few = max(_share_of(survey, parent.learned_from), _share_of(survey, losses)) < 0.5
    if covers_more and is_of_few and parent.reason != "finish":
        return False
    gain = _typical_gain(survey, losses)
    newcomers = candidate.learned_from - parent.learned_from
    if not newcomers:
        return gain > 0
    return newcomers <= losses.keys() and _is_clear_gain(gain, losses)


def with_model_of(parent: Version, candidate: Version) -> Version:
    """Return the candidate's version with the model and the shares of its parent."""
    shares = {one.peer: one.share for one in parent.contributors}
    members = tuple(msgspec.structs.replace(one, share=shares.get(one.peer, 0.0)) for one in candidate.contributors)
    return msgspec.structs.replace(
        candidate, model=parent.model, sha256=parent.sha256, is_earlier=parent.is_earlier, contributors=members
    )


def _paired_losses(survey: Survey, first: bytes, second: bytes) -> dict[PeerId, tuple[float, float]]:
    """Return the losses of two models at each site that has measured both."""
    of_first = survey.counted_evaluations(first)
    of_second = survey.counted_evaluations(second)
    pairs = {
        peer: (one.finite_loss, of_second[peer].finite_loss) for peer, one in of_first.items() if peer in of_second
    }
    return {peer: (one, other) for peer, (one, other) in pairs.items() if one is not None and other is not None}


def _typical_gain(survey: Survey, losses: dict[PeerId, tuple[float, float]]) -> float:
    """Return by how much the second model has the lower loss: in the mean, or under a robust rule in the median."""
    gains = {peer: first - second for peer, (first, second) in losses.items()}
    if survey.is_robust and gains:
        return statistics.median(gains.values())
    return sum(weight * gains[peer] for peer, weight in survey.weights(gains).items())


def is_settled(survey: Survey) -> bool:
    """Return whether the loss is flat on the present data of all members."""
    return any(survey.sites[peer].settled == survey.period for peer in survey.members_at("flat"))


def version_entry(survey: Survey, version: Version) -> LogEntry:
    """Return the entry of a new version. Data that the swarm has not trained on enough remains news."""
    data = {peer: site.trained for peer, site in survey.sites.items()}
    if version.reason != "finish":  # online members have had their chance
        data |= {peer: site.data for peer, site in survey.training.items()}
    published = survey.counted_evaluations(version.model)
    evaluations = tuple(published[one.peer] for one in version.contributors if one.peer in published)
    coverage = Coverage(survey.settings, {} if version.is_interim else data)
    return LogEntry(survey.log.head, survey.log.voters, version, coverage=coverage, evaluations=evaluations)
