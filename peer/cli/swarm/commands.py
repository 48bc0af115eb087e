"""The command `swarm`: tickets, members, founders, bans and settings. `swarm new` is in `peer.cli.swarm.new`."""

import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from peer.cli.announce import announce_option
from peer.cli.formatting import UNKNOWN, plain_table, print_wide, seconds
from peer.cli.swarm.new import new
from peer.cli.swarm.values import value_in
from peer.cli.swarm.versions import finish, rollback
from peer.cli.terminal import command_for, echo_json, folder_argument, json_option, peer_file_in
from peer.cli.tickets import (
    display_name,
    invitation_lines,
    member_id,
    names_of,
    new_ticket,
    seconds_in,
    show_code,
    terms_of,
    ticket_in,
    warning_about,
)
from peer.config.changes import changed as with_changes
from peer.config.declarations import declared_settings
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file, settings_of
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import toml_value
from peer.config.traits import with_recorded_traits
from peer.control import calls
from peer.control.calls import (
    Call,
    Changed,
    ChangeRequest,
    ChangeRow,
    MemberRequest,
    MembershipResult,
    SettingsView,
    TicketMade,
)
from peer.core.admission.ticket import SHORT_ID, read_ticket, ticket_text
from peer.errors import ConfigError
from peer.identity import is_peer_id
from peer.quoting import escape_unprintable, listed, short_id
from peer.status.members import BanRow, FounderRow, MemberRow, TicketRow

Cells = Callable[[Any, Mapping[str, str]], tuple[str, ...]]
"""Turns a row of the register, and the names of peers, into the cells of a table."""


@click.group(commands=[finish, rollback, new])
def swarm() -> None:
    """Create a swarm and manage its members."""


def _add_list(name: str, summary: str, headings: tuple[str, ...], cells: Cells, if_empty: str) -> None:
    """Add the command that lists the field `name` of the register."""

    @swarm.command(name, help=summary)
    @folder_argument
    @json_option
    def command(folder: Path, as_json: bool) -> None:
        register = calls.REGISTER.send(peer_file_in(folder))
        rows = getattr(register, name)
        if as_json:
            echo_json({name: rows, "names": register.names})
        elif rows:
            print_wide(plain_table(headings, (cells(row, register.names) for row in rows)))
        else:
            click.echo(if_empty)


def _member(row: MemberRow, names: Mapping[str, str]) -> tuple[str, ...]:
    by, is_online = display_name(row.by, names) if row.by else UNKNOWN, "yes" if row.is_here else "no"
    return display_name(row.peer, names), short_id(row.peer), row.role, by, _day(row.since_s), is_online


def _founder(row: FounderRow, names: Mapping[str, str]) -> tuple[str, ...]:
    by = display_name(row.by, names) if row.by else "the swarm file" if row.since_s is None else "the members"
    return display_name(row.peer, names), short_id(row.peer), by, _day(row.since_s)


def _ban(row: BanRow, names: Mapping[str, str]) -> tuple[str, ...]:
    by = ", ".join(display_name(one, names) for one in row.by) or "its key was used by two devices"
    is_banned = "yes" if row.is_banned else "not yet: more members must ban it"
    return display_name(row.peer, names), short_id(row.peer), is_banned, by, _day(row.since_s), row.reason or UNKNOWN


def _ticket(row: TicketRow, names: Mapping[str, str]) -> tuple[str, ...]:
    used = f"{row.used} of {row.uses}" if row.uses else f"{row.used}"
    ends = UNKNOWN if row.ends_s is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(row.ends_s))
    return row.id[:8], row.label or UNKNOWN, used, ends, display_name(row.by, names)


def _day(at_s: float | None) -> str:
    return UNKNOWN if at_s is None else time.strftime("%Y-%m-%d", time.localtime(at_s))


_add_list(
    "members",
    "List all members of the swarm, also offline ones, with their role and the member that admitted them.",
    ("name", "peer", "role", "admitted by", "since", "running"),
    _member,
    "the swarm has no members yet",
)
_add_list(
    "founders",
    "List the founders of the swarm. Founders ban members, change settings and name other founders.",
    ("name", "peer", "named by", "since"),
    _founder,
    "this swarm has no founder",
)
_add_list(
    "bans",
    "List the banned devices, with the author and the reason of each ban.",
    ("name", "peer", "banned", "by", "since", "reason"),
    _ban,
    "no device is banned",
)
_add_list(
    "tickets",
    "List the tickets that can still be used. Unused tickets that other devices made are not known here.",
    ("ticket", "for", "used", "ends", "made by"),
    _ticket,
    "no open tickets",
)


