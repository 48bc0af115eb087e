"""Helpers of the commands about members: read, show and make tickets, and find members by name."""

import os
import re
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from peer.cli.announce import with_announced
from peer.cli.init import folder_named
from peer.cli.passphrases import passphrase_for
from peer.cli.terminal import is_terminal
from peer.config.components import SCRIPT_TASK, end_of_join, has_flower_app
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile
from peer.control.calls import PEERS, REGISTER, TICKET
from peer.control.client import NoDaemonError, OtherMachineError
from peer.core.admission.grants import chain_rejection, may_invite
from peer.core.admission.messages import MemberAddress
from peer.core.admission.ticket import Ticket, TicketError, read_ticket, ticket_text
from peer.core.routing.addresses import endpoint_of, is_name, scope_of, websocket_of
from peer.core.routing.kademlia import ip_of
from peer.errors import ConfigError
from peer.identity import Identity, is_peer_id, peer_id_of, public_key_in, verify
from peer.quoting import PlainTerminal, escape_unprintable, short_id
from peer.train.team.task_files import reads_local_data
from topology.text import NotTextError, text_of

if TYPE_CHECKING:
    from peer.admission.tickets import InvitationTerms

MAX_BYTES = 64 * 1024  # of a file with a ticket
MIN_ENDING = 6  # characters of a peer id that name a member; `murmuration peers` shows eight
_MAX_WORDS = 500
HALF_BLOCKS = "▀▄█"  # the characters of a compact QR code

_BEGINNING = re.compile(r"murmur\s*\d", re.IGNORECASE)
_NO_PART = re.compile(r"""=\r?\n|(?m:^[>\s]+)|[^\w\s]|[_\u00ad\u200b-\u200f\u2060\ufeff]""")
"""Characters that mail programs and web pages insert into a long word: soft line breaks, quotes, invisible marks."""


def ticket_in(given: str) -> Ticket:
    """Return the ticket in an argument: the ticket itself, a file that contains it, or `-` for standard input.

    The ticket may be quoted, broken into lines or surrounded by other words. Its checksum shows where it ends.
    Raises `ConfigError`, whose message never contains the ticket.
    """
    text = _text(given)
    beginning = _BEGINNING.search(text)
    words = _NO_PART.sub("", text[beginning.start() :] if beginning else text).split()
    try:
        return read_ticket("".join(words))
    except TicketError as error:
        for end in range(1, min(len(words), _MAX_WORDS)):
            try:
                return read_ticket("".join(words[:end]))
            except TicketError:
                continue
        raise ConfigError(str(error)) from None


def _text(given: str) -> str:
    """Return the argument itself, or the content of the file that it names."""
    if given != "-" and (_BEGINNING.search(given) or not os.path.isfile(given)):  # noqa: PTH113  takes names of any length
        return given
    name = "standard input" if given == "-" else given
    try:
        if given == "-":
            content = sys.stdin.buffer.read(MAX_BYTES + 1)
        else:
            with Path(given).open("rb") as file:
                content = file.read(MAX_BYTES + 1)
        if len(content) > MAX_BYTES:
            raise ConfigError(f"{name}: larger than {MAX_BYTES} bytes; that is not a ticket")
        return text_of(content)
    except OSError as error:
        raise ConfigError(f"{name}: cannot be read: {error.strerror}") from None
    except NotTextError as error:
        raise ConfigError(f"{name}{error}") from None


def show_code(text: str) -> None:
    """Print a ticket as a QR code for a terminal."""
    import segno

    try:
        code = segno.make_qr(text.upper(), error="l", mode="alphanumeric")
    except segno.DataOverflowError:  # of members whose addresses are very long
        click.echo("the ticket is too long for a QR code", err=True)
    else:
        out = sys.stdout.stream if isinstance(sys.stdout, PlainTerminal) else sys.stdout
        has_blocks = "?" not in HALF_BLOCKS.encode(out.encoding, "replace").decode(out.encoding)
        code.terminal(out, compact=has_blocks)  # the larger form needs only ASCII and colours


