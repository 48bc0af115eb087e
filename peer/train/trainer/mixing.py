"""Gives received models to the method's mixing rule, and judges their authors. Imports torch."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from aggregation.algorithms import Algorithm
from aggregation.contribution import slot_reputations
from aggregation.neighbourhood import Ctx, Inbox, Meta, Outliers, Reach
from aggregation.seeding import derived_seed, peer_number
from aggregation.store import MessageLayout
from peer.config.sites import may_reject
from peer.core.messages import PeerId
from peer.core.rounds.influence import ModelChange, ModelWeight
from peer.identity import peer_id_of
from peer.train.client.requests import LabelSuspects, Slot
from peer.train.oracles.local import LocalOracle
from peer.train.tensors import distances, norm
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.label_check import LabelCheck
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import LocalSteps, MixInput
from peer.train.trainer.snapshots import ReceivedMessages

MAX_RATIO = 1e9  # an infinite one would not fit into JSON
VIEW = "trainer.view"  # store key: a hash of the neighbours in the previous gossip step, int64 [1]


class Mixing:
    """The mixes of `learner`, for as long as its samples stay the same."""

    def __init__(self, learner: Learner, steps: LocalSteps) -> None:
        self._learner = learner
        self._steps = steps
        self._labels = _label_check(learner)
        self.outliers: dict[PeerId, ModelChange] = {}  # of the single models in the last mix

    @property
    def label_suspects(self) -> LabelSuspects:
        return LabelSuspects() if self._labels is None else self._labels.suspects

    def read(self, slots: Sequence[Slot]) -> ReceivedMessages:
        learner = self._learner
        received = learner.format.read([slot.path for slot in slots], learner.x[learner.piece.span])
        if learner.attacker is not None:
            for name, vectors in learner.message.unpack(received.models).items():
                learner.attacker.observe(name, vectors, [slot.manifest.author for slot in slots])
        return received

    def disagreement(self, received: ReceivedMessages) -> float:
        """Return the mean distance of the received models from the local one, relative to its norm."""
        learner = self._learner
        if not learner.message.has_model:
            return 0.0
        span = learner.piece.span
        spans = learner.judged.part(span).parameters
        with heartbeats(learner.heartbeat, "comparing models"):
            found = distances(learner.x[span], received.models, spans, num_parts=learner.turns.count)
        finite = [*filter(math.isfinite, found)]
        distance = sum(finite) / len(finite) if finite else 0.0
        size = norm(learner.x[span], spans) if learner.turns.has_pieces else learner.norm  # which is cached
        return distance / max(size, torch.finfo(learner.x.dtype).tiny)

    def apply(self, mix: MixInput, *, is_behind: bool) -> dict[PeerId, ModelWeight]:
        """Apply the mixing rule, and return the weights. With too few models for its guarantee, there are none.

        `is_behind`: the local model lacks rounds, so it gets no weight in a hop.
        """
        learner, slots = self._learner, mix.slots
        ctx = learner.ctx(mix.gossip_step, mix.degree)
        authors = [peer_id_of(slot.manifest.author) for slot in slots]
        meta = _meta(authors, slots)
        self._check_view([slot.manifest.author for slot in slots], ctx)
        evaluator = None
        if learner.config.disclosure.data_may_steer:  # an evaluator reads local data without noise
            evaluator = learner.oracle.evaluator(ctx.rng(0, "samples to judge by"))
        arrived = {} if mix.received.arrived is None else {"x": mix.received.arrived}
        channels = MessageLayout(learner.message.channels, learner.piece.space).unpack(mix.received.models)
        has_other_base_B = torch.tensor([mix.received.has_other_base])
        reach = None if learner.is_over(mix.gossip_step) else partial(self._reach, mix)
        inbox = Inbox(
            meta, channels, arrived, _hop_weights(slots, is_behind), has_other_base_B, reach, mix.received.sent
        )
        if any(mix.received.is_empty):
            inbox = replace(inbox, is_empty=torch.tensor([mix.received.is_empty]))
        self._check_labels(inbox, slots, ctx)
        is_last_step = (mix.gossip_step + 1) % learner.config.gossip_steps == 0
        ends_round = is_last_step and not (learner.is_over(mix.gossip_step) or mix.has_more_hops)
        with learner.turns.within(learner.state.store, replace(ctx, eval=evaluator)) as (store, ctx):
            given = learner.method.mix(store, inbox, ctx, last=ends_round, catching_up=mix.catching_up)
        self.outliers = {} if given.outliers is None else _by_author(given.outliers, authors, slots)
        if not learner.method.has_enough_models(meta).all():
            return {}
        planned_K, got_K = given.planned[0], given.got[0]
        if not may_reject(learner.config, learner.method.features):  # such a rule may favour the local model on purpose
            planned_K = planned_K.minimum(got_K).where(got_K > 0, planned_K)
        return dict(zip(authors, map(ModelWeight, planned_K.tolist(), got_K.tolist(), strict=False), strict=True))

    def _reach(self, mix: MixInput) -> Reach:
        reach_BK = torch.tensor([self._steps.reach(mix)], dtype=torch.float64)
        return Reach(reach_BK, is_local=self._steps.has_own_optimizer)

    def reputations(self, slots: Sequence[Slot]) -> dict[PeerId, float]:
        """Return the contribution score of each author in `slots` that has one."""
        learner = self._learner
        if learner.method.ledger is None or not slots:
            return {}
        authors = [peer_id_of(slot.manifest.author) for slot in slots]
        meta = Meta.single([peer_number(author) for author in authors])
        found = slot_reputations(learner.state.store, meta)[0].tolist()
        return {author: one for author, one in zip(authors, found, strict=True) if not math.isnan(one)}

    def _check_view(self, authors: Sequence[bytes], ctx: Ctx) -> None:
        """Call the algorithm's `on_view` if the neighbours differ from those of the previous gossip step."""
        learner = self._learner
        algorithm = learner.method.algorithm
        if type(algorithm).on_view is Algorithm.on_view:
            return
        view = torch.tensor([derived_seed(0, b"".join(authors), "", 0, "view") >> 1])
        before = learner.state.store.get(VIEW, view)
        learner.state.store[VIEW] = view
        if not torch.equal(before, view):
            algorithm.on_view(learner.state.store, ctx)

    def _check_labels(self, inbox: Inbox, slots: Sequence[Slot], ctx: Ctx) -> None:
        learner = self._learner
        if self._labels is None or not slots:
            return
        self._labels.look(
            inbox.neighbourhood("x", learner.state.store["x"]),
            [slot.manifest for slot in slots],
            ctx.rng(0, "samples to compare labels by"),
            are_sums=any(slot.is_sum for slot in slots),
        )
        if learner.device.type == "cpu":  # the module has borrowed a neighbour's model, and mixing needs that memory
            learner.space.unflatten_(learner.model, learner.x)


