"""Decides from a swarm's settings which features are in effect, and why the others are off.

A feature that does not fit the method is no error, because a founder may edit the method in a file from `swarm new`.
A script's trainer may turn off further features, because only it knows the model and the optimizer.
"""

from collections.abc import Mapping
from typing import Protocol, cast

from msgspec.structs import asdict, replace

from aggregation.features import Feature, Features
from peer.config.components import PRETRAINED_TASKS, SCRIPT_TASK
from peer.config.disclosure import Disclosure
from peer.config.protocols import Rounds, protocols, traits_of
from peer.config.swarm_file import MethodSettings, PrivacySettings, RoundSettings
from peer.config.traits import rule_traits, traits_in
from peer.core.rounds.pace import Pace
from peer.core.sources import Source
from topology.families import registry as families
from topology.families.hops import Hops
from topology.registry import ComponentSpec
from topology.traits import Trait

HIDDEN = "the swarm hides each site's data and size"
SCRIPT_HAS_ENDED = "the script has ended"
HALF = ComponentSpec("half")
OF_ROUNDS = ("momentum", "growth", "leaves", "squares", "changes", "bound", "running_mean", "mean_of_two", "pieces")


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
    @property
    def method_graph(self) -> ComponentSpec: ...
    @property
    def sampler(self) -> ComponentSpec: ...


def features_of(settings: SharedSettings) -> Features:
    """Return each feature with its value, or with the reason why it is off."""
    method, rounds, graph = settings.method, settings.rounds, settings.method_graph.name
    no_hops = _why_no_sums(settings) if graph == "hops" else f"topology is {graph!r}"
    no_quorum = _first({f"rounds.quorum is {rounds.quorum:g}": rounds.quorum < 1})
    no_rows, no_mean = _why_not_by_rows(settings), _why_no_running_mean(settings)
    no_two = _first({f"method.mean_rounds is {method.mean_rounds}": method.mean_rounds > 1})
    may_be_half = method.codec == HALF or (method.codec is None and method.script_fit != "off")
    no_base = _first({"method.codec is not 'half'": not may_be_half, "method.outer is set": method.outer})
    no_changes = no_hops or no_quorum or no_base
    features = Features(
        hops=Feature("hops", graph == "hops", no_hops),
        rows=Feature("weights by rows", method.site_weights == "rows", no_rows),
        max_share=Feature("method.max_share", method.max_share * (method.max_share < 1), _why_no_shares(settings)),
        stretch=Feature("method.max_stretch", _above_one(method.max_stretch), _why_no_stretch(settings)),
        momentum=_momentum(settings),
        growth=Feature("method.max_growth", method.max_growth, _why_no_pace(settings, no_hops)),
        leaves=Feature("rounds.leaves", rounds.leaves, no_hops or no_quorum),  # a host would have to wait for its leaf
        squares=Feature("method.squares_every", method.squares_every, _why_no_squares(settings)),
        half=Feature("half precision", may_be_half),
        changes=Feature("method.changes", method.changes, no_changes),
        bound=Feature("method.max_change", method.max_change, _why_no_bound(settings)),
        running_mean=Feature("method.mean_rounds", _above_one(method.mean_rounds), no_mean),
        mean_of_two=Feature("method.mean_of_two", method.mean_of_two, no_mean or no_two),
        pieces=Feature("method.pieces", method.pieces, no_changes or _why_no_pieces(settings)),
        squares_every=0 if _why_no_channel(settings) else method.squares_every,
        keeps_best=not no_mean,
        limits_momentum=not method.round_momentum,
    )
    if traits_of(settings.protocol.name).mixes_in_rounds:
        return features
    return replace(features, **{name: replace(getattr(features, name), is_expected=True) for name in OF_ROUNDS})


def hops_of(settings: SharedSettings) -> Hops | None:
    """Return the graph family if members add up their models in hops, or None if they mix once with all neighbours."""
    graph = settings.method_graph
    return cast(Hops, families.build(graph.name, graph.params)) if features_of(settings).hops else None


def pace_of(settings: SharedSettings) -> Pace | None:
    """Return how rounds follow the members' speeds, or None if no member measures and publishes them."""
    features = features_of(settings)
    if not (features.growth or features.leaves):
        return None
    # A higher rate makes a pretrained model forget, and a script sets its rate itself.
    has_strides = settings.task.name not in (*PRETRAINED_TASKS, SCRIPT_TASK)
    growth, has_leaves = features.growth.value, bool(features.leaves)
    return Pace(hops_of(settings), max_growth=growth, has_leaves=has_leaves, has_strides=has_strides)


