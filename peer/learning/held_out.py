"""The swarm's figure: the model's quality on the held-out rows of all members, from the sums that they publish."""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial

import msgspec
import trio

from peer.config.disclosure import Disclosure
from peer.config.sites import site_rule
from peer.config.swarm_file import SwarmFile
from peer.core.membership.view import MembershipCore
from peer.core.messages import PeerId
from peer.core.rounds.early_stopping import PlateauDetector
from peer.core.sources import Source
from peer.evaluation.histograms import RankingMetrics, ranking_metrics
from peer.evaluation.metrics import Sums
from peer.quoting import short_id
from peer.state.held_out import (
    SoloModel,
    common_metric,
    gain_of,
    histograms_in,
    loss_in,
    row_factors,
    solo_model_in,
    sums_in,
)
from peer.state.member_report import APART, MAX_ALONE, MIN_PAUSE_S, pause_s, samples_in
from peer.state.schema import Entries, read
from peer.state.shared_state import SharedState
from peer.status.device import CommonStatus, GainStatus

MAX_APART = 0.1  # from this share of members with other models, the sums of all describe no single model
MAX_NAMED = 8  # missing members

Documents = Mapping[PeerId, Entries]
SumsByMember = Mapping[PeerId, Sums]
Weights = Mapping[PeerId, float]


class HeldOutMetric:
    """Adds up the members' sums (`peer.state.member_report`), and judges the progress by their held-out loss.

    Where sites have weights in the mix, the online ones count by those. In other swarms, all known rows count the same.
    """

    def __init__(self, swarm: SwarmFile, state: SharedState, membership: MembershipCore) -> None:
        self._state, self._membership = state, membership
        self._noted: SumsByMember = {}  # at the last judgement of progress
        self._last_weights: Weights = {}  # of the members in the last two judgements
        self._looks_at = -math.inf
        self._notes_at = -math.inf
        self._seen: trio.Event | None = None  # set if a document has changed since the last look
        self._rank: Callable[[], RankingMetrics | None] = lambda: None  # for the documents of the last look
        self.newest: CommonStatus | None = None  # without `ranked`
        self.gain: GainStatus | None = None
        self.num_apart = 0  # online members whose models are unlike the others', if they are too many for `newest`
        self.offered: Sequence[SoloModel] = ()  # the models to measure: this device's, then those with the most rounds
        self.follow(swarm)

    def follow(self, swarm: SwarmFile) -> None:
        """Restart with these settings."""
        self.disclosure = Disclosure.for_swarm(swarm)
        self.progress = PlateauDetector(swarm.rounds.patience)
        self._rule = site_rule(swarm)

    @property
    def shares_histograms(self) -> bool:
        """Whether the members publish histograms. A swarm that ignores the sizes of its sites keeps them local."""
        return self._rule is not None

    def with_ranking(self) -> CommonStatus | None:
        """Return `newest` with the figures of the members' histograms. They are computed once for each look."""
        return self.newest and msgspec.structs.replace(self.newest, ranked=self._rank())

    def look(self, round: int) -> None:
        """Add up the sums if an update is due. `round` is the number of rounds that this device has finished."""
        now, membership = trio.current_time(), self._membership
        has_news = self._seen is None or self._seen.is_set()
        if now < self._notes_at and not (has_news and now >= self._looks_at):
            return
        pause = pause_s(len(membership.members()))
        self._looks_at, self._seen = now + pause - MIN_PAUSE_S, self._state.changed
        records = {membership.own_id: membership.own_record} | {p: one.record for p, one in membership.known().items()}
        documents = {peer: self._state.documents.entries(record.author) for peer, record in records.items()}
        online = {peer: documents.get(peer, {}) for peer in membership.learners()}
        weights = self._weights(online)
        counted = documents if weights is None else {peer: online[peer] for peer in weights}
        sums = {peer: found for peer, entries in counted.items() if (found := sums_in(entries)) is not None}
        if now >= self._notes_at:  # progress is judged at a steady pace, however often members publish
            self._notes_at = now + pause
            self._note_progress(round, _losses(sums, documents) or sums, weights)
        self.newest = self._described(sums, weights, online)
        self._rank = cache(partial(_ranked, {peer: documents.get(peer, {}) for peer in sums}, weights))
        num_apart = sum(APART in entries for entries in online.values())
        self.num_apart = num_apart if num_apart >= MAX_APART * len(online) else 0
        own, *others = documents.values()
        longest = sorted(filter(None, map(solo_model_in, others)), key=lambda model: (-model.rounds, model.cid))
        has_gain = self.disclosure.allows(Source.SOLO_MODEL)
        self.offered = [*filter(None, [solo_model_in(own)]), *longest][:MAX_ALONE] if has_gain else []
        self.gain = gain_of(own, others) if has_gain else None

    def _weights(self, online: Documents) -> Weights | None:
        """Return the weight in the mix of each member that has published its size, or None if sizes are ignored."""
        if self._rule is None:
            return None
        rows = {peer: size for peer, entries in online.items() if (size := samples_in(entries))}
        cap = 1.0 if self._rule.way == "equal" else self._rule.sizes(rows.values()).cap
        return {peer: min(size, cap) for peer, size in rows.items()}

    def _note_progress(self, round: int, sums: SumsByMember, weights: Weights | None) -> None:
        before, self._noted = self._noted, sums
        self._last_weights = {
            peer: (weights or {}).get(peer) or self._last_weights.get(peer, 1.0) for peer in {*before, *sums}
        }
        if {one.kind for one in before.values()} != {one.kind for one in sums.values()} and before and sums:
            self.progress.restart()
        elif (found := _metric(sums, weights)) is not None:
            self.progress.note(round, found.value, _jump(before, sums, weights and self._last_weights))

    def _described(self, sums: SumsByMember, weights: Weights | None, online: Documents) -> CommonStatus | None:
        found = _metric(sums, weights)
        if found is None:
            return None
        missing = sorted(_name(peer, entries) for peer, entries in online.items() if peer not in sums)
        return msgspec.structs.replace(
            found,
            rounds_without_progress=self.progress.rounds_without,
            num_missing=len(missing),
            missing=tuple(missing[:MAX_NAMED]),
        )


