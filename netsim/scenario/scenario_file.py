"""`scenario.toml`: one experiment. Every setting but the name has a default."""

from typing import Annotated, Any, Literal

from peer.config.declarations import Section, setting
from peer.config.peer_file import DEVICES
from peer.config.swarm_file import (
    LimitSettings,
    MembershipSettings,
    MethodSettings,
    PrivacySettings,
    RecipeName,
    RoundSettings,
)
from topology.registry import ComponentSpec

MAX_PEERS = 100_000
HASH_DIGITS = 12  # of a scenario's hash, in the names of its folders
ALONE, ONE_PLACE = BASELINES = ("alone", "one place")
"""The variants that a comparison adds."""
BEGIN_ATTACK, END_ATTACK = ATTACK_EVENTS = ("begin-attack", "end-attack")

_Share = Annotated[float, setting("", ge=0.0, le=1.0)]
Nat = Literal["full-cone", "restricted", "shifted", "symmetric"]
"""Kinds of NAT, as in `netsim.namespaces.plan.KINDS`."""


class PeerClass(Section, frozen=True, kw_only=True):
    """Peers that differ from the others. A peer that fits several classes belongs to the first one."""

    name: Annotated[str, setting("Name of the class; curves can be grouped by it.", example="slow", max_length=64)]
    share: Annotated[
        _Share | None, setting("Share of all peers, drawn at random. Either this or `who`.", example=0.2)
    ] = None
    who: Annotated[
        ComponentSpec | None,
        setting(
            "The peers: a target, applied to the initial graph. Either this or `share`.",
            example={"name": "hubs", "share": 0.1},
        ),
    ] = None
    speed: Annotated[float, setting("Training speed: 2 takes half the time of `world.step_s`.", gt=0.0, le=1e6)] = 1.0
    up_bytes_s: Annotated[
        ComponentSpec | None,
        setting(
            "Their upload rate: a distribution. Not set: as in `links`.",
            example={"name": "constant", "value": 1e6},
        ),
    ] = None
    down_bytes_s: Annotated[
        ComponentSpec | None,
        setting(
            "Their download rate: a distribution. Not set: as in `links`.",
            example={"name": "constant", "value": 1e7},
        ),
    ] = None
    nat: Annotated[
        Nat | None,
        setting(
            "Kind of NAT in front of each of them. Not set: they have public addresses.",
            example="restricted",
        ),
    ] = None
    holds_data: Annotated[
        bool, setting("Whether they have data and train; false: they only mix and forward models.")
    ] = True
    churns: Annotated[bool, setting("Whether `churn` applies to them; false: they are always online.")] = True
    labels: Annotated[
        tuple[int, ...],
        setting(
            "Labels that only these peers hold, as numbers from 0. They share those samples evenly, in addition to "
            "their share of the other samples.",
            example=[9],
            max_length=100_000,
        ),
    ] = ()

    def __post_init__(self) -> None:
        if self.labels and not self.holds_data:
            raise ValueError("labels: peers with holds_data = false cannot hold labels")
        if (self.share is None) == (self.who is None):
            raise ValueError("share: give either share or who")


class Site(Section, frozen=True, kw_only=True):
    """A peer with a name and its own data, as in a real swarm."""

    name: Annotated[str, setting("Its name in events and results.", example="zurich", min_length=1, max_length=256)]
    path: Annotated[str, setting("Its data. Empty: it draws `rows` samples of `data.path`.", max_length=4096)] = ""
    rows: Annotated[int, setting("Training samples that it draws; 0: an equal share.", ge=0, le=100_000_000)] = 0


