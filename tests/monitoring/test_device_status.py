"""A daemon's notices, and its status after a restart."""

from pathlib import Path

import msgspec
import pytest
import trio

from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import ControlSettings, DataSettings, PeerFile, StoreSettings, SwarmSettings
from peer.config.swarm_file import MethodSettings, PrivacySettings, RoundSettings, SwarmFile, example_swarm
from peer.core.messages import PeerId
from peer.daemon import Daemon
from peer.identity import Identity
from peer.learning import gain as node_gain
from peer.learning import held_out
from peer.learning.trainer_setup import SNAPSHOTS, train_config
from peer.monitoring import metrics_history
from peer.monitoring.notice_texts import note_damage, note_labels, why_labels_are_unchecked
from peer.state import member_report, own_chain
from peer.status.notices import Notices
from peer.store.snapshots import Origin, SnapshotStore
from peer.system.atomic import HashingWriter
from peer.train.client.requests import LabelSuspects
from tests.doubles.inline_executor import InlineExecutor
from tests.doubles.memory_transport import MemoryNetwork
from tests.train.team import team
from tests.waiting import until
from topology.registry import ComponentSpec


def test_labels_in_doubt_are_shown_until_they_are_right():
    notices = Notices()
    names = {PeerId("12D3b"): "budapest"}
    note_labels(notices, LabelSuspects(members=(PeerId("12D3b"),), classes=("no", "yes")), names.__getitem__)
    (notice,) = notices.all()
    assert notice.says.endswith("Are the labels of budapest right?")
    assert "'no' and 'yes' are swapped" in notice.do
    note_labels(notices, LabelSuspects(own=True), names.__getitem__)
    (notice,) = notices.all()
    assert "this device" in notice.says
    assert "wrong sign" in notice.do
    assert "data.path" in notice.do
    note_labels(notices, LabelSuspects(), names.__getitem__)
    assert notices.all() == ()


def test_labels_stay_unchecked_where_only_models_may_depend_on_them():
    plain = example_swarm()
    assert why_labels_are_unchecked(plain) == ""
    private = msgspec.structs.replace(plain, privacy=PrivacySettings(noise=1.0))
    assert "[privacy]" in why_labels_are_unchecked(private)
    secret = msgspec.structs.replace(plain, protocol=ComponentSpec("rounds", {"group": True, "secret": True}))
    assert "secret merge" in why_labels_are_unchecked(secret)


# A device that is paused shows the round and the model that it has, though its trainer does not start.


SWARM = SwarmFile(name="rests", task=ComponentSpec("digits-mlp", {"hidden": 8}), method=MethodSettings(gossip_steps=2))
WHO = Identity(b"a" * 32)


class Bytes:
    size_bytes = 1

    def write(self, sink: HashingWriter) -> None:
        sink.write(b"x")


async def test_the_round_of_the_checkpoint_is_shown_before_the_trainer_opens(tmp_path: Path) -> None:
    peer = PeerFile(store=StoreSettings(folder=tmp_path))
    store = SnapshotStore(tmp_path / SNAPSHOTS, max_bytes=1 << 20)
    for round in (8, 10):
        store.commit("checkpoint", Bytes(), Origin(bytes(32), bytes(32), round=round, steps=5 * round))
    transport = MemoryNetwork().transport("a", WHO.peer_id)
    daemon = Daemon(peer, SWARM, WHO, transport, InlineExecutor(train_config(peer, SWARM, WHO)))
    status = daemon.reporting.status()
    daemon.close()
    assert (status.round, status.saved.round) == (5, 5), "a round has two exchanges"


SITE = """
    def data(path):
        x, _ = pairs(300, seed={label})
        return TensorDataset(x + 4 * {label} - 2, torch.full((300,), {label}))
"""


async def test_a_device_that_trained_alone_shows_its_gain_also_after_a_restart(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each device has one class, so a model that was trained alone is right only on its own device."""
    for module, name in ((own_chain, "ALONE_S"), (own_chain, "PATIENCE_S")):
        monkeypatch.setattr(module, name, 0.0)
    for module, name in (
        (metrics_history, "LOOK_S"),
        (node_gain, "LOOK_S"),
        (member_report, "LOOK_S"),
        (member_report, "MIN_PAUSE_S"),
    ):
        monkeypatch.setattr(module, name, 0.1)
    monkeypatch.setattr(member_report, "ENTRIES_PER_S", 100.0)
    monkeypatch.setattr(held_out, "MIN_PAUSE_S", 0.1)
    network = MemoryNetwork()
    swarm = msgspec.structs.replace(
        SWARM, method=MethodSettings(batch_size=64), rounds=RoundSettings(interval_s=0.1, deadline_s=0.2)
    )

    async def run(label: int, *, task_status: trio.TaskStatus[tuple[Daemon, trio.CancelScope, trio.Event]]) -> None:
        folder, who = tmp_path / str(label), Identity(bytes([label]) * 32)
        peer = PeerFile(
            swarm=SwarmSettings(file=folder / "swarm.toml", card=folder / "membership.json"),
            net=NetSettings(profile="local"),
            discovery=DiscoverySettings(mdns="off", dht=False, rendezvous=False),
            store=StoreSettings(folder=folder / "state"),
            control=ControlSettings(socket=folder / "control.sock"),
            data=DataSettings(path=folder / "task.py"),
        )
        task = team(folder, SITE.format(label=label)).task
        executor = InlineExecutor(msgspec.structs.replace(train_config(peer, swarm, who), task=task))
        daemon, is_over = Daemon(peer, swarm, who, network.transport(str(label), who.peer_id), executor), trio.Event()
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as inner:
                await inner.start(daemon.run)
                task_status.started((daemon, scope, is_over))
        is_over.set()

    founder, scope, is_over = await nursery.start(run, 0)
    await until(lambda: founder.reporting.status().round > 2 and founder.content.newest_public, every_s=0.05)
    newcomer, _, _ = await nursery.start(run, 1)
    newcomer.network.links.add_bootstrap(founder.parts.transport.addresses())
    await until(lambda: (gain := founder.reporting.status().gain) and gain.together > 0.9, every_s=0.05)
    gain = founder.reporting.status().gain
    assert (gain.members, gain.rows) == (2, founder.reporting.status().common.rows)
    assert gain.alone < 0.7
    assert gain.rounds_alone > 2

    scope.cancel()
    await is_over.wait()
    founder, _, _ = await nursery.start(run, 0)
    founder.network.links.add_bootstrap(newcomer.parts.transport.addresses())
    await until(lambda: founder._alone.measured and founder.reporting.status().gain, every_s=0.05)
    again = founder.reporting.status().gain
    assert (again.alone, again.rounds_alone) == (gain.alone, gain.rounds_alone)
    nursery.cancel_scope.cancel()


def test_damage_in_the_store_has_the_remedy_for_its_kind() -> None:
    notices = Notices()
    note_damage(notices, "bafy1", "its file is missing")
    note_damage(notices, "index.sqlite", "it lacked 2 files")
    file, index = notices.all()
    assert "`murmuration fetch bafy1`" in file.do
    assert "was rebuilt" in index.says
    assert "fetch" not in index.do
