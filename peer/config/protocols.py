"""The exchange protocols with their parameters, and the checks that depend on the protocol.

    protocol = { name = "pairs", rate = 2.0 }        in swarm.toml and in scenario.toml

Each protocol has a core in `peer/core/`, a driver for the daemon in `peer/learning/`, and one in `netsim/virtual/`.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import msgspec

from aggregation.algorithms import registry as algorithms
from aggregation.codecs import registry as codecs
from aggregation.errors import build_nested
from aggregation.store import Delivery, fits_one_row, model_alone, public_copy_alone
from peer.config.declarations import Section, Setting, settings_by_path, value_at
from peer.config.net_settings import PROFILES
from peer.config.swarm_file import MethodSettings
from peer.config.traits import traits_in
from peer.core.merge.secret_member import MIN_MEMBERS
from peer.core.modest.messages import (
    ActivityWindow,
    Adaptive,
    AggregationTimeout,
    Aggregators,
    Hedge,
    ModestConfig,
    PingTimeout,
    SampleSize,
    SuccessFraction,
    SuspicionLength,
    WatchdogPeriod,
)
from peer.core.pairs.messages import PairConfig
from peer.core.push_sum import MassConfig
from topology.errors import BadParameterError, ComponentError
from topology.parameters import Parameters
from topology.registry import ComponentSpec, Registry
from topology.schedules import Schedule
from topology.schedules import registry as schedules
from topology.traits import Trait, declared_traits

TRANSFER_S = PROFILES["wan"].request_timeout_s + PROFILES["wan"].stall_s
"""An upper bound for the time that one transfer of a model takes."""

MANY_ROUNDS = 1_000_000  # a schedule is checked for this many rounds at most


@dataclass(frozen=True, kw_only=True)
class ProtocolTraits:
    """What other code may ask about a protocol. No trait has a default, so a new protocol must decide each."""

    delivery: Delivery | None  # that all channels must have; None: the protocol sends snapshots
    mixes_in_rounds: bool  # after its local steps, each device waits for its neighbours and mixes their models
    all_members_train: bool  # and mix, each with its own model; otherwise a sample trains one common model
    has_checkpoints: bool  # otherwise the newest model is in the content store
    follows_sampler: bool
    weighs_neighbours: bool  # by `method.weights`
    allows_noise: bool  # models leave a device only after the noise of a whole round

    @property
    def is_asynchronous(self) -> bool:
        """Whether exchanges happen at any time, also during local steps."""
        return self.delivery is not None


UNDECLARED = ProtocolTraits(
    delivery=None,
    mixes_in_rounds=False,
    all_members_train=True,
    has_checkpoints=True,
    follows_sampler=False,
    weighs_neighbours=True,
    allows_noise=False,
)
"""The traits of a protocol from another package that declares none. It runs only in the simulator."""


class Never:
    """The schedule without any exchange."""

    def exchanges(self, round: int) -> bool:  # noqa: ARG002  # the signature of `Schedule`
        return False


class Rounds:
    """Each round has local steps, then an exchange with the neighbours until quorum or deadline, then a mix.

        train ─▶ publish ─▶ (quorum · linked neighbours are fresh, or deadline_s) ─▶ mix ─▶ train ...

    The table `rounds` has the quorum and the deadline. A schedule can skip exchanges, or postpone all of them to the
    end. A few late exchanges, or one merge of all members, work nearly as well as many exchanges.
    Source: `peer/core/rounds/exchange.py`; schedules and merge as in [Zhu, Zhang, Wang, Zhou & Wang 2025, A Single
    Merging Suffices: Recovering Server-based Learning Performance in Decentralized Learning, arXiv 2507.06542].
    """

    traits = ProtocolTraits(
        delivery=None,
        mixes_in_rounds=True,
        all_members_train=True,
        has_checkpoints=True,
        follows_sampler=True,
        weighs_neighbours=True,
        allows_noise=True,
    )

    class Config(Parameters, frozen=True):
        """When peers exchange. Deadlines and quorum are in the table `rounds`."""

        schedule: dict[str, Any] = msgspec.field(default_factory=lambda: {"name": "always"})
        """The rounds with an exchange: a schedule with its parameters."""
        merge: Annotated[int, msgspec.Meta(ge=0, le=100_000)] = 0
        """Exchanges after the last round, without local steps. To bring n models close to their mean, log n is enough
        on an exponential or random graph, and about 2n on a ring."""
        overlap: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
        """Above 0, the next local steps run during the exchange, and the change from the mix is added with this factor.
        0.5 suits large models on slow lines. Larger: models stay closer together, but may oscillate."""
        group: bool = False
        """Whether all members end with a bit-identical model. All or none of them take the mean, even if devices fail.
        A device that finished alone merges when the others are online. Each device fetches all other models; for up to
        256 members."""
        secret: bool = False
        """Whether devices learn only the mean of the models (secure aggregation), and exchange nothing before. Needs
        `group` and at least 3 members. More than two thirds must stay online."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._given_schedule: Schedule = build_nested(schedules, config.schedule)
        self.schedule: Schedule = Never() if config.secret else self._given_schedule

    def check(self, codec: ComponentSpec | None, total_rounds: int) -> None:
        """Raise `BadParameterError` if these parameters conflict with the codec or the number of rounds."""
        if (self.config.merge or self.config.group) and not total_rounds:
            name = "merge" if self.config.merge else "group"
            raise BadParameterError(f"{name} comes after the last round, and there is none: set rounds.total")
        if self.config.secret:
            self._check_secret(total_rounds)
        if self.config.group and codec is not None:
            raise BadParameterError("group takes the mean of whole models: leave method.codec out")
        if codec is None or not codecs.is_builtin(codec.name) or self.config.schedule["name"] == "always":
            return
        built = codecs.build(codec.name, codec.params)
        if built.carries == "part" and built.chooses:
            raise BadParameterError(
                f"codec {codec.name!r} depends on the message of each round; with a schedule that skips rounds, use"
                " one that sends all parameters (block-quant) or random ones (random-k)"
            )

    def _check_secret(self, total_rounds: int) -> None:
        if not self.config.group:
            raise BadParameterError("secret applies to the final merge: set group = true, too")
        if self.config.merge:
            raise BadParameterError("secret: merge would show single models to neighbours; leave it out")
        is_given = self.config.schedule["name"] != "always"
        rounds = filter(self._given_schedule.exchanges, range(min(total_rounds, MANY_ROUNDS)))
        if is_given and (round := next(rounds, None)) is not None:
            raise BadParameterError(
                f"secret: with this schedule, neighbours would see single models in round {round}; leave it out, and"
                " nothing is exchanged before the end"
            )


