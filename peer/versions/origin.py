"""Describes how a version was made, for its report and its export. Imports no torch.

Both are handed on. So a command has no secrets here, and no folders of absolute paths.
A killed daemon forgets up to ten minutes of its sent bytes, so that figure is then a lower bound.
"""

import math
import shlex
from collections.abc import Mapping
from typing import Any

import msgspec

from peer.config.components import SCRIPT_TASK
from peer.config.features import features_of
from peer.config.in_effect import HELD_SQUARES, settings_in_effect
from peer.config.swarm_file import SwarmFile, read_canonical
from peer.core.versions.lineage import maker_of, makers_of
from peer.core.versions.log import Version
from peer.quoting import listed
from peer.redaction import without_folders, without_secrets
from peer.status.stints import OptimizerDescription, ScriptDescription, Stint
from peer.train.team.task_files import task_files
from peer.versions.ledger import SavedVersions

NO_RECORD = "has no record of its training, because it took no local steps, or had a release before 0.11.0"
SCRIPT_MOMENTUM = "method.script_momentum"


class JobFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that each site of a job and its submitter know, also without having run it."""

    name: str
    id: str  # hex
    command: tuple[str, ...] = ()
    sha256: dict[str, str] = {}  # of each file, by its path
    features: dict[str, float] | None = None  # as in `Stint`, from the site that has sent the result
    optimizers: tuple[str, ...] = ()  # their classes, from that site too


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """The code that has trained at this device. Empty fields are unknown, or do not apply to the task."""

    command: str = ""
    processes: int = 1
    sha256: dict[str, str] = {}  # of a script's main file, a task's Python files, or all files of a job, by their names
    optimizers: tuple[OptimizerDescription, ...] = ()  # at the start of the run
    libraries: dict[str, str] = {}


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """How a version was made."""

    programs: tuple[Program, ...]  # several if the script has changed on the way to the version, oldest first
    recorded_for: int | None  # the last version in this model for which this device has trained; 0: a provisional one
    sent_bytes: int | None  # by this device, during the training for that version
    lacks_bytes: bool  # the device has sent more than `sent_bytes`, as after a kill of its daemon
    settings: dict[str, Any]  # those in effect, by their paths
    knows_features: bool  # False: `settings` may have features that the script has turned off
    features: dict[str, float] = {}  # those known to be in effect, by `Feature.name`
    job: str = ""  # its name at this device
    job_id: str = ""  # hex
    reported_optimizers: tuple[str, ...] = ()  # as in `JobFacts`

    @property
    def about_settings(self) -> str:
        """The sentences that introduce the settings."""
        sentences = ["Settings without an effect on this training are left out."]
        if self.settings["task"]["name"] == SCRIPT_TASK:
            sentences.append("Each script chooses its optimizer and its batches.")
        if not self.knows_features:
            sentences.append("This device has no record of the features that the scripts have limited or turned off.")
        return " ".join(sentences)

    def facts(self, version: int | None) -> list[tuple[str, str]]:
        """Return all but the settings as names and plain texts. `version` is the number of the described one."""
        facts = [("job", f"{self.job}, with the id {self.job_id}")] if self.job_id else []
        if self.recorded_for is None:
            facts.append(("this site", NO_RECORD))
        elif self.recorded_for != (version or 0):
            facts.append(("this site", f"has last trained this model for version {self.recorded_for}, as follows"))
        for number, program in enumerate(self.programs, 1):
            part = f" ({number} of {len(self.programs)})" * (len(self.programs) > 1)
            facts += [(name + part, text) for name, text in _facts_of(program) if text]
        if self.sent_bytes is not None:
            facts.append(("sent by this site", f"{'at least ' * self.lacks_bytes}{self.sent_bytes:,} bytes"))
        return facts


def origin_of(saved: SavedVersions, version: Version, job: JobFacts | None = None) -> Origin:
    """Describe the training of a version's model."""
    maker = maker_of(saved.log, version)
    swarm = read_canonical(maker.settings)
    recorded = next(filter(saved.stints, makers_of(saved.log, version)), None)
    stints = saved.stints(recorded) if recorded else []
    reported = recorded_features(saved, version)
    if reported is None and job:
        reported = job.features
    if reported is None and swarm.task.name != SCRIPT_TASK:
        reported = {one.name: float(one.value) for one in features_of(swarm).asked() if one}
    features = None if reported is None else _in_effect(reported, swarm, maker)
    settings = settings_in_effect(swarm, features)
    unrecorded = Stint(b"", 0, 0, ScriptDescription(without_secrets(job.command if job else ())))
    programs = [_program_of(one, swarm) for one in stints or [unrecorded]]
    if job:  # its members are those of the sites' swarm, whatever its own settings say
        settings = _without_membership(settings)
        programs[-1] = msgspec.structs.replace(programs[-1], sha256=job.sha256 or programs[-1].sha256)
    return Origin(
        programs=tuple(programs),
        recorded_for=recorded.number if recorded else None,
        sent_bytes=sum(one.sent_bytes for one in stints) if stints else None,
        lacks_bytes=any(one.lacks_bytes for one in stints),
        settings=settings,
        knows_features=features is not None,
        features=features or {},
        job=job.name if job else "",
        job_id=job.id if job else "",
        reported_optimizers=job.optimizers if job else (),
    )


