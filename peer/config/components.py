"""Which components work together: the table `CONFLICTS`, and rules for scripts, codecs and privacy.

Swarm files and scenarios use the same checks. To forbid a combination, add a row to the table. This module must not
import torch, so it never builds a component from another package; the trainer checks those.
"""

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from aggregation.algorithms import registry as algorithms
from aggregation.algorithms.base import Algorithm
from aggregation.codecs import registry as codecs
from aggregation.codecs.models import needs_memory_message
from aggregation.contribution import registry as contribution
from aggregation.mixers import registry as mixers
from aggregation.mixers.base import FullMixer
from aggregation.store import Delivery, fits_one_row, model_alone, public_copy_alone
from aggregation.wrappers import Hat
from aggregation.wrappers import registry as wrappers
from peer.config.disclosure import Disclosure
from peer.config.peer_file import PeerFile
from peer.config.protocols import is_secret, protocols, traits_of
from peer.config.swarm_file import MIN_EPSILON, MethodSettings, PrivacySettings, SwarmFile
from peer.config.traits import Part, traits_in
from peer.core.sources import Source
from peer.errors import ConfigError
from topology.errors import BadParameterError, ComponentError
from topology.registry import ComponentSpec, Registry
from topology.traits import Trait

if TYPE_CHECKING:
    from aggregation.codecs.base import Codec


SCRIPT_TASK = "script"
PRETRAINED_TASKS = ("images", "text", "language")
COUNT_FILE = "privacy"  # in the folder of snapshots; counts the rounds that have spent privacy

PRIVATE_PROTOCOLS = tuple(name for name in protocols.builtin_names() if traits_of(name).allows_noise)

WITH_COPIES = {"gossip": "choco", "gradient-tracking": "beer"}
"""Algorithm -> its variant in which neighbours keep public copies of each other's models."""
_OF_CHOCO = ("codec", "gamma")  # parameters of a wrapper that belong to such an algorithm


@dataclass
class ComponentChoice:
    """The components of a swarm or scenario. Those from other packages are not built."""

    method: MethodSettings
    protocol: str = "rounds"
    task: str = ""
    privacy: PrivacySettings = field(default_factory=PrivacySettings)

    @cached_property
    def algorithm(self) -> Algorithm | None:
        return _built(algorithms, self.method.algorithm)

    @cached_property
    def codec(self) -> Codec | None:
        return _built(codecs, self.method.codec)

    @cached_property
    def mixer(self) -> object:
        return _built(mixers, self.method.mixer)

    def has(self, part: Part, trait: Trait) -> bool:
        """Return whether a component declares this trait."""
        return trait in traits_in(self.method, part)

    def sends(self, test: Callable[[Any], bool]) -> bool:
        """Return whether the algorithm's channels pass `test`."""
        return self.algorithm is not None and test(self.algorithm.channels)

    def overrides(self, hook: str) -> bool:
        """Return whether the algorithm overrides this method of `Algorithm`."""
        name = self.method.algorithm.name
        return algorithms.is_builtin(name) and getattr(algorithms.piece(name), hook) is not getattr(Algorithm, hook)


def _built[Component](registry: Registry[Component], spec: ComponentSpec | None) -> Component | None:
    return registry.build(spec.name, spec.params) if spec is not None and registry.is_builtin(spec.name) else None


def _embeds(c: ComponentChoice) -> bool:
    return algorithms.is_builtin(c.method.algorithm.name) and algorithms.piece(c.method.algorithm.name).embeds


def _steps_need_mix(c: ComponentChoice) -> bool:
    is_plain = c.sends(model_alone) and not c.sends(public_copy_alone)
    has_hooks = not is_plain or c.overrides("direction") or c.overrides("local_done")
    return c.algorithm is not None and has_hooks and not c.algorithm.overlaps


def _score_needs_data(c: ComponentChoice) -> bool:
    score = c.method.contribution
    return score is not None and (not contribution.is_builtin(score.name) or contribution.piece(score.name).needs_data)


