"""Simple faults and attacks, which do not adapt to the mixing rule."""

from typing import Annotated, Literal

import msgspec

from aggregation import Component
from aggregation.attacks.base import Attack, AttackView
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.store import Store
from topology.parameters import Parameters

# F attackers, R receivers of an attacker, W width of the channel, T delayed rounds


class BitFlip(Attack, Component):
    """Flip one random bit in some entries of an otherwise honest vector.

        v_k = x_k ⊕ 2^u,   u uniform over the bits of x_k,   for a share p of the entries k

    This models a hardware fault. A flipped mantissa bit is noise. A flipped exponent bit makes an entry up to 10³⁸
    times as large, or infinite. So receivers reject some of these vectors, and the others reach the rule. Cost: O(F·W).
    Source: bit flips as a fault of training in [Rakin, He & Fan 2019, Bit-Flip Attack: Crushing Neural Network with
    Progressive Bit Search], there aimed, here at random.
    """

    class Config(Parameters, frozen=True):
        share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.001
        """p, share of the entries that are hit. Larger: more often rejected."""

    config: Config

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        view.require_floating()
        f, r, w = *view.dst.shape, view.x.shape[1]
        bits = view.x.element_size() * 8
        flips_FW = torch.zeros(f, w, dtype=torch.int64)
        for b in range(f):
            g = ctx.rng(b, "bit-flip")
            hit_W = torch.rand(w, generator=g) < self.config.share
            flips_FW[b] = (torch.ones(w, dtype=torch.int64) << torch.randint(0, bits, (w,), generator=g)) * hit_W
        integer = {16: torch.int16, 32: torch.int32, 64: torch.int64}[bits]
        own_FW = view.x[view.byzantine.to(view.x.device)]
        v_FW = (own_FW.view(integer) ^ _wrapped(flips_FW, bits).to(own_FW.device, integer)).view(own_FW.dtype)
        return v_FW[:, None, :].expand(f, r, w)


def _wrapped(flips: Tensor, bits: int) -> Tensor:
    """Return numbers of `bits` bits, two's complement, in the range of a signed integer of that size."""
    half = 1 << (bits - 1)
    return flips if bits == 64 else ((flips + half) & (2 * half - 1)) - half


class Gaussian(Attack, Component):
    """Send the honest mean plus Gaussian noise with the honest standard deviation.

        v_b = μ + c·σ ⊙ ξ_b,   ξ_b ~ N(0, I)

    μ and σ are the mean and standard deviation of the honest vectors per coordinate. Each attacker draws one ξ for all
    its receivers. With c = 1 every single coordinate looks honest. Cost: O(N·W).
    Source: noise around the mean as in [Blanchard et al. 2017, Machine Learning with Adversaries: Byzantine Tolerant
    Gradient Descent], there of large variance.
    """

    class Config(Parameters, frozen=True):
        scale: Annotated[float, msgspec.Meta(ge=0, le=1e6)] = 1.0
        """c. Larger: more noise in a mean, and easier to detect."""

    config: Config

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        mean_W, std_W = view.moments()
        rows = [torch.randn(mean_W.shape, generator=ctx.rng(b, "gaussian")) for b in range(len(view.byzantine))]
        noise_FW = torch.stack(rows).to(mean_W) if rows else mean_W.new_zeros(0, len(mean_W))
        v_FW = mean_W + self.config.scale * std_W * noise_FW
        return v_FW[:, None, :].expand(*view.dst.shape, -1)


class LabelFlip(Attack, Component):
    """Train on reversed labels, and otherwise follow the method.

        y ← C − 1 − y,   C the number of classes

    Only the data are poisoned. The attacker mixes as usual, so its vectors are as close to the others as those of an
    honest peer with unusual data. Cost: none.
    Source: flipped labels 9 − y in [Farhadkhani et al. 2023, Robust Collaborative Learning with Linear Gradient
    Overhead], and earlier in [Biggio, Nelson & Laskov 2012, Poisoning Attacks against Support Vector Machines].
    """

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        return view.own()

    def labels(self, y: Tensor, num_classes: int) -> Tensor:
        return num_classes - 1 - y


