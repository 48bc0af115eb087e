"""Runs a `Daemon` on this machine: it locks the state folder, and builds the real transport and trainer."""

import contextlib
import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec
import structlog

from peer.admission.settings import check_unchanged, log_changed_rules, save_file_copy
from peer.config.components import has_trainer
from peer.config.peer_file import PeerFile
from peer.config.retired import as_run_today
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.daemon import Daemon, Workload
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat.reachability import Reachability
from peer.node.net_options import (
    reach_config,
    relay_limits,
    transport_limits,
    websocket_config,
)
from peer.store.content_folder import memory_folder
from peer.store.ownership import Owner, claim, only_one_daemon
from peer.train.client.prewarming import PrewarmedTrainer
from peer.train.client.process import ProcessExecutor
from peer.train.client.script_executor import ScriptExecutor
from peer.train.team.task_files import consent_needed
from peer.versions.completion import RunEnd
from peer.versions.ledger import SavedVersions

log = structlog.get_logger()


async def run_daemon(
    peer: PeerFile,
    swarm: SwarmFile,
    identity: Identity,
    script: Sequence[str] = (),
    prewarmed: PrewarmedTrainer | None = None,
    on_done: Callable[[RunEnd], None] | None = None,
    workload: Callable[[Daemon], Workload] | None = None,
) -> None:
    """Run until cancelled. `script` is a command that trains in place of our trainer. `prewarmed` is the first trainer.

    With `on_done`, the daemon also stops at the end of the run, after it has called that function.
    A device only connects and relays until its owner agrees to run the swarm's code.

    Raises `ConfigError` for an unusable setting, or for a state folder of another device or swarm. Raises `StoreError`
    if the disk fails.
    """
    with claimed(peer, swarm, identity):
        if advice := consent_needed(peer, swarm):
            log.warning("no_consent_to_code", advice=advice)
        trains = has_trainer(peer, swarm) and not advice
        new_transport = partial(
            Libp2pTransport, identity.seed, limits=transport_limits(peer), websockets=websocket_config(peer)
        )
        kind = partial(ScriptExecutor, script=script) if script else ProcessExecutor
        while True:
            with memory_folder(peer.store.folder) as memory:
                transport = new_transport(peer.net.listen)
                reach = Reachability(transport, reach_config(peer), random.Random(f"{identity.peer_id}/reach"))
                transport.hop.set_limits(relay_limits(peer))
                executor = new_executor(partial(kind, prewarmed=prewarmed), peer, swarm, identity, memory)
                daemon = Daemon(
                    peer, swarm, identity, transport, executor if trains else None, reach, memory, workload=workload
                )
                if on_done is None:
                    await daemon.run()  # returns only if another device uses our key
                elif await daemon.run_until_done(on_done):
                    return
            await daemon.wait_for_key(partial(new_transport, []))


@contextlib.contextmanager
def claimed(peer: PeerFile, swarm: SwarmFile, identity: Identity) -> Iterator[None]:
    """Lock the state folder, and check that it belongs to this device and swarm. Raises as `run_daemon` does."""
    with only_one_daemon(peer.store.folder / "daemon.lock", "store.folder"):
        check_unchanged(peer.store.folder, swarm, peer.swarm.file)
        claim(peer.store.folder, Owner(swarm=swarm_id(swarm).hex(), name=swarm.name, peer=identity.peer_id))
        save_file_copy(peer.store.folder, swarm)
        log_changed_rules(peer.store.folder, as_run_today(swarm).changed_rules)
        yield


def new_executor[E: ProcessExecutor](
    kind: Callable[..., E], peer: PeerFile, swarm: SwarmFile, identity: Identity, memory: Path | None
) -> E:
    """Return an executor of this `kind` with a device's settings."""
    config = train_config(peer, swarm, identity)
    return kind(
        msgspec.structs.replace(config, memory=memory, version_space=SavedVersions.of(peer).space),
        hang_timeout_s=peer.train.hang_timeout_s,
        start_timeout_s=peer.train.start_timeout_s,
    )
