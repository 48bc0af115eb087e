"""One member's view of the log and of all posts: who votes and leads, and whether the swarm rests.

If no majority of the voters is training, the online members take the same steps among themselves. Their result is a
provisional version.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property

import msgspec

from aggregation.sites import SiteRule
from peer.core.marks import Marks, mark_of, stamp_of
from peer.core.messages import PeerId
from peer.core.versions.log import Coverage, ProvisionalId, RollbackOrder, SignedEvaluation, Version, VersionLog
from peer.core.versions.paxos import Poll, Vote
from peer.core.versions.posts import Approval, FounderOrder, MemberPosts, ModelOffer, OpenChoice, SiteStage, SiteState


def includes_honest(some: Iterable[PeerId], members: Collection[PeerId]) -> bool:
    """Return whether `some` have an honest one of `members`, if less than a third of these are hostile."""
    return 3 * sum(peer in members for peer in some) >= max(1, len(members))


@dataclass(frozen=True)
class Survey:
    """One member's knowledge at one moment."""

    log: VersionLog
    posts: Mapping[PeerId, MemberPosts]
    online: frozenset[PeerId]
    learners: frozenset[PeerId]  # the online members that have a trainer and no pause
    gone: frozenset[PeerId]  # banned, or has left
    founders: Collection[PeerId]
    settings: bytes  # a stamp that includes scheduled changes
    has_last_round: bool
    rule: SiteRule | None = None  # None: all sites count the same
    is_robust: bool = False  # the mixing rule expects hostile members
    spelled_settings: bytes | None = None  # the stamp that version 0.4.0 gave the same settings on this device
    banned: frozenset[PeerId] = frozenset()  # by a founder or a majority, and their data must leave the model
    kept_in_model: frozenset[PeerId] = frozenset()  # banned too, but they count as members that have left
    is_bounded: bool = False  # members judge each other's changes (`method.max_change`)

    # Members ----------------------------------------------------------------------------------------------------------

    @cached_property
    def sites(self) -> dict[PeerId, SiteState]:
        """The members that have loaded their data, online or not."""
        return {peer: posts.site for peer, posts in sorted(self.posts.items()) if posts.site and peer not in self.gone}

    @cached_property
    def training(self) -> dict[PeerId, SiteState]:
        return {peer: site for peer, site in self.sites.items() if peer in self.learners}

    @cached_property
    def measuring(self) -> frozenset[PeerId]:
        """The members that only measure."""
        found = (peer for peer, posts in self.posts.items() if posts.run and posts.run.only_measures)
        return frozenset(found) - self.learners - self.gone

    @property
    def without_samples(self) -> frozenset[PeerId]:
        """Those of them that were expected to train. The first round counts them as present."""
        return self.measuring & self.lacking_samples

    @property
    def lacking_samples(self) -> frozenset[PeerId]:
        """The members whose scripts have joined with `samples=0`. They measure, train, or do not know that yet."""
        return frozenset(peer for peer, posts in self.posts.items() if posts.run and posts.run.lacks_samples)

    @cached_property
    def participants(self) -> dict[PeerId, SiteState]:
        """The members that make the next version. Without a majority, they must have the same provisional one."""
        if self.has_majority:
            return self.training
        own = self.log.provisional_id
        return {peer: site for peer, site in self.training.items() if self.provisional_of(peer) == own}

    def name_of(self, peer: PeerId) -> str:
        """Return a member's name, also if its document is gone. It may be empty."""
        if name := self.posts.get(peer, MemberPosts()).name:
            return name
        sites = (one for version in reversed(self.log.versions.values()) for one in version.contributors)
        return next((one.name for one in sites if one.peer == peer), "")

    def sites_in(self, marks: Marks) -> frozenset[PeerId]:
        return frozenset(peer for peer in self.sites if mark_of(peer) in marks) if marks else frozenset()

    def members_at(self, stage: SiteStage) -> list[PeerId]:
        """Return the participants that have reached `stage` since the newest version and settings."""
        found = {peer: site for peer, site in self.participants.items() if self._are_settings_current(site.settings)}
        return [peer for peer, site in found.items() if (site.stage, site.generation) == (stage, self.log.generation)]

    def weights(self, members: Collection[PeerId]) -> dict[PeerId, float]:
        """Return the weights that these sites have in a mix of their models. The sum is 1."""
        counted = [peer for peer in members if peer not in self.broken] or list(members)
        by_rows = self.rule.mean_weights(self.sites[peer].rows for peer in counted) if self.rule else ()
        weights = dict(zip(counted, by_rows or [1 / len(counted) for _ in counted], strict=True))
        return {peer: weights.get(peer, 0.0) for peer in members}

    @cached_property
    def broken(self) -> frozenset[PeerId]:
        """The sites that most of their judges find broken. They have no share and no say in a version.

        Each site counts as a judge in its own favour, so one verdict is never enough. If half of the sites or more
        would be broken, the judges cannot be trusted, and none is.
        """
        found = self._accused(lambda peer, site: site.sound | {mark_of(peer)})
        return found if 2 * len(found) < len(self.sites) else frozenset()

    @cached_property
    def _suspects(self) -> frozenset[PeerId]:
        """The sites that do not lead. All members must find the same leader, so this rule must not change."""
        found = self._accused(lambda _, site: site.sound)
        return found if 2 * len(found) <= len(self.sites) else frozenset()

    def _accused(self, sound: Callable[[PeerId, SiteState], Marks]) -> frozenset[PeerId]:
        """Return the sites with more verdicts against them than for them. `sound` returns the latter of one judge."""
        against = Counter(mark for site in self.sites.values() for mark in site.broken)
        if not (self.is_bounded and against):
            return frozenset()
        against.subtract(mark for peer, site in self.sites.items() for mark in sound(peer, site))
        return frozenset(peer for peer in self.sites if against[mark_of(peer)] > 0)

    # Voters -----------------------------------------------------------------------------------------------------------

    @cached_property
    def lost(self) -> frozenset[PeerId]:
        """The voters that a founder has given up."""
        orders = (self.posts[founder].voter_order for founder in self.founders if founder in self.posts)
        valid = [order for order in orders if order and order.voters_since == self.log.voters_since]
        return frozenset(peer for order in valid for peer in self.log.voters if mark_of(peer) in order.lost)

    @cached_property
    def voters(self) -> frozenset[PeerId]:
        """The members that decide the next entry. If none remains, the first remaining founder takes over."""
        out = self.gone | self.lost
        return frozenset(self.log.voters) - out or frozenset([peer for peer in self.founders if peer not in out][:1])

    @cached_property
    def has_majority(self) -> bool:
        """Whether enough voters are training for a version with a number."""
        if not len(self.log):  # the founder decides the first entry, even if it does not train
            return self.voters <= self.online
        return 2 * len(self.voters & self.training.keys()) > len(self.voters)

    def is_quorum(self, members: Iterable[PeerId]) -> bool:
        """Return whether these members are enough for a step towards the next version."""
        deciding = self.voters if self.has_majority else frozenset(self.participants)
        return 2 * len(deciding.intersection(members)) > len(deciding)

    @cached_property
    def poll(self) -> Poll:
        votes = {peer: posts.vote for peer, posts in self.posts.items() if posts.vote and peer not in self.gone}
        votes = {peer: vote for peer, vote in votes.items() if self._is_credible(vote, votes)}
        leaders = self._trusted(self.voters & self.training.keys()) or sorted(self.voters & self.online)
        return Poll(Vote(len(self.log), self.log.head), self.voters, votes, self.online, leaders)

    def _is_credible(self, vote: Vote, votes: Mapping[PeerId, Vote]) -> bool:
        """Under a robust rule, another log counts only if a founder or a third of the members have its last entry."""
        if not self.is_robust or (vote.length <= len(self.log) and self.log.contains(vote.head)):
            return True
        backers = {peer for peer, one in votes.items() if vote.head in (one.head, one.accepted and one.accepted.entry)}
        are_many = includes_honest(backers, self.voters) or includes_honest(backers, votes)
        return are_many or not backers.isdisjoint(self.founders)

    @cached_property
    def leader(self) -> PeerId | None:
        """The member that merges the next version."""
        return self.poll.leader if self.has_majority else next(iter(self._trusted(self.offers)), None)

    def _trusted(self, members: Iterable[PeerId]) -> list[PeerId]:
        """Return the members by rank, without suspects, and those whose candidates a quorum has rejected."""
        distrusted = {peer: one.distrusted for peer, one in self.approvals.items() if one.distrusted}

        def critics(member: PeerId) -> list[PeerId]:
            return [peer for peer, marks in distrusted.items() if mark_of(member) in marks]

        trusted = sorted(member for member in members if not (distrusted and self.is_quorum(critics(member))))
        return [member for member in trusted if member not in self._suspects] or trusted

    @property
    def is_behind(self) -> bool:
        """Whether an online member has entries that the local log lacks."""
        return any(vote.length > len(self.log) for peer, vote in self.poll.votes.items() if peer in self.online)

    # The newest version -----------------------------------------------------------------------------------------------

    @cached_property
    def rollbacks(self) -> list[RollbackOrder]:
        """The rollbacks that are not in the log yet, oldest first. They apply at once, even without a majority."""
        done_at = max((one.at for one in self.log.rollbacks), default=-1)
        posts = {founder: self.posts[founder] for founder in self.founders if founder in self.posts}
        orders = {(founder, order) for founder, one in posts.items() for order in (one.order, one.rollback) if order}
        due = ((founder, order) for founder, order in orders if order.at > done_at and self._names_version(order))
        return sorted(RollbackOrder(order.at, founder, order.number) for founder, order in due)

    def _names_version(self, order: FounderOrder) -> bool:
        version = self.log.versions.get(order.number)
        return version is not None and order.model in (None, version.model)

    @property
    def current(self) -> Version | None:
        """The version from which training continues. It may be provisional."""
        if self.rollbacks:
            return self.log.versions[self.rollbacks[-1].number]
        return self.log.newest

    def provisional_of(self, peer: PeerId) -> ProvisionalId | None:
        found = self.posts[peer].provisional
        return found if found and found.generation == self.log.generation else None

    @property
    def restart_point(self) -> tuple[int, ...]:
        """Changes each time that trainers must continue from `current`. It is empty if they need not."""
        if self.rollbacks:
            return self.log.generation, self.rollbacks[-1].at
        return self.log.era if self.log.ends_training else ()

    @property
    def has_finish_order(self) -> bool:
        """Whether a founder wants a version now. A provisional one serves until a majority is online."""
        provisional = self.log.provisional_id
        served_at = provisional.at if provisional and not self.has_majority else -1
        orders = (order for order in self._orders.values() if not order.number)
        return any(order.generation == self.log.generation and order.at > served_at for order in orders)

    @cached_property
    def period(self) -> bytes:
        """A stamp of the newest version, the settings, and all members' data. Progress is judged within one."""
        return self._period_of(self.sites)

    def _period_of(self, members: Iterable[PeerId]) -> bytes:
        data = {peer: self.sites[peer].data for peer in members}
        return stamp_of(msgspec.msgpack.encode([self.log.generation, self.settings, data]))

    def has_settled_before_others_joined(self, peer: PeerId) -> bool:
        """Return whether a member found its loss flat as the only site, and the swarm now has further sites."""
        return len(self.sites) > 1 and peer in self.sites and self.sites[peer].settled == self._period_of([peer])

    @cached_property
    def has_news(self) -> bool:
        """Whether the swarm needs a new version, mostly because members, data or settings have changed."""
        log = self.log
        if log.coverage is None or not self.covers_settings:
            return True
        if (log.provisional_id and self.has_majority) or not self.banned.isdisjoint(log.coverage.data):
            return True
        if self.late_judges or (self.has_finish_order and log.newest != log.default):
            return True
        for peer, site in self.sites.items():
            covered = log.coverage.data.get(peer, b"")
            if covered != site.data and (peer in self.training or covered != site.trained):
                return True
        return False

    @property
    def present_coverage(self) -> Coverage:
        """The coverage that leaves no news."""
        return Coverage(self.settings, {peer: site.data for peer, site in self.sites.items()})

    @property
    def covers_settings(self) -> bool:
        """Whether the settings are those of the newest version or rollback."""
        return self.log.coverage is not None and self._are_settings_current(self.log.coverage.settings)

    def _are_settings_current(self, stamp: bytes) -> bool:
        return stamp in (self.settings, self.spelled_settings)

    @property
    def is_resting(self) -> bool:
        return bool(self.rollbacks) or (self.log.ends_training and not self.has_news)

    @property
    def _orders(self) -> dict[PeerId, FounderOrder]:
        found = {founder: self.posts.get(founder, MemberPosts()).order for founder in self.founders}
        return {founder: order for founder, order in found.items() if order}

    # A choice without a lost site (`joint.py`) ------------------------------------------------------------------------

    @cached_property
    def inputs(self) -> bytes:
        """A stamp of the settings and of all members' data."""
        return stamp_of(msgspec.msgpack.encode(self.present_coverage))

    def is_open(self, choice: OpenChoice) -> bool:
        """Return whether the newest version has one of these models, and a lost site may still prefer another."""
        newest = {one.model for peer in self.training if (one := self.provisional_of(peer))}
        if not newest and self.log.newest is not None and not self.log.ends_training:
            newest = {self.log.newest.model}
        is_chosen = bool(newest) and newest <= set(choice.models)
        return is_chosen and choice.inputs == self.inputs and bool(self._awaited_by(choice, self.log.versions.values()))

    def _awaited_by(self, choice: OpenChoice, versions: Iterable[Version]) -> frozenset[PeerId]:
        judges = (version.present for version in versions if version.model in choice.models)
        return self.sites_in(choice.awaited).difference(*judges)

    @cached_property
    def open_choice(self) -> OpenChoice | None:
        """The candidates of the next version, if an online member has kept those of the last one."""
        posts = (self.posts[peer].open_choice for peer in self.sites if peer in self.online)
        return next((choice for choice in posts if choice and self.is_open(choice)), None)

    @cached_property
    def late_judges(self) -> frozenset[PeerId]:
        """The lost sites that have reconnected. The next version waits for their evaluations."""
        if self.open_choice is None:
            return frozenset()
        versions = [*self.log.versions.values(), *(one.version for one in self.log.provisionals)]
        return self._awaited_by(self.open_choice, versions).intersection(self.training)

    # The next version -------------------------------------------------------------------------------------------------

    @cached_property
    def offers(self) -> dict[PeerId, ModelOffer]:
        found = {peer: self.posts[peer].offer for peer in self.participants}
        return {peer: offer for peer, offer in found.items() if offer and offer.generation == self.log.generation}

    @property
    def candidates(self) -> tuple[bytes, ...]:
        """The models that the leader wants evaluated."""
        leader = self.leader
        found = self.posts[leader].candidates if leader in self.participants else None
        return found.models if found and found.generation == self.log.generation else ()

    @property
    def parent(self) -> bytes | None:
        """The model of the version that the candidates must beat."""
        found = self.posts[self.leader].candidates if self.leader and self.candidates else None
        return found.parent if found else None

    @property
    def choice_to_keep(self) -> OpenChoice | None:
        """The present candidates, if they must be kept for lost sites."""
        found = self.posts[self.leader].candidates if self.leader and self.candidates else None
        return (
            OpenChoice(found.generation, self.inputs, found.models, found.awaited) if found and found.awaited else None
        )

    def evaluations(self, model: bytes) -> dict[PeerId, SignedEvaluation]:
        """Return the evaluations of a model that are in the members' documents."""
        return {peer: one for peer in self.sites for one in self.posts[peer].evaluations if one.model == model}

    def counted_evaluations(self, model: bytes) -> dict[PeerId, SignedEvaluation]:
        """Return the evaluations of a model by the sites that are not broken."""
        return {peer: one for peer, one in self.evaluations(model).items() if peer not in self.broken}

    def evaluators(self, models: Iterable[bytes]) -> set[PeerId]:
        """Return the members that have evaluated all these models."""
        return set(self.sites).intersection(*map(self.evaluations, models))

    @cached_property
    def approvals(self) -> dict[PeerId, Approval]:
        found = {peer: self.posts[peer].approval for peer in self.sites}
        return {peer: one for peer, one in found.items() if one and one.generation == self.log.generation}