class PeerSettings(Section, frozen=True, kw_only=True):
    """The population: all peers that are ever online."""

    count: Annotated[
        int,
        setting(
            "Number of peers. Not set, with a graph from a file: its number of nodes.",
            unit="peers",
            ge=1,
            le=MAX_PEERS,
        ),
    ] = 100
    classes: Annotated[tuple[PeerClass, ...], setting("Peers that differ from the others.", max_length=32)] = ()
    sites: Annotated[tuple[Site, ...], setting("All peers, by name.", max_length=MAX_PEERS, since="0.5.0")] = ()
    speeds: Annotated[
        str,
        setting(
            "A table with the columns node, and speed, up_bytes_s or down_bytes_s; or FLASH's speed_distri.json.",
            example="speeds.csv",
            max_length=4096,
            since="0.5.0",
        ),
    ] = ""
    goodbyes: Annotated[
        float,
        setting(
            "Share of the sessions of `churn` that end as in the event `leave`. The others end as in `crash`.",
            ge=0.0,
            le=1.0,
            since="0.2.0",
        ),
    ] = 0.5

    def __post_init__(self) -> None:
        if sum(one.share or 0.0 for one in self.classes) > 1.0 + 1e-9:
            raise ValueError("classes: the shares sum to more than 1")
        names = [one.name for one in self.classes]
        if len(set(names)) < len(names):
            raise ValueError("classes: two classes have the same name")
        if len({site.name for site in self.sites}) < len(self.sites):
            raise ValueError("sites: two sites have the same name")


class SplitSettings(Section, frozen=True, kw_only=True):
    """How the training set is split among the peers that hold data. Every sample goes to one of them."""

    path: Annotated[
        str,
        setting(
            "The data set for tasks that read a device's files: a file, a folder or a pattern, relative to the "
            "scenario. Samples without labels are dealt out at random.",
            example="patients.csv",
            max_length=4096,
            since="0.2.0",
        ),
    ] = ""
    test: Annotated[
        str,
        setting(
            "Other data of that kind, to measure on. Empty: the share `holdout` of `path`.",
            example="held-out.csv",
            max_length=4096,
            since="0.2.0",
        ),
    ] = ""
    holdout: Annotated[
        float,
        setting(
            "Share of `path` that is held out from training, to evaluate all models.", ge=0.0, le=0.9, since="0.2.0"
        ),
    ] = 0.1
    validation: Annotated[
        bool,
        setting(
            "Whether models are measured on a fifth of the training samples, instead of on the test set. No peer trains"
            " on that fifth. The runs of `tuned` use this.",
            since="0.12.0",
        ),
    ] = False
    how: Annotated[
        Literal["iid", "dirichlet", "shards", "groups"],
        setting(
            "iid: at random. dirichlet: by Dirichlet-distributed label shares. shards: sorted by label and cut into "
            "shards, `shards_per_peer` for each peer. groups: each peer gets whole natural groups of the task "
            "(writers, sites), or whole files or folders that `path` matches. If all are named after nodes or peers, "
            "each goes to the one with its name. Not set: groups if the task names a `person`."
        ),
    ] = "iid"
    partition: Annotated[
        str,
        setting(
            "A JSON or CSV file that lists the sample numbers, or the files of `path`, for each node or peer. It "
            "replaces `how`. Peers that it does not list hold no data.",
            example="partition.json",
            max_length=4096,
            since="0.3.0",
        ),
    ] = ""
    alpha: Annotated[
        float,
        setting(
            "Concentration of the Dirichlet split. A small value gives each peer few labels.",
            gt=0.0,
            le=1e6,
        ),
    ] = 0.5
    shards_per_peer: Annotated[
        int, setting("Shards for each peer with `shards`, which is about its number of labels.", ge=1, le=1000)
    ] = 2
    samples_per_peer: Annotated[
        int,
        setting(
            "Samples that each peer keeps of its share; 0: all. If the shares are smaller than this, samples are dealt"
            " out again and several peers get the same one (large simulations on small sets).",
            unit="samples",
            ge=0,
            le=10_000_000,
        ),
    ] = 0


