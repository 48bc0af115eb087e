"""`peer.toml`: the settings of one device. Members need not agree on them.

Every table and setting is optional. A relative path starts at the folder of the file.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

from aggregation.attacks import registry as attacks
from peer.config.addresses import parse_loopback
from peer.config.column_map import ColumnMap
from peer.config.declarations import Section, setting
from peer.config.net_settings import GIB, DiscoverySettings, Multiaddr, NetSettings, ReachSettings
from peer.config.swarm_file import MAX_EPSILON
from topology.errors import BadParameterError
from topology.registry import ComponentSpec

NOT_GIVEN: Mapping[str, str] = {
    "dissensus": "needs to know the neighbours of its victims",
    "opt-alie": "needs to try the mixing rule of its victims",
    "opt-ipm": "needs to try the mixing rule of its victims",
}
"""Attacks that need more knowledge than attackers have, live or simulated."""

Accomplice = Annotated[str, setting("A peer id.", pattern="^12D3KooW[1-9A-HJ-NP-Za-km-z]{44}$")]


class AttackerSettings(Section, frozen=True, kw_only=True):
    """For testing a swarm's defences: this device sends hostile models. It still trains and mixes normally."""

    attack: Annotated[
        ComponentSpec | None,
        setting(
            "The attack. Unlike a simulated attacker, a device knows only the models of its last mix. Not set: an "
            "honest device.",
            example={"name": "sign-flip"},
        ),
    ] = None
    accomplices: Annotated[
        tuple[Accomplice, ...],
        setting(
            "Peer ids of the other attackers. Their models do not count as honest ones. Protocol `pairs` ignores this.",
            example=["12D3KooWJWoaqZhDaoEFshF7Rh1bpY9ohihFhzcW6d69Lr2NASuq"],
            max_length=1024,
        ),
    ] = ()
    while_file: Annotated[
        Path | None,
        setting(
            "The device forges its models or labels only while this file exists. It always lies about versions.",
            example="attacking",
            since="0.12.0",
        ),
    ] = None


def check_attack(spec: ComponentSpec) -> None:
    """Raise `ComponentError` for an unknown attack, or one that needs knowledge that attackers lack."""
    attacks.check(spec.name, spec.params)
    if attacks.is_builtin(spec.name) and spec.name in NOT_GIVEN:
        raise BadParameterError(f"attack {spec.name!r} {NOT_GIVEN[spec.name]}, which Murmuration does not allow")


Sha256 = Annotated[str, setting("", pattern="^[0-9a-f]{64}$")]

DEVICES = r"^(auto|cpu|mps|(cuda|xpu)(:[0-9]{1,3})?)$"
"""The pattern of `train.device`."""