class Pairs:
    """Two neighbours exchange at random times while training continues: for AD-PSGD, A²CiD², DADAO and NoLoCo.

        peer i:   local steps, again and again, each round in its modelled time
        edge e:   meetings at the instants of a Poisson clock of rate λ_e;   Σ_e λ_e = rate · n / 2

    The unit of time is the mean duration of a round of local steps. The end of an edge with the smaller number begins
    the exchange. It is skipped if that end has begun another one, or if the other end is busy. Exchanges are atomic
    (`peer/core/pairs/protocol.py`). `rounds.total` counts rounds of local steps. Local steps never wait for an
    exchange, except in DADAO, which diverges if gradients run ahead.
    Source: [Lian, Zhang, Zhang & Liu 2018, Asynchronous Decentralized Parallel Stochastic Gradient Descent]; clocks of
    edges as in [Boyd, Ghosh, Prabhakar & Shah 2006, Randomized gossip algorithms].
    """

    traits = ProtocolTraits(
        delivery=Delivery.PAIR,
        mixes_in_rounds=False,
        all_members_train=True,
        has_checkpoints=True,
        follows_sampler=False,
        weighs_neighbours=False,
        allows_noise=False,
    )

    class Config(Parameters, frozen=True):
        """How often neighbours exchange."""

        rate: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 1.0
        """Mean number of exchanges per peer and round of local steps. Larger: more traffic, and models stay closer
        together."""
        rates: Literal["uniform", "optimal"] = "uniform"
        """uniform: all edges have the same rate. optimal: the rates that meet DADAO's condition with the fewest
        exchanges (extra `optimal`; small graphs). They are computed once for the whole graph, and other edges get the
        uniform rate."""
        gradients_at: Literal["start", "end"] = "start"
        """The model that local steps are computed from. start: the model when they begin, as on a real device;
        exchanges in between make it stale. end: the model when they end, as the theory of Poisson clocks assumes."""
        max_answers: Annotated[int, msgspec.Meta(ge=1, le=64)] = 1
        """Exchanges that a peer answers at once, besides one that it began. With 2 or more, the sum of all models is
        preserved, but models may move apart."""
        timeout_s: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = TRANSFER_S
        """Seconds until a peer aborts an exchange that it began. Larger: a silent neighbour blocks it for longer.
        Smaller than two transfers: no exchange ever succeeds."""
        is_exclusive: bool = False
        """Whether a peer is in only one exchange at a time, as in the AD-PSGD paper."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def core(self, method: MethodSettings) -> PairConfig:
        """Return the settings of the core for the algorithm of `method`."""
        config = self.config
        return PairConfig(
            timeout_s=config.timeout_s,
            is_exclusive=config.is_exclusive or Trait.EXCLUSIVE in traits_in(method, "algorithm"),
            max_answers=config.max_answers,
            query_after_s=config.timeout_s,
        )


class Pushes:
    """A device sends shares of its model after each round of local steps, and never waits: for push-sum.

        mix what arrived ─▶ local steps ─▶ a share to each of `count` receivers ─▶ mix what arrived ...

    The sampler draws the receivers. With sampler `static`, they are `count` random linked neighbours. After the last
    round, exchanges continue without local steps, so that the models converge. A share arrives exactly once or is
    refunded (`peer/core/push_sum.py`). One dishonest member can still outweigh all others. With `is_paced`, each share
    carries the right to send another one, so that lost shares do not drain a weight p. The paper's synchronous rounds
    have the same effect.
    Source: [Assran, Loizou, Ballas & Rabbat 2019, Stochastic Gradient Push for Distributed Deep Learning], its
    asynchronous form; exactly once, or refunded, is ours.
    """

    traits = ProtocolTraits(
        delivery=Delivery.MASS,
        mixes_in_rounds=False,
        all_members_train=True,
        has_checkpoints=True,
        follows_sampler=True,
        weighs_neighbours=True,
        allows_noise=False,
    )

    class Config(Parameters, frozen=True):
        """The number of receivers, and of unconfirmed shares."""

        count: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1
        """Receivers per round of local steps, unless a sampler draws them. Larger: more traffic."""
        window: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1
        """Maximum number of unconfirmed shares to one receiver. Larger: a silent receiver takes more of the mass, and a
        sender with little mass left moves in large steps."""
        is_paced: bool = True
        """Whether a peer sends only one share for each that it receives or gets refunded, with a credit of two rounds.
        Not used if a sampler draws the receivers. true: somewhat less traffic. false: a peer that only sends may keep a
        thousandth of its mass, so a single step counts a thousandfold."""
        cancel_after_s: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 60.0
        """Seconds until an unconfirmed share is recalled. Larger: lost mass is missing for longer."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def core(self) -> MassConfig:
        return MassConfig(cancel_after_s=self.config.cancel_after_s, window=self.config.window)


