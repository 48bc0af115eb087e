"""The built-in step counts."""

import math
from typing import Annotated

import msgspec

from aggregation import Component
from topology.errors import BadParameterError
from topology.parameters import Parameters


class Between:
    """Limit the number of local steps of a round to a range.

        H_i = min(most, max(least, H))

    H is `local_steps`, or the steps of `local_epochs` passes over the data of device i. So devices with much data
    exchange before they drift apart, and devices with little data do several passes. Each pass has a new order, and
    each round starts a new pass. A device without data does no local steps. Cost: none.
    Source: [McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data] for H; the
    bounds are this project's.
    """

    is_timed = False

    class Config(Parameters, frozen=True):
        least: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 1
        """Fewest local steps of a round. Larger: small data sets are learned in fewer rounds, but overfit sooner."""
        most: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 200
        """Most local steps of a round, at least `least`. Larger: fewer exchanges, more drift."""

    def __init__(self, config: Config) -> None:
        if config.most < config.least:
            raise BadParameterError(f"most = {config.most} is below least = {config.least}")
        self.config = config

    def steps(self, usual: int, rate: float, step_s: float) -> int:
        return min(self.config.most, max(self.config.least, usual))


class Compass(Component):
    """Choose the local steps by the device's speed, so that devices finish in groups, at multiples of one period.

        k_i = ⌈Q · s_i / round_s⌉,   H_i = min(H, ⌊k_i · round_s / s_i⌋),   Q = ⌈least_share · H⌉

    s_i is the duration of a local step on device i in its last round. H is `local_steps`, or the steps of
    `local_epochs`. Each device does between Q and H steps, and devices with the same k_i form an arrival group. Unlike
    with `dylu`, a very slow device does not shorten its round to a few steps, but joins a later group. The first round
    has Q steps, to measure s_i.

    The paper's server knows all speeds and times each new group itself. Here no device knows the others' speeds, so set
    `round_s` to the time that the fastest device needs for H steps. The paper also smooths s_i over rounds. Cost: none.
    Source: [Li et al. 2024, FedCompass: Efficient Cross-Silo Federated Learning on Heterogeneous Client Devices Using a
    Computing Power-Aware Scheduler].
    """

    is_timed = True

    class Config(Parameters, frozen=True):
        round_s: Annotated[float, msgspec.Meta(gt=0, le=86_400 * 7)] = 10.0
        """Seconds that the local steps of the first group take. Larger: fast devices wait. Smaller: more groups, and
        more stale models."""
        least_share: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.2
        """Fewest local steps, as a share of the usual number. Larger: slow devices train more in a round, but fall into
        later groups."""

    config: Config

    def steps(self, usual: int, rate: float, step_s: float) -> int:
        least = max(1, math.ceil(self.config.least_share * usual - 1e-9))
        if not step_s:
            return least
        per_period = self.config.round_s / step_s
        periods = max(1, math.ceil(least / per_period - 1e-9))
        return max(least, int(min(float(usual), periods * per_period + 1e-9)))


class DyLU(Component):
    """Dynamic local updates: fast devices do more local steps, so that all devices finish a round together.

        H_i = min(H, max(1, ⌊round_s / s_i⌋))

    s_i is the duration of a local step on device i in its last round. H is `local_steps`, or the steps of
    `local_epochs`. With v = 1/s and round_s = H/v_max this is the paper's ⌊H · v_i / v_max⌋, but no device has to know
    the fastest one. The first round has one step, to measure s_i. Slow devices train less, so their data count less.
    Cost: none.
    Source: [Liu et al. 2024, Asynchronous Local-SGD Training for Language Modeling, Dynamic Local Updates].
    """

    is_timed = True

    class Config(Parameters, frozen=True):
        round_s: Annotated[float, msgspec.Meta(gt=0, le=86_400 * 7)] = 60.0
        """Seconds that the local steps of a round take on each device. Larger: fewer exchanges, more drift."""

    config: Config

    def steps(self, usual: int, rate: float, step_s: float) -> int:
        if not step_s:
            return 1
        return max(1, int(min(float(usual), self.config.round_s / step_s + 1e-9)))


class QSR(Component):
    """Quadratic synchronization rule: the number of local steps grows as the learning rate falls.

        H_t = min(most, max(H, ⌊(a / η_t)^power⌋))

    H is `local_steps`, or the steps of `local_epochs`. η_t is the learning rate of round t. It must fall (`decay` or
    `schedule` of the local step) for H_t to grow. Models drift apart by about η·H between exchanges, so small rates
    allow long rounds. The local noise of long rounds leads to flatter minima. Devices with the same H get the same H_t.
    Cost: none.
    Source: [Gu, Lyu, Arora, Zhang & Huang 2024, A Quadratic Synchronization Rule for Distributed Deep Learning].
    """

    is_timed = False

    class Config(Parameters, frozen=True):
        a: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 0.2
        """Growth coefficient: rounds are longer than usual once η < a / √H. Larger: fewer exchanges, more drift."""
        power: Annotated[float, msgspec.Meta(gt=0, le=4)] = 2.0
        """2: quadratic. 1 grows more slowly, 3 faster, with worse models."""
        most: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 10_000
        """Most local steps of a round. Larger: rarer exchanges."""

    config: Config

    def steps(self, usual: int, rate: float, step_s: float) -> int:
        c = self.config
        wanted = c.power * math.log(c.a / rate) if rate > 0 else math.inf
        grown = c.most if wanted >= math.log(c.most) else math.floor(math.exp(wanted) + 1e-9)
        return min(c.most, max(usual, grown))