class TrainSettings(Section, frozen=True, kw_only=True):
    """The trainer process."""

    enabled: Annotated[bool, setting("false: the device only connects and relays, and is not a neighbour.")] = True
    measure_only: Annotated[
        bool,
        setting("true: the device measures each version on its data, and has no effect on the model.", since="0.11.0"),
    ] = False
    device: Annotated[
        str,
        setting(
            "Where torch computes: auto, cpu, cuda (NVIDIA, AMD), xpu (Intel) or mps (Apple); cuda:1 is a second GPU. "
            "auto takes the first kind of GPU that works, or else the CPU.",
            pattern=DEVICES,
        ),
    ] = "auto"
    model: Annotated[
        Path | None,
        setting(
            "This device's copy of the swarm's pretrained model, a folder. Not set: as in swarm.toml.",
            example="models/base",
            since="0.6.0",
        ),
    ] = None
    threads: Annotated[
        int,
        setting(
            "Threads of torch on the CPU.",
            ge=1,
            le=1024,
            larger="faster only for large models on idle cores; ten times slower when the cores are busy",
            smaller="leaves cores to other programs",
        ),
    ] = 1
    max_epsilon: Annotated[
        float,
        setting(
            "The weakest guarantee for each record that this site accepts. The device adds more noise than the swarm "
            "if necessary, and does not train in a swarm without privacy.epsilon. In a swarm of jobs, it limits the "
            "sum of all jobs. 0: no demand.",
            ge=0.0,
            le=MAX_EPSILON,
            larger="this site teaches the model more",
            smaller="its records are safer",
        ),
    ] = 0.0
    trusts: Annotated[
        tuple[Sha256, ...],
        setting(
            "SHA-256 hashes of task files that may run here, with all rights of this user. `murmuration join` asks "
            "before it adds one.",
            example=["9f2c"],
            max_length=64,
        ),
    ] = ()
    workers: Annotated[
        int,
        setting(
            "Processes that load local training data. 0: the trainer loads them. A stream uses one at most.",
            unit="processes",
            ge=0,
            le=64,
            larger="a fast GPU need not wait for data; more memory",
            smaller="simpler, and enough for small samples",
        ),
    ] = 0
    precision: Annotated[
        Literal["auto", "float32", "bfloat16"],
        setting(
            "Precision of the model's forward pass in tasks on local data. auto: bfloat16 for the tasks text, language "
            "and images if the hardware has it, else float32. Weights, losses and metrics stay float32."
        ),
    ] = "auto"
    micro_batch: Annotated[
        int,
        setting(
            "Samples that are computed at once; their gradients are accumulated over the batch. 0: the whole batch, or "
            "less if memory is short.",
            unit="samples",
            ge=0,
            le=1_000_000,
            larger="faster, more memory",
            smaller="less memory; batch normalisation sees fewer samples",
        ),
    ] = 0
    statistics: Annotated[
        Literal["auto", "shared", "local"],
        setting(
            "The batch normalisation statistics for applying and measuring the model. shared: the averages of all "
            "members, which training always updates. local: recomputed on this device's training data. auto: the ones"
            " with the lower loss there. Versions use local ones only with local. With `[privacy]` or a secret merge, "
            "they are always shared."
        ),
    ] = "auto"
    step_s: Annotated[
        float,
        setting(
            "Minimum duration of a local step; the trainer sleeps for the remainder. 0: full speed.",
            unit="s",
            ge=0.0,
            le=3600.0,
            larger="the device stays cool and quiet, and learning takes longer",
            smaller="more load on the device",
        ),
    ] = 0.0
    checkpoint_every_s: Annotated[
        float,
        setting(
            "Minimum time between two checkpoints. One is also written after the last round, at a pause and at a stop. "
            "Swarms with `[privacy]` always use 0, because a repeated round reveals more of the data. "
            "With the default, a script in a new swarm saves more often in its first ten minutes, and less often if "
            "saving would take over 5 % of its time.",
            unit="s",
            ge=0.0,
            le=86_400.0,
            larger="more training to repeat after a crash",
            smaller="more wear of the disk; 0: after every round",
        ),
    ] = 60.0
    start_timeout_s: Annotated[
        float,
        setting(
            "Replaces hang_timeout_s while the trainer loads the model and the data.",
            unit="s",
            ge=1.0,
            le=86_400,
            larger="a hang at the start costs more time",
            smaller="a download from a slow server looks like a hang",
        ),
    ] = 600.0
    hang_timeout_s: Annotated[
        float,
        setting(
            "The trainer is restarted if it is silent for this long and uses neither processor nor disk. A busy "
            "trainer may be silent for at least ten times as long.",
            unit="s",
            ge=1.0,
            le=86_400,
            larger="a hang costs more time",
            smaller="a step that waits (for a slow disk, for a GPU) looks like a hang",
        ),
    ] = 120.0
    restart_backoff_s: Annotated[
        float,
        setting(
            "First wait before a crashed trainer is restarted. It doubles with each crash in a row.",
            unit="s",
            ge=0.01,
            le=86_400,
            larger="a single crash costs more time",
            smaller="a trainer that always crashes uses more CPU",
        ),
    ] = 1.0
    restart_backoff_max_s: Annotated[
        float,
        setting(
            "Longest wait before a crashed trainer is restarted.",
            unit="s",
            ge=0.01,
            le=86_400,
            larger="training resumes later after a temporary problem (memory, GPU in use)",
            smaller="a trainer that always crashes uses more CPU",
        ),
    ] = 60.0

    def __post_init__(self) -> None:
        if self.restart_backoff_s > self.restart_backoff_max_s:
            raise ValueError(
                f"restart_backoff_s: {self.restart_backoff_s:g} is larger than "
                f"restart_backoff_max_s ({self.restart_backoff_max_s:g})"
            )


