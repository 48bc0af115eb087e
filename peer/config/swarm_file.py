"""`swarm.toml`: the settings that all members must share. Their hash is the swarm's id.

Devices with different settings never mix. Formatting, comments, the order of keys and settings at their defaults do
not affect the id. Parameters of components (`degree = 4`) always count, even at their defaults, because a relay must
compute the id without having the component installed.
"""

import functools
import hashlib
from typing import Annotated, Any, Literal

import msgspec

from peer.config.declarations import Section, setting
from peer.errors import NEEDS_UPDATE, ConfigError
from topology.registry import ComponentSpec

MIB = 1024**2
MIN_EPSILON = 0.1
MAX_EPSILON = 50.0
MAX_RECORD_DELTA = 1e-5
RETIRED = "It has no effect, but it is part of the swarm's id."

RecipeName = Annotated[
    str,
    setting(
        "A published method (`murmuration methods recipes`). It sets protocol and the components in [method]. An entry "
        "in this file with a name replaces the recipe's component; one without a name changes its parameters.",
        example="monna",
        max_length=64,
    ),
]


SiteWeights = Literal["off", "rows", "equal"]


class MethodSettings(Section, frozen=True, kw_only=True):
    """How models are trained and mixed."""

    edition: Annotated[
        Literal[0, 1, 2],
        setting(
            "Fixes the layout of a script's tensors, the held-out rows of a table, and values for the settings that "
            "this table leaves out. `swarm new` writes 2 for a script, and 1 for a table. 0: none.",
            since="0.9.0",
        ),
    ] = 0
    step: Annotated[
        ComponentSpec, setting("The local step: the optimizer and its learning rate.", change="between rounds")
    ] = ComponentSpec("sgd", {"lr": 0.1})
    mixer: Annotated[
        ComponentSpec,
        setting(
            "The mixing rule: combines received models with the local one.",
            change="between rounds",
            requires="all_members_train",
        ),
    ] = ComponentSpec("linear")
    weights: Annotated[
        ComponentSpec,
        setting(
            "The weight of each neighbour's model in the mix.",
            change="between rounds",
            requires="all_members_train",
            used_if="weighs_neighbours",
        ),
    ] = ComponentSpec("metropolis")
    algorithm: Annotated[ComponentSpec, setting("The state that a device keeps and sends besides its model.")] = (
        ComponentSpec("gossip")
    )
    outer: Annotated[
        ComponentSpec | None,
        setting(
            "Outer optimizer, applied to the change of each round. Not set: the mix is the next model.",
            example={"name": "diloco"},
            change="parameters only",
            requires="mixes_in_rounds",
        ),
    ] = None
    selector: Annotated[
        ComponentSpec,
        setting(
            "The tensors that are exchanged. The others keep their initial values, unless a script trains them, or the "
            "selector regex excludes them with trains_excluded = true, which `swarm new` writes."
        ),
    ] = ComponentSpec("all")
    layout: Annotated[
        Literal["written", "canonical"],
        setting(
            "How the tensors of a team's model are laid out. written: by their names in the model. canonical: by their "
            "names without wrappers such as DataParallel and torch.compile, and with the small frozen layers of a "
            "script, which it may unfreeze later.",
            since="0.4.0",
        ),
    ] = "written"
    codec: Annotated[
        ComponentSpec | None,
        setting(
            "Compression of sent models. half: two bytes a parameter. block-quant: one byte. top-k, random-k: only "
            "some parameters, best with mixer coverage-mean. ef21, econtrol, gmf: only changes, by an inner codec; "
            "this is read as algorithm choco. Not set: float32.",
            example={"name": "block-quant"},
        ),
    ] = None
    contribution: Annotated[
        ComponentSpec | None,
        setting(
            "The score that each device gives its neighbours' models (`murmuration peers`). The weights "
            "`contribution` use it. Not set: no scores.",
            example={"name": "fedce"},
            since="0.2.0",
            change="between rounds",
            requires="mixes_in_rounds",
        ),
    ] = None
    contribution_every: Annotated[
        int,
        setting(
            "Rounds between two computations of the contribution scores.",
            unit="rounds",
            ge=1,
            le=1_000_000,
            larger="less work, but scores react later",
            smaller="more work, because each neighbour's model is tested on up to 512 samples",
            since="0.2.0",
            change="between rounds",
            used_if="mixes_in_rounds",
        ),
    ] = 5
    local_epochs: Annotated[
        int,
        setting(
            "Passes over the local data in each round.",
            ge=1,
            le=1000,
            larger="fewer bytes per step of training; models drift further apart between two mixings",
            smaller="more bytes; closer to training on all data in one place",
            change="with a new trainer",
        ),
    ] = 1
    local_steps: Annotated[
        int,
        setting(
            "Local steps in each round. 0: use local_epochs.",
            unit="steps",
            ge=0,
            le=1_000_000,
            larger="as for local_epochs",
            smaller="as for local_epochs",
            change="with a new trainer",
        ),
    ] = 0
    step_count: Annotated[
        ComponentSpec | None,
        setting(
            "Varies the number of local steps by round or by device. between: the usual number, within bounds. Not "
            "set: always the same.",
            example={"name": "qsr"},
            since="0.2.0",
            change="between rounds",
            requires="mixes_in_rounds",
        ),
    ] = None
    gossip_steps: Annotated[
        int,
        setting(
            "Exchanges in each round, after the local steps. deadline_s applies to all of them together.",
            unit="exchanges",
            ge=1,
            le=1000,
            larger="models agree better before training continues, and traffic grows in proportion",
            smaller="fewer bytes",
            requires="mixes_in_rounds",
        ),
    ] = 1
    first_weights: Annotated[
        Literal["common", "own"],
        setting(
            "The initial model. common: the same on all devices. own: each device draws its weights at random. Use own "
            "with mixer variance-corrected, because plain means of different initial models learn slowly.",
            since="0.2.0",
        ),
    ] = "common"
    batch_size: Annotated[
        int,
        setting(
            "Samples per local step.",
            unit="samples",
            ge=1,
            le=1_000_000,
            larger="faster passes, more memory, fewer steps",
            smaller="noisier gradients, slower passes",
            change="with a new trainer",
        ),
    ] = 32
    site_weights: Annotated[
        SiteWeights,
        setting(
            "How much each site counts. rows: by its number of training samples. equal: all the same. With both, "
            "all sites do the same number of local steps. off: all models have the same weight, and each site's "
            "steps follow its own samples. Robust mixing rules treat rows as equal.",
            since="0.4.0",
            change="between rounds",
        ),
    ] = "off"
    max_share: Annotated[
        float,
        setting(
            'Largest share of one site in the model, with site_weights = "rows".',
            gt=0.0,
            le=1.0,
            larger="closer to training on all samples in one place",
            smaller="small sites count more, and a false size does less harm",
            since="0.4.0",
            change="between rounds",
        ),
    ] = 1.0
    max_stretch: Annotated[
        float,
        setting(
            "A site with less than the mean number of samples does fewer local steps at a higher learning rate, at "
            'most by this factor. Only with site_weights = "rows" and the step adam.',
            ge=1.0,
            le=100,
            larger="less work at small sites",
            smaller="small sites train more exactly; 1: all sites do the same steps",
            since="0.4.0",
            change="between rounds",
        ),
    ] = 1.0
    max_growth: Annotated[
        float,
        setting(
            "While an exchange takes long, the steps of local_epochs grow by up to this factor, and slow devices do "
            "fewer and longer steps. Only with the all-reduce, weights by samples and the step adam. 1: only slow "
            "devices change their steps; this needs only weights by samples. 0: speeds change no steps.",
            ge=0.0,
            le=100,
            larger="fewer rounds on slow lines; models drift further apart between two mixings",
            smaller="devices spend more of their time on transfers",
            used_if="mixes_in_rounds",
            since="0.6.0",
            change="between rounds",
        ),
    ] = 0.0
    max_change: Annotated[
        float,
        setting(
            "A model gets little or no weight if it has changed more than this multiple of the usual change in a "
            "round, and more than the optimizer can. Only with the plain mean, and a running mean or a table's "
            "network. 0: no bound.",
            ge=0.0,
            le=1000,
            larger="a broken member does more harm",
            smaller="more models beyond the optimizer's reach are left out",
            used_if="mixes_in_rounds",
            since="0.7.0",
            change="between rounds",
        ),
    ] = 0.0
    round_momentum: Annotated[
        float,
        setting(
            "Nesterov momentum on the mean of all members. Only with the plain mean, on a complete graph or with the "
            "all-reduce.",
            ge=0.0,
            le=0.95,
            larger="fewer rounds, but the model may overshoot",
            smaller="0: the mean is the next model",
            used_if="mixes_in_rounds",
            since="0.5.0",
            change="between rounds",
        ),
    ] = 0.0
    squares_every: Annotated[
        int,
        setting(
            "Rounds between two exchanges of Adam's second moments, in a coarse form. They "
            "protect classes that few sites have. Only with the plain mean. A codec must be precise, such as half. "
            "0: never.",
            unit="rounds",
            ge=0,
            le=1_000_000,
            larger="fewer bytes",
            smaller="unlike sites agree sooner",
            used_if="mixes_in_rounds",
            since="0.5.0",
        ),
    ] = 0
    squares_packed: Annotated[bool, setting(RETIRED, since="0.6.0")] = False
    changes: Annotated[
        bool,
        setting(
            "Whether members send quantized deltas: a round's update in four bits a parameter. A member with another "
            "model gets the whole one. Only with the all-reduce, codec half and a quorum of 1.",
            used_if="mixes_in_rounds",
            since="0.7.0",
        ),
    ] = False
    pieces: Annotated[
        bool,
        setting(
            "Whether devices train during the exchange. Each round then sends one of up to eight pieces of the model, "
            "and has an eighth of the local steps. This can cost accuracy on unlike sites. Only with "
            "quantized deltas.",
            used_if="mixes_in_rounds",
            since="0.8.0",
            change="with a new trainer",
        ),
    ] = False
    exact_tensors: Annotated[
        bool,
        setting(
            "Whether codec half and quantized deltas leave small tensors in float32: biases, normalisations and "
            "constants. In a script, this also applies to each tensor with a first value above 2,048.",
            since="0.8.0",
        ),
    ] = False
    mean_rounds: Annotated[
        int,
        setting(
            "Figures, versions and exports use a running mean of about this many mixed models. A table's default "
            "network keeps its best mean anyway. A script needs script_fit.",
            unit="rounds",
            ge=1,
            le=1000,
            larger="a steadier model, which follows the training later",
            smaller="1: the newest mixed model",
            used_if="mixes_in_rounds",
            since="0.5.0",
        ),
    ] = 1
    mean_of_two: Annotated[
        bool,
        setting(
            "Whether figures, versions, exports and a script's `shared()` use the mean of the last two rounds, in "
            "which a swing between unlike sites cancels. Only with shared second moments or momentum, and "
            "mean_rounds = 1.",
            used_if="mixes_in_rounds",
            since="0.8.0",
        ),
    ] = False
    script_fit: Annotated[
        Literal["off", "automatic"],
        setting(
            "Whether the method follows a training script. automatic: each script gets the codec and size limit for "
            "its model, a common start, the running mean, and shared second moments if it trains with Adam. off: it "
            "gets only what the other settings name, and neither a running mean nor second moments.",
            since="0.7.0",
        ),
    ] = "off"
    script_rounds: Annotated[
        Literal["assumed", "counted"],
        setting(
            "The steps of a script's epoch. counted: they follow its real batches; `swarm new` writes this. assumed: "
            "they follow batch_size. They are also assumed if batch_size, local_steps or rounds.total differs from its "
            "default. So a loop over `swarm.round` takes another number of steps with each value.",
            since="0.7.0",
            change="with a new trainer",
        ),
    ] = "assumed"
    script_momentum: Annotated[
        float,
        setting(
            "The momentum of a script that shares Adam's second moments, if round_momentum is 0. It is at most "
            "1 - 1/n for n equal sites, and 0 if any member's script has several optimizers.",
            ge=0.0,
            le=0.95,
            larger="fewer rounds on unlike sites, but the model may overshoot",
            smaller="0: the mean is the next model",
            used_if="mixes_in_rounds",
            since="0.7.0",
            change="between rounds",
        ),
    ] = 0.0
    script_squares: Annotated[Literal["small", "all"], setting(RETIRED, since="0.8.0")] = "small"
    limits_momentum: Annotated[bool, setting(RETIRED, since="0.8.0")] = False
    limits_growth: Annotated[
        bool,
        setting(
            "Whether the rounds of a script grow only up to local_epochs, so that it mixes as often as FedAvg.",
            used_if="mixes_in_rounds",
            since="0.8.0",
            change="between rounds",
        ),
    ] = False
    pairs_from: Annotated[
        int,
        setting(
            "Size from which scripts that send quantized deltas add up their models in groups of two, unless the graph "
            "hops has parameters. At any size, sums then count the steps of their members, so all scripts end after "
            "the same round. 0: neither.",
            unit="parameters",
            ge=0,
            le=10**15,
            larger="an all-reduce with fewer stages",
            smaller="fewer bytes",
            used_if="mixes_in_rounds",
            since="0.8.0",
        ),
    ] = 0
    held_squares_every: Annotated[
        int,
        setting(
            "Replaces squares_every for scripts that send quantized deltas. They share the second moments first in the "
            "second round, and Adam gets them again in every round. 0: off.",
            unit="rounds",
            ge=0,
            le=1_000_000,
            larger="fewer bytes",
            smaller="the second moments follow the gradients sooner",
            used_if="mixes_in_rounds",
            since="0.8.0",
        ),
    ] = 0
    half_start: Annotated[bool, setting(RETIRED, since="0.8.0")] = False
    evaluate_local_every: Annotated[
        int,
        setting(
            "Rounds between two evaluations of the model before mixing (accuracy_local). The mixed model is evaluated "
            "in every round.",
            unit="rounds",
            ge=1,
            le=1_000_000,
            larger="less work, and the log and the curves lack accuracy_local in the other rounds",
            smaller="1: two evaluations in each round",
            since="0.4.0",
            change="between rounds",
        ),
    ] = 1
    traits: Annotated[
        tuple[str, ...],
        setting(
            'The traits that plug-ins declare, such as "mixer/my-rule/weighted". Only trainers import plug-ins, so '
            "`swarm new` and `swarm set` record them here. Simulations read them from the classes.",
            max_length=64,
            since="0.6.0",
            change="with a new trainer",
        ),
    ] = ()


