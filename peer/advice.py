"""Advice that differs for a job, which never changes its settings and never restarts. Its user submits a new job.

`str(advice)` has the words for the present reader. A constant must stay an `Advice`, because an import has no reader.
"""

import contextlib
import os
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar

import msgspec

VARIABLE = "MURMURATION_IN_JOB"
_is_for_job = ContextVar("advice is for a job", default=bool(os.environ.get(VARIABLE)))


class Advice(msgspec.Struct, frozen=True):
    """A remedy in the words for a swarm, and in those for a job."""

    for_swarm: str
    for_job: str

    def __str__(self) -> str:
        return self.for_job if _is_for_job.get() else self.for_swarm

    def within(self, text: str) -> Advice:
        """Return `text` with this advice in the place of `{}`."""
        return Advice(text.format(self.for_swarm), text.format(self.for_job))


@contextlib.contextmanager
def advising(*, is_job: bool) -> Iterator[None]:
    """If `is_job`, word the advice for a job in this block, and in the tasks and trainers that it starts."""
    token = _is_for_job.set(is_job or _is_for_job.get())
    try:
        yield
    finally:
        _is_for_job.reset(token)


def reader_variables() -> dict[str, str]:
    """Return the environment that gives a child process the present reader."""
    return {VARIABLE: "1" if _is_for_job.get() else ""}


def change_setting(path: str, value: str, folder: str = "") -> Advice:
    """Return the command that changes a setting. `value` is quoted for a shell."""
    for_swarm = f"murmuration swarm set {path} {value} {folder}".rstrip()
    return Advice(f"`{for_swarm}`", f"`murmuration job submit --set {path}={value} ...`")


def new_swarm(options: str, job_options: str = "") -> Advice:
    """Return the command for a new swarm or job. A job has the same `options`, unless `job_options` are given."""
    return Advice(f"`murmuration swarm new {options}`", f"`murmuration job submit {job_options or options} ...`")


def successor(options: str = "") -> Advice:
    """Return the words for a new swarm or job that begins with the present model."""
    command = new_swarm(f"NEW_DIR --from DIR {options}".rstrip(), "--from JOB")
    return Advice(f"a new swarm: {command.for_swarm}", f"a new job: {command.for_job}")


def command_to_add(classes: Iterable[str], new: str = "NEW_DIR", old: str = "DIR") -> str:
    """Return the command by which a founder continues the swarm in the folder `old` with further classes."""
    options = [word for name in classes for word in ("--add-class", name)]
    return shlex.join(["murmuration", "swarm", "new", new, "--from", old, *options, "-y"])


def add_classes(names: Sequence[str]) -> Advice:
    """Return the clause for a site whose data have further classes."""
    options = " ".join(f"--add-class {shlex.quote(name)}" for name in names)
    return Advice(
        f"ask the founder to add the class: {command_to_add(names)}",
        f"ask the founder to submit the job again with {options}",
    )


def train_again(for_swarm: str) -> Advice:
    """Return the sentences on how to begin a new run. A job has only one run."""
    return Advice(for_swarm, "To train again with all sites, submit the job again.")


MEMBERS_OPTION = Advice("--start-members", "--min-sites")
NEW_RUN = train_again(
    "To train again with all sites, stop them, and start each with `murmuration run DIR --new-run -- COMMAND`."
)
OTHER_MODEL = Advice(
    "To train another model, make a new swarm without --from: `murmuration swarm new NEW --task script`.",
    "To train another model, submit a job without --from.",
)
