"""Wrappers: they give a stateless codec a memory, so that its compression error is sent later.

With error feedback (`ef`, `dgc`), each packet is decoded and used by itself. With a `Streaming` wrapper, sender and
receivers keep the same reference vector, and each packet is an increment to it. The channel must then be a STREAM.
"""

from abc import ABC, abstractmethod
from typing import Annotated, ClassVar, NamedTuple

import msgspec

from aggregation import Component
from aggregation.codecs.base import Codec, Packet, require_vectors
from aggregation.errors import ConditionError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.store import Store
from topology.parameters import Parameters
from topology.registry import Registry

# B nodes, W width of the channel


class SentPacket(NamedTuple):
    """A packet, and the values that every receiver decodes from it."""

    packet: Packet
    values: Tensor
    """[B, W], in the dtype of the input."""


class Wrapper(ABC):
    """The sender's side of a compressed channel. It keeps all its memory in the Store, separately for each channel."""

    streams: ClassVar[bool] = False
    """Whether packets are increments of a reference, so that the channel must be a STREAM."""
    library_only: ClassVar[str] = (
        "it is for gradients and progress, and peers send models; for those there are `ef21` and `econtrol`"
    )
    """The reason why only programs can use the wrapper; empty if `method.codec` can select it."""

    @abstractmethod
    def send(self, st: Store, v: Tensor, codec: Codec, ctx: Ctx, channel: str = "x") -> SentPacket:
        """Compress `v` [B, W] and update the memory. Call it once for each message.

        Raises `ConditionError` if the method does not converge with this codec, and the errors of `Codec.encode`. The
        memory is unchanged after an error.
        """


class Streaming(Wrapper):
    """A wrapper whose packets are increments of a reference, which starts at zero."""

    streams: ClassVar[bool] = True
    library_only: ClassVar[str] = ""
    entry: ClassVar[str]
    """The prefix of its keys in the Store."""

    def memory(self, channel: str = "x") -> tuple[str, ...]:
        """Return the entries of the Store that sending changes."""
        return f"{self.entry}.{channel}", f"{self.entry}.seq.{channel}"

    def begin(self, st: Store, v: Tensor, channel: str = "x") -> None:
        """Reset the reference to `v` [B, W]. Receivers must know `v` already, or get it in full."""
        self.snapshot(st, v, channel)[0].copy_(v)

    def take_note(self, st: Store, v: Tensor, reference: Tensor, channel: str = "x") -> None:
        """Update the memory as if `send` had sent `v` [B, W] and produced `reference` [B, W]."""
        reference_BW, seq_B = self.snapshot(st, v, channel)
        reference_BW.copy_(reference)
        seq_B += 1

    def snapshot(self, st: Store, like: Tensor, channel: str = "x") -> tuple[Tensor, Tensor]:
        """Return the live reference [B, W] and its number of increments, int64 [B], for receivers that missed one.

        `like` [B, W] gives the shape if nothing was sent yet.
        """
        counters = torch.empty(len(like), dtype=torch.int64, device=like.device)
        return st.state(f"{self.entry}.{channel}", like), st.state(f"{self.entry}.seq.{channel}", counters)

    def _send_increment(self, st: Store, gap: Tensor, codec: Codec, ctx: Ctx, channel: str) -> SentPacket:
        """Send C(gap) and move the reference by it."""
        reference_BW, seq_B = self.snapshot(st, gap, channel)
        packet = codec.encode(gap, ctx)
        values = decoded(packet, codec, gap)
        reference_BW += values
        seq_B += 1
        return SentPacket(packet, values)


def contraction_of(codec: Codec, v: Tensor, wrapper: str) -> float:
    """Return δ of the codec at the width of `v`; raise `ConditionError` if it has none."""
    require_vectors(v)
    delta = codec.delta(v.shape[1])
    if delta is None:
        raise ConditionError(
            f"{wrapper} needs a codec that is a contraction; {type(codec).__name__} with these parameters is not"
        )
    return delta


def decoded(packet: Packet, codec: Codec, like: Tensor) -> Tensor:
    """Return the decoded values, in the dtype and on the device of `like`."""
    return codec.decode(packet)[0].to(like)