class RoundSettings(Section, frozen=True, kw_only=True):
    """When a round ends."""

    total: Annotated[
        int, setting("Number of rounds to train. 0: no limit.", unit="rounds", ge=0, le=2**31, change="between rounds")
    ] = 0
    start_members: Annotated[
        int,
        setting(
            "A new device starts training when it knows this many members with a trainer, itself included. It also "
            "starts when another member has started.",
            unit="members",
            ge=1,
            le=100_000,
            larger="the first rounds mix more models, but nothing happens until enough members are online",
            smaller="early devices train alone at first, and the others catch up",
            change="between rounds",
        ),
    ] = 1
    interval_s: Annotated[
        float,
        setting(
            "Minimum time between the starts of two rounds. 0: full speed.",
            unit="s",
            ge=0.0,
            le=86_400 * 7,
            larger="less traffic, work and wear of the disk; learning takes longer",
            smaller="a small model keeps its devices busy without a pause",
            change="between rounds",
        ),
    ] = 0.0
    patience: Annotated[
        int,
        setting(
            "After this many rounds without progress, devices pause between rounds, each time 1.5 times as long. 0: "
            "never. 200 suits most swarms. Only for protocol `rounds`. Scripts, Flower apps and simulations "
            "never pause.",
            unit="rounds",
            ge=0,
            le=100_000,
            larger="slower progress is still noticed",
            smaller="devices rest earlier, and may mistake slow progress for none",
            since="0.2.0",
            change="between rounds",
            used_if="mixes_in_rounds",
        ),
    ] = 0
    versions: Annotated[
        bool,
        setting(
            "Whether the members agree on versions: one model for all, after which they rest until there is new data "
            "or a new member. It needs a founder. A simulation can end with its first version.",
            since="0.4.0",
            change="at once",
        ),
    ] = False
    version_patience: Annotated[
        int,
        setting(
            "A version comes after this many rounds without a better held-out loss of all sites. "
            "With a limit in total, the version comes after the last round instead.",
            unit="rounds",
            ge=1,
            le=1_000_000,
            larger="training outlasts longer stretches without progress",
            smaller="the version comes sooner, and may be worse",
            since="0.4.0",
            change="at once",
        ),
    ] = 50
    rest_max_s: Annotated[
        float,
        setting(
            "Longest pause between two rounds while there is no progress.",
            unit="s",
            ge=1.0,
            le=86_400 * 7,
            larger="less power, traffic and wear of the disk",
            smaller="new data on a running device are learned sooner",
            since="0.2.0",
            change="between rounds",
            used_if="mixes_in_rounds",
        ),
    ] = 600.0
    quorum: Annotated[
        float,
        setting(
            "A device mixes as soon as it has this round's models from ceil(quorum * linked neighbours). If sites "
            "count by their samples, it also needs this share of the samples. In the all-reduce, this applies to each "
            "group.",
            ge=0.0,
            le=1.0,
            larger="slow neighbours are waited for, up to the deadline",
            smaller="fewer models in each mix; 0 never waits",
            change="between rounds",
            used_if="mixes_in_rounds",
        ),
    ] = 0.75
    deadline_s: Annotated[
        float,
        setting(
            "Longest wait for neighbours after the local steps. A device with nothing to mix also waits for the first "
            "transfer in progress.",
            unit="s",
            ge=0.05,
            le=86_400,
            larger="a round with dead neighbours takes longer",
            smaller="slow neighbours are left out",
            change="between rounds",
            used_if="mixes_in_rounds",
        ),
    ] = 10.0
    max_wait_s: Annotated[
        float,
        setting(
            "Longest wait for a quorum while a missing neighbour still trains or sends its model. A neighbour that "
            "does neither costs one deadline, and is then skipped until it trains again. 0: each round waits for "
            "deadline_s.",
            unit="s",
            ge=0.0,
            le=86_400 * 7,
            larger="slow sites stay in the model, and set the pace of all",
            smaller="slow sites are left out",
            since="0.4.0",
            change="between rounds",
            used_if="mixes_in_rounds",
        ),
    ] = 0.0
    max_age_rounds: Annotated[
        int,
        setting(
            "A model is not mixed if it is more than this many rounds older than the local one.",
            unit="rounds",
            ge=0,
            le=1_000_000,
            larger="slow devices contribute, with old models",
            smaller="slow devices are left out",
            change="between rounds",
            used_if="mixes_in_rounds",
        ),
    ] = 3
    leaves: Annotated[
        bool,
        setting(
            "Whether a member with a slow line only sends its model to a fast member, and fetches the mean. Only with "
            "the all-reduce and a quorum of 1.",
            since="0.6.0",
            change="between rounds",
            used_if="mixes_in_rounds",
        ),
    ] = False
    repeats: Annotated[
        float,
        setting(
            "The most epochs that scripts repeat for sites that are far behind, as a multiple of the run's length. "
            "0: those sites skip the epochs.",
            ge=0.0,
            le=1000.0,
            larger="further outages cost time, and no accuracy",
            smaller="the run ends sooner, and may forget a site's data",
            since="0.10.0",
            change="between rounds",
            used_if="mixes_in_rounds",
        ),
    ] = 1.0
    last_wait_s: Annotated[
        float,
        setting(
            "Longest wait of the code after a script's loop for unfinished, unreachable sites that have a fifth of the "
            "samples. It is 20 times as long if they have two thirds.",
            unit="s",
            ge=0.0,
            le=86_400 * 7,
            larger="a site can still return, and the swarm goes back for it",
            smaller="the survivors get their version sooner",
            since="0.10.0",
            change="between rounds",
        ),
    ] = 180.0
    needs: Annotated[
        Literal["none", "all", "enough"],
        setting(
            "The sites without which no round of a script ends. `all`: each site that has trained in this run. "
            "`enough`: start_members of them. `none`: the others keep training through an outage. There is no wait "
            "among more than 16 sites, under a robust rule, with a quorum below 1, or if you set repeats = 0.",
            since="0.12.0",
            change="at once",
        ),
    ] = "none"
    site_wait_s: Annotated[
        float,
        setting(
            "Longest wait for a needed site. The run then goes on, and no longer needs that site. 0: no limit.",
            unit="s",
            ge=0.0,
            le=86_400 * 365,
            larger="a longer outage costs time, and no accuracy",
            smaller="the run ends sooner, and may forget a site's data",
            since="0.12.0",
            change="at once",
        ),
    ] = 3600.0