def invitation_lines(peer: PeerFile, text: str, label: str) -> list[str]:
    """Return the terms of this device's new ticket, and the command that joins with it."""
    ticket = read_ticket(text)
    inviter = peer.identity.name or short_id(peer_id_of(public_key_in(peer.identity.key)))
    folder = folder_named(label) or folder_named(f"{ticket.name}-member")
    if (invitation := ticket.invitation) is None:
        terms = [f"{inviter} invites devices to the swarm {ticket.name}."]
    else:
        terms = [
            f"{inviter} invites {_devices(invitation.uses)} to the swarm {ticket.name}.",
            f"The ticket is valid until {_when(invitation.expires)}. Keep it as secret as a password.",
        ]
    swarm = read_swarm_file(peer.swarm.file)
    has_script = swarm.task.name == SCRIPT_TASK and not has_flower_app(swarm)
    if swarm.membership.admission == "allow-list":
        terms.append("Each device also needs `murmuration swarm allow` with its peer id.")
    return [
        *map(escape_unprintable, terms),
        "",
        "On the other device, type:",
        "",
        f"  murmuration join {text} {folder}{end_of_join(swarm)}",
        "",
        f"`{folder}` is the new device's folder. You can choose another one.",
        *(["Replace `python train.py` with that site's command."] if has_script else []),
        *(["APP_FOLDER is that site's copy of the app. Add its --node-config."] if has_flower_app(swarm) else []),
        *(["Add --data FILE with that device's data, or `join` asks for it."] if reads_local_data(swarm.task) else []),
        *(["Add --data PATH with that site's data, or --no-train if it has none."] if swarm.jobs else []),
    ]


def warning_about(ticket: Ticket) -> str:
    """Return a warning if the ticket works only in this network, or else ""."""
    ways = [way for place in ticket.places for way in place.addresses]
    if ticket.public is not None or any(is_name(way) or scope_of(ip_of(way) or "") == "public" for way in ways):
        return ""
    return (
        "Only devices in this network can use the ticket, because no member can be reached from outside.\n"
        "For other devices, set discovery.public_network = true in peer.toml, or forward this device's port in the\n"
        "router and set reach.announce. Then restart the daemon and make a new ticket."
    )


public_network_option = click.option(
    "--public-network/--no-public-network",
    default=None,
    help="Find members through the public libp2p network (IPFS), if none has a public address. Default: ask, or no.",
)


def agrees_to_public_network(given: bool | None, *, takes_default: bool) -> bool:
    """Return the option's value, or else ask a terminal user. No device contacts strangers without consent."""
    if given is not None or takes_default or not is_terminal():
        return bool(given)
    click.echo(
        "Devices behind firewalls or home routers can find each other through the public libp2p network (IPFS).\n"
        "Its nodes see the IP address of this device, but neither the swarm nor its models.\n"
        "You do not need it in one LAN or VPN, or if one site can open a port."
    )
    return click.confirm("Use the public network?", default=False)


def _devices(uses: int) -> str:
    return "any number of devices" if not uses else "1 device" if uses == 1 else f"{uses} devices"


def terms_of(ticket: Ticket) -> list[str]:
    """Return the terms of a ticket as lines, without its secret."""
    invitation = ticket.invitation
    lines = [f"swarm       {ticket.name}", f"swarm id    {ticket.swarm.hex()}"]
    if invitation is None:
        lines.append("admits      no device, because the swarm is open or admits by peer id")
    else:
        expires = "never" if not invitation.expires else _when(invitation.expires)
        lines.append(f"admits      {_devices(invitation.uses)}")
        lines.append(f"expires     {expires}")
        lines.append(f"may invite  {'yes' if invitation.may_invite else 'no'}")
        lines.append(f"made by     {peer_id_of(invitation.inviter)}")
    for place in ticket.places:
        lines += [f"member      {address}/p2p/{peer_id_of(place.member)}" for address in place.addresses]
    if ticket.public is not None:
        lines.append(f"public      through {', '.join(ticket.public.nodes) or 'the well-known nodes of IPFS'}")
    return list(map(escape_unprintable, lines))


def _when(expires: int) -> str:
    date = time.strftime("%Y-%m-%d %H:%M", time.localtime(expires))
    return date if expires > time.time() else f"{date} (expired)"


def seconds_in(text: str) -> int:
    """Read a duration such as 90m, 12h or 7d. Raises `click.BadParameter`."""
    units = {"m": 60, "h": 3600, "d": 86_400}
    number, unit = text[:-1], text[-1:]
    if unit not in units or not (number.isascii() and number.isdecimal()) or not int(number):
        raise click.BadParameter(f"{text!r}: write a time such as 90m, 12h or 7d")
    return int(number) * units[unit]


