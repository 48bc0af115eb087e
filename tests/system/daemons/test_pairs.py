"""Daemons that exchange in pairs, killed again and again in the middle of it: no exchange is half done.

Once all have done their local steps, only exchanges move the models, and their sum must stay. It is read from the disk.
That shows an exchange that is lost or had twice while models differ; later on it is what the logs say that does.
"""

import random
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from netsim.local_swarm import LocalDaemon, LocalSwarm, log_events
from peer.config.peer_file import DataSettings, LogSettings
from peer.config.swarm_file import MembershipSettings, MethodSettings, RoundSettings, SwarmFile
from peer.core.messages import PeerId
from peer.core.pairs.messages import ExchangeId
from peer.learning.protocols.events import PairRecord, load_record
from peer.learning.protocols.pairs import name_of
from peer.store.snapshots import SnapshotStore
from tests.processes.whole_run import until, until_done
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
COUNT = 3
DEBUG = LogSettings(level="debug", format="json")
FILE = SwarmFile(
    name="pairs",
    task=ComponentSpec("digits-mlp", {"hidden": 8}),
    topology=ComponentSpec("complete"),
    protocol=ComponentSpec("pairs", {"rate": 10.0, "timeout_s": 5.0}),
    method=MethodSettings(algorithm=ComponentSpec("acid", {"chi1": 2.0, "chi2": 1.0}), local_steps=20),
    rounds=RoundSettings(total=5, start_members=COUNT),
    membership=MembershipSettings(probe_interval_s=0.5, probe_timeout_s=0.25),
)

Vector = np.ndarray[tuple[int], np.dtype[np.float64]]


def num_exchanges(daemon: LocalDaemon) -> int:
    status = daemon.status()
    return 0 if status is None else status.events.get("pairs_committed", 0) + status.events.get("pairs_answered", 0)


def go_on(daemon: LocalDaemon, exchanges: int, swarm: LocalSwarm) -> None:
    """Let this many exchanges of the daemon pass."""
    enough = num_exchanges(daemon) + exchanges
    until(lambda: num_exchanges(daemon) >= enough, swarm)


def kept(tensors: dict[str, np.ndarray], prefix: str = "") -> Vector:
    """Return what A²CiD² conserves of a state, or of a change: x + u / 2."""
    x = tensors.get(f"{prefix}x", np.zeros(1)).astype(np.float64)
    u = tensors.get(f"{prefix}acid.u", np.zeros(1)).astype(np.float64)
    return (x + u / 2).reshape(-1)


def models(swarm: LocalSwarm) -> list[Vector]:
    """Return what each stopped daemon will begin with: its checkpoint, and changes that are not in it.

    With them goes what an end has accepted and will yet apply, because the other one did.
    """
    records = {
        daemon.peer_id: load_record(daemon.folder / "state" / "exchanges", PairRecord, is_first_life=True)
        for daemon in swarm.daemons
    }
    committed = {
        ExchangeId(PeerId(peer), nonce) for peer, record in records.items() for _, nonce in record.journal.unconfirmed
    }
    return [state_of(daemon, records[daemon.peer_id], committed) for daemon in swarm.daemons]


def state_of(daemon: LocalDaemon, record: PairRecord, committed: set[ExchangeId]) -> Vector:
    folder = daemon.folder / "state" / "snapshots"
    checkpoint = SnapshotStore(folder, max_bytes=1 << 30).newest_intact("checkpoint")
    assert checkpoint is not None
    tensors = safetensors.numpy.load_file(checkpoint.path)
    num_in_it = int(tensors["store.trainer.changes"][0])
    missing = [change.name for change in record.changes if change.number > num_in_it]
    accepted = [ExchangeId(one.initiator, one.nonce) for one in record.journal.prepared]
    missing += [name_of(key) for key in accepted if key in committed]
    state = kept(tensors, "store.")
    for name in missing:
        state = state + kept(safetensors.numpy.load_file(folder / "exchanges" / f"{name}.change"))
    return state


def half_done(swarm: LocalSwarm) -> set[str]:
    """Return the exchanges that one end has committed, and the other one neither has nor will."""
    records = {
        daemon.peer_id: load_record(daemon.folder / "state" / "exchanges", PairRecord, is_first_life=True)
        for daemon in swarm.daemons
    }
    committed: Counter[str] = Counter()
    accepted: Counter[str] = Counter()
    for daemon in swarm.daemons:
        names = {line["exchange"] for line in log_events(daemon.log_path, ("exchange_committed",))}
        prepared = records[daemon.peer_id].journal.prepared
        committed.update(names)
        accepted.update({name_of(ExchangeId(one.initiator, one.nonce)) for one in prepared} - names)
    assert len(committed) > 30
    return {name for name, count in committed.items() if count + accepted[name] != 2}


def test_nothing_is_half_done_whoever_is_killed_in_the_middle(tmp_path: Path) -> None:
    rng = random.Random(5)
    with LocalSwarm(tmp_path / "peers", FILE, COUNT, data=DataSettings(alpha=0.3), log=DEBUG) as swarm:
        swarm.start()
        until_done(swarm.daemons, swarm)
        until(lambda: all(num_exchanges(daemon) > 2 for daemon in swarm.daemons), swarm)
        swarm.stop(timeout_s=GUARD_S)
        before = models(swarm)
        swarm.start()
        for _ in range(6):
            victim = rng.choice(swarm.daemons)
            go_on(victim, rng.randrange(1, 10), swarm)
            victim.kill()
            victim.start()
        for daemon in swarm.daemons:
            go_on(daemon, 3, swarm)
        swarm.stop(timeout_s=GUARD_S)
        after = models(swarm)
    assert not half_done(swarm)
    size = float(np.abs(sum(before)).max())
    assert np.abs(sum(after) - sum(before)).max() < 1e-4 * size
    assert max(np.abs(one - after[0]).max() for one in after) < max(np.abs(one - before[0]).max() for one in before)
    assert all("Traceback" not in daemon.log_path.read_text() for daemon in swarm.daemons)