class LimitSettings(Section, frozen=True, kw_only=True):
    """Limits on the harm that one member can do to another."""

    model_max_bytes: Annotated[
        int,
        setting(
            "Largest model that a device fetches.",
            unit="bytes",
            ge=1024,
            le=2**40,
            larger="a hostile member can cost more traffic and disk",
            smaller="the task's model must fit, at 4 bytes a parameter",
        ),
    ] = 256 * MIB
    norm_cap_factor: Annotated[
        float,
        setting(
            "A received model v is rejected if ||v|| > factor * max(||x||, 1), where x is the local model.",
            ge=1.0,
            le=1e6,
            larger="a hostile model may move the mix further",
            smaller="honest models that are far ahead are rejected",
            change="between rounds",
        ),
    ] = 10.0
    max_members: Annotated[
        int,
        setting(
            "Maximum number of members. A full swarm rejects further devices.",
            unit="members",
            ge=2,
            le=100_000,
            larger="more memory and traffic if an attacker invents members",
            smaller="the whole swarm must fit",
            change="at once",
        ),
    ] = 1024


class MembershipSettings(Section, frozen=True, kw_only=True):
    """Admission of members, and detection of members that are offline."""

    admission: Annotated[
        Literal["open", "invite", "allow-list"],
        setting(
            "Which devices may join. open: all that have this file. invite: those with a ticket, and allowed ones. "
            "allow-list: only allowed ones (`murmuration swarm allow`)."
        ),
    ] = "open"
    founder: Annotated[
        str,
        setting(
            "Peer id of the first founder. `murmuration swarm new` writes it. An open swarm needs none.",
            example="12D3KooWJWoaqZhDaoEFshF7Rh1bpY9ohihFhzcW6d69Lr2NASuq",
            pattern="^(12D3KooW[1-9A-HJ-NP-Za-km-z]{44})?$",
        ),
    ] = ""
    inviters: Annotated[
        Literal["founder", "members"],
        setting(
            "Which members may admit others. founder: the founder, and members whose ticket allows it. members: all "
            "of them."
        ),
    ] = "founder"
    probe_interval_s: Annotated[
        float,
        setting(
            "Time between two pings that a member sends.",
            unit="s",
            ge=0.05,
            le=3600,
            larger="offline members are noticed later",
            smaller="more traffic, and radios that never sleep",
            change="between rounds",
        ),
    ] = 2.0
    probe_timeout_s: Annotated[
        float,
        setting(
            "Wait for the answer to a ping, before other members are asked to ping too. It should cover several round "
            "trips, and must be less than probe_interval_s.",
            unit="s",
            ge=0.01,
            le=3600,
            larger="offline members are noticed later",
            smaller="more indirect pings, and online members are suspected more often",
            change="between rounds",
        ),
    ] = 1.0
    indirect_probes: Annotated[
        int,
        setting(
            "Number of other members that are asked to ping a member that does not answer.",
            unit="members",
            ge=0,
            le=16,
            larger="fewer false suspicions where messages get lost",
            smaller="fewer messages for each member that goes offline",
            change="between rounds",
        ),
    ] = 3
    suspicion_mult: Annotated[
        float,
        setting(
            "A suspected member is removed from the graph unless it responds within suspicion_mult * max(1, "
            "log10(members)) * probe_interval_s. That time is six times as long until other members confirm the "
            "suspicion.",
            ge=1.0,
            le=1000,
            larger="rounds wait longer for offline neighbours",
            smaller="a member with a bad line leaves and rejoins repeatedly",
            change="between rounds",
        ),
    ] = 4.0

    def __post_init__(self) -> None:
        if self.admission != "open" and not self.founder:
            raise ValueError('founder: must be given unless admission = "open"; `murmuration swarm new` writes it')
        if self.probe_timeout_s >= self.probe_interval_s:
            raise ValueError(
                f"probe_timeout_s: {self.probe_timeout_s:g} must be less than probe_interval_s "
                f"({self.probe_interval_s:g})"
            )


