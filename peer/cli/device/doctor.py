"""The command `doctor`: collects facts about a device, and prints the findings of `peer.monitoring.diagnostics`."""

import contextlib
import errno
import os
import shutil
import socket
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click
import msgspec

from peer.cli.device.doctor_gpu import compared_with_cpu, gpu_findings
from peer.cli.job_folders import finding_of_job
from peer.cli.status_view import status_of, wrapped
from peer.cli.terminal import PEER_FILE, echo_json, folder_argument, json_option, peer_file_in, with_commands
from peer.config.components import check_site_privacy, has_trainer, needs_script
from peer.config.peer_file import LogSettings, PeerFile
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import swarm_id
from peer.control.client import NoAnswerError, NoDaemonError, NotListeningError, OtherMachineError
from peer.core.routing.addresses import Endpoint, endpoint_of, is_websocket, websocket_of
from peer.core.routing.proxy import DialObstacle
from peer.errors import ConfigError, MurmurationError, StoreError, need_to_train
from peer.identity import peer_id_of, public_key_in
from peer.monitoring.diagnostics import Evidence, findings
from peer.planning.checks import check_attacker, check_components
from peer.status.device import Finding, Level, Status
from peer.system.atomic import free_files
from peer.system.platforms import is_wsl
from peer.train.team.task_files import check_local_data, consent_needed

CONNECT_S = 3.0
AT_ONCE = 16  # connection attempts
WIDTH = 100
MARKS: dict[Level, str] = {"fine": "ok", "note": "note", "problem": "PROBLEM"}


def disk_room(folder: Path) -> dict[str, int | None]:
    """Return the free bytes and inodes of the disk for `folder`, which need not exist yet. Empty if unknown."""
    with contextlib.suppress(OSError, StopIteration):
        place = next(place for place in (folder, *folder.absolute().parents) if place.exists())
        return {"free_bytes": shutil.disk_usage(place).free, "free_files": free_files(place)}
    return {}


def id_in(swarm_file: Path) -> str:
    """Return the swarm id of a file in hex, or "" if the file is invalid."""
    try:
        return swarm_id(read_swarm_file(swarm_file)).hex()
    except ConfigError:
        return ""


def held_by_others(addresses: Iterable[str]) -> tuple[str, ...]:
    """Return the listen addresses that another program is using."""
    return tuple(address for address in addresses if (at := _socket_of(address)) is not None and _is_busy(at))


def _socket_of(address: str) -> Endpoint | None:
    if websocket := websocket_of(address):
        return Endpoint("tcp", websocket.host, websocket.port)
    return endpoint_of(address)