class Modest:
    """In each round, a small sample of members trains, and an aggregator averages their models. All others rest.

        S_k = first s live peers by hash(id, k) train from x_k;   x_{k+1} = mean of their models, at A_{k+1}

    Source: [de Vos et al. 2023, MoDeST: Bridging the Gap between Federated and Decentralized Learning with
    Decentralized Sampling]; watchdog, suspicion and hedging are ours, see `peer/core/modest/protocol.py`.
    """

    traits = ProtocolTraits(
        delivery=None,
        mixes_in_rounds=False,
        all_members_train=False,
        has_checkpoints=False,
        follows_sampler=False,
        weighs_neighbours=False,
        allows_noise=True,
    )

    class Config(Parameters, frozen=True):
        """The parameters of `peer.core.modest.messages.ModestConfig`."""

        sample: SampleSize = 10
        aggregators: Aggregators = 1
        success_fraction: SuccessFraction = 0.8
        ping_timeout_s: PingTimeout = 5.0
        activity_window: ActivityWindow = 50
        aggregation_timeout_s: AggregationTimeout = 20.0
        watchdog_s: WatchdogPeriod = 30.0
        suspicion_s: SuspicionLength = 300.0
        hedge: Hedge = 2
        adaptive: Adaptive = False

    def __init__(self, config: Config) -> None:
        self.config = config
        try:
            self.core = ModestConfig(
                sample_size=config.sample,
                aggregators=config.aggregators,
                success_fraction=config.success_fraction,
                ping_timeout_s=config.ping_timeout_s,
                activity_window=config.activity_window,
                aggregation_timeout_s=config.aggregation_timeout_s,
                watchdog_s=config.watchdog_s,
                suspicion_s=config.suspicion_s,
                hedge=config.hedge,
                adaptive=config.adaptive,
                max_members=1_000_000,
            )
        except ValueError as error:
            raise BadParameterError(f"protocol {error}") from None


protocols: Registry[Any] = Registry(
    "protocol",
    "murmuration.protocols",
    {
        "modest": "peer.config.protocols:Modest",
        "pairs": "peer.config.protocols:Pairs",
        "pushes": "peer.config.protocols:Pushes",
        "rounds": "peer.config.protocols:Rounds",
    },
)


def traits_of(name: str) -> ProtocolTraits:
    """Return the traits of the protocol with this name."""
    try:
        return getattr(protocols.piece(name), "traits", UNDECLARED)
    except ComponentError:  # a relay need not know the protocol, and other devices report it in their checks
        return UNDECLARED


def unused_setting(protocol: ComponentSpec, method: MethodSettings) -> str:
    """Return the name of a setting in `method` that is set although it requires another protocol, or ""."""
    return next((name for name, setting in _set_in(method) if _lacks(protocol, setting.requires)), "")