class AttackSettings(Section, frozen=True, kw_only=True):
    """Byzantine peers. They know the models of all honest peers, and they collude.

    They attack from the beginning, unless the timeline has the event `begin-attack`.
    """

    attack: Annotated[
        ComponentSpec | None, setting("The attack. Not set: all peers are honest.", example={"name": "sign-flip"})
    ] = None
    who: Annotated[ComponentSpec, setting("The attackers: a target, applied to the initial graph.")] = ComponentSpec(
        "random", {"share": 0.1}
    )


class BatterySettings(Section, frozen=True, kw_only=True):
    """Peers that run on a battery. A peer with an empty battery crashes."""

    who: Annotated[
        ComponentSpec | None,
        setting("The peers: a target. Not set: no peer has a battery.", example={"name": "random", "share": 0.5}),
    ] = None
    capacity_j: Annotated[
        ComponentSpec, setting("Charge at the beginning in joules: a distribution, drawn for each peer.")
    ] = ComponentSpec("constant", {"value": 20_000.0})
    idle_w: Annotated[float, setting("Power while online.", unit="watts", ge=0.0, le=1e6)] = 0.5
    train_w: Annotated[float, setting("Power on top of that while training.", unit="watts", ge=0.0, le=1e6)] = 4.0
    joules_per_mb: Annotated[
        float, setting("Energy of each million bytes that is sent or received.", unit="joules", ge=0.0, le=1e6)
    ] = 5.0


class TopologySettings(Section, frozen=True, kw_only=True):
    """The graph of neighbours that exchange models."""

    family: Annotated[ComponentSpec, setting("A graph family with its parameters.")] = ComponentSpec(
        "regular", {"degree": 4}
    )
    overlay: Annotated[
        ComponentSpec | None,
        setting(
            "The method's graph, if `family` is the network below it. It follows the members, as among daemons. "
            "Not set: the graph of `fitted` or of the recipe hops, if `family` is physical or loses its hubs.",
            example={"name": "hops"},
            since="0.6.0",
        ),
    ] = None
    upkeep: Annotated[
        Literal["static", "overlay", "repair"],
        setting(
            "How the graph changes when members join and leave. static: it is drawn once over all peers, and offline "
            "peers leave gaps. overlay: each peer recomputes it from the members that it knows, as daemons do. repair:"
            " like static, but a peer with fewer than `repair_below` neighbours links to random members."
        ),
    ] = "static"
    network: Annotated[
        Literal["auto", "overlay", "physical"],
        setting(
            "overlay: any two peers can connect. physical: each message needs a path of online peers in the graph. "
            "auto chooses physical in four cases: the peers move; a static graph loses its hubs; MoDeST runs on a "
            "graph file; or a static graph carries the method's own graph, `topology.overlay`.",
            since="0.5.0",
        ),
    ] = "auto"
    repair_below: Annotated[
        int, setting("With `repair`, the fewest neighbours that a peer accepts.", ge=1, le=1024)
    ] = 2
    sampler: Annotated[
        ComponentSpec,
        setting("The partners in each round. `static` takes all neighbours."),
    ] = ComponentSpec("static")

    @property
    def method_graph(self) -> ComponentSpec:
        """The family that gives the neighbours."""
        return self.overlay or self.family

    @property
    def follows_members(self) -> bool:
        """Whether that graph is computed again after each join and leave."""
        return self.overlay is not None or self.upkeep == "overlay"


class MobilitySettings(Section, frozen=True, kw_only=True):
    """Peers of a `geometric` graph move to random points of the map (random waypoint)."""

    fastest_per_s: Annotated[float, setting("Greatest speed, in sides of the map; 0: no movement.", ge=0.0, le=1e3)] = (
        0.0
    )
    slowest_per_s: Annotated[float, setting("Least speed; 0: half the greatest.", ge=0.0, le=1e3)] = 0.0
    pause_s: Annotated[float, setting("Rest at each point.", unit="s", ge=0.0, le=1e9)] = 0.0
    every_s: Annotated[float, setting("Time between two updates of the graph.", unit="s", ge=0.1, le=1e9)] = 1.0

    def __post_init__(self) -> None:
        if self.slowest_per_s > self.fastest_per_s:
            raise ValueError("slowest_per_s: must not be above fastest_per_s")


