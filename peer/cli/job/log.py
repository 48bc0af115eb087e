"""The command `job log`."""

import time
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec

from peer.cli.job.site import LOOK_S, Site
from peer.cli.scripts import plain_line
from peer.cli.terminal import folder_argument
from peer.jobs.records import LOG, STATE
from peer.monitoring.logs import OLD_FILES


class LogEvent(msgspec.Struct, frozen=True):
    """The fields of a log's line that show the trainer's output."""

    event: str
    line: str = ""


class OutputReader:
    """Reads a script's output from the rotating log `path`. Each line comes once."""

    def __init__(self, path: Path) -> None:
        self._paths = [*(path.with_name(f"{path.name}.{age}") for age in range(OLD_FILES, 0, -1)), path]
        self._places: dict[bytes, int] = {}  # by a file's first line, which outlasts a rotation

    def new_lines(self) -> Iterator[str]:
        for path in self._paths:
            for line in self._rest_of(path):
                try:
                    logged = msgspec.json.decode(line, type=LogEvent)
                except ValueError:  # a power cut or a full disk has torn it
                    continue
                if logged.event == "trainer_output":
                    yield plain_line(logged.line)

    def _rest_of(self, path: Path) -> list[bytes]:
        try:
            file = path.open("rb")
        except FileNotFoundError:
            return []
        with file:
            first = file.readline()
            start = file.seek(self._places.get(first, 0))
            lines = [line for line in file if line.endswith(b"\n")]
        self._places[first] = start + sum(map(len, lines))
        return lines


@click.command()
@click.argument("name")
@folder_argument
@click.option("-f", "--follow", is_flag=True, help="Also print new lines, until the job has ended.")
def log(name: str, folder: Path, follow: bool) -> None:
    """Print what the script of the job NAME has printed at the site in DIR (default: here).

    The output of other sites stays there, because it can quote records.
    """
    site = Site(folder)
    record = site.named(name)
    reader = OutputReader(site.folder_of(record) / STATE / LOG)
    if all(one.peer != site.own for one in record.row.sites):
        click.echo(f"note    This device is no site of job {name}, so it has none of its output.", err=True)
        return
    if follow:
        site.note_if_stopped()
    while True:
        is_last = not follow or site.newest(record).row.has_ended
        for line in reader.new_lines():
            click.echo(line)
        if is_last:
            return
        time.sleep(LOOK_S)
