"""Says in plain words how a variant of a study trains, so that its name hides no surprise."""

from netsim.scenario.scenario_file import ALONE, BASELINES, Scenario
from peer.config.features import hops_of
from peer.config.protocols import traits_of
from peer.config.toml_text import toml_value
from topology.registry import ComponentSpec


def describe_variant(scenario: Scenario) -> str:
    """Return one line with the graph, the gossip steps and the learning rate."""
    step = scenario.method.step
    rate = f"at the rate {toml_value(step.params['lr'])}" if "lr" in step.params else "at its default rate"
    return f"{scenario.variant}: {_exchange(scenario)}; {step.name} {rate}"


def _exchange(scenario: Scenario) -> str:
    topology, steps = scenario.topology, scenario.method.gossip_steps
    if scenario.variant in BASELINES:
        return "no exchange" if scenario.variant == ALONE else "all data on one machine"
    network = f", over the network {_named(topology.family)}" if topology.overlay is not None else ""
    traits = traits_of(scenario.protocol.name)
    if not traits.all_members_train:
        return f"a sample of the members trains in each round{network}"
    if hops_of(scenario):
        return f"the exact mean of all models in each round, by all-reduce{network}"
    is_complete = scenario.peers.count <= topology.method_graph.params.get("complete_up_to", 0)
    graph = f"graph {'complete' if is_complete else _named(topology.method_graph)}{network}"
    if topology.sampler != type(topology)().sampler:
        graph += f", partners chosen by {_named(topology.sampler)}"
    if traits.is_asynchronous:
        return f"{graph}, exchanges without rounds ({scenario.protocol.name})"
    return f"{graph}, {steps} gossip step{'s' * (steps != 1)} a round"


def _named(spec: ComponentSpec) -> str:
    given = ", ".join(f"{key} = {toml_value(value)}" for key, value in spec.params.items())
    return f"{spec.name} ({given})" if given else spec.name
