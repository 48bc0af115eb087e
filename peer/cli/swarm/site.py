"""The options of a site of jobs, in `swarm new --jobs` and `join`."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, get_args

import click

from peer.cli.swarm.member import save_epsilon
from peer.cli.terminal import PEER_FILE, peer_file_in
from peer.config.peer_file import Approval
from peer.config.template import change_setting
from peer.flower.project import parse_config

RULES: dict[Approval, str] = {
    "each": "This site runs a job only after `murmuration job approve`.",
    "code": "This site runs approved files again without a question, although their arguments can run code too.",
    "founders": "This site runs all jobs of the founders without a question, with all rights of this user.",
}


def site_options[F: Callable[..., None]](command: F) -> F:
    """Add the options of `SiteOptions` that `flower_options` lacks."""
    approval = click.option(
        "--approval",
        type=click.Choice(get_args(Approval)),
        help="The jobs that this site runs without a question. each (the default): none. code: approved files with "
        "other arguments; beware that arguments can run code too. founders: all. Later: jobs.approval in peer.toml.",
    )
    python = click.option(
        "--python",
        type=click.Path(path_type=Path, exists=True, dir_okay=False),
        help="The Python that runs the jobs' scripts at this site; default: this one.",
    )
    share_errors = click.option(
        "--share-errors/--no-share-errors",
        default=None,
        help="Send a failed job's message, or the end of its standard error, to all members. Both can quote records.",
    )
    return approval(python(share_errors(command)))


class SiteOptions(NamedTuple):
    """An option that is not given leaves its setting as it is."""

    approval: Approval | None
    python: Path | None
    share_errors: bool | None
    flower_python: Path | None
    node_config: tuple[str, ...]

    @property
    def app_options(self) -> tuple[Path | None, tuple[str, ...]]:
        """The options that other swarms take together with --flower."""
        return self.flower_python, self.node_config

    def check_without_jobs(self) -> None:
        """Raise `click.UsageError` for an option that only a swarm of jobs takes."""
        if self.approval or self.python or self.share_errors is not None:
            raise click.UsageError("--approval, --python and --share-errors need a swarm from `swarm new --jobs`")

    def save(self, folder: Path, epsilon: float | None = None) -> None:
        """Write the given options into `peer.toml`. A link to an interpreter stays, because it names an environment."""
        settings = {
            ("jobs", "approval"): self.approval,
            ("jobs", "python"): str(self.python.absolute()) if self.python else None,
            ("jobs", "shares_errors"): self.share_errors,
            ("flower", "python"): str(self.flower_python.absolute()) if self.flower_python else None,
            ("flower", "node_config"): parse_config(self.node_config, "--node-config") or None,
        }
        for (table, key), value in settings.items():
            if value is not None:
                change_setting(folder / PEER_FILE, table, key, value)
        save_epsilon(folder, epsilon)


def show_site(folder: Path) -> None:
    """Print which jobs the site in `folder` runs."""
    peer = peer_file_in(folder)
    if not peer.train.enabled:
        return
    click.echo(f"jobs    {RULES[peer.jobs.approval]} (jobs.approval in {PEER_FILE})")
    if epsilon := peer.train.max_epsilon:
        click.echo(f"privacy This site runs only jobs with --epsilon, and their sum is at most ε = {epsilon:g}.")
    if peer.data.path is None:
        click.echo(
            f"note    Without --data, this site takes no part in jobs that read data (data.path in {PEER_FILE})."
        )
