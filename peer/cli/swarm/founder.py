"""Writes the device of a new swarm's founder: its key, its settings, its card and the task's files."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from peer.cli.announce import save_announced
from peer.cli.brief import note_made
from peer.cli.init import (
    SWARM_FILE,
    chosen_name,
    listen_addresses,
    make_file,
    proposed_name,
    relative_path,
)
from peer.cli.swarm.flower import save_app
from peer.cli.swarm.guarantee import settle_budget
from peer.cli.terminal import PEER_FILE, peer_file_in
from peer.cli.tickets import agrees_to_public_network
from peer.config.net_settings import DiscoverySettings, NetSettings, ReachSettings
from peer.config.peer_file import FlowerSettings, IdentitySettings, PeerFile, TrainSettings, store_for
from peer.config.swarm_file import SwarmFile
from peer.config.template import change_setting, peer_toml, swarm_toml
from peer.planning.chosen_task import ChosenTask
from peer.planning.plan import (
    SwarmPlan,
)


class DeviceOptions(NamedTuple):
    """The options of `swarm new` that concern only this device."""

    listen: tuple[str, ...]
    announce: tuple[str, ...]
    public_network: bool | None
    passphrase: bool
    torch_device: str | None
    no_train: bool


def choose_device(folder: Path, origin: Path | None, options: DeviceOptions, *, takes_default: bool) -> PeerFile:
    """Return the settings of the founder's device, and ask for its name and about the public network."""
    present = peer_file_in(folder) if (folder / PEER_FILE).exists() else PeerFile()
    return PeerFile(
        identity=_choose_name(folder, origin, takes_default=takes_default),
        net=NetSettings(listen=options.listen or listen_addresses()),
        reach=ReachSettings(announce=options.announce),
        discovery=_choose_discovery(folder, origin, options.public_network, takes_default=takes_default),
        train=TrainSettings(enabled=not options.no_train, device=options.torch_device or present.train.device),
    )


def write_device(
    folder: Path,
    device: PeerFile,
    plan: SwarmPlan,
    app: FlowerSettings | None = None,
    save_site: Callable[[Path], None] | None = None,
) -> None:
    """Write all files but the key. The swarm file is the last one, so an interrupted command can be repeated."""
    store = store_for(plan.swarm.limits.model_max_bytes)
    make_file(folder / PEER_FILE, peer_toml(msgspec.structs.replace(device, store=store)))
    written = peer_file_in(folder)  # an existing file was kept
    if written.discovery.public_network != device.discovery.public_network:
        change_setting(folder / PEER_FILE, "discovery", "public_network", device.discovery.public_network)
    if written.train.device != device.train.device:
        change_setting(folder / PEER_FILE, "train", "device", device.train.device)
    save_announced(folder, device.reach.announce)
    _write_task(folder, plan.task)
    if app is not None:
        save_app(folder, app)
    if save_site is not None:
        save_site(folder)
    _make_card(folder, plan.swarm)
    settle_budget(written, plan.swarm)
    make_file(folder / SWARM_FILE, swarm_toml(plan.swarm))


def _choose_name(folder: Path, origin: Path | None, *, takes_default: bool) -> IdentitySettings:
    """Return the founder's name. An existing device keeps its name, also in a swarm that continues its old one."""
    if (folder / PEER_FILE).exists():
        return peer_file_in(folder).identity
    before = "" if origin is None else peer_file_in(origin).identity.name
    return IdentitySettings(name=chosen_name(before or proposed_name(folder), takes_default=takes_default))


def _choose_discovery(
    folder: Path, origin: Path | None, given: bool | None, *, takes_default: bool
) -> DiscoverySettings:
    """Return the use of the public network. An existing device keeps its answer, also with `--from`."""
    known = folder if (folder / PEER_FILE).exists() else origin
    before = DiscoverySettings() if known is None else peer_file_in(known).discovery
    if given is None and before.public_network:
        given = True
    agrees = agrees_to_public_network(given, takes_default=takes_default or origin is not None)
    return DiscoverySettings(public_network=agrees, public_nodes=before.public_nodes)


def _write_task(folder: Path, chosen: ChosenTask) -> None:
    """Write the task's files beside the swarm file, and the data path and consent into `peer.toml`."""
    for file in chosen.files.values():
        make_file(folder / file.path.name, file.content)
    for name, content in chosen.modules.items():
        make_file(folder / name, content)
    if chosen.data is not None:
        change_setting(folder / PEER_FILE, "data", "path", str(chosen.data))
    if chosen.code_sha256:
        change_setting(folder / PEER_FILE, "train", "trusts", [chosen.code_sha256])


def _make_card(folder: Path, swarm: SwarmFile) -> None:
    """Make the founder's membership card with a new discovery key, unless the swarm is open."""

    from peer.admission.keyring import MembershipCard, write_card

    if swarm.membership.admission != "open":
        path = peer_file_in(folder).swarm.card
        write_card(path, MembershipCard(door_key=os.urandom(32)))
        note_made(relative_path(path))