def _is_busy(endpoint: Endpoint) -> bool:
    kind = socket.SOCK_STREAM if endpoint.net == "tcp" else socket.SOCK_DGRAM
    with socket.socket(socket.AF_INET6 if endpoint.is_v6 else socket.AF_INET, kind) as sock:
        if endpoint.net == "tcp":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the daemon does, for TIME_WAIT
        try:
            sock.bind((endpoint.ip, endpoint.port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False


def probe_addresses(addresses: Iterable[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Try the TCP addresses in parallel, and return those that accept a connection and those that do not.

    QUIC and relay addresses are skipped, because trying them needs the whole network stack.
    """
    with ThreadPoolExecutor(AT_ONCE) as pool:
        tried = [(address, at) for address in addresses if (at := _tcp_place(address)) is not None]
        found = list(pool.map(lambda pair: _answers(*pair[1]), tried))
    answering = tuple(address for (address, _), is_there in zip(tried, found, strict=True) if is_there)
    return answering, tuple(address for address, _ in tried if address not in answering)


def _tcp_place(address: str) -> tuple[str, int] | None:
    from peer.core.routing.addresses import split_peer

    match split_peer(address)[0].split("/"):
        case ["", "ip4" | "ip6" | "dns" | "dns4" | "dns6", host, "tcp", port] if port.isdecimal():
            return host, int(port)
    return None


def _answers(host: str, port: int) -> bool:
    with contextlib.suppress(OSError, OverflowError), socket.create_connection((host, port), CONNECT_S):
        return True
    return False


def websocket_obstacle(peer: PeerFile, status: Status | None) -> DialObstacle | None:
    """Return why the bootstrap addresses cannot be reached by WebSocket, or None if that is not known.

    The dials of a running daemon have priority, because its environment may name another proxy than this one.
    """
    proxy = peer.net.proxy_config
    if status is not None and status.reach is not None:
        if status.num_links or status.reach.obstacle:
            return None
        if status.reach.proxy and not any(map(is_websocket, peer.swarm.bootstrap)):
            return DialObstacle("no_address")
        if status.reach.proxy != proxy.name:
            return None
    if not proxy.url and not any(map(is_websocket, peer.swarm.bootstrap)):
        return None
    return _probe(peer)


def _probe(peer: PeerFile) -> DialObstacle | None:
    import trio

    from peer.monitoring.logs import configure_logs
    from peer.net.libp2p_host import Libp2pTransport
    from peer.node.net_options import transport_limits, websocket_config

    async def probe() -> DialObstacle | None:
        websockets = Libp2pTransport(os.urandom(32), [], transport_limits(peer), websocket_config(peer)).websockets
        await websockets.probe(peer.swarm.bootstrap)
        return websockets.obstacle_to(peer.swarm.bootstrap)

    configure_logs(LogSettings(level="warning"))
    return trio.run(probe)


def why_none_starts(peer: PeerFile, folder: Path) -> str:
    """Return the error that `murmuration run` would stop with, or "" if it would start."""
    try:
        _check(peer, folder)
    except MurmurationError as error:
        return str(error)
    return ""


def _check(peer: PeerFile, folder: Path) -> None:
    """Run the checks of `murmuration run` in the same order, without changing anything."""
    from peer.admission.settings import check_unchanged
    from peer.store.ownership import Owner, claim, owner_of
    from peer.store.snapshots import committed

    swarm = read_swarm_file(peer.swarm.file)
    if has_trainer(peer, swarm) and not needs_script(peer, swarm):
        need_to_train(swarm.task.name, with_noise=swarm.privacy.is_on)
    check_components(swarm, peer.swarm.file, trains=peer.train.enabled)
    check_site_privacy(peer, swarm)
    check_attacker(peer.attack, folder / PEER_FILE)
    if not consent_needed(peer, swarm):
        check_local_data(peer, swarm, folder / PEER_FILE)
    own_id = peer_id_of(public_key_in(peer.identity.key))
    if peer.net.tls_certificate is not None:
        from peer.net.websocket.tls import GivenCertificate

        GivenCertificate(peer.net.tls_certificate, peer.net.tls_key or peer.net.tls_certificate)
    state = peer.store.folder
    check_unchanged(state, swarm, peer.swarm.file)
    if owner_of(state) is not None:
        claim(state, Owner(swarm=swarm_id(swarm).hex(), name=swarm.name, peer=own_id))
    if (snapshots := state / "snapshots").is_dir():
        committed(snapshots)
    if state.exists() and not state.is_dir():
        raise StoreError(f"store.folder: {state} is not a folder")
    if state.exists() and not os.access(state, os.W_OK):
        raise StoreError(f"store.folder: cannot write {state}: the disk is read-only, or this user has no permission")


def lines(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield each finding with its mark and advice, then a summary."""
    for finding in findings:
        head = f"{MARKS[finding.level]:8}{finding.topic}: "
        yield from wrapped(head, finding.says, WIDTH, indent=8)
        if finding.do:
            yield from wrapped(" " * 8 + "-> ", finding.do, WIDTH, indent=11)
    num_problems = sum(finding.level == "problem" for finding in findings)
    yield ""
    yield "No problems found." if not num_problems else f"Problems: {num_problems}."


@click.command()
@folder_argument
@click.option("--gpu", is_flag=True, help="Only check the GPU: train a few steps there, and compare with the CPU.")
@json_option
def doctor(folder: Path, gpu: bool, as_json: bool) -> int:
    """Find out what is wrong with the device in DIR (default: here).

    Checks network, disk, trainer, GPU, membership, files and version. The exit code is 1 if there is a problem.
    --gpu also works without a device.
    """
    if gpu:
        is_device = (folder / PEER_FILE).exists() or folder != Path()
        found = list(compared_with_cpu(peer_file_in(folder).train.device if is_device else "auto"))
    else:
        found = _findings_in(folder)
    is_well = all(finding.level != "problem" for finding in found)
    if as_json:
        echo_json({"ok": is_well, "findings": found})
    else:
        click.echo("\n".join(lines(found)))
    return 0 if is_well else 1


def _findings_in(folder: Path) -> list[Finding]:
    from peer.net.transport import own_ips
    from peer.store.backup_note import backup_age_s

    peer = peer_file_in(folder)
    status, does_not_answer = None, ""
    try:
        status = status_of(peer)
    except OtherMachineError:
        raise  # the checks would describe the wrong machine
    except NotListeningError as error:
        does_not_answer = str(error)
    except NoDaemonError:
        pass
    except NoAnswerError as error:
        does_not_answer = str(error)
    is_stopped = status is None and not does_not_answer and peer.jobs.site is None
    answering, silent = probe_addresses(peer.swarm.bootstrap) if status is None or not status.num_links else ((), ())
    found = findings(
        Evidence(
            peer=peer,
            status=status,
            interfaces=own_ips(),
            busy=held_by_others(peer.net.listen) if is_stopped else (),
            answering=answering,
            silent=silent,
            obstacle=None if answering else websocket_obstacle(peer, status),
            are_settings_public=bool((folder / PEER_FILE).stat().st_mode & 0o044),
            **disk_room(peer.store.folder),
            swarm_id=id_in(peer.swarm.file),
            backup_age_s=backup_age_s(peer.store.folder),
            does_not_start=why_none_starts(peer, folder) if is_stopped else "",
            does_not_answer=does_not_answer,
            is_wsl=is_wsl(),
        )
    )
    found += gpu_findings(peer.train, status) if peer.jobs.site is None else [finding_of_job(folder, peer)]
    return [msgspec.structs.replace(one, do=with_commands(one.do, folder, peer)) for one in found]