class Conflict(NamedTuple):
    """A reason whose remedy suits a settings file. A command with other remedies shows only the reason."""

    reason: str
    remedy: str = ""


CONFLICTS: Mapping[str, Mapping[str | Conflict, Callable[[ComponentChoice], bool]]] = {
    "script": {
        "step {step!r}: each script has its own optimizer; leave method.step out": (
            lambda c: c.method.step != MethodSettings().step and not is_sam_for_script(c.method.step)
        ),
        "step_count: a script keeps its learning rate and speed to itself; choose 'between', or leave step_count out": (
            lambda c: c.method.step_count is not None and c.method.step_count.name != "between"
        ),
        "algorithm {algorithm!r} changes gradients, which a script keeps to itself; choose another": (
            lambda c: c.overrides("direction")
        ),
        "algorithm {algorithm!r} looks at samples, which a script keeps to itself; choose another": _embeds,
    },
    "own first weights": {
        "a script brings its own model": lambda c: c.task == SCRIPT_TASK and c.method.script_fit == "off",
        "protocol {protocol!r} needs one initial model for all members": lambda c: (
            not traits_of(c.protocol).all_members_train
        ),
        "algorithm {algorithm!r} sends no models, so different initial models never converge": (
            lambda c: c.has("algorithm", Trait.COMMON_START)
        ),
        "algorithm {algorithm!r} sends only the changes to a common initial model": (
            lambda c: c.sends(public_copy_alone)
        ),
        "mixer {mixer!r} compares what was learned since a common start": (
            lambda c: c.has("mixer", Trait.COMMON_START)
        ),
        "codec {codec!r} omits parameters that still have their common initial value": (
            lambda c: c.codec is not None and c.codec.carries == "part" and c.codec.chooses
        ),
    },
    "versions": {
        "algorithm {algorithm!r} gives each site a model of its own": (lambda c: c.has("algorithm", Trait.PERSONAL)),
        "mixer {mixer!r} gives sites different models": (lambda c: c.has("mixer", Trait.PERSONAL)),
        "algorithm {algorithm!r} cannot continue from a mean of models": (lambda c: c.has("algorithm", Trait.NO_MEAN)),
    },
    "overlap": {
        "a script does its steps after the mixing": lambda c: c.task == SCRIPT_TASK,
        "noise is added between local steps and mixing": lambda c: c.privacy.is_on,
        "contribution scores need the model that local steps begin with": (lambda c: c.method.contribution is not None),
        "algorithm {algorithm!r} needs each mix for its local steps": _steps_need_mix,
    },
    "changing neighbours": {
        "protocol {protocol!r} chooses partners itself: leave the sampler out": (
            lambda c: not traits_of(c.protocol).follows_sampler
        ),
        "algorithm {algorithm!r} keeps copies of its neighbours' models, so it needs fixed neighbours": lambda c: (
            c.sends(public_copy_alone)
        ),
    },
    "codec": {
        "algorithm {algorithm!r} already has a codec: leave this one out": lambda c: c.sends(public_copy_alone),
        "algorithm {algorithm!r} sends more than models: leave the codec out": (
            lambda c: c.sends(fits_one_row) and not c.sends(model_alone)
        ),
        "codec {codec!r} may write a share in two ways; protocol {protocol!r} takes 'half'": (
            lambda c: traits_of(c.protocol).delivery is Delivery.MASS and c.codec is not None and not c.codec.by_piece
        ),
    },
    "partial models": {
        "protocol {protocol!r} needs whole ones": lambda c: not traits_of(c.protocol).mixes_in_rounds,
        "algorithm {algorithm!r} corrects by what whole models would have given"
        " (codecs that send all: block-quant, identity)": (
            lambda c: c.algorithm is not None and not c.has("algorithm", Trait.TAKES_PARTS)
        ),
        "mixer {mixer!r} uses whole ones only, so it would mix nothing": (
            lambda c: isinstance(c.mixer, FullMixer) and not c.mixer.partial
        ),
    },
    "privacy": {
        "a script cannot have privacy.noise; use --epsilon and murmuration.make_private": (
            lambda c: c.task == SCRIPT_TASK and not c.privacy.epsilon
        ),
        "protocol {protocol!r} sends models in the middle of a round, before they are hidden; choose one of "
        + ", ".join(PRIVATE_PROTOCOLS): lambda c: not traits_of(c.protocol).allows_noise,
        Conflict(
            "algorithm {algorithm!r} may reveal more of the data than its model does",
            "choose one of accelerated-gossip, choco, gossip, qgm",
        ): lambda c: not c.has("algorithm", Trait.KEEPS_NOISE),
        # Mixers from other packages pass, because the trainer gives them no access to the data.
        Conflict("mixer {mixer!r} looks at this device's data, which no noise hides", "choose another"): (
            lambda c: c.has("mixer", Trait.READS_DATA) or "loss" in getattr(c.mixer, "needs", ())
        ),
        "contribution score {contribution!r} looks at this device's data, which no noise hides; choose 'cosine'": (
            _score_needs_data
        ),
    },
}
"""Feature -> why it cannot be used -> the test for that case. A reason may name the protocol and the method's parts."""


