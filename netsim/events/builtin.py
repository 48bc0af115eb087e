"""The built-in events: crashes, arrivals, slow peers, attacks, and faults of the network.

Their notes become part of `run.json`, and so of a run's digest.
"""

from collections.abc import Iterable
from typing import Annotated, Any, Literal

import msgspec

from netsim.events.base import Away, Event, EventContext, For, Over, Who, counted, one_by_one, online_clause, target
from topology.disruption import Around, Latitude, Longitude
from topology.errors import BadParameterError
from topology.parameters import Parameters
from topology.registry import ComponentSpec


class Crash(Event):
    """Peers vanish as in a power cut. Neighbours notice the silent links, and other members the unanswered pings.

        alive ← alive ∖ who,   and with `for_s`:  alive ← alive ∪ who  that much later

    A peer keeps its disk, so it returns with the model from the beginning of its round. With `churn`, peers that are
    temporarily offline can be hit too, and then stay offline.
    Source: crash-recovery failures as in [Cachin, Guerraoui & Rodrigues 2011, Reliable and Secure Distributed
    Programming, §2.2].
    """

    class Config(Parameters, frozen=True):
        """The peers, the pace and the duration."""

        who: Who
        over_s: Over = 0.0
        for_s: Away = 0.0

    def __init__(self, config: Config) -> None:
        self._config = config
        self._who = target(config.who)

    def apply(self, stage: EventContext, number: int) -> None:
        peers = stage.choose_lost(self._who, number)
        away_s = self._config.for_s and self._config.over_s + self._config.for_s
        stage.note("crash", f"{counted(peers)} crash{online_clause(stage, peers)}", peers, away_s)
        one_by_one(stage, stage.crash, peers, self._config.over_s)
        if away_s:
            stage.after(away_s, stage.start, peers)


class Leave(Event):
    """Peers announce their departure and leave, so all members know at once.

        alive ← alive ∖ who,   and with `for_s`:  alive ← alive ∪ who  that much later

    Source: graceful departures as in [Rhea et al. 2004, Handling Churn in a DHT].
    """

    class Config(Parameters, frozen=True):
        """The peers, the pace and the duration."""

        who: Who
        over_s: Over = 0.0
        for_s: Away = 0.0

    def __init__(self, config: Config) -> None:
        self._config = config
        self._who = target(config.who)

    def apply(self, stage: EventContext, number: int) -> None:
        peers = stage.choose_lost(self._who, number)
        away_s = self._config.for_s and self._config.over_s + self._config.for_s
        stage.note("leave", f"{counted(peers)} leave{online_clause(stage, peers)}", peers, away_s)
        one_by_one(stage, stage.leave, peers, self._config.over_s)
        if away_s:
            stage.after(away_s, stage.start, peers)


class Join:
    """New peers join, as a flash crowd or one after the other.

        alive ← alive ∪ who

    They are chosen among all peers of the scenario, and are offline until this event. If `churn` has a newcomer offline
    at that time, it joins with its next session. A newcomer starts from the common initial model and catches up with
    the median round of its neighbours.
    Source: flash crowds as in [Rhea et al. 2004, Handling Churn in a DHT].
    """

    class Config(Parameters, frozen=True):
        """The newcomers and their pace."""

        who: Who
        over_s: Over = 0.0

    def __init__(self, config: Config) -> None:
        self._config = config
        self._who = target(config.who)
        self._newcomers: tuple[int, ...] = ()

    def absent_before(self, stage: EventContext, number: int) -> Iterable[int]:
        self._newcomers = stage.choose(self._who, number, among=stage.everybody())
        return self._newcomers

    def apply(self, stage: EventContext, number: int) -> None:  # noqa: ARG002  the interface
        stage.note("join", f"{counted(self._newcomers)} join", self._newcomers)
        one_by_one(stage, stage.start, self._newcomers, self._config.over_s)


