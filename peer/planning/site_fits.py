"""Chooses the settings by which every site of a new swarm counts by its rows, however large or slow it is."""

from msgspec.structs import replace

from aggregation.algorithms import registry as algorithms
from peer.config.features import features_of
from peer.config.protocols import traits_of
from peer.config.sites import is_trusting, site_rule
from peer.config.swarm_file import RoundSettings, SiteWeights, SwarmFile
from peer.errors import ConfigError
from peer.train.task import task_traits
from topology.registry import ComponentSpec

BOUNDED = ComponentSpec(
    "between", {"least": 1, "most": 200}
)  # steps of a round, if neither task nor recipe bounds them
MAX_STRETCH = 8.0
EVALUATE_LOCAL_EVERY = 10
MIN_WAIT_S, WAIT_DEADLINES = 600.0, 10

MAX_COMPLETE = 16  # members of a complete graph
UNTRIED_COMPLETE = 8  # the same, if the size of the model is unknown
COMPLETE_BYTES = 16e6  # that a device may send in one round of a complete graph


def counted_by_rows(swarm: SwarmFile) -> SwarmFile:
    """Return the settings with sites that count by their rows. The trial does not depend on these."""
    method = replace(swarm.method, site_weights="rows", evaluate_local_every=EVALUATE_LOCAL_EVERY)
    may_stretch = not features_of(replace(swarm, method=method)).stretch.why_off
    if task_traits(swarm.task.name).trains_from_scratch and may_stretch:
        method = replace(method, max_stretch=MAX_STRETCH)
    if _has_unbounded_steps(swarm):
        method = replace(method, step_count=BOUNDED)
    protocol = swarm.protocol
    if not traits_of(protocol.name).all_members_train:  # the default would always drop the slowest fifth of a sample
        protocol = ComponentSpec(protocol.name, {"success_fraction": 1.0, "adaptive": True, **protocol.params})
    return replace(swarm, method=method, protocol=protocol)


def _has_unbounded_steps(swarm: SwarmFile) -> bool:
    """Return whether the local steps of a round grow with a site's rows, and a step count could bound them."""
    method = swarm.method
    trains = not algorithms.build(method.algorithm.name, method.algorithm.params).embeds
    return (
        traits_of(swarm.protocol.name).mixes_in_rounds
        and trains
        and not method.local_steps
        and method.step_count is None
    )


def with_choice(swarm: SwarmFile, weights: SiteWeights | None, max_share: float | None) -> SwarmFile:
    """Return the settings with the founder's choice of how sites count. Raises `ConfigError`.

    The settings of an old swarm that ignores sizes also get all that rows need.
    """
    if weights is None and max_share is None:
        return swarm
    if weights == "equal" and max_share is not None:
        raise ConfigError(
            "--max-share caps a site that counts by its samples; leave it out, or use --site-weights rows"
        )
    if weights != "equal" and (reason := features_of(swarm).rows.why_off):
        raise ConfigError(
            f"sites cannot count by their samples, because {reason}; leave out --site-weights, --max-share"
        )
    if swarm.method.site_weights == "off":
        swarm = with_every_site(counted_by_rows(swarm), swarm.limits.model_max_bytes // 2)
    return replace(swarm, method=replace(swarm.method, site_weights=weights or "rows", max_share=max_share or 1.0))


def with_every_site(swarm: SwarmFile, model_bytes: int | None) -> SwarmFile:
    """Return the settings with a complete graph for few members, and with rounds that wait for slow ones."""
    rule, usual = site_rule(swarm), SwarmFile(name=swarm.name, task=swarm.task).topology
    most = UNTRIED_COMPLETE if model_bytes is None else min(MAX_COMPLETE, 1 + int(COMPLETE_BYTES / model_bytes))
    is_mixed_by_rows = rule is not None and rule.way == "mix" and traits_of(swarm.protocol.name).mixes_in_rounds
    if is_mixed_by_rows and swarm.topology == usual and most > usual.params["degree"] + 1:
        swarm = replace(swarm, topology=ComponentSpec(usual.name, {**usual.params, "complete_up_to": most}))
    if not _may_wait(swarm):
        return swarm
    wait_s = max(MIN_WAIT_S, WAIT_DEADLINES * swarm.rounds.deadline_s)
    return replace(swarm, rounds=replace(swarm.rounds, quorum=1.0, max_wait_s=min(wait_s, 7 * 86_400.0)))


def _may_wait(swarm: SwarmFile) -> bool:
    """Return False for methods that are made for late models, and for those that expect attackers, who could stall."""
    usual, method = RoundSettings(), swarm.method
    expects_late = swarm.rounds.quorum < usual.quorum or swarm.rounds.max_age_rounds > usual.max_age_rounds
    return traits_of(swarm.protocol.name).mixes_in_rounds and is_trusting(method) and not expects_late