class NotFinite(Attack, Component):
    """Send NaN or infinity in some of the entries of an otherwise honest vector.

        v = x_b, with share p of its entries NaN (or ±∞)

    Receivers must reject such a vector, because a single NaN spoils any mean and cannot be sorted. The entries, at
    least one, are drawn for each attacker and round. Cost: O(F·W).
    Source: the undefined value as the simplest Byzantine fault, [Blanchard et al. 2017, Machine Learning with
    Adversaries: Byzantine Tolerant Gradient Descent]: one vector suffices to control a linear rule.
    """

    class Config(Parameters, frozen=True):
        value: Literal["nan", "inf", "-inf"] = "nan"
        """The value to send. NaN slips through comparisons, infinity through sorting."""
        share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.01
        """p, share of the entries; small ones are missed by spot checks."""

    config: Config

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        f, r, w = *view.dst.shape, view.x.shape[1]
        hit_FW = torch.zeros(f, w, dtype=torch.bool)
        for b in range(f):
            draw_W = torch.rand(w, generator=ctx.rng(b, "not-finite"))
            hit_FW[b] = (draw_W < self.config.share) | (draw_W == draw_W.min())
        return view.own().masked_fill(hit_FW[:, None, :].to(view.x.device), float(self.config.value)).expand(f, r, w)


class SignFlip(Attack, Component):
    """Send the negated honest mean, or the attacker's negated honest vector.

        v = −c·μ,   μ the mean of the honest vectors    (of = "mean")
        v = −c·x_b                                      (of = "own", which needs no other vector)

    The plain mean of n − f honest vectors and f such vectors is (n − f − c·f)/n · μ. It shrinks, and changes its sign
    if c > (n − f)/f. The vectors are far from all honest ones, so rules on distances detect them. Cost: O(N·W).
    Source: c = 1, of the mean, in [Farhadkhani et al. 2023, Robust Collaborative Learning with Linear Gradient
    Overhead]; of the local gradient in [Li et al. 2019, RSA: Byzantine-Robust Stochastic Aggregation Methods].
    """

    class Config(Parameters, frozen=True):
        factor: Annotated[float, msgspec.Meta(ge=0, le=1e6)] = 4.0
        """c. Larger: more harm to means, easier to detect. 0: zeros."""
        of: Literal["mean", "own"] = "mean"
        """The vector to negate. mean does more harm, and own needs no collusion."""

    config: Config

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        if self.config.of == "own":
            return -self.config.factor * view.own()
        return view.to_all(-self.config.factor * view.moments()[0])


class StaleReplay(Attack, Component):
    """Replay the attacker's honest vector from `delay` rounds ago as a new one.

        v_b(t) = x_b(t − T),   x_b(t) in the first T rounds

    Each vector was honest once, so no check of its content detects it. It delays the other peers by about T rounds
    times its weight. The runtime detects replays of signed bytes, but this vector gets a new signature.
    State: T vectors per attacker and channel. Cost: O(F·W), memory O(F·T·W).
    Source: stale contributions as a fault model in [Damaskinos et al. 2018, Asynchronous Byzantine Machine Learning
    (the case of SGD)].
    """

    class Config(Parameters, frozen=True):
        delay: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 10
        """T in rounds. Larger: further from the others, more memory."""

    config: Config

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        own_FW = view.x[view.byzantine.to(view.x.device)]
        kept_FTW = st.state(f"stale-replay.{view.channel}", own_FW[:, None, :].expand(-1, self.config.delay, -1))
        calls_F = st.state(f"stale-replay.{view.channel}.calls", view.byzantine)
        every = torch.arange(len(own_FW), device=own_FW.device)
        place_F = (calls_F % self.config.delay).to(own_FW.device)
        is_full_F = (calls_F >= self.config.delay).to(own_FW.device)
        old_FW = torch.where(is_full_F[:, None], kept_FTW[every, place_F], own_FW)
        kept_FTW[every, place_F] = own_FW
        calls_F += 1
        return old_FW[:, None, :].expand(*view.dst.shape, -1)
