"""Gradient tracking over noisy messages: VRA-DGT."""

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

import msgspec

from aggregation.algorithms.base import Algorithm
from aggregation.algorithms.shared_updates import as_bytes, decoded
from aggregation.codecs import registry as codecs
from aggregation.errors import build_nested, check_nested
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, Neighbourhood
from aggregation.store import Channel, Delivery, Store
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, D entries of the model, N bytes of a packet

GRADIENTS = "vra-dgt.g"
VECTORS = {"x": "x", "s": "vra-dgt.s"}
"""Channel -> the entry of the Store that it sends."""


class VraDgt(Algorithm):
    """Track the average gradient over coarsely rounded messages, and average the rounding noise away over the rounds.

        x_i ← x_i − η·(g_i + d_i^s),   H times;   s_i ← s_i + d_i^s + the mean of these g_i
        for z = x and z = s:   m_i = C(z_i⁻ + (z_i − z_i⁻) / γ),   z_i⁻ ← z_i
                               d_i^z ← (1 − γ)·d_i^z + γ·(mix(m_i, {m_j}) − m_i)
        x_i ← x_i + d_i^x,   γ = max(least, (t + 1)^−power) in round t

    s is the sum of all tracked gradients, and z⁻ is z at the previous message. Without noise, d^z = mix(z) − z for any
    γ, and one local step gives `gradient-tracking`. The noise of the codec C enters d with the factor γ, so its
    variance shrinks by γ/(2 − γ). The codec must be unbiased. Changes are magnified by 1/γ, so a small γ needs slowly
    changing models. The error of a lost message fades within about 1/γ rounds.

    Differences from the paper: this recursion is derived from its abstract, so details may differ. The paper also
    covers channel noise and privacy noise. Here the noise is rounding, which the sender knows. It mixes its own rounded
    message too, so noise never moves the mean of all models. Models are mixed after the local step, and the learning
    rate follows that step's schedule. Stochastic gradients are used without the variance reduction of VRA-DSGT. `least`
    and the exact messages are additions. In one of `model_every` exchanges, x and s are sent exactly, with γ = 1. This
    removes old errors and mixes running statistics. A new peer catches up slowly, unless it starts in such an exchange.
    Assumption: W is symmetric and doubly stochastic, and changes rarely.
    Channels: mx and ms (a packet each), is_sent [B, 1], and x and s (8·D bytes) in one of `model_every` exchanges, all
    LATEST. The rules of x and s also mix the packets. Cost: two mixes, memory 6 D, and K·D for decoded packets.
    Source: [Zhao & Liu 2025, Efficient Gradient Tracking Algorithms for Distributed Optimization Problems with Inexact
    Communication].
    """

    traits = frozenset({Trait.BY_GRADIENT, Trait.ONE_MESSAGE})

    in_step: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        codec: dict[str, Any] = msgspec.field(default_factory=lambda: {"name": "lattice", "bits": 4})
        """Table with the `name` of an unbiased codec and its parameters."""
        power: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.75
        """How fast gamma falls with the rounds. Larger: less noise. 0: no noise reduction."""
        least: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.05
        """Smallest gamma. Smaller: less noise, but a lost message does harm for longer."""
        model_every: Annotated[int, msgspec.Meta(ge=2, le=1_000_000)] = 50
        """Period, in exchanges, of exact messages. Larger: less traffic, but the error of a lost message stays for
        longer."""

        def __post_init__(self) -> None:
            check_nested(codecs, self.codec)
            name = self.codec["name"]
            if codecs.is_builtin(name) and not build_nested(codecs, self.codec).unbiased:
                raise ValueError(f"codec: {name!r} is biased, so its error does not average out; use 'lattice'")

    def __init__(self, config: Config) -> None:
        self.config = config
        self._codec = build_nested(codecs, config.codec)

    @property
    def channels(self) -> tuple[Channel, ...]:
        every, codec = self.config.model_every, self._codec
        exact = [Channel(name, Delivery.LATEST, lambda s: s.width, codec=name == "x", every=every) for name in VECTORS]
        packets = [
            Channel(f"m{name}", Delivery.LATEST, lambda s: codec.for_space(s).num_bytes(s.width), "u8", codec=False)
            for name in VECTORS
        ]
        return *exact, *packets, Channel("is_sent", Delivery.LATEST, lambda _: 1, codec=False)

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        st.state(GRADIENTS, g).add_(g)
        return g + _pull(st, "s")

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Add the tracked gradient to s, for the nodes that did a step."""
        sum_BD, steps_B1 = st.state(GRADIENTS, x0), H.to(x0)[:, None]
        st.state(VECTORS["s"], x0).add_((_pull(st, "s") + sum_BD / steps_B1).masked_fill(steps_B1 == 0, 0.0))
        sum_BD.zero_()

    def init(self, st: Store, ctx: Ctx) -> None:
        self._restart(st)

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        x_BD = st["x"]
        packets, is_sent_B = self._packets(st, ctx)
        return {
            **{name: st.state(entry, x_BD) for name, entry in VECTORS.items()},
            **{f"m{name}": packet_BN.to(x_BD.device) for name, packet_BN in packets.items()},
            "is_sent": is_sent_B.to(x_BD)[:, None],
        }

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        x_BD, meta = st["x"], inbox.meta
        is_fresh_BK = (meta.ok & (meta.age == 0)).cpu()  # an older packet contains changes that d may already have
        has_exact_BK = is_fresh_BK & inbox.first("x").isfinite().cpu()
        is_exact_B = has_exact_BK.any(dim=1)
        packets, is_sent_B = self._packets(st, ctx)
        is_rounded_B = is_sent_B & ~is_exact_B
        has_packet_BK = is_fresh_BK & (inbox.first("is_sent").cpu() > 0) & is_rounded_B[:, None]
        is_exact_B1 = is_exact_B.to(x_BD.device)[:, None]
        gamma_B1 = self._gamma(x_BD, ctx).masked_fill(is_exact_B1, 1.0)
        codec, cpu = self._codec.for_space(ctx.space), torch.device("cpu")
        for name, entry in VECTORS.items():
            own_BD = st[entry].where(is_exact_B1, decoded(codec, packets[name], is_rounded_B, ctx)[0].to(x_BD))
            theirs_BKD, ok_BK = x_BD.new_zeros(*meta.shape, x_BD.shape[1]), has_exact_BK.clone()
            for slot in range(meta.shape[1]):
                packets_BN = inbox.channels[f"m{name}"].slot(slot, slice(None), cpu)
                theirs_BKD[:, slot], is_valid_B = decoded(codec, packets_BN, has_packet_BK[:, slot], ctx)
                ok_BK[:, slot] |= is_valid_B
                if len(rows := has_exact_BK[:, slot].nonzero()[:, 0]):
                    theirs_BKD[rows, slot] = inbox.channels[name].slot(slot, slice(None), x_BD.device)[rows].to(x_BD)
            moved_BD = mixers[name](Neighbourhood.dense(own_BD, theirs_BKD, meta.only(ok_BK)), ctx, st) - own_BD
            _pull(st, name).mul_(1 - gamma_B1).add_(gamma_B1 * moved_BD)
            _last(st, name).copy_(st[entry])
            for span in ctx.space.spans("buffer"):  # running statistics move only in exact exchanges
                _pull(st, name)[:, span] = moved_BD[:, span].masked_fill(~is_exact_B1, 0.0)
        has_any_B1 = (has_exact_BK | has_packet_BK).any(dim=1, keepdim=True).to(x_BD.device)
        st["x"] = x_BD + _pull(st, "x").masked_fill(~has_any_B1, 0.0)

    def catch_up(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Adopt the neighbours' x and s if they were sent exactly. Packets are useless without the earlier ones."""
        exact = inbox.meta.only(inbox.first("x").isfinite())
        for name, entry in VECTORS.items():
            st[entry] = mixers[name](Neighbourhood(st.state(entry, st["x"]), inbox.channels[name], exact), ctx, st)
        self._restart(st)

    def _restart(self, st: Store) -> None:
        for name, entry in VECTORS.items():
            _pull(st, name).zero_()
            _last(st, name).copy_(st.state(entry, st["x"]))

    def _gamma(self, like_BD: Tensor, ctx: Ctx) -> Tensor:
        """Return γ, [B, 1]."""
        return like_BD.new_tensor([[max(self.config.least, (t + 1) ** -self.config.power)] for t in ctx.t.tolist()])

    def _packets(self, st: Store, ctx: Ctx) -> tuple[dict[str, Tensor], Tensor]:
        """Return the packets [B, N] of x and s, and which nodes have finite ones, [B]. Each call gives the same."""
        codec, gamma_B1 = self._codec.for_space(ctx.space), self._gamma(st["x"], ctx)
        packets, is_sent_B = {}, torch.ones(st.num_nodes, dtype=torch.bool)
        for name, entry in VECTORS.items():
            m_BD = _last(st, name) + (st.state(entry, st["x"]) - _last(st, name)) / gamma_B1
            for span in ctx.space.spans("buffer"):  # their size would coarsen the rounding of nearby weights
                m_BD[:, span] = 0.0
            is_finite_B = m_BD.float().isfinite().all(dim=1)
            packets[name] = as_bytes(codec.encode(m_BD.masked_fill_(~is_finite_B[:, None], 0.0), ctx))
            is_sent_B &= is_finite_B.cpu()
        return packets, is_sent_B


def _pull(st: Store, name: str) -> Tensor:
    """Return the live d of a channel, [B, D]: the estimate of mix(z) − z."""
    return st.state(f"vra-dgt.d.{name}", st["x"])


def _last(st: Store, name: str) -> Tensor:
    """Return the live z⁻ of a channel, [B, D]."""
    return st.state(f"vra-dgt.last.{name}", st["x"])
