"""Daemons that give shares of their models away, one killed in the middle: no weight is lost, and all have learned."""

from pathlib import Path

import pytest
import safetensors.numpy

from netsim.local_swarm import LocalDaemon, LocalSwarm
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MembershipSettings, MethodSettings, RoundSettings, SwarmFile
from peer.learning.protocols.events import PushRecord, load_record
from peer.store.content import ContentStore
from peer.store.snapshots import SnapshotStore
from tests.processes.whole_run import until, until_done
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
COUNT = 3
FILE = SwarmFile(
    name="pushes",
    task=ComponentSpec("digits-mlp"),
    topology=ComponentSpec("complete"),
    protocol=ComponentSpec("pushes", {"cancel_after_s": 5.0}),
    method=MethodSettings(
        step=ComponentSpec("sgd", {"lr": 0.05, "momentum": 0.5}), algorithm=ComponentSpec("push-sum"), local_epochs=2
    ),
    rounds=RoundSettings(total=20, start_members=COUNT, interval_s=0.5),
    membership=MembershipSettings(probe_interval_s=0.5, probe_timeout_s=0.25),
)


def weights(swarm: LocalSwarm) -> list[float]:
    """Return the weights with which stopped daemons will begin, and of shares that are in nobody's model yet."""
    records = {
        daemon.peer_id: load_record(daemon.folder / "state" / "shares", PushRecord, is_first_life=True)
        for daemon in swarm.daemons
    }
    taken = {
        (one.sender, peer, number)
        for peer, record in records.items()
        for one in record.journal.received
        for number in one.taken
    }
    found = []
    for daemon in swarm.daemons:
        record = records[daemon.peer_id]
        store = ContentStore(daemon.folder / "state" / "content", max_bytes=1 << 30)
        weight = {share: weight_in(store, share) for share in record.shares()}
        store.close()
        found.append(weight_of(daemon, record, weight))
        found += [weight[share] for share in (*record.taken, *record.returned)]
        found += [
            weight[one.share]
            for one in record.journal.sent
            if not one.is_settled and (daemon.peer_id, one.receiver, one.number) not in taken
        ]
    return found


def weight_in(store: ContentStore, share: bytes) -> float:
    stored = store.info(share)
    assert stored is not None
    return float(safetensors.numpy.load_file(stored.path)["pw"].item())


def weight_of(daemon: LocalDaemon, record: PushRecord, of_share: dict[bytes, float]) -> float:
    """Return what is in the checkpoint, with the changes that are not."""
    checkpoint = SnapshotStore(daemon.folder / "state" / "snapshots", max_bytes=1 << 30).newest_intact("checkpoint")
    assert checkpoint is not None
    tensors = safetensors.numpy.load_file(checkpoint.path)
    weight = float(tensors["store.push-sum.p"].item())
    for change in record.changes:
        if change.number > int(tensors["store.trainer.changes"][0]):
            weight += sum(of_share[share] for share in (*change.returned, *change.taken))
            weight /= change.num_given + 1
    return weight


def has_given(daemon: LocalDaemon, number: int) -> bool:
    status = daemon.status()
    return status is not None and status.events.get("parcels_given", 0) >= number


def test_all_weight_is_there_though_a_daemon_was_killed(tmp_path: Path) -> None:
    with LocalSwarm(tmp_path / "peers", FILE, COUNT, data=DataSettings(alpha=1.0)) as swarm:
        swarm.start()
        victim = swarm.daemons[1]
        until(lambda: has_given(victim, 3), swarm)
        victim.kill()
        victim.start()
        until_done(swarm.daemons, swarm)
        accuracies = [status.accuracy_mixed for daemon in swarm.daemons if (status := daemon.status()) is not None]
        swarm.stop(timeout_s=GUARD_S)
        found = weights(swarm)
    assert sum(found) == pytest.approx(COUNT, rel=1e-5)
    assert max(abs(weight - 1.0) for weight in found) > 0.01, "nobody gave anything"
    assert min(accuracy or 0.0 for accuracy in accuracies) > 0.8, accuracies
    assert all("Traceback" not in daemon.log_path.read_text() for daemon in swarm.daemons)
