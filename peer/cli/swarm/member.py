"""Checks and writes the folder of a device that joins: its key, its settings, its card and the task's files."""

import re
from collections.abc import Sequence
from itertools import chain, repeat
from pathlib import Path

import click

from peer.cli.init import (
    SWARM_FILE,
    listen_addresses,
    make_file,
    relative_path,
)
from peer.cli.terminal import PEER_FILE, peer_file_in
from peer.config.column_map import ColumnMap
from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import IdentitySettings, PeerFile, SwarmSettings, TrainSettings, store_for
from peer.config.reading import read_swarm_file, read_toml
from peer.config.spelling import doubtful_matches
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.config.template import change_setting, peer_toml
from peer.config.toml_text import as_tables
from peer.core.admission.messages import JoinAccepted, MemberAddress
from peer.core.admission.ticket import Ticket
from peer.errors import ConfigError
from peer.identity import peer_id_of
from peer.monitoring.diagnostics import doubts_about
from peer.quoting import escape_unprintable
from peer.train.local_task import note
from peer.train.team.task_files import (
    MODULES,
    check_module_name,
    check_name,
    is_content_of,
    task_files,
)

MAX_BOOTSTRAP = 32  # addresses
USABLE = re.compile(r"/[!-~]{1,255}")
"""An address that is safe to write into the settings. Addresses come from members, which may send anything."""


