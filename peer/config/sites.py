"""Decides from a swarm's settings how its sites count (`aggregation.sites`)."""

from aggregation.features import Features
from aggregation.sites import SiteRule, Way
from peer.config.features import SharedSettings, features_of, is_hidden
from peer.config.protocols import Modest, protocols, traits_of
from peer.config.swarm_file import MethodSettings
from peer.config.traits import rule_traits, traits_in
from topology.traits import Trait


def site_rule(settings: SharedSettings) -> SiteRule | None:
    """Return how sites count, or None if their sizes are ignored."""
    if settings.method.site_weights == "off" or is_hidden(settings):
        return None
    return rule_by_rows(settings) or SiteRule("equal")


def rule_by_rows(settings: SharedSettings) -> SiteRule | None:
    """Return how sites count by their rows, or None if they do not."""
    features = features_of(settings)
    return SiteRule(_way(settings), settings.method.max_share, features.stretch.value or 1.0) if features.rows else None


def has_one_mean(settings: SharedSettings) -> bool:
    """Return whether each round ends with one mean for all members, even if their graph is not complete."""
    return bool(sample_size(settings) or features_of(settings).hops)


def sample_size(settings: SharedSettings) -> int:
    """Return the number of members whose models are in one mean, or 0 if the graph decides that."""
    protocol = protocols.build(settings.protocol.name, settings.protocol.params)
    return protocol.core.sample_size if isinstance(protocol, Modest) else 0


def is_trusting(method: MethodSettings) -> bool:
    """Return whether a mixing rule trusts all models, unlike the robust ones."""
    return Trait.TRUSTING in rule_traits(method)


def may_reject(method: MethodSettings, features: Features) -> bool:
    """Return whether a model can lose weight because of its values, by a robust rule or by the bound."""
    return not is_trusting(method) or bool(features.bound)


def _way(settings: SharedSettings) -> Way:
    method = settings.method
    if Trait.BY_GRADIENT in traits_in(method, "algorithm"):
        return "gradient"
    is_mean = Trait.PLAIN in traits_in(method, "algorithm") and Trait.WEIGHTED in traits_in(method, "mixer")
    takes_all = not traits_of(settings.protocol.name).is_asynchronous and settings.sampler.name == "static"
    return "mix" if is_mean and takes_all and Trait.GIVEN not in traits_in(method, "weights") else "progress"