def first_conflict(feature: str, choice: ComponentChoice) -> Conflict | None:
    """Return the first conflict of `feature`, with the names of the chosen components."""
    for row, applies in CONFLICTS[feature].items():
        if applies(choice):
            parts = {name: getattr(choice.method, name) for name in choice.method.__struct_fields__}
            names = {name: part.name for name, part in parts.items() if isinstance(part, ComponentSpec)}
            reason, remedy = Conflict(row) if isinstance(row, str) else row
            return Conflict(reason.format(protocol=choice.protocol, **names), remedy)
    return None


def check_conflicts(feature: str, choice: ComponentChoice, message: str = "{}") -> None:
    """Raise `BadParameterError` for the first conflict of `feature`. Its text replaces the `{}` in `message`."""
    if conflict := first_conflict(feature, choice):
        raise BadParameterError(message.format("; ".join(filter(None, conflict))))


def check_codec(method: MethodSettings, protocol: str = "rounds") -> None:
    """Raise `ComponentError` if the codec cannot send models, or conflicts with the method or the protocol."""
    choice = ComponentChoice(method, protocol)
    if method.codec is None or choice.codec is None:
        return
    check_conflicts("codec", choice)
    name, carries = method.codec.name, choice.codec.carries
    if not carries:
        raise BadParameterError(needs_memory_message(name))
    if carries != "whole":
        check_conflicts("partial models", choice, f"codec {name!r} sends a part of each model; {{}}")


def allows_codec(method: MethodSettings, protocol: str) -> bool:
    """Return whether `check_codec` passes."""
    try:
        check_codec(method, protocol)
    except ComponentError:
        return False
    return True


def only_measures_job(peer: PeerFile) -> bool:
    """Return whether a site only measures this job. Its approval, and not the job's noise, then governs its figures."""
    return peer.jobs.site is not None and peer.train.measure_only


def check_site_privacy(peer: PeerFile, swarm: SwarmFile) -> None:
    """Raise `ConfigError` if a training device would not get the guarantee that it demands, or that the swarm has."""
    demand, data = peer.train.max_epsilon, peer.data
    if not peer.train.enabled:
        return
    if 0 < demand < MIN_EPSILON:
        raise ConfigError(f"train.max_epsilon: must be at least {MIN_EPSILON:g}")
    if demand and not (swarm.privacy.epsilon or swarm.jobs):
        raise ConfigError(
            f"this site demands ε = {demand:g} (train.max_epsilon), but the swarm has no guarantee for records; ask for"
            " a swarm from `murmuration swarm new --epsilon`"
        )
    if swarm.privacy.epsilon and (data.of > 1 or data.samples is not None):
        raise ConfigError("data.of and data.samples choose records by position, which ε does not cover; leave them out")
    if swarm.privacy.epsilon and data.test is not None and not only_measures_job(peer):
        raise ConfigError("data.test: leave it out, because ε does not cover its results; use `murmuration evaluate`")