def unused_by_protocol(settings: Any, protocol: ComponentSpec) -> list[str]:
    """Return a warning for each setting of a swarm or scenario that has no effect under its protocol."""
    ignored = ignored_by(settings, protocol)
    unused = [path for path, _ in _set_in(settings) if path in ignored]
    return [f"{path} has no effect, because protocol {protocol.name!r} does not use it" for path in unused]


def ignored_by(settings: Section, protocol: ComponentSpec) -> set[str]:
    """Return the paths of all settings that have no effect under a protocol, also of those at their defaults."""
    unused = {path for path, setting in settings_by_path(type(settings)).items() if _lacks(protocol, setting.used_if)}
    if value_at(settings, "rounds.versions"):
        unused.discard("rounds.deadline_s")  # it also bounds the wait for votes
    return unused


def _set_in(settings: Section) -> Iterator[tuple[str, Setting]]:
    for path, setting in settings_by_path(type(settings)).items():
        if (setting.requires or setting.used_if) and value_at(settings, path) != setting.default:
            yield path, setting


def _lacks(protocol: ComponentSpec, trait: str) -> bool:
    traits = traits_of(protocol.name)
    return bool(trait) and traits is not UNDECLARED and not getattr(traits, trait)


def _first_set(method: msgspec.Struct, names: tuple[str, ...]) -> str:
    defaults = {field.name: field.default for field in msgspec.structs.fields(method)}
    return next((name for name in names if getattr(method, name) != defaults[name]), "")


def is_secret(protocol: ComponentSpec) -> bool:
    """Return whether devices see only the mean of all models, and never a single one."""
    built = protocols.build(protocol.name, protocol.params)
    return isinstance(built, Rounds) and built.config.secret


def check_secret(protocol: ComponentSpec, method: MethodSettings, num_members: int) -> None:
    """Raise `BadParameterError` if a secret merge has too few members, or a method that needs single models."""
    if not is_secret(protocol):
        return
    if name := _first_set(method, ("mixer", "weights", "contribution")):
        raise BadParameterError(f"secret: method.{name} needs single models, which no device sees; leave it out")
    if num_members < MIN_MEMBERS:
        raise BadParameterError(
            f"secret: with fewer than {MIN_MEMBERS} members, each could compute the other's model; wait for that many"
            " (rounds.start_members)"
        )


def mixes_in_step(method: MethodSettings) -> bool:
    """Return whether both ends of an edge must mix the models that they sent each other in the same round."""
    return Trait.IN_STEP in traits_in(method, "algorithm")


def protocol_for(algorithm: ComponentSpec) -> ComponentSpec:
    """Return the protocol that can carry the messages of a built-in algorithm."""
    kinds = {channel.delivery for channel in algorithms.build(algorithm.name, algorithm.params).channels}
    return ComponentSpec({Delivery.PAIR: "pairs", Delivery.MASS: "pushes"}.get(next(iter(kinds)), "rounds"))


def check_channels(protocol: ComponentSpec, algorithm: ComponentSpec) -> None:
    """Raise `BadParameterError` if the protocol cannot carry the algorithm's messages."""
    channels = algorithms.build(algorithm.name, algorithm.params).channels
    traits = traits_of(protocol.name)
    if traits.is_asynchronous:
        is_carried = all(channel.delivery is traits.delivery for channel in channels)
    elif traits.all_members_train:
        is_carried = fits_one_row(channels) or public_copy_alone(channels)
    else:
        is_carried = model_alone(channels) and Trait.PLAIN in declared_traits(algorithms.piece(algorithm.name))
    if not is_carried:
        sent = ", ".join(f"{channel.name} ({channel.delivery.value})" for channel in channels)
        raise BadParameterError(
            f"algorithm {algorithm.name!r} sends {sent}, which protocol {protocol.name!r} does not carry"
        )
    built = protocols.build(protocol.name, protocol.params)
    if public_copy_alone(channels):
        _check_public_copies(built, algorithm.name)
    elif isinstance(built, Rounds) and built.config.group and not model_alone(channels):
        raise BadParameterError(f"group takes the mean of whole models; algorithm {algorithm.name!r} sends more")


def _check_public_copies(protocol: Any, algorithm: str) -> None:
    """Raise `BadParameterError` for options of protocol `rounds` that do not work with public copies."""
    if isinstance(protocol, Rounds) and protocol.config.schedule["name"] != "always":
        raise BadParameterError(
            f"algorithm {algorithm!r} brings copies up to date in each round: leave the schedule out"
        )
    if isinstance(protocol, Rounds) and protocol.config.group:
        raise BadParameterError(
            f"group takes the mean of whole models; algorithm {algorithm!r} sends copies that are outdated"
        )
