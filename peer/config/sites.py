"""Decides from a swarm's settings how its sites count. `aggregation.sites` has the formulas.

A method that cannot use sizes is no error, because a founder may edit the method in a file from `swarm new`. Its sites
count equally, and `status` names the reason.
"""

from __future__ import annotations

from typing import Protocol, cast

from aggregation.sites import SiteRule, Way
from peer.config.components import SCRIPT_TASK
from peer.config.disclosure import Disclosure
from peer.config.protocols import Modest, Rounds, protocols, traits_of
from peer.config.swarm_file import MethodSettings, PrivacySettings
from peer.core.sources import Source
from topology.families import registry as families
from topology.families.hops import Hops
from topology.registry import ComponentSpec

WEIGHTED_MEANS = ("linear", "coverage-mean", "lora-svd")
"""Mixing rules that follow the mixing weights. Robust rules ignore sizes, because an attacker can claim any size."""

BY_PROGRESS = (
    *("gossip", "accelerated-gossip", "choco", "ad-psgd", "acid", "push-sum", "gossip-learning"),
    *("des-loc", "eager", "noloco", "streaming-diloco", "shared-progress", "dilocox", "d2", "extra"),
)
"""Algorithms that see the local steps only as a change of the model."""

BY_GRADIENT = ("gradient-tracking", "beer", "vra-dgt", "qgm")
"""Algorithms that keep state from each gradient. DADAO is missing, because a scaled loss has less than its μ."""

BOUNDED_STEPS = ("adam",)
"""Local steps whose length does not grow with the gradient, so that a higher learning rate cannot make them diverge."""


class SharedSettings(Protocol):
    """The settings that a swarm file and a scenario share."""

    @property
    def task(self) -> ComponentSpec: ...
    @property
    def protocol(self) -> ComponentSpec: ...
    @property
    def method(self) -> MethodSettings: ...
    @property
    def privacy(self) -> PrivacySettings: ...


def site_rule(settings: SharedSettings, sampler: ComponentSpec) -> SiteRule | None:
    """Return how sites count, or None if their sizes are ignored."""
    method = settings.method
    if method.site_weights == "off" or _is_hidden(settings):
        return None
    momentum = method.round_momentum if _takes_plain_mean(settings, sampler) and method.outer is None else 0.0
    if method.site_weights == "equal" or why_not_by_rows(settings):
        return SiteRule("equal", momentum=momentum)
    has_plain_rounds = traits_of(settings.protocol.name).mixes_in_rounds and method.algorithm.name == "gossip"
    may_stretch = has_plain_rounds and method.step.name in BOUNDED_STEPS and settings.task.name != SCRIPT_TASK
    return SiteRule(_way(settings, sampler), method.max_share, method.max_stretch if may_stretch else 1.0, momentum)


def hops_of(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> Hops | None:
    """Return the graph family if members add up their models in hops, or None if they mix once with all neighbours."""
    if topology.name != "hops" or not _takes_plain_mean(settings, sampler) or settings.method.contribution is not None:
        return None
    return cast(Hops, families.build(topology.name, topology.params))


def has_one_mean(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> bool:
    """Return whether each round ends with one mean for all members, even if their graph is not complete."""
    return bool(sample_size(settings)) or hops_of(settings, topology, sampler) is not None


def squares_every(settings: SharedSettings) -> int:
    """Return `method.squares_every`, or 0 if messages cannot contain the squares. `swarm set` never changes this."""
    method = settings.method
    if not method.squares_every or not _has_plain_exchanges(settings) or method.codec is not None:
        return 0
    return 0 if settings.protocol.params.get("group") else method.squares_every


def _has_plain_exchanges(settings: SharedSettings) -> bool:
    """Return whether each round has local steps, and then one exchange of models."""
    method, protocol = settings.method, protocols.build(settings.protocol.name, settings.protocol.params)
    if not isinstance(protocol, Rounds) or protocol.config != Rounds.Config(group=protocol.config.group):
        return False
    return method.algorithm.name == "gossip" and method.gossip_steps == 1 and not _is_hidden(settings)


def _takes_plain_mean(settings: SharedSettings, sampler: ComponentSpec) -> bool:
    """Return whether each round on a complete graph would give all members the mean of their models."""
    method = settings.method
    is_whole = method.codec is None or method.codec.name in ("identity", "half", "block-quant")
    is_even = method.mixer.name == "linear" and method.weights.name in ("metropolis", "uniform")
    return is_whole and is_even and sampler.name == "static" and _has_plain_exchanges(settings)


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
        return "the swarm hides each site's data and size"
    if _averaging_rule(method.mixer) not in WEIGHTED_MEANS:
        return f"mixer {method.mixer.name!r} does not trust the sizes that members claim"
    if method.algorithm.name not in (*BY_PROGRESS, *BY_GRADIENT):
        return f"algorithm {method.algorithm.name!r} cannot weigh sites"
    return ""


def is_plain_mean(mixer: ComponentSpec) -> bool:
    """Return whether a mixing rule trusts all models, unlike the robust ones."""
    return _averaging_rule(mixer) in (*WEIGHTED_MEANS, "sign-vote")


def _is_hidden(settings: SharedSettings) -> bool:
    return not Disclosure.for_swarm(settings).allows(Source.SIZE)


def _averaging_rule(mixer: ComponentSpec) -> str:
    """Return the name of the rule that weighs the neighbours."""
    if mixer.name == "variance-corrected":
        return str(mixer.params.get("rule", {}).get("name", "linear"))
    return mixer.name


def _way(settings: SharedSettings, sampler: ComponentSpec) -> Way:
    method = settings.method
    if method.algorithm.name in BY_GRADIENT:
        return "gradient"
    is_mean = method.algorithm.name == "gossip" and method.mixer.name in WEIGHTED_MEANS
    takes_all = not traits_of(settings.protocol.name).is_asynchronous and sampler.name == "static"
    return "mix" if is_mean and takes_all and method.weights.name != "matrix" else "progress"