def new_ticket(peer: PeerFile, terms: InvitationTerms, announced: Sequence[str] = ()) -> str:
    """Make a ticket, with or without a daemon. Raises `MurmurationError` if this device cannot make one.

    The addresses `announced` come first in it.
    """
    try:
        text = TICKET.send(peer, terms).ticket
    except NoDaemonError as error:
        if isinstance(error, OtherMachineError) and not (announced or peer.announced):
            raise  # the ticket would lead to this machine
        text = _ticket_without_daemon(peer, terms)
    return with_announced(text, public_key_in(peer.identity.key), announced) if announced else text


def display_name(peer: str, names: Mapping[str, str]) -> str:
    """Return a member's name, or else the end of its id."""
    return escape_unprintable(names.get(peer) or short_id(peer))


def names_of(peer: PeerFile) -> dict[str, str]:
    """Return the names of all peers that the daemon knows, also banned ones. A peer without a name has ""."""
    register, rows = REGISTER.send(peer), PEERS.send(peer).peers
    return {
        **{row.peer: "" for row in register.members},
        **{row.peer: "" for row in register.bans},
        **register.names,
        **{row.peer: row.name for row in rows},
    }


def member_id(peer: PeerFile, given: str) -> str:
    """Return the full id of a member that is given by its id, the end of its id, or its name. Raises `ConfigError`.

    The short name `zurich` means `zurich@host`, unless a member has exactly that name.
    """
    if is_peer_id(given):
        return given
    names = names_of(peer) if given else {}
    found = [one for one, name in names.items() if name == given or (len(given) >= MIN_ENDING and one.endswith(given))]
    found = found or [one for one, name in names.items() if name.rpartition("@")[0] == given]
    if len(found) == 1:
        return found[0]
    if found:
        choices = " or ".join(f"{one} ({escape_unprintable(names[one])})".removesuffix(" ()") for one in found[:4])
        raise ConfigError(f"{given[:80]!r} may be {choices}; give the full id")
    raise ConfigError(f"{given[:80]!r} is neither a peer id nor a member; `murmuration peers` lists the members")


def may_make_tickets(peer: PeerFile, swarm: SwarmFile, identity: Identity) -> bool:
    """Return whether the swarm's rules and this device's membership card allow it to make tickets."""
    from peer.admission.keyring import read_card
    from peer.admission.tickets import rules_of

    rules = rules_of(swarm)
    if rules.policy != "invite":
        return True
    card, key = read_card(peer.swarm.card), identity.public_key
    grants = card.grants if card is not None else ()
    return not chain_rejection(rules, key, grants, verify) and may_invite(rules, key, grants)


def _ticket_without_daemon(peer: PeerFile, terms: InvitationTerms) -> str:
    """Make a ticket that contains only this device's addresses."""
    from peer.admission.keyring import read_card
    from peer.admission.tickets import TicketBook, make_ticket, note_of

    swarm = read_swarm_file(peer.swarm.file)
    identity = Identity.load(peer.identity.key, passphrase_for(peer.identity.key))
    card = read_card(peer.swarm.card)
    grants = card.grants if card is not None else ()
    if not may_make_tickets(peer, swarm, identity):
        raise ConfigError("this device may not admit others; ask the founder, or a member that may invite")
    places, now_s = _own_addresses(peer, identity), time.time()
    ticket = make_ticket(
        swarm, places, inviter=identity, grants=grants, terms=terms, now_s=now_s, discovery=peer.discovery
    )
    if note := note_of(ticket, terms):
        TicketBook(peer.store.folder).add(note, now_s)
    return ticket_text(ticket)


def _own_addresses(peer: PeerFile, identity: Identity) -> tuple[MemberAddress, ...]:
    from peer.admission.tickets import member_addresses
    from peer.net.transport import expand

    listening = [(address, endpoint_of(address) or websocket_of(address)) for address in expand(peer.net.listen)]
    known = [address for address, endpoint in listening if endpoint is not None and endpoint.port]
    outside = [address for address in known if scope_of(ip_of(address) or "") != "loopback"]
    addresses = [*peer.announced, *(outside or known)]
    if not addresses:
        raise ConfigError(
            "this device's port is not known yet, because net.listen has port 0; "
            "start it with `murmuration run` and wait a few seconds, or write a port there"
        )
    return member_addresses({identity.peer_id: addresses})
