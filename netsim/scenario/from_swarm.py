"""The scenario of a real swarm's settings."""

from pathlib import Path
from typing import Any

from msgspec.structs import replace

from peer.config.components import ComponentChoice, check_conflicts
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import as_tables
from peer.train.team.task_files import with_absolute_paths
from topology.errors import BadParameterError

SHARED = ("recipe", "protocol", "method", "rounds", "limits", "privacy")


def swarm_tables(swarm: SwarmFile, folder: Path) -> dict[str, Any]:
    """Return the tables of a scenario that behaves as the swarm's daemons do. `folder` has the task's files."""
    return {
        **{name: as_tables(getattr(swarm, name)) for name in SHARED},
        "name": swarm.name.strip(),
        "task": as_tables(with_absolute_paths(swarm.task, folder)),
        "topology": {"family": as_tables(swarm.topology), "sampler": as_tables(swarm.sampler), "upkeep": "overlay"},
        "membership": as_tables(replace(swarm.membership, admission="open", founder="")),  # peers have other keys
        "stop": {"version": has_common_model(swarm)},
    }


def has_common_model(swarm: SwarmFile) -> bool:
    """Return whether the method gives one model, so that a run can end with a version."""
    try:
        check_conflicts("versions", ComponentChoice(swarm.method), "{}")
    except BadParameterError:
        return False
    return True