def _send_about(
    call: Call[MemberRequest, MembershipResult], folder: Path, member: str, **options: Any
) -> MembershipResult:
    """Make a call about a member that is given by id or name."""
    peer = peer_file_in(folder)
    return call.send(peer, MemberRequest(peer=member_id(peer, member), **options))


@swarm.command()
@click.argument("peer")
@folder_argument
def promote(peer: str, folder: Path) -> None:
    """Make PEER (a name, or an id from `murmuration swarm members`) a founder.

    Founders ban members, change settings and name other founders. With a second founder, the swarm survives the loss of
    this device. If all founders are lost, more than half of the members can elect a new one with this command. An
    offline member keeps its vote for two hours at most.
    """
    result = _send_about(calls.PROMOTE, folder, peer)
    click.echo(f"{peer} is a founder" if result.is_founder else _ballot(peer, result))


def _ballot(peer: str, result: MembershipResult) -> str:
    missing = result.votes_needed - result.votes
    runs = "member runs" if missing == 1 else "members run"
    return (
        f"{peer} has {result.votes} of {result.votes_needed} votes. It will be a founder when {missing} more "
        f"{runs} this command. Members that are offline have a vote for up to two hours"
    )


@swarm.command()
@click.argument("peer")
@folder_argument
def demote(peer: str, folder: Path) -> None:
    """Turn the founder PEER into an ordinary member.

    Only founders that were named before PEER can do this. PEER's bans and changes of settings stay in force.
    """
    _send_about(calls.DEMOTE, folder, peer)
    click.echo(f"{peer} is no longer a founder. It can still invite others; only a ban ends that.")


@swarm.command()
@click.argument("old", metavar="OLD", type=click.Path(path_type=Path))
@click.argument("new", metavar="NEW", type=click.Path(path_type=Path))
def move(old: Path, new: Path) -> None:
    """Invite all members of the swarm in OLD to the swarm in NEW. Both are folders of devices whose daemons run.

    `murmuration swarm new NEW --from OLD` creates the new swarm with the old one's model. Each member then runs
    `murmuration move`, which keeps its settings and data.
    """
    from peer.admission.tickets import MAX_VALID_S, InvitationTerms

    before, after = peer_file_in(old), peer_file_in(new)
    if read_swarm_file(after.swarm.file).membership.admission == "allow-list":
        raise ConfigError(
            f"{new}: this swarm admits only devices that were allowed by their peer id, so a ticket does not work; "
            "make one with `murmuration swarm new --admission invite`"
        )
    others = len(calls.REGISTER.send(before).members) - 1
    if not others:
        click.echo("the swarm has no other members")
        return
    terms = InvitationTerms(uses=others, valid_s=MAX_VALID_S, label=f"members of {old.resolve().name}")
    calls.MOVE.send(before, TicketMade(ticket=new_ticket(after, terms)))
    click.echo(f"{others} member{'s' if others > 1 else ''} can follow with `murmuration move`, within 30 days")


@swarm.command("set", context_settings={"ignore_unknown_options": True})  # -1 is a value
@click.argument("key", metavar="KEY")
@click.argument("value", metavar="VALUE")
@folder_argument
def set_(key: str, value: str, folder: Path) -> None:
    """Change the setting KEY of the whole swarm to VALUE, e.g. method.step.lr 0.02.

    Only founders can change settings. All devices switch at the same round, and offline ones when they reconnect. A few
    settings cannot change in a running swarm; the command then explains the alternative.
    """
    peer = peer_file_in(folder)
    parsed = value_in(value, key)
    changes = {key: parsed, **_new_traits(peer, key, parsed)}
    _report_change(calls.CHANGE_SETTINGS.send(peer, ChangeRequest(set=changes)))


@swarm.command()
@folder_argument
@click.option("--history", is_flag=True, help="List all changes, with time, author and first round.")
@click.option("--undo", is_flag=True, help="Undo the newest change. Repeat it to undo earlier ones.")
@json_option
def settings(folder: Path, history: bool, undo: bool, as_json: bool) -> None:
    """Show the current settings of the swarm: swarm.toml with the changes that founders have made."""
    peer = peer_file_in(folder)
    if undo:
        _report_change(calls.UNDO_SETTINGS.send(peer))
        return
    found = calls.SETTINGS.send(peer)
    if as_json:
        echo_json(found)
    elif history:
        names = names_of(peer)
        lines = [_history_line(row, names) for row in found.history]
        click.echo("\n".join(lines or ["nothing has been changed since the swarm began"]))
    else:
        click.echo("\n".join(_as_toml(found)))


