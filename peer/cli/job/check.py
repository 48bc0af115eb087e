"""A hidden command for daemons. It checks an approved job's task against the site, as `join` does for a swarm."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

import click

from peer.cli.swarm.columns import map_columns
from peer.cli.swarm.member import save_data_settings
from peer.cli.terminal import PEER_FILE, folder_argument, peer_file_in
from peer.config.column_map import ColumnMap, key
from peer.config.components import check_site_privacy
from peer.config.reading import read_swarm_file
from peer.errors import ConfigError, MurmurationError, need_to_train
from peer.jobs.consent import columns_of
from peer.planning.checks import check_components
from peer.train.team.task_files import (
    MODEL,
    check_local_data,
    check_packages,
    reads_local_data,
    why_model_is_missing,
    with_absolute_paths,
)


@click.command(hidden=True)
@folder_argument
def check(folder: Path) -> None:
    """Check the job in DIR, and save how the site's columns are spelled. A failure prints what all members may know."""
    peer = peer_file_in(folder)
    swarm = read_swarm_file(peer.swarm.file)
    with _lacking("packages"):
        need_to_train(swarm.task.name, with_noise=swarm.privacy.is_on)
        check_packages(swarm.task, folder)
    with _lacking("a plug-in or an update"):
        check_components(swarm, peer.swarm.file)
    with _lacking("its pretrained model"):
        if problem := why_model_is_missing(str(peer.train.model or swarm.task.params.get(MODEL, ""))):
            raise ConfigError(problem)
    with _lacking("data that fit the job"):
        check_site_privacy(peer, swarm)
        check_local_data(peer, swarm, folder / PEER_FILE)
        if reads_local_data(swarm.task) and peer.data.path is not None:
            task = with_absolute_paths(swarm.task, folder, peer.train.model)
            given = _for_columns(peer.data.column_map, columns_of(swarm))
            save_data_settings(folder, (peer.data.path, map_columns(task, peer.data.path, given, yes=True)))


@contextlib.contextmanager
def _lacking(reason: str) -> Iterator[None]:
    """Only the reason goes to standard output."""
    try:
        with contextlib.redirect_stdout(sys.stderr):
            yield
    except MurmurationError:
        click.echo(reason)
        raise


def _for_columns(site: ColumnMap, names: list[str]) -> ColumnMap:
    """A site's map serves all its jobs, so it may name columns that this one lacks."""
    wanted = set(map(key, names))
    if not wanted:
        return site
    columns = {name: own for name, own in site.columns.items() if key(name) in wanted}
    values = {name: words for name, words in site.values.items() if key(name) in wanted}
    return ColumnMap(columns, values, tuple(name for name in site.assumed if key(name) in wanted))
