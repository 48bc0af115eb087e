"""Algorithms that send a weight together with the model: push-sum and gossip learning."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.algorithms.base import Algorithm
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, Neighbourhood, Values, block
from aggregation.store import Channel, Delivery, Store, model_channel
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, D and W entries of the model, S parts

MASS = "push-sum.p"
STABLE_WEIGHT = 0.5  # several steps can reach their optimum, and over twice that way ends further from it than it began


class PushSum(Algorithm, Component):
    """Send each receiver an equal share of the model mass and of the weight, and train on their quotient.

        x = z / p,   p = 1 at first                         gradient at x; local steps Δ:  z ← z + Δ
        (z, p) ← (z, p) / (k + 1)                            k receivers each get such a share
        z ← z + Σ_j z_j,   p ← p + Σ_j p_j                   received shares

    The state is x and p, with z = p x. Sending does not change x, and receiving is a weighted mean:

        x ← x + Σ_j p_j/(p + Σ p) · (z_j/p_j − x)

    Links may be one-way and may change at any time. If no share is lost or duplicated, Σ z and Σ p = n are conserved,
    and all x tend to Σ z / n. So shares that did not arrive are refunded to the sender. Without refunds Σ p would
    decay, and the mean would drift. The rule of channel z must be `linear`, because a robust rule creates and destroys
    mass. The swarm's weights are not used. A node that receives nothing keeps x. A local step moves x by Δ/p, so a peer
    that sends more than it receives takes larger steps. The paper has one step in a round. Several steps move x by at
    most 2Δ, because more can diverge. So the steps of a node with p < 1/2 then count less in the mean.
    Channels: z [B, D] and pw [B, 1], MASS. Cost: that of the rule, and one model per receiver.
    Source: [Assran, Loizou, Ballas & Rabbat 2019, Stochastic Gradient Push for Distributed Deep Learning];
    [Kempe, Dobra & Gehrke 2003, Gossip-Based Computation of Aggregate Information].
    """

    traits = frozenset({Trait.BY_PROGRESS})

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (
            Channel("z", Delivery.MASS, lambda space: space.width),
            Channel("pw", Delivery.MASS, lambda _: 1, codec=False),
        )

    @property
    def conserved(self) -> Callable[[Store], Tensor]:
        return lambda st: torch.cat([st[MASS].double() * st["x"].double(), st[MASS].double()], dim=1)

    def init(self, st: Store, ctx: Ctx) -> None:
        st[MASS] = st["x"].new_ones(len(st["x"]), 1)

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Apply the local steps to the mass z, which scales their effect on x by 1/p."""
        x_BD, p_B1 = st["x"], st[MASS]
        p_B1 = p_B1.clamp_min(STABLE_WEIGHT).where(H[:, None].to(p_B1.device) > 1, p_B1)
        for span in ctx.space.trained:  # steps of running statistics must not be scaled
            x_BD[:, span] = x0[:, span] + (x_BD[:, span] - x0[:, span]) / p_B1

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        """Give away k of k + 1 shares, and return one share. x does not change."""
        p_B1, k_B1 = st[MASS], k_out[:, None].to(st[MASS])
        share_B1 = p_B1 / (k_B1 + 1)
        st[MASS] = p_B1 - k_B1 * share_B1
        return {"z": share_B1 * st["x"], "pw": share_B1}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        p_B1 = st[MASS]
        _, k, _ = inbox.channels["pw"].shape
        p_BK = torch.cat(
            [p_B1[:, :0], *(inbox.channels["pw"].slot(j, slice(0, 1), p_B1.device) for j in range(k))], dim=1
        )
        ok_BK = inbox.meta.ok.to(p_BK.device) & (p_BK > 0)  # a share needs a positive weight
        p_BK = p_BK.masked_fill(~ok_BK, 0.0)
        total_B1 = p_B1 + p_BK.sum(dim=1, keepdim=True)
        shares_BK = (p_BK / total_B1).to(inbox.meta.w)
        neighbourhood = replace(
            inbox,
            meta=replace(inbox.meta, ok=ok_BK.to(inbox.meta.ok.device), w=shares_BK),
            channels={"z": Quotients(inbox.channels["z"], p_BK)},
        ).neighbourhood("z", st["x"])
        st["x"] = mixers["z"](neighbourhood, ctx, st)
        st[MASS] = total_B1

    def refund(self, st: Store, channel: str, lost: Tensor) -> None:
        """Add `lost` back to z or to p. The caller refunds both channels, in either order."""
        p_B1 = st[MASS]
        if channel == "z":
            st["x"] = st["x"] + lost / p_B1
        elif channel == "pw":
            st[MASS] = p_B1 + lost
            st["x"] = st["x"] * (p_B1 / st[MASS])
        else:
            super().refund(st, channel, lost)