def waits_for_sites(settings: SharedSettings) -> bool:
    """Return whether a script's loop waits for the sites that its run needs."""
    return settings.rounds.needs != "none" and not why_no_wait(settings)


def why_no_wait(settings: SharedSettings) -> str:
    """Return why `rounds.needs` has no effect, or ""."""
    rounds, task, protocol = settings.rounds, settings.task, settings.protocol
    share = protocol.params.get("success_fraction", 1.0)
    reasons = {
        "only a script has a fixed number of epochs": task.name != SCRIPT_TASK,
        "a Flower app has its own rule for missing clients": task.params.get("flower"),
        "an attacker could stall a robust rule": Trait.TRUSTING not in rule_traits(settings.method),
        f"rounds.quorum is {rounds.quorum:g}": rounds.quorum < 1 and traits_of(protocol.name).mixes_in_rounds,
        f"protocol.success_fraction is {share:g}": share < 1,
        "rounds.repeats is 0": not rounds.repeats and not settings.privacy.epsilon,  # a private script never repeats
    }
    return _first(reasons)


def is_hidden(settings: SharedSettings) -> bool:
    """Return whether the sizes of the sites stay secret."""
    return not Disclosure.for_swarm(settings).allows(Source.SIZE)


def _momentum(settings: SharedSettings) -> Feature:
    """Return the momentum that the swarm has in hops, or while its graph is complete."""
    method = settings.method
    others = _first({"method.outer is set": method.outer, "method.site_weights is 'off'": method.site_weights == "off"})
    reason = _why_not_mixer(method, Trait.SYMMETRIC) or _why_no_common_mix(settings) or others
    if method.round_momentum:
        return Feature("method.round_momentum", method.round_momentum, reason)
    if settings.task.name == SCRIPT_TASK:
        reason = reason or _first({"method.squares_every is 0": not method.squares_every}) or _why_no_squares(settings)
    return Feature("method.script_momentum", method.script_momentum, reason)


def _why_no_pace(settings: SharedSettings, no_hops: str) -> str:
    """A `max_growth` of 1 changes only the steps of slow devices, so it needs no hops."""
    method, is_script = settings.method, settings.task.name == SCRIPT_TASK
    count = method.step_count
    if count is not None and count.name != "between":
        return f"method.step_count is {count.name!r}"
    if method.max_growth != 1:
        of_steps = "" if is_script and method.script_rounds == "counted" else _why_no_stretch(settings)
        return no_hops or _first({"method.local_steps is set": method.local_steps}) or of_steps
    reasons = {
        f"sampler is {settings.sampler.name!r}": settings.sampler.name != "static",
        "a script has its own optimizer": is_script,
    }
    return _why_no_plain_exchanges(settings) or _why_no_shares(settings) or _first(reasons)


def _why_no_pieces(settings: SharedSettings) -> str:
    reasons = {
        "method.changes is false": not settings.method.changes,
        "a table's network votes on whole models": settings.task.params.get("embeds"),
    }
    return _first(reasons)


def _why_no_channel(settings: SharedSettings) -> str:
    """Return why messages cannot contain the squares, or ""."""
    method = settings.method
    reasons = {
        "method.codec is set": method.codec and Trait.PRECISE not in traits_in(method, "codec"),
        "protocol.group is set": settings.protocol.params.get("group"),
    }
    return _why_no_plain_exchanges(settings) or _first(reasons)


def _why_no_squares(settings: SharedSettings) -> str:
    method = settings.method
    lacks_them = Trait.ADAM_MOMENTS not in traits_in(method, "step") and method.script_fit == "off"
    of_step = _first({f"step {method.step.name!r} has no second moments": lacks_them})
    return _why_no_channel(settings) or _why_not_mixer(method, Trait.LINEAR) or of_step


def _why_no_sums(settings: SharedSettings) -> str:
    """Return why members cannot add up their models in hops, or ""."""
    method = settings.method
    of_scores = _first({"method.contribution is set": method.contribution})
    return _why_not_mixer(method, Trait.LINEAR) or _why_no_common_mix(settings) or of_scores


