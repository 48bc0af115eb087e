"""This device's knowledge of all sites: their sizes, whether they are ready to train, and their weights in the model.

    the trainer has loaded its data ──samples──▶ shared state ──▶ all members ──▶ `Weighting` of each round

Neighbours also report their sizes in each manifest, which is newer.
"""

import math
import statistics
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Set

import trio
from msgspec.structs import replace

from aggregation.sites import SiteRule, Weighting, lead_in_rows
from peer.core.messages import PeerId
from peer.core.rounds.influence import Influence
from peer.core.run.roll import Column, Roll, last_return
from peer.identity import public_key_of
from peer.node.node import Node
from peer.state.member_report import NO_MOMENTUM, SAMPLES, samples_in
from peer.state.schema import MetricValue, as_text

BeforeMix = Callable[[int], Awaitable[None]]
"""Gets the round of the next mix, which is already in the roll."""


class Sites:
    """The sites of `node`'s swarm. `rule` is None if their sizes are ignored.

    is_hidden      the size of the local data stays on this device
    all_report     all members have a version that publishes its size, so a member without one is still starting
    has_one_mean   each round ends with one mean for all members, by hops or from a sample
    """

    def __init__(
        self,
        node: Node,
        rule: SiteRule | None = None,
        *,
        is_hidden: bool = False,
        all_report: bool = False,
        has_one_mean: bool = False,
        influence: Influence | None = None,
    ) -> None:
        self.rule = rule
        self.influence = influence or Influence(node.membership.own_id)
        self.newest = Weighting()  # the last result of `weighting`
        self.num_given_up = 0  # members whose scripts keep failing, so the first round does not wait for them
        self.num_without_samples = 0  # members that were expected to train, but only measure
        self.others_only_measure = False  # there are other members, but none will ever send a model
        self.needs_start_members = True  # until an operator ends the wait of the first round
        self.roll = Roll()
        self.before_mix: BeforeMix | None = None
        self._rates: dict[PeerId, float] = {}  # of the scripts that have reported one lately
        self._new_rates: dict[PeerId, float] = {}
        self._momentum_from: dict[PeerId, int] = {}  # as in `LocalRate`
        self._node = node
        self._has_one_mean = has_one_mean
        self._has_published_veto = False  # any online member
        self._is_hidden = is_hidden
        self._all_report = all_report
        self._own_rows: int | None = None
        self._offered: Mapping[PeerId, int] = {}
        self._published: dict[PeerId, int] = {}
        self._read_at: tuple[trio.Event, ...] = ()  # the events that were current when `_published` was read

    @property
    def is_complete(self) -> bool:
        """Whether all members get the same mean."""
        return self._has_one_mean or self._node.graph.is_complete()

    def publish(self, samples: int) -> None:
        """Announce the size of the local training set, and with it that this device is ready to train."""
        self._own_rows, state = samples, self._node.state
        shown = 0 if self._is_hidden else samples
        if state is not None and samples_in(state.own_entries) != shown:
            state.put({SAMPLES: as_text(MetricValue(0, shown))})

    def publish_veto(self, vetoes_momentum: bool) -> None:
        """Announce whether the local script rules out the momentum. Members know it in time if `publish` follows."""
        state = self._node.state
        if state is not None and vetoes_momentum != (NO_MOMENTUM in state.own_entries):
            state.put({NO_MOMENTUM: as_text(MetricValue(0, 1.0)) if vetoes_momentum else None})

    def note_rate(self, peer: PeerId, rate: float) -> None:
        """Record the learning rate of a script. Forget the sites that have been silent since its last report."""
        if peer in self._rates:
            self._rates = dict(list(self._rates.items())[list(self._rates).index(peer) + 1 :])
        if peer in self._published_rows():
            self._rates[peer] = self._new_rates[peer] = rate

    def take_new_rates(self) -> dict[PeerId, float]:
        """Return the learning rates that other scripts have reported since the last call."""
        rates, self._new_rates = self._new_rates, {}
        return rates

    def pause_momentum(self, peer: PeerId, until: int) -> None:
        """Record the round from which a site allows momentum again."""
        self._momentum_from[peer] = until

    def has_return(self, round: int) -> bool:
        """Return whether an online site has paused the momentum."""
        return any(round < until and peer in self.rows() for peer, until in self._momentum_from.items())

    def rounds_apart(self) -> int:
        """Return for how long a fifth of the rows was offline, if it returns in the next mix. Otherwise return 0."""
        absences = self.roll.absences(self.others(), Column.ONLINE)
        missed = last_return({site: one for site, one in absences.items() if not one.is_new}, self.share_of)
        return len(missed) if missed.stop == self.roll.round else 0

    def rows(self) -> dict[PeerId, int]:
        """Return the size of each online member that trains, as far as it is known."""
        own = {} if self._own_rows is None else {self._node.membership.own_id: self._own_rows}
        return {**self._published_rows(), **self._offered, **own}

    def weighting(self, samples: int, offered: Mapping[PeerId, int] | None = None) -> Weighting:
        """Return how this site counts now. `offered` has the sizes in the neighbours' newest manifests."""
        self.publish(samples)
        self._offered = offered or {}
        if self.rule is not None:
            self.newest = self.rule.weighting(
                samples, self.rule.sizes(self.rows().values()), is_complete=self.is_complete
            )
            if self._has_published_veto:
                self.newest = replace(self.newest, has_veto=True)
        if self._rates:
            self.newest = replace(self.newest, others_rate=statistics.median(self._rates.values()))
        return self.newest

    def in_round(self, samples: int, others: Mapping[PeerId, int]) -> Weighting:
        """Return how this site counts in a round whose models have these examples, as Flower's clients report them."""
        if self.rule is not None:
            rows = {**self.rows(), **others, self._node.membership.own_id: samples}
            self.newest = self.rule.weighting(samples, self.rule.sizes(rows.values()), is_complete=self.is_complete)
        return self.newest

    def in_sample(self, samples: int, order: Iterable[PeerId], size: int) -> Weighting:
        """Return how this site counts in a round in which the first `size` online members of `order` train."""
        weighting, rows = self.weighting(samples), self.rows()
        return weighting.in_sample([rows[peer] for peer in order if peer in rows], size)

    def mean_weights(self, rows: Iterable[int]) -> tuple[float, ...]:
        """Return the weights of models in a mean of all, as `SiteRule.mean_weights` does."""
        return () if self.rule is None else self.rule.mean_weights(rows)

    def due_weights(self, members: Iterable[PeerId], samples: int) -> dict[PeerId, float]:
        """Return the weights in a mix that has the models of all `members`. An unknown size counts as `samples`."""
        rows = self.rows()
        counted = {peer: self.newest.counted(rows.get(peer, samples)) for peer in members}
        total = sum(counted.values()) or 1.0
        return {peer: weight / total for peer, weight in counted.items()}

    def num_ready(self) -> int:
        """Return the number of members that can begin a round at once, as far as this device can know."""
        if self._all_report and self._node.state is not None:
            return len(self.rows())
        return len(self._node.membership.learners())

    def degree(self, neighbours: Collection[PeerId]) -> int:
        """Return the number of neighbours that share a mix. A newcomer may turn out to have no samples."""
        if self._all_report and self._node.state is not None:
            return len(self.rows().keys() & neighbours)
        return len(neighbours)

    def num_excused(self) -> int:
        """Return the number of members that the first round does not need. None replaces one that is still starting."""
        is_any_starting = self.num_ready() < len(self._node.membership.learners())
        return self.num_given_up + (0 if is_any_starting else self.num_without_samples)

    async def changed(self, look_s: float) -> None:
        """Return when `num_ready` may have changed. With a shared state, return after `look_s` at the latest."""
        state = self._node.state
        with trio.move_on_after(math.inf if state is None else look_s):
            await (state.changed if self._all_report and state is not None else self._node.view_changed).wait()

    def others(self) -> Set[PeerId]:
        """Return the other online members that train."""
        return set(self._node.learners()) - {self._node.membership.own_id}

    def lead(self, others: Set[PeerId], mates: Set[PeerId]) -> float:
        """Return by how much `others` would count more in a mix than this site and its `mates`. They may be offline."""
        own_side = {self._node.membership.own_id, *mates}
        theirs, ours = (list(map(self.rows_of, side)) for side in (others - own_side, own_side))
        return lead_in_rows(self.rule, theirs, ours)

    def share_of(self, sites: Set[PeerId]) -> float:
        """Return how much some online members would count in a mix of all."""
        members = sorted(self.others() | {self._node.membership.own_id})
        weights = self.rule.mean_weights(map(self.rows_of, members)) if self.rule else ()
        shares = dict(zip(members, weights or [1 / len(members)] * len(members), strict=True))
        return math.fsum(shares.get(peer, 0.0) for peer in sites)

    def rows_of(self, peer: PeerId) -> int:
        """Return the size of a site that may be offline, or 0 if it is unknown."""
        state = self._node.state
        if peer == self._node.membership.own_id:
            return self._own_rows or 0
        if peer in self._offered or state is None:
            return self._offered.get(peer, 0)
        try:
            return samples_in(state.documents.entries(public_key_of(peer))) or 0
        except ValueError:  # another member has named it, and it is no peer id
            return 0

    def _published_rows(self) -> dict[PeerId, int]:
        node, state = self._node, self._node.state
        if state is not None and self._read_at != (state.changed, node.view_changed):
            self._read_at = state.changed, node.view_changed
            documents = {peer: state.documents.entries(public_key_of(peer)) for peer in node.learners()}
            found = {peer: samples_in(entries) for peer, entries in documents.items()}
            self._has_published_veto = any(NO_MOMENTUM in entries for entries in documents.values())
            self._published = {peer: rows for peer, rows in found.items() if rows is not None}
        return self._published