class Quotients:
    """`Values` of the models z_j / p_j, computed piece by piece. Slots of weight zero are not finite."""

    def __init__(self, z: Values, p_BK: Tensor) -> None:
        self._z = z
        self._p = p_BK

    @property
    def shape(self) -> tuple[int, int, int]:
        return self._z.shape

    @property
    def dtype(self) -> torch.dtype:
        return self._z.dtype

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        return self._z.slot(k, columns, device) / self._p[:, k, None].to(device)

    def rows(self, rows: Tensor | slice) -> Quotients:
        return Quotients(self._z.rows(rows), self._p[rows])

    def columns(self, columns: slice) -> Quotients:
        return Quotients(self._z.columns(columns), self._p)


class GossipLearning(Algorithm, Component):
    """Merge received models weighted by their age in local steps, with a separate age for each part of the model.

        x_i^p ← (t_i^p x_i^p + Σ_j t_j^p v_j^p) / (t_i^p + Σ_j t_j^p)
        t_i^p ← max(t_i^p, max_j t_j^p),   and t_i^p ← t_i^p + H for H local steps

    x^p are the entries d with d mod S = p, as in the selector `partition`. The sums run over the messages that contain
    part p. The age t counts the local steps behind a part, so a new or slow node has little weight. Ages replace the
    method's weights. For a single message this is the paper's merge, and several messages are merged at once. Untrained
    parts (all ages 0) are averaged uniformly. S = 1 is plain gossip learning. A node that receives nothing keeps its
    model and ages.
    Channels: x and age [B, S], both LATEST. Cost: that of the rule, called once per part.
    Source: [Hegedűs, Danner & Jelasity 2021, Decentralized learning works: An empirical comparison of gossip learning
    and federated learning]; [Ormándi, Hegedűs & Jelasity 2013, Gossip learning with linear models].
    """

    traits = frozenset({Trait.BY_PROGRESS})

    class Config(Parameters, frozen=True):
        parts: Annotated[int, msgspec.Meta(ge=1, le=4096)] = 1
        """S, number of parts with separate ages, as in the selector. 1: whole models."""

    config: Config

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (model_channel(), Channel("age", Delivery.LATEST, lambda _: self.config.parts, codec=False))

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        age_BS = self._age(st)
        age_BS += H.to(age_BS)[:, None]

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"x": st["x"], "age": self._age(st)}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        age_BS = self._age(st)
        neighbourhood = inbox.neighbourhood("x", st["x"])
        ages = inbox.neighbourhood("age", age_BS)
        merged_BW = torch.empty_like(st["x"])
        for p in range(self.config.parts):
            part = slice(p, None, self.config.parts)
            has_BK = (
                neighbourhood.meta.ok
                if neighbourhood.cov is None
                else neighbourhood.meta.ok & neighbourhood.cov[:, :, p].to(neighbourhood.meta.ok.device)
            )
            own_B, ages_BK = _ages(ages, p, has_BK)
            merged_BW[:, part] = mixers["x"](_weighed(neighbourhood.columns(part), own_B, ages_BK, has_BK), ctx, None)
            age_BS[:, p] = torch.maximum(own_B, ages_BK.amax(dim=1) if ages_BK.shape[1] else own_B).to(age_BS)
        st["x"] = merged_BW

    def _age(self, st: Store) -> Tensor:
        x_BW = st["x"]
        return st.state("gossip_learning.age", x_BW[:, :1].expand(-1, self.config.parts))


def _ages(ages: Neighbourhood, p: int, has_BK: Tensor) -> tuple[Tensor, Tensor]:
    """Return the local age [B] and the slots' ages [B, K] of part `p`, float64; zero for slots without that part."""

    ages_BK = block(ages.v, slice(p, p + 1), has_BK.device)[:, :, 0].double()
    return ages.own[:, p].to(has_BK.device).double(), ages_BK.masked_fill(~has_BK, 0.0).clamp_min(0.0)


def _weighed(neighbourhood: Neighbourhood, own_B: Tensor, ages_BK: Tensor, has_BK: Tensor) -> Neighbourhood:

    total_B = own_B + ages_BK.sum(dim=1)
    is_blank_B = total_B == 0
    share_BK = ages_BK / total_B.masked_fill(is_blank_B, 1.0)[:, None]
    alike_BK = has_BK / (1.0 + has_BK.sum(dim=1, keepdim=True).double())
    w_BK = alike_BK.where(is_blank_B[:, None], share_BK)
    return replace(neighbourhood, meta=replace(neighbourhood.meta, ok=has_BK, w=w_BK), cov=None)