class ScenarioLinks(Section, frozen=True, kw_only=True):
    """The network between the peers."""

    latency_s: Annotated[
        ComponentSpec, setting("One-way latency in seconds: a distribution, drawn once for each pair of peers.")
    ] = ComponentSpec("lognormal", {"median": 0.05, "sigma": 0.5})
    latency_s_per_km: Annotated[
        Annotated[float, setting("", ge=0.0, le=1.0)] | None,
        setting(
            "Further latency by the distance of two nodes of a graph file. If neither latency is set, nodes with "
            "latitude and longitude have 1 ms, and 1 ms for each 133 km.",
            example=5e-6,
            since="0.5.0",
        ),
    ] = None
    latency_matrix: Annotated[
        str,
        setting(
            "A square table of measured latencies, with or without names. `latency_s` fills its gaps.",
            example="pings.csv",
            max_length=4096,
            since="0.5.0",
        ),
    ] = ""
    latency_unit: Annotated[
        Literal["rtt-ms", "rtt-s", "ms", "s"], setting("Unit of that table: round trips, or one way.", since="0.5.0")
    ] = "rtt-ms"
    jitter_s: Annotated[
        ComponentSpec | None,
        setting(
            "Further delay of each message: a distribution. Not set: none.",
            example={"name": "exponential", "mean": 0.005},
        ),
    ] = None
    up_bytes_s: Annotated[
        ComponentSpec | None,
        setting(
            "Each peer's upload rate: a distribution. Not set: unlimited.",
            example={"name": "constant", "value": 1e6},
        ),
    ] = None
    down_bytes_s: Annotated[
        ComponentSpec | None,
        setting(
            "Each peer's download rate: a distribution. Not set: unlimited.",
            example={"name": "constant", "value": 5e6},
        ),
    ] = None
    loss: Annotated[
        float,
        setting(
            "Share of messages and transfers that never arrive, after the transport's retransmissions.",
            ge=0.0,
            le=0.99,
        ),
    ] = 0.0
    silence_s: Annotated[
        float,
        setting(
            "How long a dead link goes unnoticed. A longer stall looks like a crash. "
            "A daemon takes three times net.keepalive_s.",
            unit="s",
            ge=0.0,
            le=86_400,
        ),
    ] = 6.0


class WorldSettings(Section, frozen=True, kw_only=True):
    """The parts of a real world that the simulation models."""

    membership: Annotated[
        Literal["directory", "gossip"],
        setting(
            "How peers learn of each other. directory: of a newcomer at once, and of a crash after detection_s, "
            "without traffic. gossip: by the daemon's pings and suspicions; for hundreds of peers, not thousands."
        ),
    ] = "directory"
    detection_s: Annotated[
        float,
        setting(
            "With a directory, how long a crash goes unnoticed. For daemons, membership.suspicion_mult sets this time.",
            unit="s",
            ge=0.0,
            le=86_400,
        ),
    ] = 15.0
    step_s: Annotated[
        ComponentSpec,
        setting("Time of one local step in seconds on a peer of speed 1: a distribution, drawn for each round."),
    ] = ComponentSpec("constant", {"value": 0.1})
    step_samples: Annotated[
        int,
        setting(
            "The batch whose gradient takes `step_s`. Other batches take time in proportion, and SAM twice as much. "
            "0: all steps take `step_s`.",
            unit="samples",
            ge=0,
            le=1_000_000,
            since="0.5.0",
        ),
    ] = 0
    spread: Annotated[
        float,
        setting(
            "How much peers of one class differ in speed: the standard deviation of the logarithm of their speed.",
            ge=0.0,
            le=5.0,
        ),
    ] = 0.1
    backend: Annotated[
        Literal["auto", "native", "torch"],
        setting(
            "The code that computes the models. native: C, several times faster, for small ReLU perceptrons with SGD "
            "and linear mixing. torch: all models. auto: native if possible, and also Adam's steps in C. "
            "Results differ by rounding."
        ),
    ] = "auto"
    device: Annotated[
        str,
        setting(
            "The device for large models, such as convolutional and pretrained ones: cpu, auto (a GPU, if there is "
            "one), mps, xpu, cuda or cuda:<number>. Results differ by rounding.",
            pattern=DEVICES,
        ),
    ] = "cpu"