class WhenSettings(Section, frozen=True, kw_only=True):
    """When this device trains. It pauses unless all conditions are met. Only training scripts then wait for it."""

    power: Annotated[
        Literal["any", "mains"],
        setting("mains: do not train on battery. A device without a battery counts as on mains."),
    ] = "any"
    metered: Annotated[
        bool, setting("false: do not train while NetworkManager reports a metered connection, such as a phone's.")
    ] = True
    idle_min: Annotated[
        float,
        setting(
            "Train only after keyboard and mouse have been idle for this long, according to systemd-logind. 0: always.",
            unit="min",
            ge=0.0,
            le=1440.0,
            larger="the device is free for longer after each use; less training",
            smaller="training starts during short breaks",
        ),
    ] = 0.0
    hours: Annotated[
        str,
        setting("Train only between these local times. Empty: at any time.", example="22:00-07:00"),
    ] = ""

    def __post_init__(self) -> None:
        if self.hours and not re.fullmatch(r"([01]\d|2[0-3]):[0-5]\d-([01]\d|2[0-3]):[0-5]\d", self.hours):
            raise ValueError(f'hours: {self.hours!r} is not two times like "22:00-07:00"')


class DataSettings(Section, frozen=True, kw_only=True):
    """This device's data: local files, or its share of a public data set."""

    path: Annotated[
        Path | None,
        setting("This device's data: a file, a folder or a pattern. It is never sent.", example="patients.csv"),
    ] = None
    test: Annotated[
        Path | None,
        setting(
            "Local test data, never used for training. Not set: the share `holdout` of `path`.", example="held-out.csv"
        ),
    ] = None
    holdout: Annotated[
        float,
        setting(
            "Share of `path` that is held out for testing.",
            ge=0.0,
            le=0.9,
            larger="a steadier measure, less to learn from",
            smaller="a noisier measure; 0: none",
        ),
    ] = 0.1
    reload_after_s: Annotated[
        float,
        setting(
            "Changed data is loaded when its files have been unchanged for this long. 0: only when the trainer starts.",
            unit="s",
            ge=0.0,
            le=86_400.0,
            larger="new data is used later",
            smaller="an export that pauses for longer may look complete",
        ),
    ] = 30.0
    measured: Annotated[
        int,
        setting(
            "Maximum number of test samples that are measured after each round. `murmuration evaluate` uses all.",
            unit="samples",
            ge=1,
            le=10_000_000,
            larger="a steadier measure, longer rounds",
            smaller="a noisier measure",
        ),
    ] = 1000
    how: Annotated[
        Literal["dirichlet", "iid"],
        setting("How a public data set is split: by Dirichlet-distributed label shares, or at random."),
    ] = "dirichlet"
    alpha: Annotated[
        float,
        setting(
            "Concentration of the Dirichlet split.",
            gt=0.0,
            le=1e6,
            larger="peers have more similar data",
            smaller="peers have fewer labels each",
        ),
    ] = 0.5
    of: Annotated[int, setting("Number of shares in the split.", ge=1, le=1_000_000)] = 1
    index: Annotated[int, setting("This device's share: 0 to `of` - 1.", ge=0, le=999_999)] = 0
    seed: Annotated[int, setting("Seed of the split. All devices that share a set need the same.", ge=0, le=2**53)] = 1
    samples: Annotated[
        Path | None,
        setting(
            "File with the numbers of this device's samples in the set, one a line, from 0. It replaces the split. "
            "With an empty file, the device only mixes.",
            example="samples.txt",
        ),
    ] = None
    columns: Annotated[
        dict[str, str] | None,
        setting(
            "Maps the swarm's columns to other names or units in this device's tables.",
            example={"age": "Age (years)", "weight": "weight_kg * 2.2", "temperature": "temp_f / 1.8 - 17.8"},
        ),
    ] = None
    values: Annotated[
        dict[str, dict[str, str]] | None,
        setting(
            "For each column, maps this device's values to the swarm's. An empty text is a missing value.",
            example={"smoker": {"false": "0", "true": "1"}, "pressure": {"-9": ""}},
        ),
    ] = None
    assumed: Annotated[
        tuple[str, ...] | None,
        setting(
            "Columns in which `join` has read yes as 1, although the swarm does not show its numbers. `status` names"
            " them until they are in `confirmed`.",
            example=["smoker"],
        ),
    ] = None
    confirmed: Annotated[
        tuple[str, ...] | None,
        setting(
            "Columns whose entries in `columns` and `values` you have checked, so that `status` does not doubt them.",
            example=["outcome"],
        ),
    ] = None

    @property
    def column_map(self) -> ColumnMap:
        return ColumnMap(self.columns or {}, self.values or {}, self.assumed or ())

    @property
    def files(self) -> tuple[Path, ...]:
        """The paths of this device's data."""
        return tuple(path for path in (self.path, self.test, self.samples) if path is not None)

    def __post_init__(self) -> None:
        if self.index >= self.of:
            raise ValueError(f"index: {self.index} must be smaller than of ({self.of})")
        for name in self.columns or {}:
            self.column_map.own(name)


