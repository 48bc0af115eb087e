"""Mixing rules that evaluate the received models on local data."""

from typing import Annotated, Literal

import msgspec

from aggregation import Component
from aggregation.errors import NeedsError, SpaceError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import CoefMixer, FullMixer, ranks
from aggregation.mixers.stats import Stats, require_finite, stats_of
from aggregation.neighbourhood import Ctx, Evaluator, Neighbourhood
from aggregation.param_space import Segment
from aggregation.store import Store
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, M = K + 1 with the local model first, W width of the channel, C classes


class LossWeighted(CoefMixer, Component):
    """Take the mean of all models, weighted by how low their loss is on local data.

        x_i ← Σ_j a_j v_j,   a_j = exp(−β F_i(v_j)) / Σ_k exp(−β F_i(v_k))

    j and k run over the local model and the received ones. F_i is the loss on the validation data of node i, and a
    non-finite loss counts as infinite. β → ∞ picks the best model, and β = 0 gives the plain mean. This is the
    consensus point of consensus-based optimization, without its noise. Mixing weights are not used. A node that
    receives nothing keeps its model. Assumption: a low local loss means a good model. That alone is no defence, because
    a harmful model with a moderate loss keeps its share. Early in training all losses are similar, and this is the
    plain mean. Against attackers, combine it with a rule on distances. Cost: O(K·W) and K+1 evaluations.
    Source: [Pinnau et al. 2017, A consensus-based model for global optimization and its mean-field limit].
    """

    class Config(Parameters, frozen=True):
        beta: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 10.0
        """How much a lower loss counts. Larger: closer to taking the best model alone, noisier on a small evaluation
        set. 0: the plain mean."""

    config: Config
    needs = frozenset({"loss"})

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        """Return the softmax of −β·loss without the local entry, or zeros if no loss is finite."""
        assert s.loss is not None
        finite_BM = s.loss.isfinite()
        best_B1 = s.loss.masked_fill(~finite_BM, torch.inf).min(dim=1, keepdim=True).values
        a_BM = (-self.config.beta * (s.loss - best_B1)).exp().masked_fill(~finite_BM, 0.0)
        total_B1 = a_BM.sum(dim=1, keepdim=True)
        return (a_BM / total_B1.masked_fill(total_B1 == 0, 1.0))[:, 1:]


class Ubar(CoefMixer, Component):
    """Average with the neighbours that are near the local model and do at least as well on local data.

        x_i ← α x_i + (1 − α) 1/|R| Σ_{j ∈ R} v_j,   R = {j ∈ S : F_i(v_j) ≤ F_i(x_i)},   S the ρ-share nearest to x_i

    S are the max(1, ⌊ρ k⌋) nearest of the k received models, with ties broken by peer id. F_i is the loss on the
    validation data of node i. If no model of S passes, R is the one with the lowest loss. If S is empty or has no
    finite loss, the node keeps its model. Mixing weights are not used. The paper's gradient step is left to the local
    step. Assumption: each node has at least one honest neighbour, and ρ is at most the share of honest neighbours. Even
    a majority of attackers is then rejected if their models are farther away or worse. Cost: O(K·W) and |S|+1
    evaluations.
    Source: [Guo et al. 2021, Byzantine-Resilient Decentralized Stochastic Gradient Descent].
    """

    class Config(Parameters, frozen=True):
        rho: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.4
        """Share of the received models that is evaluated, nearest first. Larger: more models count. Above the share of
        honest neighbours: attackers reach the second test."""
        alpha: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.5
        """Weight of the local model against the mean of the accepted ones. Larger: slower agreement, less influence for
        an accepted attacker."""

    config: Config
    needs = frozenset({"norm", "loss"})

    def shortlist(self, s: Stats, ctx: Ctx) -> Tensor:
        """Return S: only its members are evaluated."""

        assert s.norm2 is not None
        num_B1 = s.meta.ok.sum(dim=1, keepdim=True)
        size_B1 = (self.config.rho * num_B1 + 1e-9).floor().clamp_min(1)  # the epsilon makes 0.29 · 100 give 29
        return s.meta.ok & (ranks(s.norm2.masked_fill(~s.meta.ok, torch.inf), s.meta.ids) < size_B1)

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:

        assert s.loss is not None
        loss_BK = s.loss[:, 1:].masked_fill(~self.shortlist(s, ctx), torch.inf)
        passed_BK = (loss_BK <= s.loss[:, :1]) & loss_BK.isfinite()
        best_BK = (ranks(loss_BK, s.meta.ids) == 0) & loss_BK.isfinite()
        chosen_BK = torch.where(passed_BK.any(dim=1, keepdim=True), passed_BK, best_BK)
        return (1 - self.config.alpha) / chosen_BK.sum(dim=1, keepdim=True).clamp_min(1).double() * chosen_BK


WORST_SCORE = -100.0
"""Scores of single classes are cut off here, where the weight is 0 anyway (below -40)."""


