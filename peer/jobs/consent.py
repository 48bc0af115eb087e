"""Describes what a job discloses, and decides whether a site's rule approves it.

The rule `code` approves a job that has the files and the program of one that the operator has approved. It asks again
if the model would reach another member, or if the job sends a further kind of figure, reads a further column, has
another `person`, or has less noise.
"""

import math
import posixpath
from collections.abc import Iterable, Iterator

from peer.config.components import SCRIPT_TASK, has_flower_app, shares_app_metrics
from peer.config.disclosure import Disclosure
from peer.config.features import features_of
from peer.config.peer_file import Approval
from peer.config.protocols import is_secret
from peer.config.swarm_file import SwarmFile
from peer.core.messages import PeerId
from peer.core.sources import Source
from peer.jobs.budget import JobBudget
from peer.jobs.code import Code
from peer.jobs.job import SCRIPTS, Job
from peer.jobs.records import KnownJob

OF_ALL_TASKS = (
    Source.MODEL,
    Source.SIZE,
    Source.STEPS,
    Source.SPEED,
    Source.TRAINING_ERROR,
    Source.HELD_OUT_SCORE,
)
OF_TABLES = (Source.VOTES, Source.COLUMN_MOMENTS, Source.COLUMN_HISTOGRAMS)
COLUMN_PARAMETERS = ("target", "numbers", "dates", "categories", "text", "label", "person")
PLAIN_ALGORITHM = "gossip"  # it sends only the model


def disclosures(swarm: SwarmFile) -> list[str]:
    """Return what a job with these settings can send from a site."""
    policy = Disclosure.for_swarm(swarm)
    found = [source.value for source in _sources(swarm) if policy.allows(source)]
    if (algorithm := swarm.method.algorithm.name) != PLAIN_ALGORITHM:
        found.append(f"the state that the algorithm {algorithm} sends")
    return found


def disclosures_of(job: Job, *, is_solo: bool, is_exact: bool = False) -> list[str]:
    """Return what a job can send from one of its sites. `is_exact`: see `why_not_exact`."""
    if not is_solo:
        return disclosures(job.swarm)
    return [Source.METRICS.value] * (is_exact or not hides_metrics(job))


def hides_metrics(job: Job) -> bool:
    """Return whether the settings of a job keep each site's metrics at that site."""
    return not Disclosure.for_swarm(job.swarm).allows(Source.METRICS)


def why_not_exact(job: Job, own: PeerId, limit: float, budget: JobBudget, known: Iterable[KnownJob]) -> str:
    """Return why a site must not send exact metrics of a private job's model, or "" if it may.

    Such figures would void the guarantee of the site's records, so the site must have none. Raises `StoreError`.
    """
    if own not in job.external or not job.swarm.privacy.is_on:
        return "it is no external site of a job with noise"
    if limit:
        return "it has a limit (train.max_epsilon)"
    started = [one.job for one in known if one.record.row.started_s and one.job.swarm.privacy.is_on]
    measured = {one.id for one in started if own in one.external}
    if len(measured) < len(started) or not budget.has_paid_only_for({*measured, job.id}):
        return "it has trained in a job with noise, or has lost the record of that"
    return ""


def _sources(swarm: SwarmFile) -> Iterator[Source]:
    task, method = swarm.task, swarm.method
    yield from OF_ALL_TASKS
    if features_of(swarm).squares_every:
        yield Source.SQUARES
    if task.name != SCRIPT_TASK:
        yield from (Source.HELD_OUT, Source.HELD_OUT_HISTOGRAMS)
        yield from OF_TABLES if task.name == "table" else [Source.SOLO_MODEL]
    elif not has_flower_app(swarm):
        yield from (Source.POOLED, Source.BUFFER_CHECKSUMS, Source.SOLO_MODEL, Source.METRICS)
    if shares_app_metrics(swarm):
        yield Source.APP_METRICS
    if task.params.get("correlated"):
        yield Source.RIDGES
    if task.params.get("test") or method.contribution is not None:
        yield Source.LOCAL_MODEL
    if swarm.sampler.name == "affinity" or method.mixer.name == "g-rank":
        yield Source.MAIN_CLASSES


def columns_of(swarm: SwarmFile) -> list[str]:
    """Return the columns that a built-in task reads."""
    values = [swarm.task.params.get(name) for name in COLUMN_PARAMETERS]
    groups = [value if isinstance(value, list | tuple | dict) else [value] for value in values if value]
    return list(dict.fromkeys(str(name) for group in groups for name in group))


def is_covered(job: Job, approved: Job, code: Code) -> bool:
    """Return whether a job runs the files `code` and the program of an approved one, and discloses no more."""
    new, old = job.swarm, approved.swarm
    return (
        job.code.sha256 == approved.code.sha256
        and _program_of(job, code) == _program_of(approved, code)
        and new.task.params.get("person") == old.task.params.get("person")
        and job.audience <= approved.audience
        and (bool(job.mode) or (not approved.mode and set(disclosures(new)) <= set(disclosures(old))))
        and set(columns_of(new)) <= set(columns_of(old))
        and _has_as_much_noise(new, old)
        and (not is_secret(old.protocol) or (is_secret(new.protocol) and job.min_sites >= approved.min_sites))
    )


def _program_of(job: Job, code: Code) -> tuple[str, ...]:
    """Return the words that choose the code to run: the task, or the command up to its last program of the job.

    Any other program may be a launcher, such as `python -m torch.distributed.run`, so its arguments count too.
    """
    if not job.command:
        return (str(job.swarm.task.params.get("model", "")), job.program)
    words = job.command
    places = [place for place in range(len(words)) if _names_a_program(words[: place + 1], code)]
    return words[: places[-1] + 1] if places else words


def _names_a_program(words: tuple[str, ...], code: Code) -> bool:
    """Return whether the last word is a script or a module among a job's files."""
    *before, word = words
    if before[-1:] in (["-m"], ["--module"]):
        module = word.replace(".", "/")
        if f"{module}.py" in code or f"{module}/__main__.py" in code:
            return True
    return word.endswith(SCRIPTS) and posixpath.normpath(word) in code


def _has_as_much_noise(new: SwarmFile, old: SwarmFile) -> bool:
    if not old.privacy.is_on:
        return True
    if old.privacy.noise:
        return new.privacy == old.privacy and new.rounds.total == old.rounds.total
    is_as_strict = (new.privacy.epsilon or math.inf) <= old.privacy.epsilon and new.privacy.delta <= old.privacy.delta
    return is_as_strict and new.privacy.unit == old.privacy.unit


def is_approved_by(rule: Approval, job: Job, code: Code, approved: Iterable[Job]) -> bool:
    """Return whether a site's rule approves a job. `approved` are those that its operator has approved."""
    return rule == "founders" or (rule == "code" and any(is_covered(job, one, code) for one in approved))
