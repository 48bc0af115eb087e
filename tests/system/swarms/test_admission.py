"""Daemons of a private swarm on the real transport: what one of them says of membership holds for all."""

import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from peer import identity
from peer.admission.keyring import MembershipCard, card_of, read_card, write_card
from peer.admission.tickets import InvitationTerms
from peer.cli.main import EXIT_CONFIG, EXIT_FAILED, exit_code_of
from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import (
    ControlSettings,
    IdentitySettings,
    PeerFile,
    StoreSettings,
    SwarmSettings,
    TrainSettings,
)
from peer.config.reading import read_peer_file
from peer.config.template import swarm_toml
from peer.core.admission.ticket import PREFIX, Ticket, read_ticket, ticket_text
from peer.daemon import Daemon
from peer.errors import ConfigError, JoinRejectedError
from peer.identity import Identity, is_encrypted
from peer.net.admission.joining import ask_to_join, discovery_name
from peer.net.libp2p_host import Libp2pTransport
from peer.store.ownership import Owner, claim, only_one_daemon, owner_of
from peer.store.pause import Pause, PauseFile
from tests.admission.house import FOUNDER, person, swarm_file
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from tests.waiting import until
from tests.wording import mentions

ANN, BOB, CAT, EVE = (person(name) for name in ("ann", "bob", "cat", "eve"))

NAMES = {BOB: "attic"}


class Village:
    """Devices with a folder each."""

    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self._folder = folder
        self._nursery = nursery
        self.daemons: dict[Identity, Daemon] = {}
        self.swarm = swarm_file()

    def peer_file(self, who: Identity, bootstrap: tuple[str, ...] = ()) -> PeerFile:
        folder = self._folder / who.peer_id[-6:]
        folder.mkdir(exist_ok=True)
        return PeerFile(
            identity=IdentitySettings(name=NAMES.get(who, "")),
            swarm=SwarmSettings(file=folder / "swarm.toml", card=folder / "membership.json", bootstrap=bootstrap),
            net=NetSettings(profile="local"),
            discovery=DiscoverySettings(mdns="off", dht=False, rendezvous=False),
            store=StoreSettings(folder=folder / "state"),
            train=TrainSettings(enabled=False),
            control=ControlSettings(socket=folder / "control.sock"),
        )

    async def starts(self, who: Identity, card: MembershipCard) -> Daemon:
        bootstrap = tuple(self.daemons[FOUNDER].parts.transport.addresses()) if self.daemons else ()
        peer = self.peer_file(who, bootstrap)
        write_card(peer.swarm.card, card)
        transport = Libp2pTransport(who.seed, ["/ip4/127.0.0.1/tcp/0"])
        daemon = self.daemons[who] = Daemon(peer, self.swarm, who, transport, None)
        await self._nursery.start(daemon.run)
        return daemon

    def ticket(self, inviter: Identity = FOUNDER, **terms: int) -> Ticket:
        return read_ticket(self.daemons[inviter].admission.ticket(InvitationTerms(**terms)))

    async def admission_of(self, who: Identity, ticket: Ticket) -> MembershipCard:
        transport = Libp2pTransport(who.seed, [])
        await self._nursery.start(transport.run)
        welcome, _ = await ask_to_join(transport, who, ticket, lambda line: None)
        return card_of(welcome)

    async def does(self, who: Identity, *words: str, code: int = 0) -> None:
        """Run a command for the device of `who`."""
        folder = self.peer_file(who).store.folder.parent
        (folder / "peer.toml").write_text("")  # the files are where the defaults say
        assert await trio.to_thread.run_sync(exit_code_of, [*words, str(folder)]) == code

    async def all_see(self, *members: Identity) -> None:
        expected = {member.peer_id for member in members}
        await until(lambda: all(set(self.daemons[who].node.membership.members()) == expected for who in members))


