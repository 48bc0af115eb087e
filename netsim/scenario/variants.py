"""The variants of a scenario, and the two baselines that every comparison gets.

    alone       the same peers, data and events, without any exchange
    one place   the first peer has the samples and the speed of all, and nothing fails

Both train with the local step of the file itself. A fitted file without a recipe gives them that of plain gossip.
They send nothing, so they end after 50 rounds if bytes are the only limit.
"""

from collections.abc import Mapping
from typing import Any

from msgspec import ValidationError, convert
from msgspec.structs import asdict, replace

from aggregation.step_counts.rules import Between
from netsim.scenario.scenario_file import ALONE, ATTACK_EVENTS, BASELINES, Scenario
from peer.config.recipes import PLAIN
from peer.errors import ConfigError
from topology.registry import ComponentSpec

Table = Mapping[str, Any]

OF_THE_FILE = ("name", "seeds", "variant", "variants", "baselines", "paired", "figure")
OF_MIXING = ("mixer", "weights", "algorithm", "outer", "codec", "contribution", "gossip_steps", "site_weights")
NO_EXCHANGE = ComponentSpec("rounds", {"schedule": {"name": "window", "begin": 2**31}})
MAX_STEPS = 1_000_000  # that `between` accepts
USUAL = Scenario(name="usual")


def merged(base: Table, changes: Table) -> dict[str, Any]:
    """Return `base` with `changes`. A component with a name replaces the other one, and `false` removes it."""
    table = dict(base)
    for key, value in changes.items():
        old = table.get(key)
        if isinstance(old, Mapping) and value is False:
            del table[key]
        elif isinstance(old, Mapping) and isinstance(value, Mapping) and "name" not in value:
            table[key] = merged(old, value)
        else:
            table[key] = value
    return table


def variant_tables(given: Table, source: str) -> dict[str, dict[str, Any]]:
    """Return a whole scenario for each variant of a parsed file, then for the baselines. Raises `ConfigError`."""
    variants = given.get("variants", {})
    if not isinstance(variants, Mapping) or not all(isinstance(one, Mapping) for one in variants.values()):
        raise ConfigError(f"{source}: variants: write a table [variants.NAME] for each, with its settings below")
    for name, changes in variants.items():
        if not name:
            raise ConfigError(f"{source}: variants: a variant has an empty name")
        if key := next((key for key in OF_THE_FILE if key in changes), ""):
            raise ConfigError(f"{source}: variants.{name}.{key}: all variants share it; set it at the top of the file")
    if variants and given.get("baselines", True):
        recipe = {"recipe": PLAIN} if given.get("fitted") is True and "recipe" not in given else {}
        variants = {**variants, **{name: {**recipe, **variants.get(name, {})} for name in BASELINES}}
    base = {key: value for key, value in given.items() if key not in ("variants", "baselines")}
    if any(one.get("fitted") for one in (base, *variants.values())):
        base.setdefault("paired", True)
    return {name: merged(base, {**changes, "variant": name}) for name, changes in variants.items()}


def as_baseline(scenario: Scenario) -> Scenario:
    """Return a baseline without the settings of exchanges. Its cohort pools the samples for "one place"."""
    stop = replace(scenario.stop, bytes=0.0)  # it sends none
    has_end = scenario.rounds.total or stop.time_s or stop.gradients or stop.version
    alone = replace(
        scenario,
        recipe="",
        protocol=NO_EXCHANGE,
        method=replace(scenario.method, **{key: getattr(USUAL.method, key) for key in OF_MIXING}),
        topology=replace(scenario.topology, sampler=USUAL.topology.sampler, overlay=None),
        rounds=replace(
            scenario.rounds,
            total=scenario.rounds.total if has_end else USUAL.rounds.total,
            start_members=1,
            max_wait_s=0.0,
        ),
        world=replace(scenario.world, membership="directory"),
        privacy=USUAL.privacy,
        attack=USUAL.attack,
        timeline=tuple(entry for entry in scenario.timeline if entry.event.name not in ATTACK_EVENTS),
        stop=stop,
    )
    if scenario.variant == ALONE:
        return alone
    alone = replace(alone, method=replace(alone.method, step_count=_pooled_step_count(scenario)))
    return replace(alone, timeline=(), churn=None, battery=USUAL.battery, measure=replace(scenario.measure, peers=0))


def _pooled_step_count(scenario: Scenario) -> ComponentSpec | None:
    """Return bounds that allow the steps of all peers. With those of one, "one place" would idle in each round."""
    count = scenario.method.step_count
    if count is None or count.name != "between":
        return count
    try:
        bounds = asdict(convert(count.params, Between.Config))
    except ValidationError:  # `check_scenario` reports the error with its key
        return count
    pooled = {key: min(MAX_STEPS, steps * scenario.peers.count) for key, steps in bounds.items()}
    return ComponentSpec(count.name, pooled)