class PrivacySettings(Section, frozen=True, kw_only=True):
    """Differential privacy: for all data of a site with noise, or for each record with epsilon."""

    noise: Annotated[
        float,
        setting(
            "Standard deviation of the noise that a device adds to its model after the local steps, in units of clip. "
            "0: no noise and no clipping. `murmuration status` shows the resulting epsilon.",
            ge=0.0,
            le=1e6,
            larger="neighbours and the swarm can learn less about the data",
            smaller="better models, which reveal more",
        ),
    ] = 0.0
    clip: Annotated[
        float,
        setting(
            "Maximum norm of the change to the model in one round of local steps. Larger changes are scaled down. With "
            "epsilon, it bounds the gradient of one record or person.",
            gt=0.0,
            le=1e6,
            larger="nothing useful is cut off; more noise",
            smaller="less noise; learning takes more rounds",
        ),
    ] = 1.0
    delta: Annotated[
        float,
        setting(
            "The probability that the epsilon in `murmuration status` does not hold.",
            gt=0.0,
            lt=1.0,
            larger="a smaller epsilon with a weaker guarantee",
            smaller="a larger epsilon with a stronger guarantee",
        ),
    ] = 1e-5

    epsilon: Annotated[
        float,
        setting(
            "The guarantee for each record or person, from `murmuration swarm new --epsilon`. Each device derives its "
            "noise from it. 0: off.",
            ge=0.0,
            le=MAX_EPSILON,
            larger="better models, which reveal more",
            smaller="more noise",
            since="0.4.0",
        ),
    ] = 0.0
    unit: Annotated[
        Literal["record", "person"],
        setting(
            "The unit that epsilon protects. person: all rows of a table with one value in task.person.", since="0.4.0"
        ),
    ] = "record"
    steps: Annotated[
        int,
        setting(
            "Local steps that share epsilon. After them, a device only mixes.",
            unit="steps",
            ge=1,
            le=100_000,
            larger="more noise in each step",
            smaller="training ends sooner",
            since="0.4.0",
        ),
    ] = 300

    @property
    def is_on(self) -> bool:
        return self.noise > 0 or self.epsilon > 0

    def at_most(self, max_epsilon: float) -> PrivacySettings:
        """Return the settings of a site that demands `max_epsilon`. 0 is no demand."""
        return msgspec.structs.replace(self, epsilon=min(self.epsilon, max_epsilon or self.epsilon))

    def __post_init__(self) -> None:
        if self.epsilon and self.noise:
            raise ValueError("noise: leave it out, because each device derives its noise from epsilon")
        if 0 < self.epsilon < MIN_EPSILON:
            raise ValueError(f"epsilon: must be at least {MIN_EPSILON:g}")
        if self.epsilon and self.delta > MAX_RECORD_DELTA:
            raise ValueError(f"delta: must be at most {MAX_RECORD_DELTA:g} with epsilon")