def _label_check(learner: Learner) -> LabelCheck | None:
    """Return the check for wrong labels. It needs local data, models in the messages, and no privacy noise."""
    oracle = learner.oracle
    is_rare = any(channel.name == "x" for channel in learner.message.rare)  # NaN in most messages
    has_models = learner.message.has_model and not is_rare and learner.config.disclosure.data_may_steer
    is_whole = not learner.turns.has_pieces
    return LabelCheck(oracle) if isinstance(oracle, LocalOracle) and has_models and is_whole else None


def _by_author(outliers: Outliers, authors: Sequence[PeerId], slots: Sequence[Slot]) -> dict[PeerId, ModelChange]:
    """Return the findings on the single models of this round."""
    changes = map(
        ModelChange, outliers.ratio[0].clamp_max(MAX_RATIO).tolist(), outliers.is_outlier[0].tolist(), strict=False
    )
    return {
        author: change
        for author, slot, change in zip(authors, slots, changes, strict=True)
        if not (slot.is_sum or slot.age_rounds or math.isnan(change.ratio))
    }


def _meta(authors: Sequence[PeerId], slots: Sequence[Slot]) -> Meta:
    manifests = [slot.manifest for slot in slots]
    return Meta.single(
        [peer_number(author) for author in authors],
        degree=[one.degree for one in manifests],
        age=[slot.age_rounds for slot in slots],
        steps=[one.steps for one in manifests],
        samples=[one.samples for one in manifests],
        origin_version=[one.seq for one in manifests],
    )


def _hop_weights(slots: Sequence[Slot], is_behind: bool) -> Tensor | None:
    """Return the weights [1, K] of the sums in a hop, or None without hops."""
    shares = [slot.summand.share for slot in slots if slot.summand is not None]
    if not shares:
        return None
    total = sum(shares) if is_behind else 1.0
    return torch.tensor([shares], dtype=torch.float64) / (total or 1.0)