def recorded_features(saved: SavedVersions, version: Version) -> dict[str, float] | None:
    """Return the features with which this device has trained a version's model, or None if it has not done that."""
    stints = saved.stints(maker_of(saved.log, version))
    return {name: value for one in stints for name, value in one.features.items()} if stints else None


def recorded_optimizers(saved: SavedVersions, version: Version) -> tuple[str, ...]:
    """Return the classes of the optimizers with which this device's script has trained a version's model."""
    scripts = [one.script for one in saved.stints(maker_of(saved.log, version)) if one.script]
    return tuple(dict.fromkeys(optimizer.name for script in scripts for optimizer in script.optimizers))


def _in_effect(reported: Mapping[str, float], swarm: SwarmFile, version: Version) -> dict[str, float]:
    """Keep the possible values. A script reports the momentum without its limit for a round in which it was alone."""
    possible = {HELD_SQUARES, *(one.name for one in features_of(swarm).asked())}
    features = {name: value for name, value in reported.items() if name in possible and 0 < value < math.inf}
    if features.get(SCRIPT_MOMENTUM) == swarm.method.script_momentum and swarm.task.name == SCRIPT_TASK:
        limit = 1 - sum(one.share**2 for one in version.contributors)
        features[SCRIPT_MOMENTUM] = min(swarm.method.script_momentum, limit)
    return {name: value for name, value in features.items() if value > 0}


def _without_membership(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {path: one for path, one in settings.items() if not path.startswith("membership.")}


def commands_of(saved: SavedVersions, version: Version) -> tuple[str, ...]:
    """Return the commands that have made a version's model at this device, with their whole paths."""
    stints = saved.stints(maker_of(saved.log, version))
    return tuple(dict.fromkeys(shlex.join(one.script.command) for one in stints if one.script))


def exported(origin: Origin) -> Origin:
    """Leave out the settings that name members, and the task's lists, such as the categories of a table."""
    settings = _without_membership(origin.settings)
    for path in ("task", "topology"):
        plain = {key: one for key, one in settings.get(path, {}).items() if not isinstance(one, list | dict)}
        if plain:
            settings[path] = {key: without_folders(one) if isinstance(one, str) else one for key, one in plain.items()}
    return msgspec.structs.replace(origin, settings=settings)


def _program_of(stint: Stint, swarm: SwarmFile) -> Program:
    if swarm.task.name != SCRIPT_TASK:
        step = swarm.method.step
        return Program(
            sha256={without_folders(file.name): file.sha256 for file in task_files(swarm.task) if file.is_code},
            optimizers=(OptimizerDescription(step.name, (step.params,)),),
            libraries=stint.libraries,
        )
    script = stint.script or ScriptDescription()
    return Program(
        command=shlex.join(map(without_folders, script.command)),
        processes=script.num_processes,
        sha256={script.file: script.sha256} if script.file else {},
        optimizers=script.optimizers,
        libraries=stint.libraries,
    )


def _facts_of(program: Program) -> list[tuple[str, str]]:
    processes = f" (in each of {program.processes} processes)" * (program.processes > 1)
    return [
        ("command", program.command + processes),
        *((f"SHA-256 of {name}", sha256) for name, sha256 in program.sha256.items()),
        *(("optimizer", _in_words(optimizer)) for optimizer in program.optimizers),
        ("libraries", ", ".join(f"{name} {version}" for name, version in program.libraries.items())),
    ]


def _in_words(optimizer: OptimizerDescription) -> str:
    """Name each hyperparameter with its values in all groups. Switches that are off are left out."""
    values: dict[str, dict[str, None]] = {}
    for group in optimizer.groups:
        for name, value in group.items():
            values.setdefault(name, {})[f"{value:.6g}" if isinstance(value, float) else str(value)] = None
    named = (f"{name} = {listed(list(found))}" for name, found in values.items() if list(found) != ["False"])
    return "; ".join([optimizer.name, *named])
