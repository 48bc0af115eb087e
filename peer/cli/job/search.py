"""The option `--over` of `job submit`: one job for each combination of values. Functions raise `ConfigError`."""

import itertools
import math
import re
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from peer.cli.swarm.values import value_in
from peer.config.swarm_file import canonical
from peer.config.toml_text import toml_value
from peer.core.jobs.posts import MAX_JOBS
from peer.errors import ConfigError
from peer.jobs.job import DATA, Job, check_job_name, read_job
from peer.status.jobs import OVER, name_in_search

PLACEHOLDER = re.compile(r"(?<!\$)\{([\w.-]+)\}")  # ${name} belongs to a shell or to Hydra

Combination = Mapping[str, str]


def combinations(axes: Sequence[str], command: Sequence[str]) -> list[Combination]:
    """Return the values of each job by their keys. Without any axis, there is one job without values."""
    keys = {key for word in command for key in PLACEHOLDER.findall(word.replace(DATA, ""))}
    grid: dict[str, list[str]] = {}
    for axis in axes:
        key, _, text = map(str.strip, axis.partition("="))
        values = value_in(text, key)
        if not isinstance(values, list) or not values:
            raise ConfigError(f"""{OVER} {axis}: write a list of values, such as lr=[0.001,0.01] or 'net=["a","b"]'""")
        if key not in keys:
            raise ConfigError(f"{OVER} {axis}: the command needs {{{key}}} in place of the value; {DATA} is reserved")
        words = [value if isinstance(value, str) else toml_value(value) for value in values]
        if key in grid or len(set(words)) < len(words):
            raise ConfigError(f"{OVER} {axis}: name each key and each of its values only once")
        grid[key] = words
    if (size := math.prod(map(len, grid.values()))) > MAX_JOBS:
        raise ConfigError(f"{OVER}: this search has {size:,} jobs, and the queue has room for {MAX_JOBS}")
    return [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]


def filled(command: Sequence[str], values: Combination) -> tuple[str, ...]:
    """Return a command with these values in place of their keys."""
    return tuple(PLACEHOLDER.sub(lambda found: values.get(found[1], found[0]), word) for word in command)


def jobs_of_search(job: Job, command: Sequence[str], search: Sequence[Combination]) -> list[Job]:
    """Return a copy of `job` for each combination, or the job itself if there is no search."""
    if not any(search):
        return [job]
    jobs = []
    for number, values in enumerate(search, start=1):
        name = name_in_search(job.name, number, len(search))
        check_job_name(name)
        options = [word for key, value in values.items() for word in (OVER, f"{key}={value}")]
        copy = replace(
            job,
            name=name,
            submitted_ms=job.submitted_ms + number,
            settings=canonical(replace(job.swarm, name=name)),
            command=filled(command, values),
            options=(*job.options, *options),
        )
        jobs.append(read_job(copy.content))
    return jobs
