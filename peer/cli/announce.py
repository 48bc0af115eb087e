"""The option `--announce`: the outside address of a mapped port, as on a rented machine."""

import re
from collections.abc import Sequence
from pathlib import Path

import click
from msgspec.structs import replace

from peer.cli.terminal import PEER_FILE
from peer.config.addresses import parse_address
from peer.config.template import change_setting
from peer.core.admission.ticket import read_ticket, ticket_text
from peer.core.routing.addresses import endpoint_of, scope_of, websocket_of
from peer.identity import peer_id_of

MAX_ANNOUNCED = 4  # as in `reach.announce`
_NAME = re.compile(r"^/dns[46]?/[\w.-]{1,100}/", re.ASCII)


def outside_address(given: str) -> str:
    """Return HOST:PORT as a TCP address in libp2p's notation, which is accepted too. Raises `ValueError`."""
    address = given
    if not given.startswith("/"):
        host, port = parse_address(given)
        kind = "dns4" if host.strip("0123456789.") else "ip4"
        address = f"/{'ip6' if ':' in host else kind}/{host}/tcp/{port}"
    numeric = _NAME.sub("/ip4/127.0.0.1/", address)
    endpoint = endpoint_of(numeric)
    is_plain = endpoint is not None and endpoint.port and scope_of(endpoint.ip) != "unusable"
    if "/p2p" in numeric or not (is_plain or websocket_of(address)):
        raise ValueError("no device can dial it")
    return address


def _checked(_ctx: click.Context, _option: click.Parameter, given: Sequence[str]) -> tuple[str, ...]:
    if len(given) > MAX_ANNOUNCED:
        raise click.BadParameter(f"give at most {MAX_ANNOUNCED} addresses")
    try:
        return tuple(map(outside_address, given))
    except ValueError:
        raise click.BadParameter("write the host and port that others dial, such as gpu.example.org:40022") from None


announce_option = click.option(
    "--announce",
    multiple=True,
    metavar="HOST:PORT",
    callback=_checked,
    help="An outside address that leads to this device's TCP port, for tickets. Repeatable.",
)


def save_announced(folder: Path, addresses: Sequence[str]) -> None:
    """Write the addresses into the device's `peer.toml`, if there are any."""
    if addresses:
        change_setting(folder / PEER_FILE, "reach", "announce", list(addresses))


def with_announced(text: str, inviter: bytes, addresses: Sequence[str]) -> str:
    """Return the ticket `text` with these addresses before the others of the member with the public key `inviter`."""
    from peer.admission.tickets import member_addresses

    ticket = read_ticket(text)
    members = {peer_id_of(inviter): list(addresses)}
    for place in ticket.places:
        members.setdefault(peer_id_of(place.member), []).extend(place.addresses)
    return ticket_text(replace(ticket, places=member_addresses(members)))
