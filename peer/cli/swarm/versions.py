"""The commands for versions: `swarm finish`, `swarm rollback`, and `report` for a device's folder."""

import time
from collections.abc import Callable
from pathlib import Path

import click

from peer.cli.advice import for_device
from peer.cli.job_folders import check_has_model, check_is_no_site, record_of
from peer.cli.status_view import history_of, status_of
from peer.cli.terminal import folder_argument, peer_file_in, site_of
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file
from peer.control.calls import FINISH, ROLLBACK, FinishRequest, RollbackRequest
from peer.errors import ConfigError
from peer.quoting import escape_unprintable
from peer.status.device import Status, version_line
from peer.status.versions import VersionStatus

LOOK_S = 0.25
FINISH_S = 120.0  # the command waits this long for the version
ROLLBACK_S = 10.0


@click.command()
@folder_argument
@click.option(
    "--without-offline",
    is_flag=True,
    help="If no majority is online, the offline members lose their votes until they reconnect. Use it only if they "
    "have stopped. Any versions that they have made without this device replace its versions later.",
)
def finish(folder: Path, without_offline: bool) -> None:
    """End the training now: the members agree on a version, and rest.

    Only a founder can do this, while its daemon runs. The command waits up to two minutes for the version.
    Without a majority of the members, the version is provisional.
    """
    peer = peer_file_in(folder)
    check_is_no_site(folder, peer)
    before = FINISH.send(peer, FinishRequest(without_offline=without_offline))
    if before.state == "ready" and before.default is None:
        click.echo("Nothing was trained since the current version, so there is no new one.")

    def is_over(version: VersionStatus) -> bool:
        is_new = version.next_number > before.next_number and version.state != "fetching"
        is_provisional = version.state == "waiting" and version.is_resting
        return is_new or version.state == "ready" or is_provisional

    status = _status_when(peer, is_over, FINISH_S)
    click.echo(for_device(escape_unprintable(version_line(status)), folder))
    if status.version is not None and status.version.state in ("waiting", "agreeing") and not status.version.is_resting:
        click.echo(
            for_device("The order stays in force. `murmuration status` shows when the version is ready.", folder)
        )


@click.command()
@click.argument("number", metavar="N", type=click.IntRange(min=1, max=2**31))
@folder_argument
def rollback(number: int, folder: Path) -> None:
    """Take all members back to version N. Members that are offline follow when they reconnect.

    Only a founder can do this, while its daemon runs. Later versions are kept. The swarm rests until there is new data,
    a new member or a changed setting, and then trains on from version N.
    """
    peer = peer_file_in(folder)
    check_is_no_site(folder, peer)
    ROLLBACK.send(peer, RollbackRequest(number=number))
    status = _status_when(peer, lambda version: version.state == "ready", ROLLBACK_S)
    click.echo(for_device(escape_unprintable(version_line(status)), folder))
    click.echo("Online members follow now, and the others when they reconnect.")


def _status_when(peer: PeerFile, is_over: Callable[[VersionStatus], bool], most_s: float) -> Status:
    deadline = time.monotonic() + most_s
    while True:
        status = status_of(peer)
        if status.version is None or is_over(status.version) or time.monotonic() >= deadline:
            return status
        time.sleep(LOOK_S)


def write_version_report(folder: Path, number: int | None, out: Path) -> int:
    """Write the report of a device's version, by default the current one, and return its number."""
    from peer.cli.job_progress import curves_at
    from peer.identity import peer_id_of, public_key_in
    from peer.jobs.provenance import facts_of
    from peer.system.atomic import atomic_path
    from peer.versions.ledger import SavedVersions, read_ledger
    from peer.versions.report.site_curves import sites_figure
    from peer.versions.report.version_page import VersionPage

    peer = peer_file_in(folder)
    swarm = read_swarm_file(peer.swarm.file)
    check_has_model(folder, peer, swarm)
    saved = SavedVersions.of(peer)
    version = saved.current if number is None else saved.numbered(number)
    if version is None and peer.jobs.site is not None:
        raise ConfigError(f"{folder}: this job has no version on this device, so it has no report")
    if version is None:
        raise ConfigError(
            f"{folder}: this device has no version yet; a founder makes one with `murmuration swarm finish FOUNDER_DIR`"
        )
    own_id = peer_id_of(public_key_in(peer.identity.key))
    job = record_of(folder, peer)
    page = VersionPage(saved, version, swarm, own_id, facts_of(job.row, peer.store.folder) if job else None)
    points, events = history_of(peer), read_ledger(peer.store.folder).events
    has_curve = peer.jobs.site is None or any(site.peer == own_id for site in saved.row(version).sites)
    of_sites = sites_figure(curves_at(peer_file_in(site_of(folder)), job)) if job else ""
    with atomic_path(out, replaces=True) as path:
        path.write_text(page.html(points, events, has_curve=has_curve, of_sites=of_sites), encoding="utf-8")
    return version.number