class Bristle(FullMixer, Component):
    """Average each class's row of the output layer with the peers whose model does well on that class locally.

        s_pc = +d^(3 + f_c) if f_pc > f_c, else −d^(4 + f_c),                 d = 10 |f_c − f_pc|
        q_p  = max(0, mean_c f_pc − std_c f_pc)
        ω_pc = q_p max(0, 10 σ(max(s_pc, −100) / 100) − 4)
        x_c ← (x_c + Σ_p ω_pc v_pc) / (1 + Σ_p ω_pc)

    f_c is the F1 score of the local model on class c, and f_pc that of the local body with the head of peer p. Both use
    local test data. x_c is row c of all segments of kind "head". The rest of the model, a frozen body, does not change.
    Equal scores give ω = q_p, and much better scores up to 6 q_p. A score that is worse by more than 0.25 gives 0.

    A peer cannot know classes that its data lack. So it is judged only by its best `classes_per_peer` classes, and
    ω_pc = 0 for the others. A class is foreign if no model scores above 0 on it, because the test data lack it. Foreign
    classes get one weight per peer, with the unclipped Σ_c s_pc in place of s_pc.

    If more than `candidates` models arrive, they are sorted by the distance of their heads from the local head.
    Candidates are then drawn from the nearest, middle and farthest third with the shares (1−α)², 2α(1−α) and α², where
    α is `exploration`.

    It needs an evaluator (`NeedsError`) and a head (`SpaceError`). Mixing weights are not used. Partial messages are
    ignored, and a node that receives nothing keeps x. The number of attackers is not bounded, because a model that does
    badly gets weight 0. Assumption: the test data are good, and contain each class that honest peers are judged by.
    Cost: O(B·K·H) for H entries of the head, and min(K, candidates) + 1 evaluations per node.
    Source: [Verbraeken, de Vos & Pouwelse 2021, Bristle: Decentralized Federated Learning in Byzantine, Non-i.i.d.
    Environments]; constants as in the authors' jverbraeken/trustchain-superapp.
    """

    traits = frozenset({Trait.READS_DATA, Trait.PERSONAL})

    class Config(Parameters, frozen=True):
        classes_per_peer: Annotated[int, msgspec.Meta(ge=0)] = 0
        """Number of a peer's best classes that it is judged by. Smaller: peers that know few classes count for those,
        and so do attackers. 0: all classes, for i.i.d. data."""
        candidates: Annotated[int, msgspec.Meta(ge=1)] = 10
        """Number of received models that are evaluated. Larger: more is learned in a round, and each costs a pass over
        the test data."""
        exploration: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.4
        """Alpha, the tendency to pick candidates far from the local model. Larger: learns more from different data,
        evaluates more attackers. 0: only the nearest third."""
        prioritizer: Literal["thirds", "random"] = "thirds"
        """How candidates are drawn: by thirds of the distance, or all alike (ablation)."""

    config: Config

    def __call__(self, h: Neighbourhood, ctx: Ctx, st: Store | None = None) -> Tensor:

        head = [segment for segment in ctx.space.segments if segment.kind == "head"]
        if ctx.eval is None:
            raise NeedsError("bristle judges models, and the runtime gives no evaluator (ctx.eval is None)")
        if not head:
            raise SpaceError("bristle needs an output layer: segments of kind head")
        h = self.usable(h)
        out_BW = h.own.clone()
        candidate_BK = self._candidates(h, head, ctx)
        f_BC, f_BKC = _scores(h, head, candidate_BK, ctx.eval)
        if any(segment.shape[0] != f_BC.shape[1] for segment in head):
            raise SpaceError(f"the first axis of each head segment must be the {f_BC.shape[1]} classes")
        share_BKC = self._shares(f_BC, f_BKC, candidate_BK)
        for k in candidate_BK.any(dim=0).nonzero()[:, 0].tolist():
            share_BC1 = share_BKC[:, k, :, None].to(out_BW.device, out_BW.dtype)
            for s in head:
                rows = (len(out_BW), s.shape[0], -1)
                d_BCE = (h.v.slot(k, s.span, out_BW.device) - h.own[:, s.span]).reshape(rows)
                step_BCE = (share_BC1 * d_BCE).masked_fill_(share_BC1 == 0, 0.0)  # 0 · NaN is NaN
                out_BW[:, s.span] += step_BCE.flatten(1)
        if not bool(out_BW.isfinite().all()):
            require_finite(h)
        return out_BW

    def _shares(self, f_BC: Tensor, f_BKC: Tensor, candidate_BK: Tensor) -> Tensor:
        """Return ω / (1 + Σ ω), float64 [B, K, C]."""
        foreign_BC = torch.cat([f_BC[:, None], f_BKC], dim=1).amax(dim=1) <= 0
        judged_BKC = self._judged(f_BKC, foreign_BC)
        num_BK = judged_BKC.sum(dim=2).clamp_min(1)
        mean_BK = (f_BKC * judged_BKC).sum(dim=2) / num_BK
        std_BK = (((f_BKC - mean_BK[:, :, None]) * judged_BKC).square().sum(dim=2) / num_BK).sqrt()
        certainty_BK1 = (mean_BK - std_BK).clamp_min(0.0)[:, :, None]

        apart_BKC = 10.0 * (f_BC[:, None] - f_BKC).abs()
        is_better = f_BKC > f_BC[:, None]
        score_BKC = torch.where(is_better, apart_BKC ** (3 + f_BC[:, None]), -(apart_BKC ** (4 + f_BC[:, None])))
        total_BK1 = (score_BKC * judged_BKC).sum(dim=2, keepdim=True)
        omega_BKC = certainty_BK1 * _gain(score_BKC.clamp_min(WORST_SCORE)) * judged_BKC
        omega_BKC = torch.where(foreign_BC[:, None], certainty_BK1 * _gain(total_BK1), omega_BKC)
        omega_BKC = omega_BKC.masked_fill(~candidate_BK[:, :, None], 0.0)
        return omega_BKC / (1.0 + omega_BKC.sum(dim=1, keepdim=True))

    def _judged(self, f_BKC: Tensor, foreign_BC: Tensor) -> Tensor:
        """Return the classes that judge each peer, bool [B, K, C]: its best ones among those in the test data."""
        num = self.config.classes_per_peer or f_BKC.shape[2]
        known_BKC = ~foreign_BC[:, None].expand_as(f_BKC)
        order_BKC = f_BKC.masked_fill(~known_BKC, -1.0).argsort(dim=2, descending=True, stable=True)
        return known_BKC & (order_BKC.argsort(dim=2) < num)

    def _candidates(self, h: Neighbourhood, head: list[Segment], ctx: Ctx) -> Tensor:
        """Return which slots are evaluated, bool [B, K]: all ok slots, or a sample if there are too many."""

        ok_BK, limit = h.meta.ok, self.config.candidates
        received_B = ok_BK.sum(dim=1)
        crowded = (received_B > limit).nonzero()[:, 0].tolist()
        if not crowded:
            return ok_BK
        parts = [stats_of(h.columns(segment.span), frozenset({"norm"})).norm2 for segment in head]
        distance_BK = torch.stack([part for part in parts if part is not None]).sum(dim=0)
        rank_BK = distance_BK.masked_fill(~ok_BK, torch.inf).argsort(dim=1, stable=True).argsort(dim=1)
        chosen_BK = ok_BK.clone()
        for b in crowded:  # each row has its own generator
            taken = self._draw(int(received_B[b]), ctx.rng(b, "bristle.candidates"))
            in_order = torch.zeros(ok_BK.shape[1], dtype=torch.bool)
            in_order[taken] = True
            chosen_BK[b] = in_order.to(ok_BK.device)[rank_BK[b]]
        return chosen_BK

    def _draw(self, received: int, generator: torch.Generator) -> list[int]:
        """Draw `candidates` ranks below `received`. Rank 0 is the nearest model."""
        order = torch.randperm(received, generator=generator).tolist()
        limit = self.config.candidates
        if self.config.prioritizer == "random":
            return order[:limit]
        taken = [
            rank
            for third, quota in enumerate(_quotas(limit, self.config.exploration))
            for rank in [r for r in order if 3 * r // received == third][:quota]
        ]
        rest = [rank for rank in range(received) if rank not in taken]  # a third was smaller than its quota
        return taken + rest[: limit - len(taken)]


def _gain(score: Tensor) -> Tensor:
    return (10.0 * (score / 100.0).sigmoid() - 4.0).clamp_min(0.0)


def _quotas(num: int, exploration: float) -> list[int]:
    """Split `num` by the shares (1−α)², 2α(1−α), α², by largest remainders; the nearer third first."""
    a = exploration
    exact = [num * (1 - a) ** 2, num * 2 * a * (1 - a), num * a**2]
    whole = [int(share) for share in exact]
    for third in sorted(range(3), key=lambda i: round(whole[i] - exact[i], 9))[: num - sum(whole)]:
        whole[third] += 1
    return whole


def _scores(h: Neighbourhood, head: list[Segment], candidate_BK: Tensor, evaluator: Evaluator) -> tuple[Tensor, Tensor]:
    """Return the F1 scores of the local model [B, C] and of the candidates [B, K, C], float64; 0 for other slots.

    One model per node is in memory at a time.
    """
    f_BC = _f1(evaluator, h.own, candidate_BK.device)
    f_BKC = f_BC.new_zeros(*candidate_BK.shape, f_BC.shape[1])
    for k in candidate_BK.any(dim=0).nonzero()[:, 0].tolist():
        candidate_B1 = candidate_BK[:, k, None]
        model_BW = h.own.clone()
        for segment in head:
            v_BE = h.v.slot(k, segment.span, h.own.device)
            model_BW[:, segment.span] = torch.where(candidate_B1.to(v_BE.device), v_BE, h.own[:, segment.span])
        f_BKC[:, k] = _f1(evaluator, model_BW, candidate_BK.device).masked_fill(~candidate_B1, 0.0)
    return f_BC, f_BKC


def _f1(evaluator: Evaluator, model_BW: Tensor, device: torch.device) -> Tensor:
    return evaluator.per_class_f1(model_BW[:, None])[:, 0].to(device, torch.float64).nan_to_num(0.0)