def check_versions(swarm: SwarmFile) -> None:
    """Raise `BadParameterError` if the members of this swarm cannot agree on one model."""
    if not swarm.membership.founder:
        raise BadParameterError("versions need a founder; `murmuration swarm new` makes a swarm that has one")
    check_conflicts("versions", ComponentChoice(swarm.method), "{}, so the swarm can have no versions")


def check_profiles(sampler: ComponentSpec, protocol: ComponentSpec, privacy: PrivacySettings) -> None:
    """Raise `BadParameterError` if the sampler needs the members' classes, but they cannot be published."""
    if sampler.name != "affinity":
        return
    if not traits_of(protocol.name).mixes_in_rounds:
        raise BadParameterError(f"'affinity' needs protocol 'rounds', not {protocol.name!r}; choose another sampler")
    if not Disclosure(privacy.is_on, is_secret(protocol)).allows(Source.MAIN_CLASSES):
        raise BadParameterError(
            "'affinity' publishes each device's main classes, but this swarm hides its data; choose another sampler"
        )


def codec_name(method: MethodSettings) -> str:
    """Return the name of the snapshots' encoding, as manifests contain it."""
    return "f32" if method.codec is None else method.codec.name


def has_trainer(peer: PeerFile, swarm: SwarmFile) -> bool:
    """Return whether a device trains the swarm's task. In a swarm of jobs, only each job has a task."""
    return peer.train.enabled and not swarm.jobs


def check_measurable(swarm: SwarmFile) -> None:
    """Raise `ConfigError` unless a site can measure the models of a swarm, without training."""
    if has_flower_app(swarm):
        raise ConfigError("a Flower app evaluates only in its rounds, so no site of its swarm can only measure")


def needs_script(peer: PeerFile, swarm: SwarmFile) -> bool:
    """Return whether a device trains with its user's script."""
    return peer.train.enabled and swarm.task.name == SCRIPT_TASK and not has_flower_app(swarm)


def is_sam_for_script(step: ComponentSpec) -> bool:
    """Return whether `step` only asks for SAM's second gradient, and leaves the update to a script's optimizer."""
    return step.name == "sam" and step.params.keys() <= {"rho", "adaptive"}


def has_flower_app(swarm: SwarmFile) -> bool:
    """Return whether the members train with an app of Flower."""
    return swarm.task.name == SCRIPT_TASK and bool(swarm.task.params.get("flower"))


def is_script(swarm: SwarmFile) -> bool:
    """Return whether the members train with a script that is no app of Flower."""
    return swarm.task.name == SCRIPT_TASK and not has_flower_app(swarm)


def shares_app_metrics(swarm: SwarmFile) -> bool:
    """Return whether the ServerApp of each site gets the metrics of all ClientApps."""
    is_chosen = has_flower_app(swarm) and bool(swarm.task.params.get("shares_metrics"))
    has_rounds = traits_of(swarm.protocol.name).mixes_in_rounds
    return is_chosen and has_rounds and Disclosure.for_swarm(swarm).allows(Source.APP_METRICS)


def end_of_join(swarm: SwarmFile) -> str:
    """Return an example of the words with which a new member names its script or app, or ""."""
    if has_flower_app(swarm):
        return " --flower APP_FOLDER"
    return " -- python train.py" if swarm.task.name == SCRIPT_TASK else ""


def run_command(folder: Path, peer: PeerFile, swarm: SwarmFile, script: Sequence[str] = ()) -> str:
    """Return the command that starts the device in `folder`. Without `script`, a script's place has an example."""
    end = ("--", *(script or ("python", "train.py"))) if needs_script(peer, swarm) else ()
    return shlex.join(("murmuration", "run", str(folder), *end))


