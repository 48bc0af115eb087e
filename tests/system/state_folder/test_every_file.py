"""Each kind of file that daemons leave in a device's folder, damaged in each way: what must hold then."""

import contextlib
import random
import shutil
from collections.abc import Callable
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio

from peer.admission.keyring import read_card
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.swarm_file import swarm_id
from peer.core.merge.journal import GroupJournal
from peer.core.merge.secret_member import SecretJournal
from peer.errors import ConfigError
from peer.identity import Identity
from peer.learning.protocols.events import PairRecord, PushRecord, load_record
from peer.learning.trainer_setup import round_of_secret_mean
from peer.state.journal import open_journal
from peer.status.history import RoundHistory
from peer.store.address_book import AddressBook
from peer.store.incarnation import next_incarnation
from peer.store.ownership import Owner, claim, only_one_daemon, owner_of
from peer.store.record import read_record
from peer.store.snapshots import Kind, SnapshotStore
from tests.doubles.memory_transport import MemoryNetwork
from tests.state.authors import Author
from tests.system.state_folder.devices import PROTOCOLS, Device, live

Outcome = Callable[[Any, Any], bool]  # of what is known without damage, and with it


def same(sound: Any, found: Any) -> bool:
    return bool(found == sound)


def larger(sound: Any, found: Any) -> bool:
    return bool(found >= sound)


def nothing(sound: Any, found: Any) -> bool:
    return not found


def same_or_nothing(sound: Any, found: Any) -> bool:
    return same(sound, found) or nothing(sound, found)


def anything(sound: Any, found: Any) -> bool:
    return not isinstance(found, ConfigError)


def one_line(sound: Any, found: Any) -> bool:
    """The device does not start, and says which file it is."""
    return isinstance(found, ConfigError) and "\n" not in str(found) and "/device/" in str(found)


def same_or_one_line(sound: Any, found: Any) -> bool:
    return same(sound, found) or one_line(sound, found)


def anything_or_one_line(sound: Any, found: Any) -> bool:
    return anything(sound, found) or one_line(sound, found)


def begins_above(sound: Any, found: Any) -> bool:
    """Numbers that were used mean nothing else now."""
    return bool(found.num_changes > sound.num_changes)


# What a start finds out from the files -------------------------------------------------------------------------------


def incarnation(folder: Path) -> int:
    return next_incarnation(folder / "state" / "incarnation")


def own_values(folder: Path) -> object:
    said: list[str] = []
    reader = Author("reader")
    with contextlib.closing(open_journal(folder / "state" / "state.sqlite", said.append)) as journal:
        assert journal.forks() == []
        for entry in journal.entries():
            reader.documents.apply(entry)
    own = Identity.load(folder / "identity.key").public_key
    return {key: text for key, text in reader.documents.entries(own).items() if key[0] == "kv"}


def newest(kind: Kind) -> Callable[[Path], int]:
    """How many rounds are lost, and not told of."""

    def read(folder: Path) -> int:
        said: list[str] = []
        store = SnapshotStore(
            folder / "state" / "snapshots", max_bytes=10**9, on_damaged=lambda name, why: said.append(name)
        )
        num_removed = store.clean()
        found = store.newest_intact(kind)
        assert found is not None
        return found.header.round if not (said or num_removed) else -1

    return read


def pair_record(folder: Path) -> object:
    return load_record(folder / "state" / "exchanges", PairRecord, is_first_life=False)


def push_record(folder: Path) -> object:
    return load_record(folder / "state" / "shares", PushRecord, is_first_life=False)


def group_journal(folder: Path) -> object:
    return read_record(folder / "state" / "last-exchange", GroupJournal)


def secret_journal(folder: Path) -> object:
    return read_record(folder / "state" / "secret-merge-2", SecretJournal)


def secret_mean(folder: Path) -> object:
    return round_of_secret_mean(folder / "state", read_swarm_file(folder / "swarm.toml"))


def addresses(folder: Path) -> object:
    return AddressBook(folder / "state" / "addresses.json").read()


def curve(folder: Path) -> object:
    return [point.round for point in RoundHistory(folder / "state" / "history.jsonl").points]


def whose(folder: Path) -> object:
    swarm = read_swarm_file(folder / "swarm.toml")
    peer = Identity.load(folder / "identity.key").peer_id
    claim(folder / "state", Owner(swarm=swarm_id(swarm).hex(), name=swarm.name, peer=peer))
    return owner_of(folder / "state")


def lock(name: str) -> Callable[[Path], object]:
    def take(folder: Path) -> object:
        with only_one_daemon(folder / name, "store.folder"):
            return True

    return take


class File(NamedTuple):
    """What `read` must find after one flipped bit, when half is cut off, when it is empty, and when it is gone."""

    protocol: str  # whose device has one
    read: Callable[[Path], object]
    flip: Outcome
    cut: Outcome
    empty: Outcome
    gone: Outcome


def told(sound: Any, found: Any) -> bool:
    """An older one is there, and the operator hears of it."""
    return bool(found == -1)


def told_or_same(sound: Any, found: Any) -> bool:
    return told(sound, found) or same(sound, found)