def _why_no_stretch(settings: SharedSettings) -> str:
    """Return why small sites cannot take fewer and longer steps, or ""."""
    method = settings.method
    reasons = {
        f"step {method.step.name!r} may diverge at a higher rate": Trait.BOUNDED not in traits_in(method, "step"),
        "a script has its own optimizer": settings.task.name == SCRIPT_TASK,
    }
    return _why_no_shares(settings) or _why_not_gossip(settings) or _first(reasons)


def _why_no_running_mean(settings: SharedSettings) -> str:
    reasons = {
        "method.outer is set": settings.method.outer,
        "protocol.overlap is set": settings.protocol.params.get("overlap"),
        "method.script_fit is 'off'": settings.task.name == SCRIPT_TASK and settings.method.script_fit == "off",
        HIDDEN: Disclosure.for_swarm(settings).why_hidden,
    }
    return _why_not_gossip(settings) or _first(reasons)


def _why_no_bound(settings: SharedSettings) -> str:
    """A device must keep the model that all start a round from."""
    method = settings.method
    has_start = method.mean_rounds > 1 or method.mean_of_two or settings.task.params.get("embeds")
    of_start = _first({"method.mean_rounds is 1": not has_start}) or _why_no_running_mean(settings)
    return _why_not_mixer(method, Trait.LINEAR) or _why_no_common_mix(settings) or of_start


def _why_not_by_rows(settings: SharedSettings) -> str:
    method = settings.method
    if is_hidden(settings):
        return HIDDEN
    if Trait.WEIGHTED not in rule_traits(method):  # an attacker can claim any size
        return f"mixer {method.mixer.name!r} does not trust the sizes that members claim"
    if not traits_in(method, "algorithm") & {Trait.BY_PROGRESS, Trait.BY_GRADIENT}:
        return f"algorithm {method.algorithm.name!r} cannot weigh sites"
    return ""


def _why_no_shares(settings: SharedSettings) -> str:
    """Return "" if sites count by their rows."""
    weights = settings.method.site_weights
    return _why_not_by_rows(settings) or _first({f"method.site_weights is {weights!r}": weights != "rows"})


def _why_no_plain_exchanges(settings: SharedSettings) -> str:
    """Return "" if each round has local steps, and then one exchange of models."""
    method, protocol = settings.method, protocols.build(settings.protocol.name, settings.protocol.params)
    if not isinstance(protocol, Rounds):
        return f"protocol is {settings.protocol.name!r}"
    plain = asdict(Rounds.Config(group=protocol.config.group))
    reasons = {f"protocol.{name} is set": value != plain[name] for name, value in asdict(protocol.config).items()}
    reasons[f"method.gossip_steps is {method.gossip_steps}"] = method.gossip_steps > 1
    reasons[HIDDEN] = bool(Disclosure.for_swarm(settings).why_hidden)
    return _why_not_gossip(settings) or _first(reasons)


def _why_no_common_mix(settings: SharedSettings) -> str:
    """Return "" if all members of a complete graph would mix the same models with the same weights."""
    method, sampler = settings.method, settings.sampler
    reasons = {
        "method.codec changes the models": method.codec and Trait.PRECISE not in traits_in(method, "codec"),
        f"method.weights is {method.weights.name!r}": Trait.EVEN not in traits_in(method, "weights"),
        f"sampler is {sampler.name!r}": sampler.name != "static",
    }
    return _why_no_plain_exchanges(settings) or _first(reasons)


def _why_not_mixer(method: MethodSettings, needed: Trait) -> str:
    return "" if needed in traits_in(method, "mixer") else f"method.mixer {method.mixer.name!r} is not the plain mean"


def _why_not_gossip(settings: SharedSettings) -> str:
    """Return "" if the swarm has plain gossip in rounds."""
    method, protocol = settings.method, settings.protocol.name
    is_plain = Trait.PLAIN in traits_in(method, "algorithm")
    reasons = {
        f"protocol is {protocol!r}": not traits_of(protocol).mixes_in_rounds,
        f"method.algorithm {method.algorithm.name!r} is not plain gossip": not is_plain,
    }
    return _first(reasons)


def _first(reasons: Mapping[str, object]) -> str:
    """Return the first reason that applies, or ""."""
    return next((reason for reason, applies in reasons.items() if applies), "")


def _above_one(factor: float) -> float:
    """Return 0 for a factor of 1, which asks for nothing."""
    return factor if factor > 1 else 0