_Seconds = Annotated[float, setting("", ge=0.0, le=1e9)]
_Round = Annotated[int, setting("", ge=0, le=2**31)]


class ScheduledEvent(Section, frozen=True, kw_only=True):
    """An event and its time. Write one such table for each event, with one of the four times."""

    at_s: Annotated[_Seconds | None, setting("The virtual time of the event.", unit="s", example=60.0)] = None
    at_round: Annotated[
        _Round | None,
        setting(
            "The event happens when the median online peer, or the first site of a script, begins this round.",
            unit="rounds",
            example=10,
        ),
    ] = None
    at_epoch: Annotated[
        Annotated[float, setting("", ge=0.0, le=1e9)] | None,
        setting(
            "For a script: the event happens when the first site has done this many epochs.",
            example=2.5,
            since="0.10.0",
        ),
    ] = None
    at_share: Annotated[
        _Share | None,
        setting(
            "For a script: the event happens when the first site has done this share of its undisturbed run.",
            example=0.5,
            since="0.10.0",
        ),
    ] = None
    site: Annotated[
        str,
        setting(
            "For a script: the site whose round, epoch or share counts. Empty: the first one that gets there.",
            example="north",
            max_length=256,
            since="0.10.0",
        ),
    ] = ""
    event: Annotated[ComponentSpec, setting("The event, with its parameters.", example={"name": "crash"})]

    def __post_init__(self) -> None:
        times = (self.at_s, self.at_round, self.at_epoch, self.at_share)
        if sum(time is not None for time in times) != 1:
            raise ValueError("at_s: give either at_s or at_round, or for a script at_epoch or at_share")
        if self.site and self.at_s is not None:
            raise ValueError("site: it has no effect on at_s; the event's `who` names the sites that it hits")


OF_SCRIPTS = ("at_epoch", "at_share", "site")
"""The settings of a `ScheduledEvent` that follow a script's loop."""

Seed = Annotated[int, setting("A seed.", ge=0, le=2**53)]


class StopSettings(Section, frozen=True, kw_only=True):
    """A run ends when all online peers have done `rounds.total` rounds, or earlier by one of these limits."""

    time_s: Annotated[float, setting("Virtual time; 0: no limit.", unit="s", ge=0.0, le=1e9, example=3600.0)] = 0.0
    accuracy: Annotated[
        float,
        setting("Mean accuracy of the measured peers, checked at each measurement; 0: no limit.", ge=0.0, le=1.0),
    ] = 0.0
    gradients: Annotated[
        float,
        setting("Gradients of single samples, by all peers together; 0: no limit.", ge=0.0, le=1e18, since="0.5.0"),
    ] = 0.0
    bytes: Annotated[float, setting("Bytes sent by all peers; 0: no limit.", ge=0.0, le=1e18, since="0.5.0")] = 0.0
    version: Annotated[
        bool,
        setting(
            "Whether the run ends with a merged model, when daemons would make their first version. On with `swarm`.",
            since="0.5.0",
        ),
    ] = False

    @property
    def has_budget(self) -> bool:
        """Whether an amount of work ends the run."""
        return bool(self.gradients or self.bytes)


