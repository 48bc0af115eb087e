"""A device's own record of how it has trained. No other member gets it."""

from typing import Any

import msgspec

from peer.core.messages import Count


class OptimizerDescription(msgspec.Struct, frozen=True):
    """The class of an optimizer, and the hyperparameters of its different groups of parameters."""

    name: str
    groups: tuple[dict[str, Any], ...] = ()


class ScriptDescription(msgspec.Struct, frozen=True, array_like=True):
    """A script at the start of its run."""

    command: tuple[str, ...] = ()  # of its first process, with masked secrets
    file: str = ""  # the name of its main file; `python -c` has none
    sha256: str = ""  # of that file, hex
    num_processes: int = 1
    optimizers: tuple[OptimizerDescription, ...] = ()


class ScriptAndLibraries(msgspec.Struct, frozen=True, array_like=True):
    """The file in which a script describes itself to its daemon."""

    script: ScriptDescription | None = None
    libraries: dict[str, str] = {}


class Stint(msgspec.Struct, frozen=True, array_like=True):
    """The local steps of one program towards the version that follows `base`. A restart continues a stint."""

    base: bytes  # as `peer.core.versions.lineage.base_of` returns it
    first_round: Count
    first_step: Count  # as in `TrainerOpened.steps`
    script: ScriptDescription | None = None
    libraries: dict[str, str] = {}
    features: dict[str, float] = {}  # the last value of each that has been in effect, by `Feature.name`
    sent_bytes: Count = 0  # to all members, without framing and encryption
    lacks_bytes: bool = False  # its daemon still trains, or was killed between two saves