class ErrorFeedback(Wrapper, Component):
    """Error feedback: remember the compression error, and add it to the next message.

        p = β·e + v,   send d = C(p),   e ← p − d

    With β = 1 nothing is lost: the sum of all messages equals the sum of all inputs minus the current e. If ‖v‖ ≤ V,
    then ‖e‖ ≤ V·√(1−δ)/(1 − √(1−δ)) ≤ 2V/δ. Use it for updates and pseudo-gradients that are already scaled by the
    learning rate. Receivers use d directly. If the nodes' data differ, e does not vanish even with exact gradients, so
    prefer `ef21` or `econtrol` then. With β < 1, e is a decaying momentum of the unsent part. DeMo uses β = 0.999,
    `dct-top-k`, and steps along the sign of the sum. e starts at zero. Assumption: C is a contraction (δ > 0).
    Cost: that of the codec, memory W.
    Source: [Stich, Cordonnier & Jaggi 2018, Sparsified SGD with Memory]; [Karimireddy, Rebjock, Stich & Jaggi
    2019, Error Feedback Fixes SignSGD]; β from [Peng, Quesnelle & Kingma 2024, DeMo].
    """

    class Config(Parameters, frozen=True):
        decay: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
        """Share of the memory that is kept per message. 1: nothing is lost."""

    config: Config

    def send(self, st: Store, v: Tensor, codec: Codec, ctx: Ctx, channel: str = "x") -> SentPacket:
        contraction_of(codec, v, "ef")
        e_BW = st.state(f"ef.{channel}", v)
        p_BW = v.add(e_BW, alpha=self.config.decay)
        packet = codec.encode(p_BW, ctx)  # may raise, so it runs before the memory changes
        values = decoded(packet, codec, v)
        e_BW.copy_(p_BW - values)
        return SentPacket(packet, values)


class Hat(Streaming, Component):
    """Keep a public copy x̂ of the sender's vector at all peers, and send only compressed corrections to it.

        q = C(v − x̂),   x̂ ← x̂ + q   at the sender and at every receiver

    x̂ starts at zero, and ‖v − x̂‖² shrinks by the factor 1 − δ with each packet. So if v stops changing, x̂ converges
    to v even with a coarse codec, which makes this the safe way to compress models. Sender and receivers add the same
    numbers in the same order, so their copies are equal to the bit. The exceptions are `powersgd` and `dct-top-k`,
    whose sums may round differently on other hardware. A lost packet must be detected and repaired with a snapshot of
    x̂. Assumption: C is a contraction (δ > 0), and delivery is STREAM. Cost: that of the codec, memory W at the sender
    and W per neighbour at each receiver.
    Source: [Koloskova, Stich & Jaggi 2019, Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
    Communication].
    """

    entry: ClassVar[str] = "hat"

    def send(self, st: Store, v: Tensor, codec: Codec, ctx: Ctx, channel: str = "x") -> SentPacket:
        contraction_of(codec, v, self.entry)
        hat_BW, _ = self.snapshot(st, v, channel)
        return self._send_increment(st, v - hat_BW, codec, ctx, channel)


class EF21(Hat):
    """EF21: keep an estimate h of the sender's vector at all peers, and send only compressed corrections to it.

        send c = C(v − h),   h ← h + c   at the sender and at every receiver, which uses h

    In the paper v is a gradient. In a swarm it is a model, and the recursion is that of `hat`. There,
    `method.codec = { name = "ef21", codec = { name = "top-k" } }` selects algorithm `choco`. h starts at zero and
    converges to v when v settles. So with exact gradients the error vanishes even if the nodes' data differ, unlike
    with `ef`. Noise does not settle, so `econtrol` is better for small batches and a coarse codec. Assumption: C is a
    contraction (δ > 0), delivery is STREAM, and step sizes are about δ/L. Cost: that of the codec, memory W at the
    sender and W per neighbour at each receiver.
    Source: [Richtárik, Sokolov & Fatkhullin 2021, EF21: A New, Simpler, Theoretically Better, and Practically Faster
    Error Feedback].
    """

    entry: ClassVar[str] = "ef21"


