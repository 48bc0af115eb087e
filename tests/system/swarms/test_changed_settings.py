"""Whole devices whose founder changes a setting: all switch at one round, and who was away catches up."""

from pathlib import Path

import msgspec
import pytest
import trio

from peer.admission import settings
from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import ControlSettings, PeerFile, StoreSettings, SwarmSettings
from peer.config.swarm_file import MembershipSettings, MethodSettings, RoundSettings, SwarmFile
from peer.daemon import Daemon
from peer.identity import Identity
from peer.learning.trainer_setup import saved_round, train_config
from peer.state import own_chain
from peer.store.pause import Pause
from peer.store.snapshots import Origin, SnapshotStore
from peer.store.tensor_file import TensorFile
from peer.train.client.requests import AnyRequest, Train
from tests.doubles.inline_executor import InlineExecutor
from tests.doubles.memory_transport import MemoryNetwork
from tests.waiting import until
from topology.registry import ComponentSpec

ADA, BOB = (Identity(name.encode().ljust(32, b".")) for name in ("ada", "bob"))
SWARM = SwarmFile(
    name="birds",
    task=ComponentSpec("digits-mlp", {"hidden": 4}),
    topology=ComponentSpec("complete"),
    method=MethodSettings(batch_size=256),
    rounds=RoundSettings(interval_s=0.05, deadline_s=0.2),
    membership=MembershipSettings(founder=ADA.peer_id),
)