class MeasureSettings(Section, frozen=True, kw_only=True):
    """The measurements, of models after mixing. The first is at the beginning and the last at the end."""

    every_s: Annotated[
        float,
        setting(
            "Virtual time between two measurements; 0: by rounds. "
            "Each costs about two training passes over the test set.",
            unit="s",
            ge=0.0,
            le=1e9,
        ),
    ] = 0.0
    every_rounds: Annotated[
        int,
        setting(
            "Rounds between two measurements, unless every_s is set. Each peer is measured when it ends that round.",
            unit="rounds",
            ge=1,
            le=2**31,
        ),
    ] = 1
    peers: Annotated[
        int,
        setting(
            "How many peers are evaluated, drawn once; 0: all.",
            unit="peers",
            ge=0,
            le=100_000,
        ),
    ] = 0
    test_samples: Annotated[
        int, setting("Test samples that are used, drawn once; 0: all.", unit="samples", ge=0, le=10_000_000)
    ] = 0
    adaptive: Annotated[
        bool,
        setting(
            "Whether large models and test sets are measured less, to take at most a third of a run. "
            "Only if neither every_s nor every_rounds is set.",
            since="0.5.0",
        ),
    ] = True
    save_model: Annotated[
        bool,
        setting(
            "Whether a simulation saves the mean model as `model.safetensors`, for the `start` of any swarm.",
            since="0.3.0",
        ),
    ] = False
    merged: Annotated[bool, setting("Whether the mean of all models is evaluated too.")] = True
    classes: Annotated[
        bool,
        setting(
            "Whether the right answers are counted for each class, if there are at most 256. Always on with events, "
            "batteries or an attack.",
            since="0.12.0",
        ),
    ] = False
    metrics: Annotated[
        str,
        setting(
            "A Python file. Each of its functions `f(model, batch)` is measured too, on the whole test set.",
            since="0.3.0",
        ),
    ] = ""
    trained: Annotated[
        bool,
        setting(
            "Whether models are also evaluated after their local steps, as the column `accuracy_trained`.",
            since="0.3.0",
        ),
    ] = False


class FigureSettings(Section, frozen=True, kw_only=True):
    """The report's first figure, and its margin. They change no run, so finished runs are drawn again at once."""

    x: Annotated[Literal["time", "rounds", "gradients", "exchanges", "bytes"], setting("Its horizontal axis.")] = "time"
    y: Annotated[
        str,
        setting(
            "Its metric: accuracy, loss, consensus, or the name of a metric of `measure.metrics` or of the task. "
            "The report's headline compares it.",
            min_length=1,
            max_length=256,
        ),
    ] = "accuracy"
    log: Annotated[bool, setting("Whether the metric has a logarithmic axis.")] = False
    margin: Annotated[
        float,
        setting(
            "A run has recovered when its accuracy stays at most this far below its twin's. 0.02 is two points.",
            ge=0.0,
            le=1.0,
            since="0.12.0",
        ),
    ] = 0.02

    @property
    def is_chosen(self) -> bool:
        """Whether the scenario asks for another figure than the accuracy over time."""
        return self != FigureSettings(margin=self.margin)


