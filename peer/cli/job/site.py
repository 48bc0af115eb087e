"""Finds a site's jobs by their names, in the records that its daemon writes."""

import difflib
import time
from collections.abc import Sequence
from pathlib import Path

import click

from peer.cli.terminal import command_for, name_of, peer_file_in, site_of, start_command
from peer.config.reading import read_swarm_file
from peer.errors import ConfigError
from peer.identity import peer_id_of, public_key_in
from peer.jobs.records import JobFolders, JobRecord
from peer.quoting import escape_unprintable, listed
from peer.store.ownership import lock_holder

LOOK_S = 0.2
ARRIVAL_S = 10.0  # for a job that was submitted a moment ago


class Site:
    """The device in `folder`. Raises `ConfigError` unless its swarm runs jobs."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.peer = peer_file_in(folder)
        if self.peer.jobs.site is not None:
            raise ConfigError(f"{folder}: is a job; name the folder of its site, {site_of(folder)}")
        self.swarm = read_swarm_file(self.peer.swarm.file)
        if not self.swarm.jobs:
            raise ConfigError(f"{folder}: this swarm has one task; `murmuration swarm new --jobs` makes one for jobs")
        self.own = peer_id_of(public_key_in(self.peer.identity.key))
        self.folders = JobFolders(self.peer)

    @property
    def is_running(self) -> bool:
        return lock_holder(self.peer.store.folder / "daemon.lock") is not None

    def records(self) -> list[JobRecord]:
        return [record for record in self.folders.records() if not record.is_removed]

    def folder_of(self, record: JobRecord) -> Path:
        """Return a job's folder as the user would type it."""
        return self.folder / self.folders.folder_of(record.row.name).relative_to(self.folders.site)

    def find(self, name: str) -> JobRecord | None:
        """Return the job with this name. Raises `ConfigError` if it could mean several."""
        records = self.records()
        found = [record for record in records if name in (record.row.given_name, record.row.long_name)]
        if len(found) > 1:
            names = listed([f"{one.row.long_name} from {one.row.submitter}" for one in found])
            raise ConfigError(escape_unprintable(f"several jobs have the name {name}; name one of them: {names}"))
        return found[0] if found else None

    def record_in(self, folder: Path) -> JobRecord:
        """Return the job with this folder. Raises `ConfigError`."""
        name = folder.resolve().name
        return next((record for record in self.records() if record.row.name == name), None) or self.named(name)

    def find_all(self, name: str) -> list[JobRecord]:
        """Return the job with this name, or those of this search that have arrived. Raises `ConfigError`."""
        if found := self.find(name):
            return [found]
        records = [record for record in self.records() if name and record.row.search == name]
        if len({record.row.submitter for record in records}) > 1:
            raise ConfigError(f"several founders have submitted a search {name}; name its jobs instead")
        return records

    def are_all(self, name: str, records: Sequence[JobRecord]) -> bool:
        """Return whether no further job of this name will arrive."""
        if not records or records[0].row.search != name:
            return bool(records)
        return sum(record.row.search == name for record in self.folders.records()) >= records[0].row.search_size

    def all_named(self, name: str, *, patience_s: float = 0.0) -> list[JobRecord]:
        """Return the job or the search with this name, which may arrive within `patience_s`. Raises `ConfigError`."""
        deadline = time.monotonic() + patience_s
        while not self.are_all(name, found := self.find_all(name)):
            if time.monotonic() >= deadline or not self.is_running:
                break
            time.sleep(LOOK_S)
        else:
            return found
        if found:
            size = found[0].row.search_size
            click.echo(f"warning This device has only {len(found)} of the {size} jobs of search {name}.", err=True)
            return found
        close = difflib.get_close_matches(name, [record.row.name for record in self.records()], n=1)
        advice = f"did you mean {close[0]}?" if close else f"see `{command_for('job list', self.folder)}`"
        raise ConfigError(escape_unprintable(f"{name_of(self.folder)} has no job {name!r}; {advice}"))

    def named(self, name: str, *, patience_s: float = 0.0) -> JobRecord:
        """Return the one job with this name. Raises `ConfigError`."""
        first, *_ = self.all_named(name, patience_s=patience_s)
        if first.row.search == name:
            raise ConfigError(f"{name} is a search; name one of its jobs, such as {first.row.name}")
        return first

    def newest(self, record: JobRecord) -> JobRecord:
        return self.folders.record(record.row.id) or record

    def note_if_stopped(self) -> None:
        """Print that the records are not being updated."""
        if not self.is_running:
            start = start_command(self.folder, self.peer)
            click.echo(
                f"note    {name_of(self.folder)} is not running, so no job advances. Start it: {start}", err=True
            )