class SwarmFile(Section, frozen=True, kw_only=True):
    """The whole of `swarm.toml`."""

    name: Annotated[str, setting("Name of the swarm, for people.", example="digits", min_length=1, max_length=64)]
    seed: Annotated[int, setting("Seed of the initial model and the graph.", ge=0, le=2**53)] = 1
    task: Annotated[ComponentSpec, setting("The model, data and loss.", example={"name": "digits-mlp"})]
    jobs: Annotated[
        bool,
        setting(
            "Whether the swarm runs the jobs that its founders submit, instead of one task. Each job has its own "
            "settings, so only [membership] and limits.max_members apply then. `swarm new --jobs` writes this.",
            since="0.11.0",
        ),
    ] = False
    topology: Annotated[ComponentSpec, setting("The graph of neighbours.", change="between rounds")] = ComponentSpec(
        "regular", {"degree": 4}
    )
    sampler: Annotated[
        ComponentSpec,
        setting(
            "Chooses a device's neighbours for each round. static: all in the graph. graph-matching: one of them, "
            "which suits large models. Samplers that draw from all members may need a link between any two.",
            since="0.2.0",
        ),
    ] = ComponentSpec("static")
    protocol: Annotated[
        ComponentSpec,
        setting(
            "How devices exchange models: rounds, modest, pairs or pushes. `murmuration methods protocol` explains "
            "them."
        ),
    ] = ComponentSpec("rounds")
    recipe: RecipeName = ""
    method: MethodSettings = MethodSettings()
    rounds: RoundSettings = RoundSettings()
    limits: LimitSettings = LimitSettings()
    membership: MembershipSettings = MembershipSettings()
    privacy: Annotated[PrivacySettings, setting(since="0.2.0")] = PrivacySettings()

    @property
    def method_graph(self) -> ComponentSpec:
        """The graph, under the name that a scenario has too."""
        return self.topology