@pytest.fixture
async def village(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[Village]:
    village = Village(tmp_path, nursery)
    with trio.fail_after(GUARD_S):
        await village.starts(FOUNDER, MembershipCard(door_key=b"d" * 32))
        yield village
    nursery.cancel_scope.cancel()


async def test_a_ban_reaches_everybody_and_spares_whom_the_banned_one_invited(
    village: Village, capsys: pytest.CaptureFixture[str]
) -> None:
    await village.starts(ANN, await village.admission_of(ANN, village.ticket(may_invite=True)))
    await village.all_see(FOUNDER, ANN)
    for guest in (BOB, CAT):
        await village.starts(guest, await village.admission_of(guest, village.ticket(ANN)))
    await village.all_see(FOUNDER, ANN, BOB, CAT)

    await village.does(FOUNDER, "swarm", "ban", "nobody", code=EXIT_CONFIG)
    assert mentions(capsys.readouterr().err, "'nobody' … peer id … member")
    await village.does(FOUNDER, "swarm", "ban", ANN.peer_id[-8:])
    assert f"{ANN.peer_id} is banned\n" in capsys.readouterr().out
    await village.all_see(FOUNDER, BOB, CAT)
    for member in (FOUNDER, BOB, CAT):
        await until(lambda member=member: not village.daemons[member].network.links.is_linked(ANN.peer_id))
    await until(lambda: "banned" in village.daemons[ANN].reporting.status().shared.refused_by)
    for command, code in (("status", 0), ("doctor", EXIT_FAILED)):
        await village.does(ANN, command, code=code)
        said = " ".join(capsys.readouterr().out.split())
        assert mentions(said, "reject … banned")
        assert f"`murmuration swarm unban {ANN.peer_id} DIR`" in said
    posted = village.ticket(uses=0)
    await village.does(FOUNDER, "swarm", "withdraw", ticket_text(posted))
    assert "ticket revoked" in capsys.readouterr().out
    with pytest.raises(JoinRejectedError, match="was withdrawn"):
        await village.admission_of(EVE, posted)
    with pytest.raises(JoinRejectedError, match="banned"):
        await village.admission_of(ANN, village.ticket())
    await village.does(FOUNDER, "swarm", "allow", ANN.peer_id, code=EXIT_FAILED)
    assert f"is banned; `murmuration swarm unban {ANN.peer_id} /" in capsys.readouterr().err
    await village.does(FOUNDER, "swarm", "unban", ANN.peer_id)
    await village.does(FOUNDER, "swarm", "allow", ANN.peer_id)
    capsys.readouterr()
    await village.does(FOUNDER, "swarm", "ticket")
    ticket = read_ticket(next(line for line in capsys.readouterr().out.splitlines() if line.startswith(PREFIX)))
    by_name = Ticket(ticket.swarm, ticket.name, ticket.places)
    assert (await village.admission_of(ANN, by_name)).grants


async def test_a_ban_gives_the_swarm_another_door_key(village: Village) -> None:
    cards = {guest: await village.admission_of(guest, village.ticket()) for guest in (ANN, BOB, CAT)}
    before = village.ticket()
    for guest, card in cards.items():
        await village.starts(guest, card)
    await village.all_see(FOUNDER, ANN, BOB, CAT)
    village.daemons[CAT]._learning_scope.cancel()
    await until(village.daemons[CAT]._network_over.is_set)

    await village.daemons[FOUNDER].admission.ban(BOB.peer_id, "stolen", with_invited=False)
    names = village.daemons[BOB].network.access_control.names(0)
    await until(lambda: village.daemons[ANN].network.access_control.names(0) != names)
    assert village.daemons[ANN].network.access_control.names(0) == village.daemons[
        FOUNDER
    ].network.access_control.names(0)
    assert village.daemons[BOB].network.access_control.names(0) == names
    assert list(village.daemons[ANN].network.discovery._by_name) == list(
        village.daemons[ANN].network.access_control.names(0)
    )
    assert names[0] in village.daemons[FOUNDER].network.discovery._by_name, (
        "who was away may look for the founder there"
    )

    await village.starts(CAT, cards[CAT])  # was away, and has the first key alone
    await until(lambda: village.daemons[CAT].network.access_control.names(0) != names)
    eve = await village.admission_of(EVE, before)
    assert eve.door_key == cards[BOB].door_key
    assert discovery_name(eve.keys[0].key) == village.daemons[ANN].network.access_control.names(0)[0]
    await village.starts(EVE, eve)
    await village.all_see(FOUNDER, ANN, CAT, EVE)


async def test_a_second_founder_bans_and_people_see_who_may_be_here(
    village: Village, capsys: pytest.CaptureFixture[str]
) -> None:
    for guest in (ANN, BOB):
        await village.starts(guest, await village.admission_of(guest, village.ticket()))
    await village.all_see(FOUNDER, ANN, BOB)

    async def lists(who: Identity, *words: str) -> str:
        await village.does(who, "swarm", *words)
        printed = re.sub(r"(?m)^[-\d]{10} [:\d]{8} \[.*$", "", capsys.readouterr().out)  # the daemons log there, too
        return " ".join(printed.split())

    await village.does(ANN, "swarm", "demote", FOUNDER.peer_id, code=EXIT_FAILED)
    assert "only founders named before it" in capsys.readouterr().err
    assert f"{ANN.peer_id[-8:]} is a founder" in await lists(FOUNDER, "promote", ANN.peer_id[-8:])
    await until(lambda: ANN.peer_id in village.daemons[ANN].admission.policy.founders)
    assert f"{FOUNDER.peer_id[-8:]} the swarm file - {ANN.peer_id[-8:]}" in await lists(BOB, "founders")
    await until(lambda: "attic" in village.daemons[ANN].admission.register().names.values())
    assert f"attic {BOB.peer_id[-8:]} member" in await lists(ANN, "members")

    assert f"{BOB.peer_id} is banned" in await lists(ANN, "ban", "attic", "--reason", "stolen")
    await village.all_see(FOUNDER, ANN)
    assert f"attic {BOB.peer_id[-8:]} yes {ANN.peer_id[-8:]}" in await lists(FOUNDER, "bans")
    assert "is not banned" in await lists(ANN, "unban", "attic")

    await village.does(ANN, "swarm", "ticket", "--for", "class 3b", "--uses", "20")
    word = next(line for line in capsys.readouterr().out.splitlines() if line.startswith(PREFIX))
    name = read_ticket(word).invitation.id.hex()[:8]
    assert f"{name} class 3b 0 of 20" in await lists(ANN, "tickets")
    assert "ticket revoked" in await lists(ANN, "withdraw", name)
    assert await lists(ANN, "tickets") == "no open tickets"


async def test_a_device_leaves_and_keeps_its_model(
    village: Village, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = await village.starts(ANN, await village.admission_of(ANN, village.ticket()))
    await village.all_see(FOUNDER, ANN)
    founder = village.daemons[FOUNDER]
    await until(lambda: ANN.public_key in founder.state.electors())
    await ann.state.set_value("plan", "green")

    def end(_pid: int, _signal: int) -> None:  # the daemon is in this process
        trio.from_thread.run_sync(ann._learning_scope.cancel)

    monkeypatch.setattr("peer.cli.device.backup.os.kill", end)
    await village.does(ANN, "leave")
    assert f"left birds; {FOUNDER.peer_id[-8:]} keeps what this device has written" in capsys.readouterr().out
    assert founder.state.values.get("plan").value == "green"
    assert ANN.public_key not in founder.state.electors(), "more than half of the members are fewer now"
    assert not village.peer_file(ANN).swarm.card.exists()
    assert village.peer_file(ANN).store.folder.exists()


async def test_members_follow_a_swarm_that_goes_on_elsewhere(
    village: Village, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = await village.starts(ANN, await village.admission_of(ANN, village.ticket()))
    await village.all_see(FOUNDER, ANN)
    await village.does(ANN, "move", code=EXIT_FAILED)
    assert "this swarm has not moved" in capsys.readouterr().err

    await village.daemons[FOUNDER].admission.move(ticket_text(village.ticket()))
    await until(ann.admission.successor)
    await until(lambda: any(notice.topic == "moved" for notice in ann.notices.all()))
    folder = village.peer_file(ANN).store.folder.parent
    monkeypatch.setattr(identity, "SCRYPT_LOG2_N", 1)
    monkeypatch.setenv("MURMURATION_PASSPHRASE", "secret")
    identity.create_key_file(folder / "identity.key", identity.seal(ANN.seed, ANN.public_key, "secret"))
    PauseFile(folder / "state").write(Pause())
    (folder / "peer.toml").write_text(
        '[identity]\nname = "porch"\n[train]\nenabled = false\n[data]\npath = "birds.csv"\n'
    )
    line = ["move", str(folder), "--to", str(tmp_path / "new"), "--no-run"]
    assert await trio.to_thread.run_sync(exit_code_of, line) == 0
    moved = read_peer_file(tmp_path / "new" / "peer.toml")
    assert (moved.identity.name, moved.train.enabled, moved.data.path) == ("porch", False, folder / "birds.csv")
    assert moved.swarm.bootstrap[0].endswith(FOUNDER.peer_id)
    assert read_card(tmp_path / "new" / "membership.json").grants
    assert Identity.load(tmp_path / "new" / "identity.key", "secret").peer_id != ANN.peer_id
    assert is_encrypted(tmp_path / "new" / "identity.key")
    assert PauseFile(tmp_path / "new" / "state").read() == Pause()


async def test_a_founder_restored_from_a_backup_gets_the_rest_from_the_members(
    village: Village, nursery: trio.Nursery, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    founder = village.daemons[FOUNDER]
    folder = village.peer_file(FOUNDER).store.folder.parent
    identity.create_key_file(folder / "identity.key", identity.seal(FOUNDER.seed, FOUNDER.public_key, None))
    (folder / "swarm.toml").write_text(swarm_toml(swarm_file()))
    ann = await village.starts(ANN, await village.admission_of(ANN, village.ticket()))
    await village.all_see(FOUNDER, ANN)
    await until((folder / "state" / "addresses.json").exists)
    await village.does(FOUNDER, "leave", code=EXIT_FAILED)
    assert "only founder" in capsys.readouterr().err
    backup = ["backup", str(folder), str(tmp_path / "file")]
    assert await trio.to_thread.run_sync(exit_code_of, backup) == 0

    await founder.admission.ban(BOB.peer_id, "stolen", with_invited=False)
    await founder.state.set_value("plan", "green")
    await founder.settings.set({"method.step.lr": 0.02}, founder.current.pace())
    assert await founder.state.handed_over() == ANN.peer_id
    assert ann.state.values.get("plan").value == "green"
    founder._learning_scope.cancel()
    await until(lambda: FOUNDER.peer_id not in ann.node.membership.members())
    shutil.rmtree(folder)

    elsewhere = Village(tmp_path / "elsewhere", nursery)
    restore = ["restore", str(tmp_path / "file"), str(tmp_path / "elsewhere" / folder.name)]
    assert await trio.to_thread.run_sync(exit_code_of, restore) == 0
    card = read_card(tmp_path / "elsewhere" / folder.name / "membership.json")
    restored = await elsewhere.starts(Identity.load(tmp_path / "elsewhere" / folder.name / "identity.key"), card)
    await until(lambda: restored.settings.present.method.step.params == {"lr": 0.02})
    assert restored.state.values.get("plan").value == "green"
    assert restored.admission.policy.banned == {BOB.peer_id}
    assert read_ticket(restored.admission.ticket(InvitationTerms())).invitation is not None
    assert "both have one key" in capsys.readouterr().out


async def test_a_copy_of_a_running_device_stops_and_says_why(
    village: Village, nursery: trio.Nursery, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    card = await village.admission_of(ANN, village.ticket())
    original = await village.starts(ANN, card)
    await village.all_see(FOUNDER, ANN)
    await until(lambda: village.daemons[FOUNDER].network.links.is_linked(ANN.peer_id))

    elsewhere = Village(tmp_path / "elsewhere", nursery)
    (tmp_path / "elsewhere").mkdir()
    elsewhere.daemons[FOUNDER] = village.daemons[FOUNDER]
    peer = elsewhere.peer_file(ANN, tuple(village.daemons[FOUNDER].parts.transport.addresses()))
    shutil.copytree(village.peer_file(ANN).store.folder, peer.store.folder)
    write_card(peer.swarm.card, card)
    copy = Daemon(peer, swarm_file(), ANN, Libp2pTransport(ANN.seed, ["/ip4/127.0.0.1/tcp/0"]), None)
    await copy.run()  # it ends by itself
    nursery.start_soon(copy.wait_for_key, lambda: Libp2pTransport(ANN.seed, []))
    await until(peer.control.socket.exists)
    for command in ("status", "doctor"):
        await elsewhere.does(ANN, command, code=EXIT_FAILED if command == "doctor" else 0)
        said = " ".join(capsys.readouterr().out.split())
        assert mentions(said, "this device's key … 127.0.0.1 since")
        assert "--new-key` gives it a new key" in said

    await village.all_see(FOUNDER, ANN)
    assert original.network.links.is_linked(FOUNDER.peer_id)
    assert not original.notices.all()
    assert not village.daemons[FOUNDER].state.liars()


async def test_a_copied_folder_gets_a_key_of_its_own_and_keeps_the_rest(
    village: Village, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "copy"
    (folder / "state").mkdir(parents=True)
    identity.create_key_file(folder / "identity.key", identity.seal(ANN.seed, ANN.public_key, None))
    (folder / "peer.toml").write_text("[train]\nenabled = false\n")
    claim(folder / "state", Owner(swarm=village.ticket().swarm.hex(), name="birds", peer=ANN.peer_id))

    async def joins(ticket: Ticket, *words: str) -> int:
        line = ["join", ticket_text(ticket), str(folder), "--no-run", *words]
        return await trio.to_thread.run_sync(exit_code_of, line)

    with only_one_daemon(folder / "state" / "daemon.lock", "store.folder"):
        assert await joins(village.ticket(), "--new-key") == EXIT_CONFIG
    assert "another daemon runs here" in capsys.readouterr().err
    withdrawn = Ticket(village.ticket().swarm, "birds", village.ticket().places)
    assert await joins(withdrawn, "--new-key") == EXIT_FAILED
    assert Identity.load(folder / "identity.key").peer_id == ANN.peer_id, "a refusal changes nothing"

    assert await joins(village.ticket(), "--new-key") == 0
    new = Identity.load(folder / "identity.key")
    assert new.peer_id != ANN.peer_id
    assert (folder / "peer.toml").read_text() == "[train]\nenabled = false\n"
    assert Identity.load(folder / "identity.key.old").peer_id == ANN.peer_id
    card = read_card(folder / "membership.json")
    assert card is not None
    assert card.grants[-1].member == new.public_key
    assert owner_of(folder / "state") is None, "whoever runs next"
    capsys.readouterr()
    assert await joins(village.ticket(), "--new-key") == EXIT_CONFIG
    assert "key was replaced" in capsys.readouterr().err


async def test_a_device_without_grants_does_not_start(village: Village) -> None:
    with pytest.raises(ConfigError, match="no member of 'birds'"):
        await village.starts(ANN, MembershipCard(door_key=b"d" * 32))


async def test_a_member_without_a_seat_learns_why_and_enters_when_the_limit_is_raised(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    village = Village(tmp_path, nursery)
    village.swarm = swarm_file(max_members=2)
    with trio.fail_after(GUARD_S):
        founder = await village.starts(FOUNDER, MembershipCard(door_key=b"d" * 32))
        await village.starts(ANN, await village.admission_of(ANN, village.ticket()))
        await village.all_see(FOUNDER, ANN)
        grants = founder.admission._join_handler.grant(BOB.public_key, 1, may_invite=False)  # from long ago
        bob = await village.starts(BOB, MembershipCard(door_key=b"d" * 32, grants=grants))
        await until(lambda: any("the swarm is full" in notice.says for notice in bob.notices.all()))
        await until(lambda: all("can:limit" in row.capabilities for row in founder.members().peers))
        await village.does(FOUNDER, "swarm", "set", "limits.max_members", "3")
        await village.all_see(FOUNDER, ANN, BOB)
        assert not bob.notices.all()
    nursery.cancel_scope.cancel()