def check_script(script: Sequence[str], peer: PeerFile, swarm: SwarmFile, folder: Path) -> None:
    """Raise `ConfigError` if the device in `folder` needs a script and has none, or the other way round."""
    if script and swarm.jobs:
        raise ConfigError(f"{folder}: this swarm runs jobs; a founder sends a script with `murmuration job submit`")
    if script and not peer.train.enabled:
        raise ConfigError(f"{folder}: this device does not train (train.enabled = false): leave {script[0]!r} out")
    if script and has_flower_app(swarm):
        raise ConfigError(f"{peer.swarm.file}: this swarm trains with a Flower app: leave {script[0]!r} out")
    if peer.train.enabled and has_flower_app(swarm) and peer.flower.app is None:
        raise ConfigError(f"{folder}: this swarm trains with a Flower app; set flower.app in peer.toml to its folder")
    if script and swarm.task.name != SCRIPT_TASK:
        raise ConfigError(
            f"{peer.swarm.file}: task {swarm.task.name!r} needs no script; for one: murmuration swarm new --task script"
        )
    if not script and needs_script(peer, swarm):
        raise ConfigError(f"{peer.swarm.file}: this swarm is trained by a script: {run_command(folder, peer, swarm)}")


def with_copies(given: Mapping[str, Any]) -> dict[str, Any]:
    """Rewrite a wrapper in `method.codec` of parsed TOML as an algorithm. Raises `ConfigError` if none fits.

    A wrapper is a codec with memory: neighbours keep a copy of each model, and its packets update that copy. The
    algorithms in `WITH_COPIES` manage such copies. So these two lines mean the same, and give the same swarm id:

        codec = { name = "econtrol", eta = 0.1, codec = C }
        algorithm = { name = "choco", codec = C, wrapper = { name = "econtrol", eta = 0.1 } }
    """
    method = given.get("method")
    codec = method.get("codec") if isinstance(method, Mapping) else None
    name = codec.get("name") if isinstance(codec, Mapping) else None
    if not isinstance(method, Mapping) or not isinstance(codec, Mapping) or not isinstance(name, str):
        return dict(given)
    if not wrappers.is_builtin(name):
        return dict(given)
    if reason := wrappers.piece(name).library_only or _why_no_copies(method, given.get("protocol")):
        raise ConfigError(f"method.codec: {name!r} cannot be used here: {reason}")
    wrapper = {key: value for key, value in codec.items() if key not in _OF_CHOCO}
    algorithm = {"name": WITH_COPIES[_algorithm(method)], **{key: codec[key] for key in _OF_CHOCO if key in codec}}
    if len(wrapper) > 1 or not issubclass(wrappers.piece(name), Hat):  # `Hat` is the algorithms' default
        algorithm["wrapper"] = wrapper
    return {**given, "method": {**{k: v for k, v in method.items() if k != "codec"}, "algorithm": algorithm}}


def _why_no_copies(method: Mapping[str, Any], protocol: object) -> str:
    """Return why a wrapper cannot be rewritten as an algorithm, or ""."""
    exchange = protocol.get("name") if isinstance(protocol, Mapping) else "rounds"
    if exchange != "rounds":
        return f"it sends what changed since the last message, and in protocol {exchange!r} messages are independent"
    named = _algorithm(method)
    if named in (*WITH_COPIES.values(), "cdproxsgt"):
        return f"algorithm {named!r} already has a codec: name the wrapper there"
    if named not in WITH_COPIES:
        return f"it works with the algorithms {' and '.join(WITH_COPIES)}, not with {named!r}"
    algorithm = method.get("algorithm")
    if isinstance(algorithm, Mapping) and (lost := sorted(set(algorithm) - {"name"})):
        return f"algorithm {WITH_COPIES[named]!r} takes the place of {named!r}: leave {', '.join(map(str, lost))} out"
    return ""


def _algorithm(method: Mapping[str, Any]) -> str:
    algorithm = method.get("algorithm")
    return str(algorithm.get("name")) if isinstance(algorithm, Mapping) else "gossip"