MAX_NAME = 64  # characters


class IdentitySettings(Section, frozen=True, kw_only=True):
    """The key and the name of this device."""

    key: Annotated[Path, setting("File with the private key, mode 0600.")] = Path("identity.key")
    name: Annotated[
        str,
        setting(
            "The name that all members see. A new device gets FOLDER@HOST. Empty: the end of its peer id.",
            max_length=MAX_NAME,
        ),
    ] = ""


class SwarmSettings(Section, frozen=True, kw_only=True):
    """The swarm of this device, and how to find it."""

    file: Annotated[Path, setting("The swarm file; all members have the same one.")] = Path("swarm.toml")
    card: Annotated[
        Path,
        setting("File with this device's proof of membership, mode 0600. An open swarm needs none."),
    ] = Path("membership.json")
    bootstrap: Annotated[
        tuple[Multiaddr, ...],
        setting(
            "Addresses of members to contact first. One that answers is enough to find the others. "
            "Empty: wait to be dialed.",
            example=["/ip4/192.0.2.1/tcp/4001"],
            max_length=32,
        ),
    ] = ()
    start_from: Annotated[
        Literal["newest", "seed"],
        setting(
            "The first model of a device without a checkpoint. seed: the common initial model. newest: the swarm's "
            "newest model, if the DHT finds one."
        ),
    ] = "seed"


class StoreSettings(Section, frozen=True, kw_only=True):
    """Disk space for models and checkpoints."""

    folder: Annotated[Path, setting("State folder of this device.")] = Path("state")
    max_bytes: Annotated[
        int,
        setting(
            "Disk limit for checkpoints and sent models. About (2 * keep + 2 + neighbours) models must fit.",
            unit="bytes",
            ge=1024**2,
            le=10**18,
            larger="more disk",
            smaller="with too little, nothing is saved, and `murmuration status` shows an error",
        ),
    ] = 2 * GIB
    content_bytes: Annotated[
        int,
        setting(
            "Disk limit for received models and provided files (folder `content`). The least useful files are deleted "
            "first, but never those that are pinned or in use.",
            unit="bytes",
            ge=1024**2,
            le=10**18,
            larger="more disk; chunks that are here already need not be fetched",
            smaller="less is offered to others; a model that does not fit is not fetched",
        ),
    ] = 4 * GIB
    checkpoint_every_rounds: Annotated[
        int,
        setting(
            "Minimum number of rounds between two checkpoints.",
            unit="rounds",
            ge=1,
            le=1_000_000,
            larger="more rounds to repeat after a crash",
            smaller="more writing: one model (and its optimizer state) each",
        ),
    ] = 1
    keep: Annotated[
        int,
        setting(
            "Number of checkpoints and sent models to keep. A neighbour may still need the one before the newest.",
            ge=2,
            le=1000,
            larger="more disk",
            smaller="fewer to fall back to when one is damaged",
        ),
    ] = 3


class ControlSettings(Section, frozen=True, kw_only=True):
    """How programs on this machine reach the daemon."""

    socket: Annotated[
        Path,
        setting("Unix socket of the daemon, mode 0600; `murmuration status` uses it. At most 107 bytes long."),
    ] = Path("control.sock")
    http: Annotated[
        str,
        setting(
            'Loopback address for metrics, health and status, such as "127.0.0.1:9464"; port 0 takes a free one. All '
            "users of this machine can read it. Empty: off.",
            max_length=64,
        ),
    ] = ""

    def __post_init__(self) -> None:
        if self.http:
            try:
                parse_loopback(self.http)
            except ValueError as error:
                raise ValueError(f"http: {error}") from None


