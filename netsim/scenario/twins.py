"""The twin of a disturbed scenario: the same method, data and first weights, in a world where nothing goes wrong."""

from msgspec.structs import replace

from netsim.scenario.network import is_physical
from netsim.scenario.reading import scenario_hash
from netsim.scenario.scenario_file import BASELINES, HASH_DIGITS, Scenario
from netsim.scenario.variants import USUAL

TWIN = "twin"


def twin_of(scenario: Scenario) -> Scenario:
    """Return the scenario without events, churn, batteries and attack.

    Variants that differ only in these get the same twin, so they share its runs.
    """
    is_named = scenario.variant and scenario.variant not in BASELINES
    twin = replace(
        scenario,
        variant=TWIN if is_named else scenario.variant,
        timeline=(),
        churn=None,
        battery=USUAL.battery,
        attack=USUAL.attack,
        peers=replace(scenario.peers, goodbyes=USUAL.peers.goodbyes),
        measure=replace(scenario.measure, classes=scenario.measures_classes),
    )
    if is_physical(scenario) and not is_physical(twin):  # a loss of hubs has decided that
        return replace(twin, topology=replace(twin.topology, network="physical"))
    return twin


def twin_name(scenario: Scenario, seed: int) -> str:
    """Return the name of the folder of a simulated run's twin, or "" if nothing disturbs the run."""
    if not scenario.is_disturbed:
        return ""
    return f"{TWIN}-{scenario_hash(twin_of(scenario))[:HASH_DIGITS]}-s{seed}"