def _metric(sums: SumsByMember, weights: Weights | None) -> CommonStatus | None:
    return common_metric(sums.values(), None if weights is None else [weights[peer] for peer in sums])


def _losses(sums: SumsByMember, documents: Documents) -> SumsByMember:
    """Return the members' held-out losses, or nothing if those describe only a minor part of the rows."""
    losses = {peer: loss for peer in sums if (loss := loss_in(documents[peer])) is not None}
    rows = [sum(one.terms[-1] for one in part.values()) for part in (losses, sums)]
    return losses if 2 * rows[0] > rows[1] else {}


def _ranked(documents: Documents, weights: Weights | None) -> RankingMetrics | None:
    if weights is None:
        return None
    sites = {peer: histograms for peer, entries in documents.items() if (histograms := histograms_in(entries))}
    if not sites:
        return None
    factors = row_factors([histograms[0].rows for histograms in sites.values()], [weights[peer] for peer in sites])
    return ranking_metrics(zip(sites.values(), factors, strict=True))


def _name(peer: PeerId, entries: Entries) -> str:
    text = entries.get(("member", "name"))
    return short_id(peer) if text is None else str(read("member", "name", text))


def _jump(before: SumsByMember, now: SumsByMember, weights: Weights | None = None) -> float:
    """Return the part of the metric's change that is caused by members joining or leaving."""
    both = before.keys() & now.keys()
    if not both or before.keys() == now.keys():
        return 0.0
    parts = (now, {one: now[one] for one in both}, {one: before[one] for one in both}, before)
    figures = [_metric(part, weights) for part in parts]
    now_all, now_both, before_both, before_all = [math.nan if one is None else one.value for one in figures]
    jump = now_all - now_both + before_both - before_all
    return jump if math.isfinite(jump) else 0.0
