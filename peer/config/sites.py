"""Decides from a swarm's settings how its sites count (`aggregation.sites`), and whether it has hops and momentum.

A method that cannot use sizes is no error, because a founder may edit the method in a file from `swarm new`. Its sites
count equally, and `status` names the reason.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol, cast

from msgspec.structs import asdict

from aggregation.sites import SiteRule, Way
from peer.config.components import PRETRAINED_TASKS, SCRIPT_TASK
from peer.config.disclosure import Disclosure
from peer.config.protocols import Modest, Rounds, protocols, traits_of
from peer.config.swarm_file import MethodSettings, PrivacySettings, RoundSettings
from peer.config.traits import rule_traits, traits_in
from peer.core.rounds.pace import Pace
from peer.core.sources import Source
from topology.families import registry as families
from topology.families.hops import Hops
from topology.registry import ComponentSpec
from topology.traits import Trait

HIDDEN = "the swarm hides each site's data and size"
HALF = ComponentSpec("half")


class SharedSettings(Protocol):
    """The settings that a swarm file and a scenario share."""

    @property
    def task(self) -> ComponentSpec: ...
    @property
    def protocol(self) -> ComponentSpec: ...
    @property
    def method(self) -> MethodSettings: ...
    @property
    def rounds(self) -> RoundSettings: ...
    @property
    def privacy(self) -> PrivacySettings: ...


def site_rule(settings: SharedSettings, sampler: ComponentSpec) -> SiteRule | None:
    """Return how sites count, or None if their sizes are ignored."""
    method = settings.method
    if method.site_weights == "off" or _is_hidden(settings):
        return None
    momentum = 0.0 if why_no_momentum(settings, sampler) else method.round_momentum or method.script_momentum
    if method.site_weights == "equal" or why_not_by_rows(settings):
        return SiteRule("equal", momentum=momentum)
    stretch = 1.0 if why_no_stretch(settings) else method.max_stretch
    return SiteRule(_way(settings, sampler), method.max_share, stretch, momentum)


def hops_of(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> Hops | None:
    """Return the graph family if members add up their models in hops, or None if they mix once with all neighbours."""
    if topology.name != "hops" or why_no_hops(settings, sampler):
        return None
    return cast(Hops, families.build(topology.name, topology.params))


def pace_of(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> Pace | None:
    """Return how rounds follow the members' speeds, or None if no member measures and publishes them."""
    family, method = hops_of(settings, topology, sampler), settings.method
    growth = 0.0 if why_no_pace(settings, topology, sampler) else method.max_growth
    has_leaves = family is not None and settings.rounds.leaves and not why_no_leaves(settings)
    if not Disclosure.for_swarm(settings).allows(Source.SPEED) or not (growth or has_leaves):
        return None
    # A higher rate makes a pretrained model forget, and a script sets its rate itself.
    has_strides = settings.task.name not in (*PRETRAINED_TASKS, SCRIPT_TASK)
    return Pace(family, max_growth=growth, has_leaves=has_leaves, has_strides=has_strides)