class EControl(Streaming, Component):
    """EControl: send compressed corrections as `ef21` does, and add a share η of the accumulated error to them.

        send c = C(η·e + v − h),   h ← h + c,   e ← e + v − h     at the sender; receivers: h ← h + c, and use h

    In the paper v is a gradient. In a swarm (`method.codec`) it is a model, and h follows it more closely than with
    `ef21`, which is the case η = 0. The error memory averages out noise, and the tracking handles different data, so
    neither needs a bound. If η is too large, it feeds back more than C transmits, and e diverges. h and e start at
    zero. Assumption: C is a contraction, η is about δ or less, and delivery is STREAM. Cost: that of the codec, memory
    2 W at the sender and W per neighbour at each receiver.
    Source: [Gao, Islamov & Stich 2024, EControl: Fast Distributed Optimization with Compression and Error Control].
    """

    entry: ClassVar[str] = "econtrol"

    class Config(Parameters, frozen=True):
        eta: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None
        """Share of the accumulated error that is sent along. Larger: noise averages out faster, up to about half the δ
        of the codec for models, and twice δ for gradients, beyond which it diverges. Not set: δ/2."""

    config: Config

    def memory(self, channel: str = "x") -> tuple[str, ...]:
        return *super().memory(channel), f"{self.entry}.e.{channel}"

    def begin(self, st: Store, v: Tensor, channel: str = "x") -> None:
        super().begin(st, v, channel)
        st.state(f"{self.entry}.e.{channel}", v).zero_()

    def take_note(self, st: Store, v: Tensor, reference: Tensor, channel: str = "x") -> None:
        super().take_note(st, v, reference, channel)
        st.state(f"{self.entry}.e.{channel}", v).add_(v - reference)

    def send(self, st: Store, v: Tensor, codec: Codec, ctx: Ctx, channel: str = "x") -> SentPacket:
        delta = contraction_of(codec, v, self.entry)
        eta = delta / 2 if self.config.eta is None else self.config.eta
        h_BW, _ = self.snapshot(st, v, channel)
        e_BW = st.state(f"{self.entry}.e.{channel}", v)
        sent = self._send_increment(st, eta * e_BW + v - h_BW, codec, ctx, channel)
        e_BW += v - h_BW
        return sent


class DGCWrapper(Wrapper, Component):
    """Deep gradient compression: apply momentum before sparsifying, and reset it at the entries that were sent.

        u ← m·u + v,   a ← a + u     (Nesterov: u ← m·(u + v),  a ← a + u + v)
        send d = C(a);   a_i ← 0,  u_i ← 0  for every entry i that was sent

    With plain error feedback, a delayed entry drives the receiver's momentum as if it were fresh. Here the sender
    applies momentum, so receivers get the same sums as with dense momentum and must add no momentum. Masking u stops
    the momentum of entries that have been sent. Use it for gradients or progress that are already scaled by the
    learning rate. The algorithm `dgc` uses it in a swarm, and adds the paper's warm-up of the ratio. u and a start at
    zero. Assumption: the codec selects entries (`top-k`, `random-k`). Cost: that of the codec, memory 2 W.
    Source: [Lin, Han, Mao, Wang & Dally 2018, Deep Gradient Compression].
    """

    library_only: ClassVar[str] = "it is for gradients and progress; the recipe `dgc` sends progress with it"

    class Config(Parameters, frozen=True):
        momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """m. Larger: smoother and faster, slower to turn; 0: plain memory."""
        nesterov: bool = False
        """Look ahead: the newest gradient counts for its next velocity at once."""
        masking: bool = True
        """Reset the velocity of sent entries. False: stale momentum keeps moving them."""

    config: Config

    def send(self, st: Store, v: Tensor, codec: Codec, ctx: Ctx, channel: str = "x") -> SentPacket:
        require_vectors(v)
        kept_u_BW, kept_a_BW = st.state(f"dgc.u.{channel}", v), st.state(f"dgc.a.{channel}", v)
        if self.config.nesterov:
            u_BW = (kept_u_BW + v) * self.config.momentum
            a_BW = kept_a_BW + (u_BW + v)
        else:
            u_BW = kept_u_BW * self.config.momentum + v
            a_BW = kept_a_BW + u_BW
        packet = codec.encode(a_BW, ctx)  # may raise, so it runs before the memory changes
        values, sent_BW = codec.decode(packet)
        if sent_BW is None:
            raise ConditionError(f"dgc needs a codec that sends a part of the entries; {type(codec).__name__} does not")
        kept_a_BW.copy_(a_BW.masked_fill_(sent_BW, 0.0))
        kept_u_BW.copy_(u_BW.masked_fill_(sent_BW, 0.0) if self.config.masking else u_BW)
        return SentPacket(packet, values.to(v.dtype))