class Scenario(Section, frozen=True, kw_only=True):
    """The whole of `scenario.toml`."""

    name: Annotated[
        str,
        setting(
            "Name of the experiment, and of its folders.",
            example="hub-loss",
            pattern=r"^[^\x00-\x20\x7f][^\x00-\x1f\x7f]{0,63}\Z",
        ),
    ]
    about: Annotated[str, setting("Purpose of the scenario, in a sentence or two.", max_length=4096)] = ""
    seeds: Annotated[
        tuple[Seed, ...],
        setting(
            "One run for each seed. The seed determines all random choices.",
            min_length=1,
            max_length=10_000,
        ),
    ] = (1,)
    swarm: Annotated[
        str,
        setting(
            "A swarm.toml. It gives all settings that this file leaves out.",
            example="cleveland/swarm.toml",
            max_length=4096,
            since="0.5.0",
        ),
    ] = ""
    variants: Annotated[
        dict[str, Any],
        setting("Settings to compare, each in a table `[variants.NAME]` on top of this file.", since="0.5.0"),
    ] = {}  # noqa: RUF012  msgspec copies it
    variant: Annotated[str, setting("The only variant that runs.", max_length=256, since="0.5.0")] = ""
    baselines: Annotated[
        bool, setting('Whether the variants "alone" and "one place" are added to `variants`.', since="0.5.0")
    ] = True
    twins: Annotated[
        bool,
        setting(
            "Whether each run with events, churn, batteries or an attack gets a twin without them.", since="0.12.0"
        ),
    ] = True
    paired: Annotated[
        bool,
        setting(
            "Whether initial weights and batches depend only on the seed, so that all variants share them. "
            "On if a variant is `fitted`.",
            since="0.6.0",
        ),
    ] = False
    fitted: Annotated[
        bool,
        setting("Whether `swarm new --method RECIPE` gives the settings that this file leaves out.", since="0.6.0"),
    ] = False
    tuned: Annotated[
        bool,
        setting(
            "Whether each variant gets the best of five learning rates. They are compared without events, on other "
            "seeds, and on samples outside the test set.",
            since="0.12.0",
        ),
    ] = False
    task: Annotated[ComponentSpec, setting("The task: model, data and loss.")] = ComponentSpec("digits-mlp")
    protocol: Annotated[
        ComponentSpec,
        setting("How peers exchange models, as in swarm.toml."),
    ] = ComponentSpec("rounds")
    peers: PeerSettings = PeerSettings()
    data: SplitSettings = SplitSettings()
    topology: TopologySettings = TopologySettings()
    mobility: Annotated[MobilitySettings, setting(since="0.5.0")] = MobilitySettings()
    recipe: RecipeName = ""
    method: MethodSettings = MethodSettings()
    rounds: RoundSettings = RoundSettings(total=50)
    links: ScenarioLinks = ScenarioLinks()
    membership: MembershipSettings = MembershipSettings()
    limits: LimitSettings = LimitSettings()
    privacy: Annotated[PrivacySettings, setting(since="0.2.0")] = PrivacySettings()
    world: WorldSettings = WorldSettings()
    churn: Annotated[
        ComponentSpec | None,
        setting(
            "When peers are online. Not set: all are online from the beginning to the end.",
            example={"name": "trace", "file": "sessions.csv"},
        ),
    ] = None
    battery: BatterySettings = BatterySettings()
    attack: AttackSettings = AttackSettings()
    timeline: Annotated[tuple[ScheduledEvent, ...], setting("The events and their times.", max_length=1000)] = ()
    stop: StopSettings = StopSettings()
    measure: MeasureSettings = MeasureSettings()
    figure: Annotated[FigureSettings, setting(since="0.10.0")] = FigureSettings()

    @property
    def method_graph(self) -> ComponentSpec:
        return self.topology.method_graph

    @property
    def sampler(self) -> ComponentSpec:
        return self.topology.sampler

    @property
    def is_disturbed(self) -> bool:
        return self.churn is not None or self._has_victims

    @property
    def measures_classes(self) -> bool:
        return self.measure.classes or self._has_victims

    @property
    def _has_victims(self) -> bool:
        return bool(self.timeline) or self.battery.who is not None or self.attack.attack is not None

    @property
    def attacks_at_once(self) -> bool:
        """Whether the attackers, if there are any, wait for no event."""
        return all(entry.event.name != BEGIN_ATTACK for entry in self.timeline)

    @property
    def strikes_hubs(self) -> bool:
        """Whether an event chooses its victims by their edges."""
        events = [entry.event for entry in self.timeline]
        names = [who.get("name") if isinstance(who := one.params.get("who"), dict) else one.name for one in events]
        return any(name in ("hub-loss", "hubs", "betweenness") for name in names)

    def __post_init__(self) -> None:
        if len(set(self.seeds)) < len(self.seeds):
            twice = next(seed for place, seed in enumerate(self.seeds) if seed in self.seeds[:place])
            raise ValueError(f"seeds: {twice} is listed twice")
