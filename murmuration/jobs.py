"""`Device.jobs`: the commands of `murmuration job` from Python."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Unpack

from murmuration.commands import json_of, options_for, toml_list
from murmuration.frames import frame_of
from murmuration.options import Folder, SubmitOptions
from peer.status.job_columns import differing_arguments
from peer.status.jobs import JobList, JobRow

if TYPE_CHECKING:
    from pandas import DataFrame


class Jobs:
    """The jobs of the site in `folder`. Each method runs the command of its name, and raises that command's error.

    north.jobs.submit("python train.py {data} --width 256", name="wide")
    north.jobs.wait("wide")
    north.job("wide").export("model")
    """

    def __init__(self, folder: Path) -> None:
        self._folder = str(folder)

    def submit(
        self, script: str | Sequence[str] = (), *, cwd: Folder | None = None, **options: Unpack[SubmitOptions]
    ) -> JobRow:
        """Send a job to the sites, as a founder's `murmuration job submit -y` does.

        `script` is a command, with `{data}` for each site's own path. Its files are in the folder `cwd`, by default
        the current one. `options` are those of the command, and other keywords are parameters of the task.
        """
        return self._submit(JobRow, script, (), cwd, options)

    def search(
        self,
        script: str | Sequence[str],
        over: Mapping[str, Iterable[object]],
        *,
        cwd: Folder | None = None,
        **options: Unpack[SubmitOptions],
    ) -> tuple[JobRow, ...]:
        """Submit a job for each combination of the values in `over`, and return these jobs.

        north.jobs.search("python train.py {data} --lr {lr}", {"lr": [0.001, 0.01]}, name="rates")
        """
        if not over:
            raise ValueError("over needs a key with its values, such as {'lr': [0.001, 0.01]}")
        axes = [f"--over={key}={toml_list(values)}" for key, values in over.items()]
        return self._submit(JobList, script, axes, cwd, options).jobs

    def _submit[T](
        self,
        kind: type[T],
        script: str | Sequence[str],
        axes: Sequence[str],
        cwd: Folder | None,
        options: SubmitOptions,
    ) -> T:
        from peer.cli.job.submit import submit

        words = shlex.split(script) if isinstance(script, str) else list(map(str, script))
        given = [*axes, *options_for(submit, options, reserved=("--json", "--yes", "--over"))]
        command = ["--", *words] if words else []
        return json_of(kind, "job", "submit", self._folder, "--json", "-y", *given, *command, cwd=cwd)

    def list(self) -> "DataFrame":
        """Return the jobs, oldest first. The column `arguments` has those that differ between them."""
        rows = json_of(JobList, "job", "list", self._folder, "--json").jobs
        return frame_of(rows, JobRow, without=("version", "sites", "metrics", "progress")).assign(
            arguments=differing_arguments(rows)
        )

    def show(self, name: str) -> JobRow:
        """Return a job with its version, and with the state of each site."""
        self._check_is_no_search(name)
        return json_of(JobRow, "job", "show", "--json", "--", name, self._folder)

    def wait(self, name: str, *, timeout: float | None = None) -> JobRow:
        """Return a job after its success, also if it has not arrived yet.

        Raises `MurmurationError` after any other end, and `TimeoutError` after `timeout` seconds.
        """
        self._check_is_no_search(name)
        limit = () if timeout is None else (f"--timeout={timeout}",)
        return json_of(JobRow, "job", "wait", "--json", *limit, "--", name, self._folder)

    def _check_is_no_search(self, name: str) -> None:
        from peer.cli.job.site import Site

        if (site := Site(Path(self._folder))).find_all(name):
            site.named(name)

    def approve(self, *names: str) -> tuple[JobRow, ...]:
        """Print what these jobs run, and approve them without a question. Their code has all rights of this user."""
        return self._change("approve", names, "-y")

    def decline(self, *names: str) -> tuple[JobRow, ...]:
        """Refuse to run these jobs at this site."""
        return self._change("decline", names)

    def cancel(self, *names: str) -> tuple[JobRow, ...]:
        """End these jobs at all sites. Only a founder can do this."""
        return self._change("cancel", names)

    def release(self, *names: str) -> tuple[JobRow, ...]:
        """Get back the ε that these jobs have not used at this site, after the three automatic releases."""
        return self._change("release", names)

    def remove(self, *names: str) -> tuple[JobRow, ...]:
        """Delete the folders of these ended jobs at this site, with their models."""
        return self._change("remove", names, "-y")

    def _change(self, command: str, names: Sequence[str], *options: str) -> tuple[JobRow, ...]:
        if not names:
            return ()
        return json_of(JobList, "job", command, "--json", *options, "--", *names, self._folder).jobs