class Return(Event):
    """Peers that an earlier event has crashed, removed or frozen come back.

        alive ← alive ∪ who

    So an outage can end at a round or an epoch, instead of after `for_s`. Peers that wait for a `join` come too.
    Source: see `crash`.
    """

    class Config(Parameters, frozen=True):
        """The peers."""

        who: dict[str, Any] | None = None
        """A target, applied to all peers of the scenario. Not set: all peers."""

    def __init__(self, config: Config) -> None:
        self._who = None if config.who is None else target(config.who)

    def apply(self, stage: EventContext, number: int) -> None:
        everybody = stage.everybody()
        peers = everybody if self._who is None else stage.choose(self._who, number, among=everybody)
        offline = sorted(set(peers).difference(stage.online()))
        stage.note("return", f"{counted(offline)} return" if offline else "frozen peers resume", offline)
        stage.thaw(peers)
        stage.start(peers)


class Freeze(Event):
    """Peers are suspended and later resume, like a laptop with its lid closed.

        all events of i in [t, t + for_s) are delayed to t + for_s,   for i in who

    They keep their memory and their incoming messages. Other peers see only silence, and may declare them dead.
    Source: omission and timing failures as in [Cachin, Guerraoui & Rodrigues 2011, Reliable and Secure Distributed
    Programming, §2.2].
    """

    class Config(Parameters, frozen=True):
        """The peers and the duration."""

        who: Who
        for_s: Annotated[float, msgspec.Meta(gt=0, le=1e9)] = 20.0
        """Seconds until they resume."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._who = target(config.who)

    def apply(self, stage: EventContext, number: int) -> None:
        peers = stage.choose(self._who, number)
        stage.note("freeze", f"{counted(peers)} stand still for {self._config.for_s:g} s", peers, self._config.for_s)
        stage.freeze(peers)
        stage.after(self._config.for_s, stage.thaw, peers)


class SlowDown(Event):
    """Local steps of peers take longer: thermal throttling, other work on the machine.

        step_s ← factor · step_s

    Source: stragglers as in [Dean & Barroso 2013, The Tail at Scale].
    """

    class Config(Parameters, frozen=True):
        """The peers, the factor and the duration."""

        who: Who
        factor: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 5.0
        """Duration of a step, as a multiple of the initial one."""
        for_s: For = 0.0

    def __init__(self, config: Config) -> None:
        self._config = config
        self._who = target(config.who)

    def apply(self, stage: EventContext, number: int) -> None:
        peers = stage.choose(self._who, number)
        stage.note("slow-down", f"{counted(peers)} slow down {self._config.factor:g} times", peers, self._config.for_s)
        stage.slow(peers, self._config.factor)
        if self._config.for_s:
            stage.after(self._config.for_s, stage.slow, peers, 1.0)


class DataLoss(Event):
    """Peers lose their training sets, and from then on only mix and forward models.

        H_i ← 0   for i in who

    The links stay, so this separates the loss of data from the loss of connectivity.
    Source: [Palmieri et al. 2023, Exploring the Impact of Disrupted Peer-to-Peer Communications on Fully Decentralized
    Learning in Disaster Scenarios].
    """

    class Config(Parameters, frozen=True):
        """The peers."""

        who: Who

    def __init__(self, config: Config) -> None:
        self._config = config
        self._who = target(config.who)

    def apply(self, stage: EventContext, number: int) -> None:
        peers = stage.choose(self._who, number)
        stage.note("data-loss", f"{counted(peers)} lose their data", peers)
        stage.forget_data(peers)


class HubLoss(Event):
    """The peers with the most neighbours vanish at once.

        alive ← alive ∖ {the ⌈share·n⌋ peers of the largest degree}

    This is a `crash` with the target `hubs`: the attack that breaks scale-free graphs.
    Source: [Albert, Jeong & Barabási 2000, Error and attack tolerance of complex networks].
    """

    class Config(Parameters, frozen=True):
        """The share and the duration."""

        share: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.1
        """Share of the peers that are online or, with `churn`, will return."""
        for_s: Away = 0.0

    def __init__(self, config: Config) -> None:
        self._config = config

    def apply(self, stage: EventContext, number: int) -> None:
        peers = stage.choose_lost(ComponentSpec("hubs", {"share": self._config.share}), number)
        text = f"the {counted(peers)} with most neighbours crash{online_clause(stage, peers)}"
        stage.note("hub-loss", text, peers, self._config.for_s)
        stage.crash(peers)
        if self._config.for_s:
            stage.after(self._config.for_s, stage.start, peers)


_Place = Annotated[float, msgspec.Meta(ge=-1, le=2, description="Place on the map, which is the unit square.")]


class AreaBlackout(Event):
    """All peers within a circle on the map vanish at once, as in a flood, an earthquake or a power cut.

        alive ← alive ∖ {i : ‖p_i − (x, y)‖ < radius}

    Newcomers and returning peers in the circle also stay offline until the blackout ends.
    Peers of graph families without places (all but geometric, torus, clustered and files with coordinates) are
    scattered at random.
    Source: correlated failures by area as in [Neumayer, Zussman, Cohen & Modiano 2011, Assessing the Vulnerability of
    the Fiber Infrastructure to Disasters].
    """

    class Config(Parameters, frozen=True):
        """The circle and the duration."""

        x: _Place = 0.5
        y: _Place = 0.5
        radius: Annotated[float, msgspec.Meta(gt=0, le=2)] = 0.25
        """Radius of the circle."""
        radius_km: Annotated[float, msgspec.Meta(ge=0, le=1e5)] = 0.0
        """Radius of a circle on the globe, which replaces x, y and radius."""
        around: Around = ""
        latitude: Latitude = None
        longitude: Longitude = None
        for_s: Away = 0.0

    def __init__(self, config: Config) -> None:
        self._config = config
        given = {"around": config.around, "latitude": config.latitude, "longitude": config.longitude}
        centre = {key: value for key, value in given.items() if value not in ("", None)}
        if config.radius_km:
            self.who = target({"name": "region", "radius_km": config.radius_km, **centre})
            self._where = f"within {config.radius_km:g} km of {', '.join(map(str, centre.values()))}"
        elif centre:
            raise BadParameterError(f"{next(iter(centre))} needs radius_km")
        else:
            self.who = ComponentSpec("area", {"x": config.x, "y": config.y, "radius": config.radius})
            self._where = f"around ({config.x:g}, {config.y:g})"

    def apply(self, stage: EventContext, number: int) -> None:
        config = self._config
        inside = stage.choose(self.who, number, among=stage.everybody())
        members = set(stage.members())
        peers = [peer for peer in inside if peer in members]
        text = f"blackout {self._where}: {counted(peers)} crash{online_clause(stage, peers)}"
        stage.note("area-blackout", text, peers, config.for_s)
        stage.crash(inside)
        if config.for_s:
            stage.after(config.for_s, stage.start, inside)


class Partition(Event):
    """The network falls into parts that cannot reach each other.

        (i, j) can talk  iff  part(i) = part(j)

    Links between parts go silent, and members of other parts time out. After the partition heals, lost members are
    dialed again. The parts are random, vertical strips of the map, or `who` and all others.
    Source: network partitions as in [Gilbert & Lynch 2002, Brewer's Conjecture and the Feasibility of Consistent,
    Available, Partition-Tolerant Web Services].
    """

    class Config(Parameters, frozen=True):
        """The parts and the duration."""

        shares: Annotated[tuple[float, ...], msgspec.Meta(min_length=2, max_length=64)] = (0.5, 0.5)
        """Size of each part as a share; they sum to 1."""
        how: Literal["random", "area"] = "random"
        """How peers are assigned to parts: at random, or by place on the map."""
        for_s: For = 0.0
        who: dict[str, Any] | None = None
        """A target. These peers are cut off from all others, instead of parts by `shares` and `how`."""

        def __post_init__(self) -> None:
            if self.who is not None and (self.shares, self.how) != ((0.5, 0.5), "random"):
                raise ValueError("give either who, or shares and how")
            if min(self.shares) <= 0 or abs(sum(self.shares) - 1.0) > 1e-6:
                raise ValueError(f"shares must be positive and sum to 1, got {list(self.shares)}")

    def __init__(self, config: Config) -> None:
        if min(config.shares) <= 0:
            raise BadParameterError("partition: shares must be positive")
        self._config = config
        self._who = None if config.who is None else target(config.who)

    def apply(self, stage: EventContext, number: int) -> None:
        groups = self._groups(stage, number)
        sizes = " + ".join(str(len(group)) for group in groups)
        stage.note("partition", f"partition {sizes}", groups[-1], self._config.for_s)
        stage.partition(groups)
        if self._config.for_s:
            stage.after(self._config.for_s, healed, stage)

    def _groups(self, stage: EventContext, number: int) -> list[tuple[int, ...]]:
        if self._who is None:
            return stage.split(self._config.how, self._config.shares, number)
        cut_off = stage.choose(self._who, number, among=stage.everybody())
        return [tuple(sorted(set(stage.everybody()).difference(cut_off))), cut_off]


def healed(stage: EventContext) -> None:
    """End the partition and record that."""
    stage.note("heal", "the partition heals")
    stage.heal()


class Heal(Event):
    """The partition ends, so all peers can reach each other.

        (i, j) can talk  for all i, j

    Source: see `partition`.
    """

    class Config(Parameters, frozen=True):
        """Healing has no parameters."""

    def __init__(self, config: Config) -> None:
        self._config = config

    def apply(self, stage: EventContext, number: int) -> None:  # noqa: ARG002  the interface
        healed(stage)


class BeginAttack(Event):
    """The peers of the table `attack` begin their attack. Until then they are honest.

        sent_i ← attack(x),   for i in attack.who

    They are never measured, not even while they are honest. A peer that has banned one keeps the ban after the attack.
    Source: see the attack.
    """

    class Config(Parameters, frozen=True):
        """The duration."""

        for_s: For = 0.0

    def __init__(self, config: Config) -> None:
        self._config = config

    def apply(self, stage: EventContext, number: int) -> None:  # noqa: ARG002  the interface
        peers = stage.attack(is_on=True)
        stage.note("attack", f"{counted(peers)} attack", peers, self._config.for_s)
        if self._config.for_s:
            stage.after(self._config.for_s, _end_attack, stage)


def _end_attack(stage: EventContext) -> None:
    stage.attack(is_on=False)


class EndAttack(Event):
    """The attackers become honest, so an attack can end at a round.

        sent_i ← x_i,   for i in attack.who

    Source: see `begin-attack`.
    """

    class Config(Parameters, frozen=True):
        """The end has no parameters."""

    def __init__(self, config: Config) -> None:
        self._config = config

    def apply(self, stage: EventContext, number: int) -> None:  # noqa: ARG002  the interface
        peers = stage.attack(is_on=False)
        stage.note("end-attack", f"{counted(peers)} end their attack", peers)


class LinkLoss(Event):
    """Messages and transfers are lost at random, everywhere.

        P(lost) = share,   for each message independently

    Source: ours.
    """

    class Config(Parameters, frozen=True):
        """The share and the duration."""

        share: Annotated[float, msgspec.Meta(ge=0, le=0.99)] = 0.1
        """Share of messages that never arrive."""
        for_s: For = 0.0

    def __init__(self, config: Config) -> None:
        self._config = config

    def apply(self, stage: EventContext, number: int) -> None:  # noqa: ARG002  the interface
        stage.note("link-loss", f"{100 * self._config.share:g} % of messages are lost", for_s=self._config.for_s)
        stage.lose(self._config.share)
        if self._config.for_s:
            stage.after(self._config.for_s, stage.lose, -1.0)


class Throttle(Event):
    """The access links of peers get another capacity: a congested cell, a tethered phone.

        (up, down) ← factor · (up, down)

    Unlimited links (`links.up_bytes_s`, `links.down_bytes_s`) are not affected.
    Source: ours.
    """

    class Config(Parameters, frozen=True):
        """The peers, the factor and the duration."""

        who: Who
        factor: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 0.1
        """Multiple of the initial capacity."""
        for_s: For = 0.0

    def __init__(self, config: Config) -> None:
        self._config = config
        self._who = target(config.who)

    def apply(self, stage: EventContext, number: int) -> None:
        peers = stage.choose(self._who, number)
        text = f"links of {counted(peers)} at {self._config.factor:g} times the capacity"
        stage.note("throttle", text, peers, self._config.for_s)
        stage.throttle(peers, self._config.factor)
        if self._config.for_s:
            stage.after(self._config.for_s, stage.throttle, peers, 1.0)