def canonical(swarm: SwarmFile) -> bytes:
    """Return the canonical form of `swarm`: sorted JSON without defaults, with `2.0` written as `2`.

    Defaults are omitted so that a new setting does not change old ids. As a result, a released default must never
    change: two versions would have the same id but different rules. The recipe's name is omitted too, because its
    components are included.
    """
    settings = _without_defaults(swarm)
    settings.pop("recipe", None)
    return msgspec.json.encode(whole_numbers_as_int(settings), order="sorted")


def swarm_id(swarm: SwarmFile) -> bytes:
    """Return the swarm's id: SHA-256 (32 bytes) of a prefix and the canonical form."""
    return hashlib.sha256(b"murmuration/swarm/1\0" + canonical(swarm)).digest()


def read_canonical(data: bytes) -> SwarmFile:
    """Decode the output of `canonical`. Raises `ConfigError` if it has settings that this version does not know."""
    try:
        return msgspec.structs.replace(msgspec.json.decode(data, type=SwarmFile), recipe="")
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ConfigError(f"{NEEDS_UPDATE} ({error})") from None


def example_swarm() -> SwarmFile:
    """Return the swarm that `murmuration init` proposes: a small one that learns scikit-learn's digits."""
    return SwarmFile(name="digits", task=ComponentSpec("digits-mlp"), rounds=RoundSettings(interval_s=1.0))


_fields_of = functools.cache(msgspec.structs.fields)  # it evaluates all annotations


def _without_defaults(section: Section) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for field in _fields_of(type(section)):
        value = getattr(section, field.name)
        if value != field.default:
            settings[field.name] = (
                _without_defaults(value) if isinstance(value, Section) else msgspec.to_builtins(value)
            )
    return settings


def whole_numbers_as_int(value: Any) -> Any:
    """Turn 1.0 into 1 throughout `value`, because users mean the same by both."""
    if isinstance(value, dict):
        return {key: whole_numbers_as_int(entry) for key, entry in value.items()}
    if isinstance(value, list | tuple):
        return [whole_numbers_as_int(entry) for entry in value]
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return int(value)
    return value