def _new_traits(peer: PeerFile, key: str, value: Any) -> dict[str, Any]:
    """Return the change of `method.traits` for a setting that names a plug-in, which the daemon must not import."""
    named = re.fullmatch(r"method\.(mixer|step|weights)(\.rule)?(\.name|\.gate)?", key)
    if named is None:
        return {}
    view = calls.SETTINGS.send(peer)
    method = with_changes(settings_of(view.settings, SwarmFile, "the settings"), {key: value}).method
    recorded = [row.set["method.traits"] for row in view.history if row.holds and "method.traits" in row.set]
    if recorded:  # the newest change may still wait for its round
        method = replace(method, traits=tuple(recorded[-1]))
    traits = with_recorded_traits(method, [named[1]]).traits
    return {"method.traits": list(traits)} if traits != method.traits else {}


def _report_change(changed: Changed) -> None:
    chosen = {path: value for path, value in changed.set.items() if path != "method.traits" or value} or changed.set
    settings = ", ".join(_shown(path, value) for path, value in chosen.items())
    devices = "This device switches" if changed.num_devices == 1 else f"{changed.num_devices} devices switch"
    when = "at once" if not changed.from_round else f"in round {changed.from_round:,}"
    soon = f", in about {seconds(changed.in_s)}" if changed.in_s >= 1 else ""
    click.echo(f"{devices} to {settings} {when}{soon}.")
    for warning in changed.warnings:
        click.echo(f"warning {warning}", err=True)


def _shown(path: str, value: Any) -> str:
    return escape_unprintable(f"{path} as in the beginning" if value is None else f"{path} = {toml_value(value)}")


def _history_line(row: ChangeRow, names: Mapping[str, str]) -> str:
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(row.written_s))
    begins = f"from round {row.from_round:,}" if row.from_round else "at once"
    settings = ", ".join(_shown(path, value) for path, value in row.set.items())
    return f"{when}  {display_name(row.author, names)}  {settings}  {begins}{'' if row.holds else '  (undone)'}"


def _as_toml(found: SettingsView) -> Iterator[str]:
    """Yield the settings as lines of a swarm file. A changed setting has its original value as a comment."""

    def line(path: str, value: Any) -> str:
        name = path.rpartition(".")[2]
        before = found.changed.get(path)
        comment = "" if before is None else f"    # {toml_value(before)} in swarm.toml"
        return escape_unprintable(f"{name} = {toml_value(value)}{comment}")

    tables = {name for name, setting in declared_settings(SwarmFile).items() if setting.section is not None}
    yield from (line(name, value) for name, value in found.settings.items() if name not in tables and value != "")
    for name in found.settings:
        if name in tables:
            yield f"\n[{name}]"
            yield from (line(f"{name}.{key}", value) for key, value in found.settings[name].items())


@swarm.command()
@folder_argument
@click.option(
    "--uses",
    type=click.IntRange(0, 10_000),
    default=1,
    show_default=True,
    help="Number of devices that can join with it; 0: any number.",
)
@click.option(
    "--expires",
    default="7d",
    metavar="TIME",
    show_default=True,
    help="How long it is valid, e.g. 90m, 12h, 7d (at most 30d).",
)
@click.option("--may-invite", is_flag=True, help="Devices that join with it may make tickets, too.")
@click.option("--for", "label", default="", metavar="TEXT", help="A label; `murmuration swarm tickets` shows it.")
@click.option("--qr/--no-qr", default=None, help="Also show it as a QR code.")
@announce_option
def ticket(
    folder: Path, uses: int, expires: str, may_invite: bool, label: str, qr: bool | None, announce: tuple[str, ...]
) -> None:
    """Make a ticket that lets other devices join the swarm of the device in DIR (default: here).

    A terminal shows the whole command for the other device. A pipe or a file gets only the ticket.

    Anyone with the ticket can join, so keep it as secret as a password.
    """
    from peer.admission.tickets import MAX_VALID_S, InvitationTerms

    valid_s = seconds_in(expires)
    if valid_s > MAX_VALID_S:
        raise click.BadParameter("a ticket can be valid for 30d at most")
    peer = peer_file_in(folder)
    text = new_ticket(peer, InvitationTerms(uses=uses, valid_s=valid_s, may_invite=may_invite, label=label), announce)
    if qr:
        show_code(text)
    click.echo("\n".join(invitation_lines(peer, text, label)) if sys.stdout.isatty() else text)
    if sys.stderr.isatty() and (warning := warning_about(read_ticket(text))):
        click.echo(f"\n{warning}", err=True)


