"""The settings of a scenario that `emulate` rejects, or names before the run. A test lists the honoured ones."""

from collections.abc import Iterator

from netsim.scenario.network import needs_routes
from netsim.scenario.reading import graph_file, graph_moves
from netsim.scenario.scenario_file import BASELINES, Scenario
from peer.config.declarations import settings_by_path, value_at

MAX_PEERS = 64

_NO_BATTERY = "daemons use no charge that could be counted; only `murmuration sim` has batteries"
_NO_MOVES = "only `murmuration sim` has moving graphs"
_NO_BUDGET = "only `murmuration sim` has budgets of work"
_NO_MATRIX = "only `murmuration sim` has latency matrices"
_NO_MAP = "latencies ignore the map"
_ONE_RATE = "a line has the lower of its two rates in both directions"

REJECTED = {
    "battery.who": _NO_BATTERY,
    "mobility.fastest_per_s": _NO_MOVES,
    "links.latency_matrix": _NO_MATRIX,
    "data.validation": "only `murmuration sim` measures on training samples",
    "stop.gradients": _NO_BUDGET,
    "stop.bytes": _NO_BUDGET,
}
NAMED = {
    **dict.fromkeys(("battery.capacity_j", "battery.idle_w", "battery.train_w", "battery.joules_per_mb"), _NO_BATTERY),
    **dict.fromkeys(("mobility.slowest_per_s", "mobility.pause_s", "mobility.every_s"), _NO_MOVES),
    "paired": "daemons draw their initial weights from their swarm's id, which differs between variants",
    "links.latency_s": "it is drawn for each line, not for each pair",
    "links.jitter_s": "a line takes only its mean",
    "links.latency_s_per_km": _NO_MAP,
    "links.latency_unit": _NO_MATRIX,
    "links.up_bytes_s": _ONE_RATE,
    "links.down_bytes_s": _ONE_RATE,
    "links.silence_s": "daemons notice a dead link by their own keepalives",
    "world.membership": "daemons always gossip",
    "world.detection_s": "it only delays a repair, because daemons detect failures by their own pings",
    "world.backend": "daemons always train with torch",
    "world.device": "each daemon chooses its own device",
    "measure.adaptive": "daemons are never measured less",
    "measure.save_model": "no model is saved",
}
"""The reasons, for a value other than the default."""

ON_LOOPBACK = {
    "links.latency_s": "loopback has no latency",
    "links.jitter_s": "loopback has no latency",
    "peers.speeds": "only its speeds of training apply, because loopback has no rates",
}


def refusals(scenario: Scenario) -> Iterator[tuple[str, str]]:
    """Yield each setting that no backend can run, with the reason."""
    if not 2 <= scenario.peers.count <= MAX_PEERS:
        yield "peers.count", f"between 2 and {MAX_PEERS} daemons run at once; --set peers.count=8"
    if scenario.variant in BASELINES:
        yield "variant", "only `murmuration sim` has baselines"
    yield from _changed(scenario, REJECTED)
    if graph_moves(scenario):
        yield "topology.family", _NO_MOVES
    for number, entry in enumerate(scenario.timeline):
        if entry.event.name == "slow-down" and entry.event.params.get("factor", 5.0) < 1.0:
            yield f"timeline[{number}].event", "factor: a real device can be slowed down, not made faster"


def differences(scenario: Scenario, world: str) -> Iterator[tuple[str, str]]:
    """Yield each setting that has another effect in the backend `world` than in a simulation, with that effect."""
    yield from _changed(scenario, NAMED | ON_LOOPBACK if world == "processes" else NAMED)
    if (file := graph_file(scenario)) and file.places.degrees:
        yield "topology.family", _NO_MAP
    if needs_routes(scenario):
        yield "topology.network", "daemons with a path connect directly, so the peers on it add no latency or bytes"
    may_split = needs_routes(scenario) and scenario.topology.overlay is None
    may_split |= any(entry.event.name == "partition" for entry in scenario.timeline)
    if may_split and scenario.world.membership == "directory":
        yield "world.membership", 'daemons drop the members that they cannot reach, as with "gossip"'
    if scenario.world.step_s.name != "constant":
        yield "world.step_s", "each step takes at least the mean"
    if scenario.stop.version and scenario.rounds.total:
        yield "stop.version", "with rounds.total, the last models are measured without a merge"
    if scenario.attack.attack is not None:
        yield "attack.attack", "attackers know only the models that they receive"
    for number, one in enumerate(scenario.peers.classes):
        if one.up_bytes_s != one.down_bytes_s:
            yield f"peers.classes[{number}]", _ONE_RATE


def lost_on_loopback(scenario: Scenario) -> list[tuple[str, str]]:
    """Return each setting that plain processes ignore, with the reason."""
    return list(_changed(scenario, ON_LOOPBACK))


def _changed(scenario: Scenario, reasons: dict[str, str]) -> Iterator[tuple[str, str]]:
    settings = settings_by_path(Scenario)
    return ((path, reason) for path, reason in reasons.items() if value_at(scenario, path) != settings[path].default)