@pytest.fixture(autouse=True)
def _nobody_has_older_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a start, a device asks others for some seconds what they know of it before it writes."""
    monkeypatch.setattr(own_chain, "ALONE_S", 0.0)
    monkeypatch.setattr(own_chain, "PATIENCE_S", 0.0)


class Device:
    """A daemon that notes with which learning rate it began which round."""

    def __init__(self, folder: Path, who: Identity, network: MemoryNetwork, swarm: SwarmFile = SWARM) -> None:
        folder = folder / who.peer_id[-6:]
        folder.mkdir(exist_ok=True)
        peer = PeerFile(
            swarm=SwarmSettings(file=folder / "swarm.toml", card=folder / "membership.json"),
            net=NetSettings(profile="local"),
            discovery=DiscoverySettings(mdns="off", dht=False, rendezvous=False),
            store=StoreSettings(folder=folder / "state"),
            control=ControlSettings(socket=folder / "control.sock"),
        )
        executor = InlineExecutor(train_config(peer, swarm, who))
        self.rates: dict[int, float] = {}
        self._do = executor.do
        executor.do = self._noted  # type: ignore[method-assign]
        self.num_opened = 0
        self._open = executor.open
        executor.open = self._opened  # type: ignore[method-assign]
        self._executor = executor
        self.daemon = Daemon(peer, swarm, who, network.transport(who.peer_id[-6:], who.peer_id), executor)
        self.scope = trio.CancelScope()
        self.is_over = trio.Event()

    async def _opened(self) -> object:
        self.num_opened += 1
        return await self._open()

    async def _noted(self, request: AnyRequest) -> object:
        if isinstance(request, Train):
            self.rates[request.round] = self._executor._config.step.params["lr"]
        return await self._do(request)

    async def run(self, *, task_status: trio.TaskStatus[object]) -> None:  # noqa: ASYNC128  # the daemon does
        with self.scope:
            await self.daemon.run(task_status=task_status)
        self.is_over.set()

    async def stop(self) -> None:
        self.scope.cancel()
        await self.is_over.wait()

    def first_with(self, rate: float) -> int | None:
        return min((round for round, each in self.rates.items() if each == rate), default=None)


async def test_all_switch_at_one_round_and_who_was_away_catches_up(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(settings, "LEAD_S", 1.0)
    network = MemoryNetwork()

    async def starts(who: Identity) -> Device:
        device = Device(tmp_path, who, network)
        await nursery.start(device.run)
        return device

    ada = await starts(ADA)
    bob = await starts(BOB)
    bob.daemon.network.links.add_bootstrap(ada.daemon.parts.transport.addresses())
    await until(lambda: min(len(ada.rates), len(bob.rates)) > 3 and ada.daemon.network.links.is_linked(BOB.peer_id))
    await until(lambda: len(ada.daemon.node.membership.learners()) == 2)

    trainers = [device._executor._trainer for device in (ada, bob)]
    written = await ada.daemon.settings.set({"method.step.lr": 0.02}, ada.daemon.current.pace())
    from_round = written.revision.from_round
    await ada.daemon.state.handed_over()  # else others hear of it some seconds later
    await until(bob.daemon.admission.revisions)
    assert max(bob.rates) < from_round, "there was time to hear of it"
    await until(lambda: ada.first_with(0.02) and bob.first_with(0.02))
    for device in (ada, bob):
        assert max(round for round, rate in device.rates.items() if rate == 0.1) < from_round
        assert device.first_with(0.02) >= from_round
    assert [device._executor._trainer for device in (ada, bob)] == trainers, "they go on as they stand"
    progress = bob.daemon.current.learning.progress
    await until(lambda: progress.mixed and progress.mixed.num_mixed)
    assert ada.daemon.reporting.status().swarm_id == bob.daemon.reporting.status().swarm_id

    await bob.stop()
    at_once = settings.RoundPace(0, 1.0, counts_rounds=False)
    await ada.daemon.settings.set({"method.step.lr": 0.03, "rounds.interval_s": 0.01}, at_once)
    await until(lambda: ada.first_with(0.03))
    bob = await starts(BOB)
    bob.daemon.network.links.add_bootstrap(ada.daemon.parts.transport.addresses())
    await until(lambda: ada.daemon.network.links.is_linked(BOB.peer_id))
    await ada.daemon.state.handed_over()
    await until(lambda: bob.first_with(0.03))
    assert 0.1 not in bob.rates.values(), "what it knew before holds from its start"
    nursery.cancel_scope.cancel()


async def test_a_paused_device_loads_no_trainer_when_settings_change(tmp_path: Path, nursery: trio.Nursery) -> None:
    at_once = settings.RoundPace(0, 1.0, counts_rounds=False)
    for rate in (0.02, 0.03):  # the second life begins with changed settings
        device = Device(tmp_path, ADA, MemoryNetwork())
        device.daemon.pauses.set_pause(Pause())
        await nursery.start(device.run)
        before = device.daemon.current.learning
        await device.daemon.settings.set({"method.step.lr": rate}, at_once)
        await until(lambda device=device, before=before: device.daemon.current.learning is not before)
        await until(lambda device=device: device.daemon.pauses._held is device.daemon.current.learning.supervisor)
        assert device.num_opened == 0
        device.daemon.pauses.set_pause(None)
        await until(lambda device=device: len(device.rates) > 1)
        assert device.num_opened == 1
        assert set(device.rates.values()) == {rate}
        await until(lambda device=device: device.daemon.node.membership.own_record.trains)
        await device.stop()
    nursery.cancel_scope.cancel()


async def test_what_a_device_knows_of_the_pace_of_its_swarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    daemon = Device(tmp_path, ADA, MemoryNetwork()).daemon
    daemon.node.membership.learners = lambda: [ADA.peer_id, BOB.peer_id]
    monkeypatch.setattr("peer.runner.median_round", lambda _: 500)
    assert not daemon.current.pace().counts_rounds, "it has not seen how long a round takes"
    daemon.current._round_s, daemon.current._saved_round = 2.0, 30
    assert daemon.current.pace() == settings.RoundPace(30, 2.0, counts_rounds=True, pause_s=2.0)
    daemon.current.learning.progress.rest_s = 600.0
    assert daemon.current.pace().pause_s == 600.0, "rounds have just become rare"
    daemon.current.learning.progress.rest_s = 0.0
    daemon.pauses.set_pause(Pause())
    assert daemon.current.pace().round == 500, "the others have gone on"

    looks = []
    daemon.settings.look = lambda _, *, is_stuck: looks.append(is_stuck)
    for failures in (0, 1):
        daemon.current.learning.progress.num_failures = failures
        daemon.current.look()
    assert looks == [False, True], "also while the trainer starts again"
    monkeypatch.setattr("peer.runner.STUCK_LOOK_S", 0.01)
    with trio.move_on_after(0.05):
        await daemon.current.poll_while_stuck()
    assert looks[2:], "the remedy may have come before the trainer failed"


def _topics(daemon: Daemon) -> list[str]:
    return [notice.topic for notice in daemon.notices.all()]


async def test_a_move_is_no_news_any_more_when_its_founder_is_banned(tmp_path: Path) -> None:
    daemon = Device(tmp_path, ADA, MemoryNetwork()).daemon
    for ticket, topics in (("murmur1", ["moved"]), ("", [])):
        daemon.admission.successor = lambda ticket=ticket: ticket
        daemon.network._apply_founder_changes(daemon.current.look)
        assert _topics(daemon) == topics


PROTOCOLS = {
    "rounds": (ComponentSpec("rounds"), ComponentSpec("gossip")),
    "modest": (ComponentSpec("modest", {"watchdog_s": 0.2}), ComponentSpec("gossip")),
    "pairs": (ComponentSpec("pairs", {"rate": 20.0}), ComponentSpec("acid", {"chi1": 2.0, "chi2": 1.0})),
    "pushes": (ComponentSpec("pushes"), ComponentSpec("push-sum")),
}


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_learning_goes_on_with_more_rounds(protocol: str, tmp_path: Path, nursery: trio.Nursery) -> None:
    """All rounds are done when the founder adds some: the model and the count of rounds stay."""
    piece, algorithm = PROTOCOLS[protocol]
    method = MethodSettings(batch_size=256, algorithm=algorithm)
    rounds = RoundSettings(total=3, deadline_s=0.2)
    device = Device(
        tmp_path, ADA, MemoryNetwork(), msgspec.structs.replace(SWARM, protocol=piece, rounds=rounds, method=method)
    )
    await nursery.start(device.run)
    daemon = device.daemon
    await until(lambda: daemon.current.learning.progress.state == "done")
    at_once = settings.RoundPace(0, 1.0, counts_rounds=False)
    await daemon.settings.set({"rounds.total": 6, "method.batch_size": 128}, at_once)
    await until(lambda: daemon.reporting.status().total_rounds == 6)
    await until(lambda: daemon.current.learning.progress.state == "done")
    assert daemon.current.learning.round >= 5
    assert device._executor._config.batch_size == 128
    nursery.cancel_scope.cancel()


def test_a_device_goes_on_from_its_checkpoint_and_not_from_a_later_snapshot(tmp_path: Path) -> None:
    """By that round it tells which settings hold when it starts."""
    peer = PeerFile(store=StoreSettings(folder=tmp_path))
    assert saved_round(peer, SWARM) == 0
    store = SnapshotStore(tmp_path / "snapshots", max_bytes=1 << 30)
    store.commit("checkpoint", TensorFile({}), Origin(b"s" * 32, b"p" * 32, round=3, steps=0))
    store.commit("snapshot", TensorFile({}), Origin(b"s" * 32, b"p" * 32, round=8, steps=0))
    assert saved_round(peer, SWARM) == 3
