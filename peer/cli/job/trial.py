"""`job submit --try`: runs a job up to its first steps, at a temporary site that has no network.

The trial spends no ε. It has one site and ends early, so it does not check --sites, the exchange of models, the
script's `test`, or the code after the loop.
"""

import contextlib
import io
import re
import signal
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import override

import click
import trio
from msgspec.structs import replace

from peer.cli.scripts import plain_line
from peer.config.components import has_flower_app
from peer.config.peer_file import IdentitySettings, LogSettings, PeerFile, StoreSettings, SwarmSettings
from peer.daemon import Daemon
from peer.errors import MurmurationError
from peer.identity import Identity, create_key_file, seal
from peer.jobs.attachments import read_code
from peer.jobs.folder import write_files, write_settings
from peer.jobs.job import Job
from peer.jobs.readiness import obstacle_of
from peer.jobs.records import STATE
from peer.jobs.run import JobRun
from peer.monitoring.logs import configure_logs
from peer.net.libp2p_host import Libp2pTransport
from peer.quoting import escape_unprintable
from peer.store.content_folder import as_store_errors, object_file
from peer.store.privacy_ledger import open_ledger
from peer.versions.completion import RunEnd

STEPS = 3
LOOK_S = 0.05


class TrialRun(JobRun):
    """Ends after the first steps, or at the first failure."""

    @override
    async def _run_solo(self, daemon: Daemon, nursery: trio.Nursery) -> RunEnd:
        ends: list[RunEnd] = []
        whole_run = super()._run_solo

        async def until_end() -> None:
            ends.append(await whole_run(daemon, nursery))

        nursery.start_soon(until_end)
        while not ends:
            progress, beat = daemon.current.supervisor().progress, self._executor and self._executor.progress
            if progress.last_error:
                return RunEnd("failure", progress.last_error)
            if progress.trained and progress.trained.samples == 0 and has_flower_app(self.job.swarm):
                return RunEnd("failure", "the ClientApp has failed, or has trained on no examples")
            if (progress.trained and progress.trained.steps) or (
                beat and beat.stage == "training" and beat.done >= STEPS
            ):
                return RunEnd("success", "")
            await trio.sleep(LOOK_S)
        return ends[0]


def try_job(job: Job, contents: Sequence[bytes], site: PeerFile, data: Path | None) -> None:
    """Run a job with the `contents` of its attachments on `data`, and print its output. Raises `MurmurationError`."""
    identity = Identity.generate()
    job = replace(job, sites=(identity.peer_id,), external=(), mode=job.mode or "alone")
    click.echo(escape_unprintable(f"trying     {job.program} in an empty folder{f', on {data}' if data else ''}"))
    with tempfile.TemporaryDirectory(prefix="murmuration-", ignore_cleanup_errors=True) as name:
        root = Path(name).resolve()
        with as_store_errors(root):
            for attachment, content in zip(job.attachments, contents, strict=True):
                path = object_file(root, attachment.digest)
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(content)
        configure_logs(LogSettings(), io.StringIO(), on_output=lambda line: click.echo(f"  {plain_line(line)}"))
        error = trio.run(_until_signal, job, identity, _temporary_site(root, site, data), root)
    if error is None:
        raise click.Abort
    if error:
        raise MurmurationError(f"the trial has failed, and nothing was sent: {re.sub(r'^trainer \w+: ', '', error)}")
    done = "has measured the model" if job.mode == "measure" else "has taken its first steps"
    click.echo(f"tried      The job {done}. Nothing was sent. The same command without the trial submits it.")


def _temporary_site(root: Path, site: PeerFile, data: Path | None) -> PeerFile:
    """It has the site's interpreter and GPU. It needs no limit, because nothing leaves it."""
    return PeerFile(
        identity=IdentitySettings(key=root / "key"),
        swarm=SwarmSettings(file=root / "swarm.toml", card=root / "card"),
        store=StoreSettings(folder=root / STATE),
        train=replace(site.train, enabled=True, measure_only=False, max_epsilon=0.0),
        data=replace(site.data, path=data),
        flower=site.flower,
        jobs=site.jobs,
    )


async def _until_signal(job: Job, identity: Identity, site: PeerFile, root: Path) -> str | None:
    """Return the error of the trial, "" after a success, and None after a signal, which also ends the script."""
    error = None
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:

            async def stop_at_signal() -> None:
                await anext(signals)
                nursery.cancel_scope.cancel()

            nursery.start_soon(stop_at_signal)
            error = await _error_of(job, identity, site, root)
            nursery.cancel_scope.cancel()
    return error


async def _error_of(job: Job, identity: Identity, site: PeerFile, root: Path) -> str:
    own, folder = identity.peer_id, root / "jobs" / job.name
    create_key_file(site.identity.key, seal(identity.seed, identity.public_key, None))  # a Flower app's host reads it
    write_settings(folder, job, own, site, is_approved=True, has_trained=False)
    write_files(folder, job, own, root)
    if obstacle := await obstacle_of(job, read_code(root, job), own, site, folder):
        return f"a site like this one would wait for {obstacle.reason}. {obstacle.advice}"
    if job.swarm.privacy.epsilon:
        open_ledger(folder / STATE)
    transport = Libp2pTransport(identity.seed, listen=[])  # it never runs
    with contextlib.closing(Daemon(site, job.swarm_at(own), identity, transport, None)) as host:
        return (await TrialRun(job, folder, host, site).run()).error