class LogSettings(Section, frozen=True, kw_only=True):
    """The daemon's log."""

    level: Annotated[Literal["debug", "info", "warning", "error"], setting("Least severe event that is written.")] = (
        "info"
    )
    format: Annotated[
        Literal["auto", "json", "console"],
        setting("json: one object a line. console: text for people. auto: console on a terminal, otherwise json."),
    ] = "auto"
    file: Annotated[
        Path | None,
        setting(
            "Log file. At 10 MB it is renamed to FILE.1, and three files are kept. Not set: standard error, or "
            "state/log while a terminal shows the progress.",
            example="state/log",
        ),
    ] = None
    rounds_every_s: Annotated[
        float,
        setting(
            "Minimum time between two logged rounds, after the first ten. Level debug logs every round.",
            unit="s",
            ge=0.0,
            le=86_400.0,
            larger="shorter logs",
            smaller="more wear of the disk; 0: each round",
        ),
    ] = 60.0


FlowerConfig = dict[str, bool | int | float | str]


class FlowerSettings(Section, frozen=True, kw_only=True):
    """This device's copy of the swarm's Flower app."""

    app: Annotated[Path | None, setting("The folder with its pyproject.toml.", example="my-app")] = None
    python: Annotated[
        Path | None, setting("Its interpreter. Not set: that of its `.venv`, or else ours.", example="env/bin/python")
    ] = None
    working_folder: Annotated[Path | None, setting("Where it runs. Not set: in `app`.", example=".")] = None
    node_config: Annotated[FlowerConfig | None, setting("Its node config.", example={"partition-id": 0})] = None


Approval = Literal["each", "code", "founders"]


class JobSettings(Section, frozen=True, kw_only=True):
    """How this site runs the jobs of a swarm from `swarm new --jobs`. A change needs no restart."""

    approval: Annotated[
        Approval,
        setting(
            "The jobs that run without a question. each: none. code: those with approved files and other arguments, "
            "although arguments can run code too. founders: all."
        ),
    ] = "each"
    python: Annotated[
        Path | None,
        setting("The interpreter of the jobs' scripts and Flower apps. Not set: ours.", example="env/bin/python"),
    ] = None
    shares_errors: Annotated[
        bool,
        setting(
            "Whether all members get the message of a job's error at this site, or else the end of its script's "
            "standard error. Both can quote records."
        ),
    ] = False
    site: Annotated[
        Path | None,
        setting("Only the folder of a job has this setting. It is the folder of the job's site.", example="../.."),
    ] = None


class PeerFile(Section, frozen=True, kw_only=True):
    """The whole of `peer.toml`."""

    identity: IdentitySettings = IdentitySettings()
    swarm: SwarmSettings = SwarmSettings()
    net: NetSettings = NetSettings()
    reach: ReachSettings = ReachSettings()
    discovery: DiscoverySettings = DiscoverySettings()
    store: StoreSettings = StoreSettings()
    train: TrainSettings = TrainSettings()
    when: Annotated[WhenSettings, setting(since="0.2.0")] = WhenSettings()
    data: DataSettings = DataSettings()
    flower: Annotated[FlowerSettings, setting(since="0.5.0")] = FlowerSettings()
    jobs: Annotated[JobSettings, setting(since="0.11.0")] = JobSettings()
    control: ControlSettings = ControlSettings()
    log: LogSettings = LogSettings()
    attack: AttackerSettings = AttackerSettings()

    @property
    def announced(self) -> tuple[str, ...]:
        """The addresses that the operator has set for other members to dial."""
        return (*self.net.announce, *self.reach.announce)


def store_for(model_bytes: int) -> StoreSettings:
    """Return disk limits that leave room for several models of at most `model_bytes`, with their optimizer state."""
    plain = StoreSettings()
    return StoreSettings(
        max_bytes=max(plain.max_bytes, 8 * model_bytes), content_bytes=max(plain.content_bytes, 16 * model_bytes)
    )