class GlobalMomentumFusion(Streaming, Component):
    """Global momentum fusion: choose the entries to send by their size and by the momentum of the model.

        m ← β·m + (1 − β)·(v − v⁻),   z = (1 − τ)·|v − x̂| / ‖v − x̂‖ + τ·|m| / ‖m‖
        q = (v − x̂) at the k largest z,   x̂ ← x̂ + q   at the sender and at every receiver

    With different data, each peer would choose different entries. The momentum is similar at all peers, so it aligns
    their choices. v⁻ is the sender's vector at its previous message. v − v⁻ includes mixing, so it replaces the
    server's momentum of the paper. τ = 0 is `hat`. x̂ and m start at zero. Assumption: the codec chooses entries
    (`top-k`), and delivery is STREAM. Cost: that of the codec, memory 3 W at the sender and W per neighbour at each
    receiver.
    Source: [Kuo, Kuo & Lin 2022, Improving Federated Learning Communication Efficiency with Global Momentum Fusion for
    Gradient Compression Schemes].
    """

    entry: ClassVar[str] = "gmf"

    class Config(Parameters, frozen=True):
        tau: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.3
        """τ, weight of the momentum in the choice. Larger: choices of peers are more alike."""
        momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """β, memory of the common motion. Larger: steadier choices."""

    config: Config

    def memory(self, channel: str = "x") -> tuple[str, ...]:
        return *super().memory(channel), f"{self.entry}.m.{channel}", f"{self.entry}.last.{channel}"

    def begin(self, st: Store, v: Tensor, channel: str = "x") -> None:
        super().begin(st, v, channel)
        m_BW, last_BW = self._motion(st, v, channel)
        m_BW.zero_()
        last_BW.copy_(v)

    def take_note(self, st: Store, v: Tensor, reference: Tensor, channel: str = "x") -> None:
        super().take_note(st, v, reference, channel)
        self._move(st, v, channel)

    def send(self, st: Store, v: Tensor, codec: Codec, ctx: Ctx, channel: str = "x") -> SentPacket:
        contraction_of(codec, v, self.entry)
        if not codec.chooses:
            raise ConditionError(
                f"gmf needs a codec that chooses entries, as top-k does; {type(codec).__name__} does not"
            )
        reference_BW, seq_B = self.snapshot(st, v, channel)
        gap_BW = v - reference_BW
        score_BW = (1.0 - self.config.tau) * _unit(gap_BW) + self.config.tau * _unit(self._moved(st, v, channel))
        packet = codec.encode_part(gap_BW, score_BW, ctx)  # may raise, so it runs before the memory changes
        self._move(st, v, channel)
        values = codec.decode(packet)[0].to(v)
        reference_BW += values
        seq_B += 1
        return SentPacket(packet, values)

    def _motion(self, st: Store, v: Tensor, channel: str) -> tuple[Tensor, Tensor]:
        return st.state(f"{self.entry}.m.{channel}", v), st.state(f"{self.entry}.last.{channel}", v)

    def _moved(self, st: Store, v: Tensor, channel: str) -> Tensor:
        """Return the momentum after the move to `v`."""
        m_BW, last_BW = self._motion(st, v, channel)
        moved_BW: Tensor = m_BW.lerp(v - last_BW, 1.0 - self.config.momentum)
        return moved_BW

    def _move(self, st: Store, v: Tensor, channel: str) -> None:
        moved_BW = self._moved(st, v, channel)
        m_BW, last_BW = self._motion(st, v, channel)
        m_BW.copy_(moved_BW)
        last_BW.copy_(v)


def _unit(v_BW: Tensor) -> Tensor:
    """Return |v| / ‖v‖; zeros where v is zero."""
    norm_B1 = v_BW.double().norm(dim=1, keepdim=True).to(v_BW)
    share_BW: Tensor = v_BW.abs() / norm_B1.masked_fill(norm_B1 == 0, 1.0)
    return share_BW


registry: Registry[Wrapper] = Registry(
    "wrapper",
    "murmuration.wrappers",
    {
        "dgc": "aggregation.wrappers:DGCWrapper",
        "econtrol": "aggregation.wrappers:EControl",
        "ef": "aggregation.wrappers:ErrorFeedback",
        "ef21": "aggregation.wrappers:EF21",
        "gmf": "aggregation.wrappers:GlobalMomentumFusion",
        "hat": "aggregation.wrappers:Hat",
    },
)