def addresses_to_listen_on(folder: Path, present: PeerFile, given: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses of an existing device or `peer.toml`, or else those for a new device."""
    if (folder / PEER_FILE).exists():
        is_written = "listen" in read_toml(folder / PEER_FILE, advice="").get("net", {})
        if is_written or (folder / SWARM_FILE).exists() or present.swarm.bootstrap:
            return present.net.listen
    return given or listen_addresses()


def check_folder(folder: Path, ticket: Ticket) -> None:
    """Raise `ConfigError` if the folder belongs to another swarm."""
    from peer.store.ownership import owner_of

    path = folder / SWARM_FILE
    if path.exists() and swarm_id(read_swarm_file(path)) != ticket.swarm:
        raise ConfigError(f"{path}: this device is in another swarm; name another folder")
    state = state_folder_in(folder)
    owner = owner_of(state)
    if owner is not None and owner.swarm != ticket.swarm.hex():
        raise ConfigError(f"{state}: holds the state of another swarm, {owner.name!r}; name another folder")


def state_folder_in(folder: Path) -> Path:
    """Return the state folder of the device in `folder`, which need not exist yet."""
    return peer_file_in(folder).store.folder if (folder / PEER_FILE).exists() else folder / PeerFile().store.folder


def pending_key(key: Path, folder: Path) -> Path:
    """Return the path for a copied device's new key until it is admitted. Raises `ConfigError`."""
    from peer.store.ownership import only_one_daemon

    if not key.exists():
        raise ConfigError(f"{key}: there is no key to replace; leave out --new-key")
    if _old_key(key).exists():
        raise ConfigError(f"{_old_key(key)}: a key was replaced here before; move this file away first")
    with only_one_daemon(state_folder_in(folder) / "daemon.lock", "store.folder"):
        return key.with_name(f"{key.name}.new")


def replace_key(key: Path, new: Path) -> None:
    """Replace the key. The old one is kept, because it may be the only copy."""
    key.rename(_old_key(key))
    new.rename(key)
    click.echo(f"kept    the old key as {relative_path(_old_key(key))}; delete it when the other device runs with it")


def _old_key(key: Path) -> Path:
    return key.with_name(f"{key.name}.old")


def save_epsilon(folder: Path, epsilon: float | None) -> None:
    """Save the ε that this site demands in `peer.toml`."""
    if epsilon is not None:
        change_setting(folder / PEER_FILE, "train", "max_epsilon", epsilon)


def save_discovery(folder: Path, discovery: DiscoverySettings) -> None:
    """Save the use of the public network in `peer.toml`."""
    present = peer_file_in(folder).discovery
    if discovery.public_nodes != present.public_nodes:
        change_setting(folder / PEER_FILE, "discovery", "public_nodes", list(discovery.public_nodes))
    if discovery.public_network != present.public_network:
        change_setting(folder / PEER_FILE, "discovery", "public_network", discovery.public_network)


def _bootstrap_addresses(places: Sequence[MemberAddress]) -> tuple[str, ...]:
    """Return all addresses of the first member, which has answered. The others share the remaining room."""
    ranks: dict[str, int] = {}
    for place in places:
        for rank, address in enumerate(place.addresses):
            ranks.setdefault(f"{address}/p2p/{peer_id_of(place.member)}", 0 if place is places[0] else rank)
    chosen = sorted(filter(USABLE.fullmatch, ranks), key=ranks.__getitem__)[:MAX_BOOTSTRAP]
    return tuple(address for address in ranks if address in chosen)


def write_settings(
    folder: Path,
    ticket: Ticket,
    welcome: JoinAccepted,
    swarm: SwarmFile,
    listen: tuple[str, ...],
    *,
    trains: bool,
    name: str,
    is_copy: bool = False,
) -> None:
    """Write `peer.toml` and the membership card. A copied folder keeps its settings."""
    from peer.admission.keyring import card_of, write_card

    settings = PeerFile(
        identity=IdentitySettings(name=name),
        swarm=SwarmSettings(bootstrap=_bootstrap_addresses((*welcome.places, *ticket.places)), start_from="newest"),
        net=NetSettings(listen=listen),
        train=TrainSettings(enabled=trains),
        store=store_for(swarm.limits.model_max_bytes),
    )
    make_file(folder / PEER_FILE, peer_toml(settings))
    if not is_copy and not (folder / SWARM_FILE).exists() and not peer_file_in(folder).swarm.bootstrap:
        _complete_settings(folder, settings)
    if welcome.door_key:
        card = peer_file_in(folder).swarm.card
        write_card(card, card_of(welcome))
        click.echo(f"made    {relative_path(card)}")


def _complete_settings(folder: Path, settings: PeerFile) -> None:
    """Add `settings` to a `peer.toml` that the user wrote before joining, for example to name a proxy."""
    written = read_toml(folder / PEER_FILE, advice="")
    defaults = as_tables(PeerFile())
    for table, values in as_tables(settings).items():
        for key, value in values.items():
            if value != defaults[table].get(key) and key not in written.get(table, {}):
                change_setting(folder / PEER_FILE, table, key, value)


def check_task_files(folder: Path, swarm: SwarmFile) -> None:
    """Raise `ConfigError` if a file of the swarm's task has an unsafe name, or a name that is taken."""
    for file in task_files(swarm.task):
        (check_module_name if file.parameter == MODULES else check_name)(file.name)
        path = folder / file.name
        if path.exists() and not (path.is_file() and is_content_of(file, path.read_bytes())):
            raise ConfigError(
                f"{path}: a file that is not the swarm's has this name; move it away, or name another folder"
            )


def write_task_files(folder: Path, swarm: SwarmFile, contents: tuple[bytes, ...]) -> None:
    """Write the files of the swarm's task beside the swarm file, without running them."""
    for file, content in zip(task_files(swarm.task), chain(contents, repeat(b"")), strict=False):
        if is_content_of(file, content):
            make_file(folder / file.name, content)
        elif not (folder / file.name).exists():
            click.echo(
                f"{file.name} was not received; copy it from another member to {relative_path(folder)}", err=True
            )


def save_data_settings(folder: Path, own: tuple[Path, ColumnMap]) -> None:
    """Save the path and the column map of this device's data in `peer.toml`."""
    path, columns = own
    present = peer_file_in(folder).data
    if path != present.path:
        change_setting(folder / PEER_FILE, "data", "path", str(path))
    for name, value in columns._asdict().items():
        if value != getattr(present.column_map, name):
            change_setting(folder / PEER_FILE, "data", name, value)
    chosen = doubtful_matches(columns).keys() - doubtful_matches(present.column_map).keys()  # by the user, just now
    if chosen:
        change_setting(folder / PEER_FILE, "data", "confirmed", sorted({*chosen, *(present.confirmed or ())}))
    if (doubts := doubts_about(peer_file_in(folder).data)) is not None:
        note(f"warning {doubts.says} {doubts.do}")


def warn_of_namesakes(welcome: JoinAccepted, name: str) -> None:
    """Name the members that have this device's name, as the earlier device of a site with a new disk has."""
    for key, other in welcome.names:
        if other == name:
            click.echo(
                f"warning Another member has the name {escape_unprintable(name)}, so this site may count twice.\n"
                "        If that is this site's earlier device and is lost, a founder retires it:\n"
                f"        murmuration swarm ban --keep-model {peer_id_of(key)}",
                err=True,
            )
