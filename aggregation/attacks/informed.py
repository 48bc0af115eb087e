"""Attacks that use the honest vectors, the weights or the rule to get past robust mixing."""

from collections.abc import Callable
from statistics import NormalDist
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.attacks.base import Attack, AttackView
from aggregation.errors import NeedsError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.store import Store
from topology.parameters import Parameters

# N nodes, K slots, F attackers, R receivers of an attacker, V victims, W and D width of the channel


class Alie(Attack, Component):
    """A little is enough: shift every coordinate of the honest mean by about one honest standard deviation.

        v = μ − z·σ,   z = Φ⁻¹((n − f − s)/(n − f)),   s = ⌊n/2⌋ + 1 − f

    μ and σ are the mean and standard deviation of the honest vectors per coordinate, and Φ is the normal distribution
    function. The attackers have a majority on their side if s honest vectors are farther out. So their vectors look
    honest to rules on distances or coordinates, yet all err in the same direction in every round. If the attackers have
    the majority (s < 1), z is that of s = 1. If s ≥ n − f, z is 0. Cost: O(N·W).
    Source: [Baruch, Baruch & Goldberg 2019, A Little Is Enough: Circumventing Defenses For Distributed Learning].
    """

    class Config(Parameters, frozen=True):
        z: Annotated[float, msgspec.Meta(ge=-1e6, le=1e6)] | None = None
        """Standard deviations from the mean, negative for the other side. Larger: more harm per round, easier to
        detect. Not set: computed from the numbers of nodes and attackers."""

    config: Config

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        n, f = len(view.x), len(view.byzantine)
        z = z_max(n, f) if self.config.z is None else self.config.z
        mean_W, std_W = view.moments()
        return view.to_all(mean_W - z * std_W)


