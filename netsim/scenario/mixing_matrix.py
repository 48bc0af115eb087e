"""Scenarios whose graph file is a mixing matrix. They mix with its weights, unless they name other ones.

Each function gets the scenario's `file`, which is None for other graph families.
The matrix gives x_i = Σ_j W_ij x_j, and may be asymmetric. The weight of a missing model goes to the local one.
With `method.weights = { name = "metropolis" }`, a scenario uses only the matrix's graph.
"""

from collections.abc import Sequence

import msgspec

from netsim.scenario.scenario_file import Scenario
from peer.config.protocols import is_secret, traits_of
from peer.config.swarm_file import MethodSettings
from topology.errors import TopologyError
from topology.families.file import File
from topology.registry import ComponentSpec

MATRIX, DEFAULT = ComponentSpec("matrix"), MethodSettings().weights


def usual_weights(scenario: Scenario, file: File | None) -> ComponentSpec:
    """Return the weights of a scenario that names none."""
    return DEFAULT if why_no_matrix(scenario, file) else MATRIX


def with_usual_weights(scenario: Scenario, file: File | None) -> Scenario:
    """Return the scenario with `usual_weights`, unless it has other weights than those two, such as a recipe's."""
    if scenario.method.weights not in (DEFAULT, MATRIX):
        return scenario
    method = msgspec.structs.replace(scenario.method, weights=usual_weights(scenario, file))
    return msgspec.structs.replace(scenario, method=method)


def why_no_matrix(scenario: Scenario, file: File | None) -> str:
    """Return why the scenario cannot mix with the weights of its graph file, or "" if it can."""
    if file is None or file.weights is None:
        return "topology.family is not a file with a mixing matrix, whose rows sum to 1"
    if scenario.topology.overlay is not None:
        return "topology.overlay gives the neighbours"
    if not traits_of(scenario.protocol.name).mixes_in_rounds or scenario.topology.sampler.name != "static":
        return "they need the protocol 'rounds' and the sampler 'static'"
    try:
        return "a secret merge gives all models the same weight" * is_secret(scenario.protocol)
    except TopologyError:  # `check_scenario` reports the error with its key
        return ""


def check_matrix(scenario: Scenario, file: File | None) -> None:
    """Raise `ValueError` if the scenario asks for the weights of a matrix that it cannot use."""
    if _needs_matrix(scenario.method.weights) and (reason := why_no_matrix(scenario, file)):
        raise ValueError(f"cannot use the weights of a matrix: {reason}")


def unused_matrix(scenario: Scenario, file: File) -> str:
    """Return why the weights in the file are not used, or "" if they are or it has none."""
    if file.weights is None or _needs_matrix(scenario.method.weights):
        return ""
    return why_no_matrix(scenario, file) or f"method.weights is {scenario.method.weights.name!r}"


def filled_weights(weights: ComponentSpec, file: File | None, members: Sequence[str]) -> ComponentSpec:
    """Return the weights with the file's matrix, if they ask for it. `members[i]` takes the file's i-th node."""
    if file is None or file.weights is None or not _needs_matrix(weights):
        return weights
    place = {node: i for i, node in enumerate(file.order[: len(members)])}
    entries = [[place[a], place[b], w] for (a, b), w in file.weights.items() if a in place and b in place]
    params = {"members": list(members), "entries": entries}
    if weights == MATRIX:
        return ComponentSpec(MATRIX.name, params)
    factors = [one | params if one == {"name": MATRIX.name} else one for one in weights.params["factors"]]
    return ComponentSpec(weights.name, {**weights.params, "factors": factors})


def _needs_matrix(weights: ComponentSpec) -> bool:
    return weights == MATRIX or {"name": MATRIX.name} in weights.params.get("factors", ())