def why_no_pace(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> str:
    """Return why `method.max_growth` has no effect, or "". A value of 1 changes only the steps of slow devices."""
    method = settings.method
    count = method.step_count
    if count is not None and count.name != "between":
        return f"method.step_count is {count.name!r}"
    if method.max_growth != 1:
        return why_not_in_hops(settings, topology, sampler) or _why_no_growth(settings)
    reasons = {
        f"method.site_weights is {method.site_weights!r}": method.site_weights != "rows",
        f"sampler is {sampler.name!r}": sampler.name != "static",
        "a script has its own optimizer": settings.task.name == SCRIPT_TASK,
    }
    return _why_no_plain_exchanges(settings) or why_not_by_rows(settings) or _first(reasons)


def _why_no_growth(settings: SharedSettings) -> str:
    if settings.method.local_steps:
        return "method.local_steps is set"
    is_counted_script = settings.task.name == SCRIPT_TASK and settings.method.script_rounds == "counted"
    return "" if is_counted_script else why_no_stretch(settings)


def why_not_in_hops(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> str:
    """Return why this swarm has no hops, or ""."""
    return why_no_hops(settings, sampler) if topology.name == "hops" else f"topology is {topology.name!r}"


def why_no_leaves(settings: SharedSettings) -> str:
    """Return why hops have no leaves, or "". A host would have to wait for its leaf."""
    return _first({f"rounds.quorum is {settings.rounds.quorum:g}": settings.rounds.quorum < 1})


def has_one_mean(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> bool:
    """Return whether each round ends with one mean for all members, even if their graph is not complete."""
    return bool(sample_size(settings)) or hops_of(settings, topology, sampler) is not None


def squares_every(settings: SharedSettings) -> int:
    """Return `method.squares_every`, or 0 if messages cannot contain the squares. `swarm set` never changes this."""
    every = settings.method.squares_every
    return every if every and not _why_no_channel(settings) else 0


def _why_no_channel(settings: SharedSettings) -> str:
    """Return why messages cannot contain the squares, or ""."""
    method = settings.method
    allows_codec = method.squares_packed and Trait.PRECISE in traits_in(method, "codec")  # version 0.5.0 allows none
    reasons = {
        "method.codec is set": method.codec and not allows_codec,
        "protocol.group is set": settings.protocol.params.get("group"),
    }
    return _why_no_plain_exchanges(settings) or _first(reasons)


def why_no_squares(settings: SharedSettings) -> str:
    """Return why members do not share Adam's squares, or ""."""
    method = settings.method
    lacks_them = Trait.ADAM_MOMENTS not in traits_in(method, "step") and method.script_fit == "off"
    of_step = _first({f"step {method.step.name!r} has no squares": lacks_them})
    return _why_no_channel(settings) or _why_not_mixer(method, Trait.LINEAR) or of_step


def why_no_hops(settings: SharedSettings, sampler: ComponentSpec) -> str:
    """Return why members cannot add up their models in hops, or ""."""
    method = settings.method
    of_scores = _first({"method.contribution is set": method.contribution})
    return _why_not_mixer(method, Trait.LINEAR) or _why_no_common_mix(settings, sampler) or of_scores


def sends_changes(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> bool:
    """Return whether members send changes in four bits (`aggregation.codecs.deltas`), instead of whole models."""
    return settings.method.changes and not why_no_changes(settings, topology, sampler)


def why_no_changes(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> str:
    """Return why members have no common base for changes, or ""."""
    method = settings.method
    reasons = {
        f"topology is {topology.name!r}": topology.name != "hops",
        "method.codec is not 'half'": (method.codec or _codec_of_script(method)) != HALF,
        f"rounds.quorum is {settings.rounds.quorum:g}": settings.rounds.quorum < 1,
        "method.outer is set": method.outer,
    }
    return _first(reasons) or why_no_hops(settings, sampler)


def _codec_of_script(method: MethodSettings) -> ComponentSpec | None:
    """Return the codec that a script without `method.codec` gets if its model is large enough."""
    return None if method.script_fit == "off" else HALF


def why_no_momentum(settings: SharedSettings, sampler: ComponentSpec) -> str:
    """Return why `method.round_momentum` has no effect even on a complete graph, or ""."""
    method = settings.method
    others = _first({"method.outer is set": method.outer, "method.site_weights is 'off'": method.site_weights == "off"})
    return _why_not_mixer(method, Trait.SYMMETRIC) or _why_no_common_mix(settings, sampler) or others


def why_no_stretch(settings: SharedSettings) -> str:
    """Return why small sites cannot take fewer and longer steps, or ""."""
    method, protocol = settings.method, settings.protocol.name
    reasons = {
        f"method.site_weights is {method.site_weights!r}": method.site_weights != "rows",
        f"protocol is {protocol!r}": not traits_of(protocol).mixes_in_rounds,
        f"step {method.step.name!r} may diverge at a higher rate": Trait.BOUNDED not in traits_in(method, "step"),
        "a script has its own optimizer": settings.task.name == SCRIPT_TASK,
    }
    return why_not_by_rows(settings) or _why_not_gossip(method) or _first(reasons)


def why_no_running_mean(settings: SharedSettings) -> str:
    """Return why `method.mean_rounds` has no effect under protocol `rounds`, or ""."""
    reasons = {
        "method.outer is set": settings.method.outer,
        "protocol.overlap is set": settings.protocol.params.get("overlap"),
        "method.script_fit is 'off'": settings.task.name == SCRIPT_TASK and settings.method.script_fit == "off",
        HIDDEN: _is_hidden(settings),
    }
    return _why_not_gossip(settings.method) or _first(reasons)


def why_no_change_bound(settings: SharedSettings, sampler: ComponentSpec) -> str:
    """Return why `method.max_change` has no effect, or "". A device must keep the model that all start a round from."""
    method = settings.method
    has_start = method.mean_rounds > 1 or settings.task.params.get("embeds")
    of_start = _first({"method.mean_rounds is 1": not has_start}) or why_no_running_mean(settings)
    return _why_not_mixer(method, Trait.LINEAR) or _why_no_common_mix(settings, sampler) or of_start


def max_change(settings: SharedSettings, sampler: ComponentSpec) -> float:
    """Return `method.max_change`, or 0 if it has no effect."""
    bound = settings.method.max_change
    return bound if bound and not why_no_change_bound(settings, sampler) else 0.0


def _why_no_plain_exchanges(settings: SharedSettings) -> str:
    """Return "" if each round has local steps, and then one exchange of models."""
    method, protocol = settings.method, protocols.build(settings.protocol.name, settings.protocol.params)
    if not isinstance(protocol, Rounds):
        return f"protocol is {settings.protocol.name!r}"
    plain = asdict(Rounds.Config(group=protocol.config.group))
    reasons = {f"protocol.{name} is set": value != plain[name] for name, value in asdict(protocol.config).items()}
    reasons[f"method.gossip_steps is {method.gossip_steps}"] = method.gossip_steps > 1
    reasons[HIDDEN] = _is_hidden(settings)
    return _why_not_gossip(method) or _first(reasons)


def _why_no_common_mix(settings: SharedSettings, sampler: ComponentSpec) -> str:
    """Return "" if all members of a complete graph would mix the same models with the same weights."""
    method = settings.method
    reasons = {
        "method.codec changes the models": method.codec and Trait.PRECISE not in traits_in(method, "codec"),
        f"method.weights is {method.weights.name!r}": Trait.EVEN not in traits_in(method, "weights"),
        f"sampler is {sampler.name!r}": sampler.name != "static",
    }
    return _why_no_plain_exchanges(settings) or _first(reasons)


def _why_not_mixer(method: MethodSettings, needed: Trait) -> str:
    return "" if needed in traits_in(method, "mixer") else f"method.mixer {method.mixer.name!r} is not the plain mean"


def _why_not_gossip(method: MethodSettings) -> str:
    is_plain = Trait.PLAIN in traits_in(method, "algorithm")
    return "" if is_plain else f"method.algorithm {method.algorithm.name!r} is not plain gossip"


def _first(reasons: Mapping[str, object]) -> str:
    """Return the first reason that applies, or ""."""
    return next((reason for reason, applies in reasons.items() if applies), "")


def sample_size(settings: SharedSettings) -> int:
    """Return the number of members whose models are in one mean, or 0 if the graph decides that."""
    protocol = protocols.build(settings.protocol.name, settings.protocol.params)
    return protocol.core.sample_size if isinstance(protocol, Modest) else 0


def counts_rows(rule: SiteRule | None) -> bool:
    """Return whether sites count by their rows under this rule."""
    return rule is not None and rule.way != "equal"


def why_not_by_rows(settings: SharedSettings) -> str:
    """Return why sites cannot count by their rows with this method, or "" if they can."""
    method = settings.method
    if _is_hidden(settings):
        return HIDDEN
    if Trait.WEIGHTED not in rule_traits(method):  # an attacker can claim any size
        return f"mixer {method.mixer.name!r} does not trust the sizes that members claim"
    if not traits_in(method, "algorithm") & {Trait.BY_PROGRESS, Trait.BY_GRADIENT}:
        return f"algorithm {method.algorithm.name!r} cannot weigh sites"
    return ""


def is_trusting(method: MethodSettings) -> bool:
    """Return whether a mixing rule trusts all models, unlike the robust ones."""
    return Trait.TRUSTING in rule_traits(method)


def _is_hidden(settings: SharedSettings) -> bool:
    return not Disclosure.for_swarm(settings).allows(Source.SIZE)


def _way(settings: SharedSettings, sampler: ComponentSpec) -> Way:
    method = settings.method
    if Trait.BY_GRADIENT in traits_in(method, "algorithm"):
        return "gradient"
    is_mean = Trait.PLAIN in traits_in(method, "algorithm") and Trait.WEIGHTED in traits_in(method, "mixer")
    takes_all = not traits_of(settings.protocol.name).is_asynchronous and sampler.name == "static"
    return "mix" if is_mean and takes_all and Trait.GIVEN not in traits_in(method, "weights") else "progress"