def z_max(n: int, f: int) -> float:
    """Return Φ⁻¹((n − f − s)/(n − f)) for `n` nodes, `f` of them attackers; 0 without an honest node to hide among."""
    supporters = max(1, n // 2 + 1 - f)
    honest = n - f
    if supporters >= honest:
        return 0.0
    return NormalDist().inv_cdf((honest - supporters) / honest)


class InnerProductManipulation(Attack, Component):
    """Send a small negative of the honest mean, close enough to zero to pass for an honest vector.

        v = −ε·μ,   μ the mean of the honest vectors

    The inner product of the plain mean with the honest mean becomes negative if ε > (n − f)/f. A much smaller ε is
    enough against rules that prefer vectors near zero. The paper writes v = (1 − c)·μ, with c = 1 + ε. Here the vectors
    are models, so −ε·μ pulls them towards the origin. Cost: O(N·W).
    Source: [Xie, Koyejo & Gupta 2019, Fall of Empires: Breaking Byzantine-tolerant SGD by Inner Product Manipulation].
    """

    class Config(Parameters, frozen=True):
        epsilon: Annotated[float, msgspec.Meta(ge=0, le=1e6)] = 0.1
        """ε. Larger: more harm to a mean. Smaller: harder to detect."""

    config: Config

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        return view.to_all(-self.config.epsilon * view.moments()[0])


NUM_EVALUATIONS = 16
SHRINK = 0.8


def worst_factor(view: AttackView, vector: Callable[[float], Tensor]) -> float:
    """Return c >= 0 that maximises ‖mean of the honest outputs − μ‖² when attackers send `vector(c)` [W] to all.

    μ is the mean of the honest vectors, and the outputs are those of the actual rule. Raises `NeedsError` if the
    runtime cannot run the rule for attackers, or if its outputs do not fit this channel. Cost: 16 mixing rounds.
    """
    if view.outputs is None:
        raise NeedsError("a search against the rule needs its outputs")
    outputs = view.outputs
    honest = view.honest.to(view.x.device)
    mean_W = view.x[honest].double().mean(dim=0)

    def harm(c: float) -> float:
        mixed_ND = outputs(view.to_all(vector(c)))
        if mixed_ND.shape != view.x.shape:
            raise NeedsError(f"channel {view.channel!r} is not what is mixed: {tuple(mixed_ND.shape)}")
        return float((mixed_ND[honest].double().mean(dim=0) - mean_W).square().sum())

    return maximise(harm)


def maximise(f: Callable[[float], float], num: int = NUM_EVALUATIONS) -> float:
    """Return the best of `num` points >= 0. The step doubles while `f` improves, then shrinks around the best point.

    It starts at 0 with step 1, and steps shrink by 0.8. It finds a single maximum up to about 10 within a tenth.
    Source: the line search of the experiments of [Farhadkhani et al. 2023, Robust Collaborative Learning with Linear
    Gradient Overhead].
    """
    best, best_value, step = 0.0, f(0.0), 1.0
    point = best
    expanding = True
    for _ in range(num - 1):
        point = best + step if expanding else _towards(best, point, step)
        value = f(point)
        is_better = value > best_value
        if is_better:
            best, best_value = point, value
        expanding = expanding and is_better
        step *= 2.0 if expanding else SHRINK
    return best


def _towards(best: float, point: float, step: float) -> float:
    if point < best:
        return point + step
    back = point - step
    while back < 0.0:
        back = (back + point) / 2.0
    return back


class OptAlie(Attack, Component):
    """Shift the honest mean by the number of standard deviations that does most harm to the actual rule.

        v = μ + c·σ,   c = argmax_{c ≥ 0} ‖ mean_i mix_i(v) − μ ‖²

    μ and σ are the mean and standard deviation of the honest vectors per coordinate, and mix_i is the output of honest
    node i. A line search finds one c, and all receivers get the same vector. The attackers must be able to run the
    rule, which the simulator allows. Cost: 16 mixing rounds of all nodes.
    Source: [Farhadkhani et al. 2023, Robust Collaborative Learning with Linear Gradient Overhead], after [Baruch,
    Baruch & Goldberg 2019, A Little Is Enough].
    """

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        mean_W, std_W = view.moments()

        def vector(c: float) -> Tensor:
            return mean_W + c * std_W

        return view.to_all(vector(worst_factor(view, vector)))


class OptIpm(Attack, Component):
    """Send the honest mean, scaled down or negated by the factor that does most harm to the actual rule.

        v = μ − c·μ,   c = argmax_{c ≥ 0} ‖ mean_i mix_i(v) − μ ‖²

    μ is the mean of the honest vectors, and mix_i is the output of honest node i. A line search finds one c, and all
    receivers get the same vector. The attackers must be able to run the rule, which the simulator allows. Cost: 16
    mixing rounds of all nodes.
    Source: [Farhadkhani et al. 2023, Robust Collaborative Learning with Linear Gradient Overhead], after [Xie, Koyejo &
    Gupta 2019, Fall of Empires].
    """

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        mean_W, _ = view.moments()

        def vector(c: float) -> Tensor:
            return mean_W - c * mean_W

        return view.to_all(vector(worst_factor(view, vector)))


class Dissensus(Attack, Component):
    """Send each victim a vector that cancels or reverses the pull of its honest neighbours.

        v_(b→i) = x_i − ε · Σ_{j honest} w_ij (x_j − x_i) / Σ_{b' attackers} w_ib'

    w_ij are the mixing weights of victim i. With linear mixing the victim ends at x_i + (1 − ε)·Σ_{j honest} w_ij
    (x_j − x_i). With ε = 1 it learns nothing from its neighbours, and with ε > 1 it moves away from them. Each victim
    gets a separate vector near its model, so rules that trust near vectors accept it. Cost: O(F·R·K·W), or O(N·K·W) if
    attackers share victims.
    Source: [He, Karimireddy & Jaggi 2022, Byzantine-Robust Decentralized Learning via ClippedGossip].
    """

    class Config(Parameters, frozen=True):
        epsilon: Annotated[float, msgspec.Meta(ge=0, le=1e6)] = 1.5
        """ε. 1 stops consensus, larger drives apart and is easier to see."""

    config: Config

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        """Return a vector for each victim. Raises `NeedsError` if the view has no neighbourhoods."""
        if view.hoods is None:
            raise NeedsError("dissensus needs the neighbourhoods of the victims")
        home = view.x.device
        victims, back = view.dst.unique(return_inverse=True)  # type: ignore[no-untyped-call]  # torch's stubs
        hoods = view.hoods.rows(victims)
        is_bad_N = torch.zeros(len(view.x), dtype=torch.bool)
        is_bad_N[view.byzantine] = True
        by_bad_VK = is_bad_N[hoods.ids]
        w_VK = hoods.w.masked_fill(~hoods.ok, 0.0)
        bad_V = (w_VK * by_bad_VK).sum(dim=1)
        share_VK = (w_VK * ~by_bad_VK / bad_V.masked_fill(bad_V == 0, 1.0)[:, None]).to(view.x)
        x_VW = view.x[victims.to(home)]
        pull_VW = torch.zeros_like(x_VW)
        for k in range(share_VK.shape[1]):
            pull_VW += share_VK[:, k, None] * (view.x[hoods.ids[:, k].to(home)] - x_VW)
        return (x_VW - self.config.epsilon * pull_VW)[back.to(home)]


class Mimic(Attack, Component):
    """Mimic: all attackers repeat the vector of one honest node, so that its data count f + 1 times.

        v = x_j,   j the honest node number `target`

    Every single vector is an honest one. If the nodes' data differ, rules that follow the majority drift towards the
    optimum of the copied node. Cost: none.
    Source: [Karimireddy, He & Jaggi 2022, Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing].
    """

    class Config(Parameters, frozen=True):
        target: Annotated[int, msgspec.Meta(ge=0)] = 0
        """Which honest node is copied, by its rank among them; the last if too high."""

    config: Config

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        """Return the target's vector, or the attackers' honest vectors if no node is honest."""
        honest = view.honest
        if len(honest) == 0:
            return view.own()
        return view.to_all(view.x[int(honest[min(self.config.target, len(honest) - 1)])])