@swarm.command()
@click.argument("ticket_word", metavar="TICKET")
def show(ticket_word: str) -> None:
    """Show the terms of TICKET without its secret. `-` reads it from standard input."""
    click.echo("\n".join(terms_of(ticket_in(ticket_word))))


@swarm.command()
@click.argument("ticket_word", metavar="TICKET")
@folder_argument
def withdraw(ticket_word: str, folder: Path) -> None:
    """Revoke TICKET, no matter who created it.

    TICKET is the whole ticket, or its id from `murmuration swarm tickets`; `-` reads it from standard input. Devices
    that have joined with it stay members.
    """
    peer = peer_file_in(folder)
    named = ticket_word if SHORT_ID.fullmatch(ticket_word) else ticket_text(ticket_in(ticket_word))
    calls.WITHDRAW.send(peer, TicketMade(ticket=named))
    click.echo("ticket revoked")


@swarm.command()
@click.argument("peer")
@folder_argument
@click.option("--may-invite", is_flag=True, help="PEER may admit others, too.")
def allow(peer: str, folder: Path, may_invite: bool) -> None:
    """Admit PEER, a peer id as `murmuration id` shows it, to the swarm."""
    if not is_peer_id(peer):  # a device that is not a member yet has no name here
        raise ConfigError(f"{peer[:80]!r} is not a peer id; `murmuration id` shows a device's peer id")
    _send_about(calls.ALLOW, folder, peer, may_invite=may_invite)
    click.echo(f"{peer} may join. On that device, run: murmuration join TICKET")


@swarm.command()
@click.argument("peer")
@folder_argument
@click.option("--reason", default="", metavar="TEXT", help="Reason that the other members can read.")
@click.option("--with-invited", is_flag=True, help="Also ban the members that PEER invited, and those invited by them.")
@click.option("--keep-model", is_flag=True, help="Keep what the model has learned from PEER, as for a lost device.")
def ban(peer: str, folder: Path, reason: str, with_invited: bool, keep_model: bool) -> None:
    """Ban PEER (a peer id, or a short id or name from `murmuration peers`) from the swarm.

    A ban by a founder takes effect at once. Otherwise more than half of the members must ban PEER. In an open swarm,
    a ban by an ordinary member applies only to its device. If PEER joined with a ticket for several devices, that
    ticket is revoked. Other open tickets stay valid until `murmuration swarm withdraw`.

    The ban of a founder that was named before this device, such as the first one, applies only to this device. So type
    it on every member. Each then follows the next founder.

    Without --keep-model, the swarm returns to the last version that has not learned from PEER, and trains on from it.
    """
    result = _send_about(calls.BAN, folder, peer, reason=reason, with_invited=with_invited, keeps_model=keep_model)
    peer = result.peer  # the full id, because `unban` needs it once the name is forgotten
    click.echo(f"{peer} is banned" if result.is_banned else f"{peer} will be banned when more members ban it")
    if result.is_local:
        following = listed(list(map(short_id, result.founders))) or "none; elect one with `murmuration swarm promote`"
        click.echo(
            f"It was a higher founder, so this ban applies only to this device. Remaining founders: {following}."
        )
        if result.yet_to_ban:
            click.echo(f"Type the same ban on {listed(result.yet_to_ban)}.")
    if result.is_banned and result.num_tickets:
        tickets = "1 ticket is open" if result.num_tickets == 1 else f"{result.num_tickets} tickets are open"
        click.echo(
            f"{tickets}. Anyone who has one can still join, from any device: `{command_for('swarm tickets', folder)}`"
        )


@swarm.command()
@click.argument("peer")
@folder_argument
def unban(peer: str, folder: Path) -> None:
    """Remove this device's ban of PEER."""
    result = _send_about(calls.UNBAN, folder, peer)
    click.echo(f"{peer} is still banned, by others" if result.is_banned else f"{peer} is not banned")
