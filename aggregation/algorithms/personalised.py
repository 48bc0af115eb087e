"""Algorithms that do not simply average all models: FedCAC, population based training, KnFu and prototypes."""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.algorithms.base import Algorithm
from aggregation.errors import ConditionError, NeedsError, ShapeError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, Neighbourhood, Public, Values, block
from aggregation.param_space import ParamSpace
from aggregation.steps import step_traits
from aggregation.store import Channel, Delivery, Store, model_channel
from topology.parameters import Parameters
from topology.registry import ComponentSpec
from topology.traits import Trait, Traits

# B nodes, K slots, M = K + 1 with the local node first (prototypes: entries), D entries of the model, C classes or
# columns of a piece, P public samples, R rows of C entries, F numbers of an entry, E numbers of an embedding

MASK = "fedcac.mask"
CHUNK_ENTRIES = 1 << 17


class FedCAC(Algorithm, Component):
    """Mix the critical parameters only with similar peers, and all other parameters with all neighbours.

        c = |(x − x⁰) ⊙ x|,   M_i = the ⌊τ n⌋ largest of c in each tensor of n entries
        O_jk = 1 − ‖M_j − M_k‖₁ / (‖M_j‖₁ + ‖M_k‖₁)
        θ_i = mean O + (t/β) (max O − mean O),   over pairs j ≠ k of {i} ∪ {received}
        C_i = {j received : O_ij ≥ θ_i}
        x_i ← M_i ⊙ mix(x_i, {x_j : j ∈ C_i}) + (1 − M_i) ⊙ mix(x_i, {x_j : j received})

    x⁰ and x are the model before and after the local steps, so c is the first-order sensitivity of the loss to a
    parameter. t is the round. Around round β only the most similar peers remain in C_i. Later it is empty, and critical
    parameters stay private. On a complete graph this equals the paper's server, which uses all pairs of clients. The
    weights of excluded peers are redistributed in proportion. Before its first training a node has no mask, and mixes
    all parameters with all neighbours. Running statistics are never critical. There is no defence against attackers,
    because a copied mask counts as similar.
    Channels: x and mask (1 bit per entry), both LATEST. Cost: twice that of the rule, O(B·K²·D) for the overlaps, and
    memory for two models.
    Source: [Wu et al. 2023, Bold but Cautious: Unlocking the Potential of Personalized Federated Learning through
    Cautiously Aggressive Collaboration].
    """

    traits = frozenset({Trait.PERSONAL})

    class Config(Parameters, frozen=True):
        critical: Annotated[float, msgspec.Meta(gt=0, lt=1)] = 0.5
        """τ, share of critical entries of each tensor. Larger: more personal models."""
        rounds: Annotated[int, msgspec.Meta(ge=1)] = 100
        """β, rounds until critical parameters become private. Larger: longer collaboration, with more peers."""

    config: Config

    @property
    def channels(self) -> tuple[Channel, ...]:
        mask = Channel("mask", Delivery.LATEST, lambda space: space.width, dtype="bit", codec=False)
        return (model_channel(), mask)

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Find the critical entries. A node that did no step keeps its mask."""
        mask_BD = st.state(MASK, st["x"].bool())
        trained_B1 = (H > 0).to(mask_BD.device)[:, None]
        for segment in ctx.space.segments:
            count = math.floor(self.config.critical * segment.size + 1e-9)  # the epsilon makes 0.29 · 100 give 29
            if segment.kind == "buffer" or count == 0:
                continue
            x_Bn = st["x"][:, segment.span]
            top_Bk = ((x_Bn - x0[:, segment.span]) * x_Bn).abs().topk(count, dim=1).indices
            found_Bn = torch.zeros_like(x_Bn, dtype=torch.bool).scatter_(1, top_Bk, value=True)
            mask_BD[:, segment.span] = found_Bn.where(trained_B1, mask_BD[:, segment.span])

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"x": st["x"], "mask": st.state(MASK, st["x"].bool())}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        neighbourhood = inbox.neighbourhood("x", st["x"])
        mask_BD = st.state(MASK, st["x"].bool())
        similar_BK = self._similar(mask_BD, inbox, ctx)
        w_BK = inbox.meta.w.masked_fill(~inbox.meta.ok, 0.0)
        kept_BK = w_BK.masked_fill(~similar_BK, 0.0)
        share_B1 = 1.0 - (w_BK - kept_BK).sum(dim=1, keepdim=True)
        kept_BK = kept_BK / share_B1.masked_fill(~similar_BK.any(dim=1, keepdim=True), 1.0)
        few = replace(neighbourhood, meta=replace(neighbourhood.meta, ok=similar_BK, w=kept_BK))
        # The rule is called twice in a round, so it gets no store.
        general_BD = mixers["x"](neighbourhood, ctx, None)
        st["x"] = mixers["x"](few, ctx, None).where(mask_BD, general_BD)

    def _similar(self, mask_BD: Tensor, inbox: Inbox, ctx: Ctx) -> Tensor:
        """Return which slots are in C_i, bool [B, K]."""
        ok_BK = inbox.meta.ok
        present_BM = torch.nn.functional.pad(ok_BK, (1, 0), value=True)
        overlap_BMM = _overlap(mask_BD, inbox.channels["mask"], present_BM)
        m = present_BM.shape[1]
        pair_BMM = present_BM[:, :, None] & present_BM[:, None, :] & ~torch.eye(m, dtype=torch.bool)
        count_B = pair_BMM.sum(dim=(1, 2))
        mean_B = overlap_BMM.masked_fill(~pair_BMM, 0.0).sum(dim=(1, 2)) / count_B.clamp_min(1)
        max_B = overlap_BMM.masked_fill(~pair_BMM, -torch.inf).amax(dim=(1, 2))
        progress_B = ctx.t.to(mean_B) / self.config.rounds
        threshold_B = mean_B + progress_B * (max_B.where(count_B > 0, mean_B) - mean_B)
        has_mask_B = mask_BD.any(dim=1).to(ok_BK.device)
        return ok_BK & ((overlap_BMM[:, 0, 1:] >= threshold_B[:, None] - 1e-12) | ~has_mask_B[:, None])


def _overlap(mask_BD: Tensor, masks: Values, present_BM: Tensor) -> Tensor:
    """Return the overlaps O of the present masks, float64 [B, M, M]. Two empty masks have overlap 0."""
    b, m = present_BM.shape
    device = mask_BD.device
    common_BMM = torch.zeros(b, m, m, dtype=torch.float64, device=device)
    columns = max(1, CHUNK_ENTRIES // max(1, b))  # counts in a piece are below 2²⁴: exact in float32
    for start in range(0, mask_BD.shape[1], columns):
        piece = slice(start, min(start + columns, mask_BD.shape[1]))
        slots = [masks.slot(k, piece, device) for k in range(m - 1)]
        bits_BMC = torch.stack([mask_BD[:, piece], *slots], dim=1).float()
        bits_BMC.masked_fill_(~present_BM.to(device)[:, :, None], 0.0)
        common_BMM += bits_BMC @ bits_BMC.transpose(1, 2)
    size_BM = common_BMM.diagonal(dim1=1, dim2=2)
    both_BMM = size_BM[:, :, None] + size_BM[:, None, :]
    return (2 * common_BMM / both_BMM.masked_fill(both_BMM == 0, 1.0)).to(present_BM.device)


FACTOR = "pbt.factor"


class PopulationBasedTraining(Algorithm, Component):
    """Train with an individual learning rate, and adopt a neighbour's model and rate if it does better locally.

        x_i ← x_i − η c_i g_i,   c_i = spread^u at first,  u uniform on [−1, 1]
        j* = argmin_j F_i(x_j):   if F_i(x_j*) < (1 − margin) F_i(x_i):   x_i ← x_j*,   c_i ← c_j* · 1.2^{±1}

    Models are not averaged. Good learning rates spread together with the models that they produced, so the swarm finds
    a rate and its schedule during training. Only the loss on up to a few hundred local samples counts, never a
    neighbour's claim. Without validation data, or under differential privacy, nothing is adopted. The local step must
    scale with the gradient, so `adam` and `lion` do not work.
    Channels: x and factor, LATEST. Cost: K + 1 evaluations once in `every` rounds.
    Source: [Jaderberg et al. 2017, Population Based Training of Neural Networks].
    """

    class Config(Parameters, frozen=True):
        spread: Annotated[float, msgspec.Meta(ge=1, le=1e6)] = 10.0
        """Initial factors of the learning rate are between 1/spread and spread."""
        every: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 5
        """Rounds from one comparison to the next. Larger: less work."""
        margin: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.05
        """Share of the local loss by which a neighbour's loss must be lower. Larger: fewer adoptions by chance, and
        more variety."""

    config: Config

    @property
    def channels(self) -> tuple[Channel, ...]:
        return model_channel(), Channel("factor", Delivery.LATEST, lambda _: 1, codec=False, trust=False)

    def require(self, step: ComponentSpec, outer: ComponentSpec | None, recorded: Traits | None = None) -> None:
        if Trait.SCALE_FREE in step_traits(step, recorded):
            raise ConditionError(
                f"algorithm 'pbt' scales gradients, which changes nothing for local step {step.name!r}"
            )
        if outer is not None:
            raise ConditionError("algorithm 'pbt' takes models over as they are: leave the outer optimizer out")

    def init(self, st: Store, ctx: Ctx) -> None:
        u_B = torch.stack([torch.rand((), generator=ctx.rng(row, "pbt")) for row in range(st.num_nodes)])
        st[FACTOR] = (self.config.spread ** (2.0 * u_B.double() - 1.0)).to(st["x"])[:, None]

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        return g * st[FACTOR]

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"x": st["x"], "factor": st[FACTOR]}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        if ctx.eval is None or not bool(inbox.meta.ok.any()):
            return
        self._take_over(st, inbox, ctx, due=(ctx.t + 1) % self.config.every == 0, margin=self.config.margin)

    def catch_up(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        if ctx.eval is not None and bool(inbox.meta.ok.any()):
            self._take_over(st, inbox, ctx, due=ctx.t >= 0, margin=0.0)

    def _take_over(self, st: Store, inbox: Inbox, ctx: Ctx, *, due: Tensor, margin: float) -> None:

        assert ctx.eval is not None
        x_BD, ok_BK = st["x"], inbox.meta.ok.to(st["x"].device)
        v_BKD = block(inbox.channels["x"], slice(None), x_BD.device).to(x_BD).where(ok_BK[:, :, None], x_BD[:, None])
        loss_BM = ctx.eval.loss(torch.cat([x_BD[:, None], v_BKD], dim=1)).to(x_BD.device).nan_to_num(torch.inf)
        best_B = loss_BM[:, 1:].masked_fill(~ok_BK, torch.inf).argmin(dim=1)
        best_loss_B = loss_BM[:, 1:].gather(1, best_B[:, None])[:, 0]
        wins_B = due.to(x_BD.device) & (best_loss_B < (1.0 - margin) * loss_BM[:, 0])
        factors_BK = inbox.first("factor").to(x_BD)
        for row in wins_B.nonzero()[:, 0].tolist():
            factor = float(factors_BK[row, best_B[row]])
            if not 1e-6 <= factor <= 1e6:  # no honest peer has such a factor
                continue
            st["x"][row] = v_BKD[row, best_B[row]]
            up = bool(torch.randint(0, 2, (), generator=ctx.rng(row, "pbt")))
            st[FACTOR][row] = factor * (1.2 if up else 1 / 1.2)


class KnFu(Algorithm, Component):
    """Learn from the neighbours' predictions on public samples, weighted by how well their labels cover local ones.

        e_ij = exp(−KL(q_i ‖ q_j)),   q = (1 − ε)·p + ε/C,   e_ii = 1
        a_ij = w_ij e_ij / Σ_k w_ik e_ik,   k over i and the received j
        T_i = Σ_j a_ij s_j
        x_i ← x_i − η ∇ (1/P) Σ KL(T_i ‖ s(x_i)),   E times, Σ over the P samples

    s [P, C] are a model's class probabilities on the public samples, and p [C] the shares of the classes in a node's
    training labels. w are the mixing weights, with w_ii = 1 − Σ_j w_ij. A neighbour that lacks a local class gets a
    small weight, and one with additional classes a slightly reduced weight. The paper's abstract does not define the
    weights, so e is this project's choice. No parameters are sent, so models may differ in layout and initial values.
    Running statistics do not change. A node that receives nothing keeps its model.

    The rule of channel "softmax" mixes the s_j with the weights a. Each row of the result is rescaled to sum 1, which a
    coordinate-wise rule such as the median needs. Rules that evaluate models or use their layers make no sense here. A
    message is ignored if a row has a negative or non-finite entry, or sums to 0. Other rows are scaled to sum 1. So
    with `linear`, j moves each row of T_i by at most 2·a_ij in ‖·‖₁. However, a peer can lie about p to get e = 1, and
    p reveals its label distribution.

    A public task sets these samples aside from its training data. A task on local data names a file (`public`).
    Channels: softmax [B, P·C] and labels [B, C], LATEST, without codec. Cost: 2 E + 2 passes over the P samples, a mix
    of P·C entries, and memory for K such slots. No state.
    Source: [Seyedmohammadi, Atapour, Abouei & Mohammadi 2024, KnFu: Effective Knowledge Fusion].
    """

    traits = frozenset({Trait.PERSONAL})

    class Config(Parameters, frozen=True):
        samples: Annotated[int, msgspec.Meta(ge=1)]
        """P, public samples. More: better targets; message and work grow in proportion."""
        classes: Annotated[int, msgspec.Meta(ge=2)]
        """C, number of classes of the task. All peers must use the same value."""
        steps: Annotated[int, msgspec.Meta(ge=1)] = 5
        """E, distillation steps per round. More: closer to the neighbours' predictions, farther from local data, more
        work."""
        lr: Annotated[float, msgspec.Meta(gt=0)] = 0.2
        """η, learning rate of distillation by plain gradient descent. Larger: like more steps. Too large: diverges."""
        smoothing: Annotated[float, msgspec.Meta(ge=1e-9, le=1)] = 0.01
        """ε, share of the uniform distribution in q. Larger: more weight for neighbours that lack local classes. 1: all
        count the same."""

    config: Config

    @property
    def public(self) -> tuple[int, int]:
        return self.config.samples, self.config.classes

    @property
    def channels(self) -> tuple[Channel, ...]:
        width, classes = self.config.samples * self.config.classes, self.config.classes
        return (
            Channel("softmax", Delivery.LATEST, lambda _: width, codec=False),
            Channel("labels", Delivery.LATEST, lambda _: classes, codec=False),
        )

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        x_BD = st["x"]
        return {"softmax": self._predictions(x_BD, ctx).flatten(1), "labels": self._shares(x_BD, ctx)}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:

        x_BD, received_BK = st["x"], inbox.meta.ok
        own_BPC, shares_BC = self._predictions(x_BD, ctx), self._shares(x_BD, ctx)
        theirs_BKPC, has_softmax_BK = _distributions(inbox.channels["softmax"], own_BPC)
        shares_BK1C, has_labels_BK = _distributions(inbox.channels["labels"], shares_BC[:, None])
        # Empty slots are read too. The mask removes them together with malformed ones.
        ok_BK = received_BK & (has_softmax_BK & has_labels_BK).to(received_BK.device)
        effect_BK = self._effect(shares_BC, shares_BK1C[:, :, 0]).to(inbox.meta.w)
        meta = replace(inbox.meta, ok=ok_BK, w=_weights(inbox.meta.w.masked_fill(~ok_BK, 0.0), effect_BK))
        fused_BW = mixers["softmax"](Neighbourhood.dense(own_BPC.flatten(1), theirs_BKPC.flatten(2), meta), ctx, st)
        targets_BPC = _rescaled(fused_BW.view_as(own_BPC), own_BPC)
        taught_BD = x_BD
        for _ in range(self.config.steps):
            taught_BD = taught_BD - self.config.lr * _public(ctx).distil(taught_BD, targets_BPC)
        st["x"] = taught_BD.where(ok_BK.any(dim=1, keepdim=True).to(x_BD.device), x_BD)

    def _predictions(self, x_BD: Tensor, ctx: Ctx) -> Tensor:
        expected = (len(x_BD), self.config.samples, self.config.classes)
        return _fits("probabilities", _public(ctx).probabilities(x_BD), expected).to(x_BD)

    def _shares(self, x_BD: Tensor, ctx: Ctx) -> Tensor:
        expected = (len(x_BD), self.config.classes)
        return _fits("label_shares", _public(ctx).label_shares(), expected).to(x_BD)

    def _effect(self, own_BC: Tensor, theirs_BKC: Tensor) -> Tensor:
        """Return the similarity e of the label distributions, float64 [B, K]."""
        even = self.config.smoothing / self.config.classes
        q_BC = own_BC.double() * (1.0 - self.config.smoothing) + even
        q_BKC = theirs_BKC.double() * (1.0 - self.config.smoothing) + even
        divergence_BK = (q_BC[:, None] * (q_BC.log()[:, None] - q_BKC.log())).sum(dim=2)
        return (-divergence_BK).exp()


def _public(ctx: Ctx) -> Public:
    if ctx.public is None:
        raise NeedsError("knfu compares models on public samples, and the runtime has none (ctx.public is None)")
    return ctx.public


def _fits(what: str, found: Tensor, expected: tuple[int, ...]) -> Tensor:
    if tuple(found.shape) != expected:
        raise ShapeError(f"{what} must be {expected} by `samples` and `classes`, got {tuple(found.shape)}")
    return found


def _distributions(values: Values, like_BRC: Tensor) -> tuple[Tensor, Tensor]:
    """Return the slots as rows of sum 1, [B, K, R, C], malformed rows zeroed; and which slots are valid, [B, K]."""

    b, k, _ = values.shape
    v_BKRC = block(values, slice(None), like_BRC.device).to(like_BRC).view(b, k, *like_BRC.shape[1:])
    sum_BKR = v_BKRC.sum(dim=3)
    is_sound_BKR = (v_BKRC >= 0).all(dim=3) & sum_BKR.isfinite() & (sum_BKR > 0)
    rows_BKRC = v_BKRC / sum_BKR[:, :, :, None]
    return rows_BKRC.where(is_sound_BKR[:, :, :, None], 0.0), is_sound_BKR.all(dim=2)


def _weights(w_BK: Tensor, effect_BK: Tensor) -> Tensor:
    """Return the weights a [B, K]. The local node gets the remainder to 1."""
    own_B1 = 1.0 - w_BK.sum(dim=1, keepdim=True)
    share_BK = w_BK * effect_BK
    total_B1 = own_B1 + share_BK.sum(dim=1, keepdim=True)
    return share_BK / total_B1


def _rescaled(mixed_BPC: Tensor, own_BPC: Tensor) -> Tensor:
    """Return rows that sum to 1. A row that the rule left empty falls back to the local one."""
    kept_BPC = mixed_BPC.clamp_min(0.0)  # rounding may give negative values
    sum_BP1 = kept_BPC.sum(dim=2, keepdim=True)
    return (kept_BPC / sum_BP1).where(sum_BP1 > 0, own_BPC)


KNOWN, NAME = "prototypes.known", "prototypes.name"
HEAD = 3
"""Length of an entry's header: two numbers for the peer's name, then the version (0 marks an unused entry)."""
HALF_NAME = 1 << 24
"""Whole numbers up to this one are exact in float32."""
FAR = 100.0
"""The bias of a class without samples is minus this factor times the largest squared norm of a class mean."""


class Prototypes(Algorithm, Component):
    """Classify by the nearest class mean over the data of all peers, without any training.

        n_ic = |S_ic|,   s_ic = Σ_{a ∈ S_ic} z(a);   μ_c = Σ_i s_ic / Σ_i n_ic,   i over all known peers
        class of a = argmin_c ‖z(a) − μ_c‖² = argmax_c (w_c·z(a) + b_c),   w_c = 2 μ_c,   b_c = −‖μ_c‖²

    S_ic are the samples of class c at peer i, and z(a) is the input of the last layer for sample a. w and b become the
    weights and biases of that layer, so the model is evaluated, exported and used as usual. The earlier layers never
    change and must be the same on all peers: pretrained, or random from the common seed. Each device reads each of its
    samples once. The method's local step, mixer and weights are not used. Long embeddings give class probabilities near
    0 or 1.

    An *entry* contains one peer's n_ic and s_ic. Each peer keeps the newest entry of every peer, and sends all entries
    in each exchange. So order and duplicates do not matter, and entries advance one hop per exchange. Peers with the
    same entries have the same classifier to the bit: that of all their data in one place. A new peer catches up in one
    exchange. The entry of a peer stays if it leaves or loses all its data. If its data change, it sends a new entry.
    There is no defence against wrong sums, and a sum over few samples reveals much about them.
    Channel: entries [B, M, 3 + C + C·E], LATEST, without codec, about 4·M·C·(E + 1) bytes. Entries are summed in
    float64. Cost: O(M·C·E) per message.
    Source: [Hendryx, KC, Walls & Morrison 2021, Federated Reconnaissance: Efficient, Distributed, Class-Incremental
    Learning]; nearest means as in [Snell, Swersky & Zemel 2017, Prototypical Networks for Few-shot Learning].
    """

    traits = frozenset({Trait.COMMON_START})

    class Config(Parameters, frozen=True):
        peers: Annotated[int, msgspec.Meta(ge=1, le=65_536)] = 32
        """M, number of devices whose samples can count, including those that left. With more devices, all use the same
        M of them. Larger: messages grow in proportion."""

    config: Config
    embeds = True

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (Channel("entries", Delivery.LATEST, lambda space: self.config.peers * _length(space), codec=False),)

    def require(self, step: ComponentSpec, outer: ComponentSpec | None, recorded: Traits | None = None) -> None:
        if outer is not None:
            raise ConditionError("prototypes are exact as they are: leave method.outer out")

    def init(self, st: Store, ctx: Ctx) -> None:
        """Start without entries. A node that restarts with another model keeps its name and its entries."""
        if NAME in st:
            return
        x_BD = st["x"]
        seeds = [ctx.rng(row, "prototypes").initial_seed() % HALF_NAME**2 for row in range(len(x_BD))]
        st[NAME] = torch.tensor([divmod(seed, HALF_NAME) for seed in seeds], dtype=torch.float32).view(-1, 2)
        st[KNOWN] = torch.zeros(len(x_BD), self.config.peers, _length(ctx.space))

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"entries": self._with_own(st, st[KNOWN], ctx).flatten(1).to(st["x"].device)}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        known_BMF, entries = st[KNOWN], inbox.channels["entries"]
        for slot in range(entries.shape[1]):
            received_BW = entries.slot(slot, slice(None), known_BMF.device)
            received_BW = received_BW.masked_fill(~inbox.meta.ok[:, slot, None].to(received_BW.device), 0.0)
            known_BMF = self._newest(known_BMF, received_BW.to(known_BMF).view(len(received_BW), self.config.peers, -1))
        st[KNOWN] = self._with_own(st, known_BMF, ctx)
        _classify(st["x"], st[KNOWN], ctx.space)

    def _with_own(self, st: Store, known_BMF: Tensor, ctx: Ctx) -> Tensor:
        """Return the entries including the local one, which gets a new version if the local sums have changed."""
        if ctx.embedded is None:
            raise NeedsError("prototypes sums up embeddings, and the runtime has none (ctx.embedded is None)")
        sums_BCZ = ctx.embedded.class_sums(st["x"])
        count_BC, sum_BCE = sums_BCZ[:, :, 0], sums_BCZ[:, :, 1:]
        own_BF = torch.cat([count_BC, sum_BCE.flatten(1)], dim=1).to(known_BMF)
        name_B2 = st[NAME].to(known_BMF.device)
        is_own_BM = (known_BMF[:, :, :2] == name_B2[:, None]).all(dim=2) & (known_BMF[:, :, 2] > 0)
        before_BF = known_BMF.masked_fill(~is_own_BM[:, :, None], 0.0).sum(dim=1)
        has_samples_B = count_BC.sum(dim=1).to(known_BMF.device) > 0
        is_new_B = has_samples_B & (before_BF[:, HEAD:] != own_BF).any(dim=1)
        made_BF = torch.cat([name_B2, before_BF[:, 2:3] + 1.0, own_BF], dim=1)
        return self._newest(known_BMF, made_BF.masked_fill(~is_new_B[:, None], 0.0)[:, None])

    def _newest(self, known_BMF: Tensor, others_BNF: Tensor) -> Tensor:
        """Return the newest entry of each peer, sorted by name. Keeps only the first M peers."""
        all_BNF = torch.cat([known_BMF, others_BNF], dim=1)
        name_BN = all_BNF[:, :, 0].long() * HALF_NAME + all_BNF[:, :, 1].long()
        name_BN = name_BN.masked_fill(all_BNF[:, :, 2] <= 0, HALF_NAME**2)  # unused entries sort last
        by_version = all_BNF[:, :, 2].sort(dim=1, descending=True, stable=True).indices
        order_BN = by_version.gather(1, name_BN.gather(1, by_version).sort(dim=1, stable=True).indices)
        name_BN = name_BN.gather(1, order_BN)
        is_first_BN = name_BN < HALF_NAME**2
        is_first_BN[:, 1:] &= name_BN[:, 1:] != name_BN[:, :-1]
        place_BN = is_first_BN.cumsum(dim=1) - 1
        rows, slots = (is_first_BN & (place_BN < self.config.peers)).nonzero(as_tuple=True)
        kept_BMF = known_BMF.new_zeros(len(known_BMF), self.config.peers, known_BMF.shape[2])
        kept_BMF[rows, place_BN[rows, slots]] = all_BNF[rows, order_BN[rows, slots]]
        return kept_BMF


def _length(space: ParamSpace) -> int:
    """Return F, the length of an entry."""
    classes, width = space.last_layer[0].shape
    return HEAD + classes * (1 + width)


def _classify(x_BD: Tensor, known_BMF: Tensor, space: ParamSpace) -> None:
    """Write the nearest-mean classifier into the last layer of `x_BD`. Without samples the layer is unchanged."""
    weight, bias = space.last_layer
    classes, width = weight.shape
    total_BF = known_BMF[:, 0, HEAD:].double()
    for entry in range(1, known_BMF.shape[1]):  # sequential, so that any batch gives the same bits
        total_BF = total_BF + known_BMF[:, entry, HEAD:]
    count_BC1, sum_BCE = total_BF[:, :classes, None], total_BF[:, classes:].view(-1, classes, width)
    mean_BCE = sum_BCE / count_BC1.clamp_min(1.0)
    length_BC = mean_BCE.square().sum(dim=2)
    never_BC = FAR * length_BC.amax(dim=1, keepdim=True).expand_as(length_BC)
    bias_BC = -length_BC.where(count_BC1[:, :, 0] > 0, never_BC)
    is_known_B1 = (count_BC1 > 0).any(dim=1).to(x_BD.device)
    for segment, values in ((weight, 2.0 * mean_BCE.flatten(1)), (bias, bias_BC)):
        x_BD[:, segment.span] = values.to(x_BD).where(is_known_B1, x_BD[:, segment.span])