FILES = {
    "identity.key": File(
        "rounds", lambda folder: Identity.load(folder / "identity.key"), one_line, one_line, one_line, one_line
    ),
    "peer.toml": File(  # the owner's text; an empty one means all defaults
        "rounds",
        lambda folder: read_peer_file(folder / "peer.toml"),
        anything_or_one_line,
        anything_or_one_line,
        anything,
        one_line,
    ),
    "swarm.toml": File(  # another text is another swarm
        "rounds",
        lambda folder: read_swarm_file(folder / "swarm.toml"),
        anything_or_one_line,
        anything_or_one_line,
        one_line,
        one_line,
    ),
    "membership.json": File(
        "rounds",
        lambda folder: read_card(folder / "membership.json"),
        anything_or_one_line,
        one_line,
        one_line,
        nothing,
    ),
    "control.sock.lock": File("rounds", lock("control.sock.lock"), same, same, same, same),
    "state/daemon.lock": File("rounds", lock("state/daemon.lock"), same, same, same, same),
    "state/owner.json": File("rounds", whose, anything_or_one_line, same, same, same),
    "state/incarnation": File("rounds", incarnation, larger, same, same, same),
    "state/incarnation.copy": File("rounds", incarnation, larger, same, same, same),
    "state/addresses.json": File("rounds", addresses, anything, nothing, nothing, nothing),
    "state/history.jsonl": File("rounds", curve, anything, anything, nothing, nothing),  # lines that can be read stay
    "state/state.sqlite": File("rounds", own_values, same, same, same, same),
    "state/state.own": File("rounds", own_values, same, same, same, same),
    "state/snapshots/checkpoint-*.json": File("rounds", newest("checkpoint"), told_or_same, told, told, told),
    "state/snapshots/checkpoint-*.safetensors": File("rounds", newest("checkpoint"), told, told, told, told),
    "state/snapshots/snapshot-*.json": File("rounds", newest("snapshot"), *4 * [anything]),
    "state/snapshots/snapshot-*.safetensors": File("rounds", newest("snapshot"), *4 * [anything]),
    "state/last-exchange": File("rounds", group_journal, same, nothing, nothing, nothing),
    "state/secret-merge-2": File("secret", secret_journal, same, nothing, nothing, nothing),
    "state/secret-mean": File("secret", secret_mean, anything, nothing, nothing, nothing),
    "state/exchanges": File("pairs", pair_record, same, begins_above, begins_above, begins_above),
    "state/shares": File("pushes", push_record, same, begins_above, begins_above, begins_above),
}
OF_A_MOMENT = ("state/snapshots/exchanges/*", "state/snapshots/model-under-masks")
"""What exchanges in pairs and shares are made of: `exchange_lost` and `share_lost` in the log, when one is damaged."""
OF_THE_CONTENT_STORE = ("state/content/*",)


@pytest.fixture(scope="module")
def devices(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("d")
    trio.run(live, folder)
    return folder


def names(device: Path) -> list[str]:
    return sorted(str(path.relative_to(device)) for path in device.rglob("*") if path.is_file())


def test_the_table_names_every_kind_of_file(devices: Path) -> None:
    found = {name for protocol in PROTOCOLS for index in "01" for name in names(devices / protocol / index)}
    patterns = (*FILES, *OF_A_MOMENT, *OF_THE_CONTENT_STORE)
    assert [name for name in sorted(found) if not any(fnmatch(name, pattern) for pattern in patterns)] == []
    assert [pattern for pattern in FILES if not any(fnmatch(name, pattern) for name in found)] == []


def damaged(content: bytes, how: str) -> list[bytes]:
    """Return this content, damaged: by one bit here or there, or otherwise."""
    if how == "flip":
        rng = random.Random(len(content))
        bits = [rng.randrange(8 * len(content)) for _ in range(10)]
        number = int.from_bytes(content, "big")
        return [(number ^ 1 << bit).to_bytes(len(content), "big") for bit in bits]
    return [content[: len(content) // 2] if how == "cut" else b""]


@pytest.mark.parametrize("how", ["flip", "cut", "empty", "gone"])
@pytest.mark.parametrize("pattern", FILES)
def test_a_damaged_file(devices: Path, tmp_path: Path, pattern: str, how: str) -> None:
    file = FILES[pattern]
    device = tmp_path / "device"

    def anew() -> Path:
        shutil.rmtree(device, ignore_errors=True)
        source = devices / file.protocol / "0"
        shutil.copytree(source, device, ignore=shutil.ignore_patterns("content", "*.sock"))
        return device / max(name for name in names(device) if fnmatch(name, pattern))

    content = anew().read_bytes()
    sound = file.read(device)
    for wrong in damaged(content, how):
        path = anew()
        path.unlink() if how == "gone" else path.write_bytes(wrong)
        try:
            found = file.read(device)
        except ConfigError as error:
            found = error
        assert getattr(file, how)(sound, found), (found, sound)
        if not isinstance(found, ConfigError):
            file.read(device)  # and the start after that


async def test_a_device_on_which_a_later_version_has_trained_does_not_start_and_keeps_all(
    devices: Path, tmp_path: Path
) -> None:
    device = tmp_path / "device"
    shutil.copytree(devices / "rounds" / "0", device, ignore=shutil.ignore_patterns("*.sock"))
    snapshots = device / "state" / "snapshots"
    header = max(snapshots.glob("checkpoint-*.json"))
    header.write_text(header.read_text().replace('"version": 1', '"version": 2'))
    before = {path.name: path.read_bytes() for path in snapshots.iterdir()}
    with pytest.raises(ConfigError, match=f"^{header}: written by a later version of Murmuration, and left as it is; "):
        Device(device, "rounds", 0, MemoryNetwork())
    assert {path.name: path.read_bytes() for path in snapshots.iterdir()} == before
