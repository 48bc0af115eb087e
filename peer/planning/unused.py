"""Names each setting of a swarm or scenario that has no effect, and the setting that is the cause."""

from msgspec.structs import replace

from aggregation.features import Feature, Features
from peer.advice import change_setting
from peer.config.features import SharedSettings, features_of
from peer.config.protocols import unused_by_protocol
from peer.config.swarm_file import SwarmFile
from peer.config.traits import REGISTRIES, traits_in


def warnings_of_unused(settings: SharedSettings, features: Features | None = None) -> list[str]:
    """Return all warnings. `features` are those that a trainer has reported."""
    features = features or features_of(settings)
    if features.momentum and not features.hops and settings.method_graph.name != "complete":
        name = f"{features.momentum.name} while the graph is not complete"
        features = replace(features, momentum=Feature(name, features.momentum.asked, features.hops.why_off))
    return [*unused_by_protocol(settings, settings.protocol), *features.warnings()]


def warnings_of_swarm(swarm: SwarmFile, features: Features | None = None) -> list[str]:
    """Return `warnings_of_unused`, with advice if the cause may be a plug-in that was written into the file by hand."""
    lines = warnings_of_unused(swarm, features)
    mixer = swarm.method.mixer.name
    if lines and not REGISTRIES["mixer"].is_builtin(mixer) and not traits_in(swarm.method, "mixer"):
        command = change_setting("method.mixer.name", mixer)
        lines.append(f"mixer {mixer!r} has no recorded traits; if its class declares some, {command} records them")
    if swarm.rounds.total and (features or features_of(swarm)).pieces:
        lines.append("with method.pieces, each round of rounds.total has only an eighth of the local steps")
    return lines
