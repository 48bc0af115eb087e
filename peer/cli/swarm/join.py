"""The command `join`: uses a ticket, matches local data to the swarm's columns, and starts the device."""

from __future__ import annotations

import functools
import re
import shlex
from collections.abc import Mapping, Sequence
from itertools import chain, repeat
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from peer.cli.consent import with_consent
from peer.cli.daemon_process import run_here
from peer.cli.init import (
    DATA_HELP,
    SWARM_FILE,
    check_data,
    chosen_name,
    data_given,
    key_in,
    listen_addresses,
    make_file,
    make_key,
    proposed_name,
    quoted,
    relative_path,
    store_for,
)
from peer.cli.passphrases import passphrase_for
from peer.cli.scripts import SetupWithScript, with_program_found
from peer.cli.swarm.guarantee import checked_epsilon, settle_budget, show_guarantee
from peer.cli.swarm.trial import device_option, prepare_trial, try_here
from peer.cli.terminal import PEER_FILE, folder_argument, is_terminal, peer_file_in, trust_option
from peer.cli.tickets import agrees_to_public_network, public_network_option, ticket_in
from peer.config.column_map import ColumnMap, SwarmColumn, command_to_add
from peer.config.components import check_site_privacy, needs_script, run_command
from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import IdentitySettings, LogSettings, PeerFile, SwarmSettings, TrainSettings
from peer.config.reading import read_swarm_file, read_toml
from peer.config.spelling import doubtful_matches
from peer.config.swarm_file import SwarmFile, read_canonical, swarm_id
from peer.config.template import change_setting, peer_toml, swarm_toml
from peer.config.toml_text import as_tables
from peer.core.admission.grants import own_chain_rejection
from peer.core.admission.messages import JoinAccepted
from peer.core.admission.ticket import Ticket
from peer.core.routing.addresses import is_circuit, is_websocket
from peer.errors import ConfigError, MurmurationError, NetError, need_to_train
from peer.identity import Identity, peer_id_of, verify
from peer.monitoring.diagnostics import doubts_about
from peer.quoting import escape_unprintable, excerpt
from peer.train.client.prewarming import PrewarmedTrainer
from peer.train.failures import describe_error
from peer.train.local_task import LocalTask, note
from peer.train.readers.meaning import OtherLabelsError, value_options
from peer.train.task import tasks
from peer.train.tasks.pretrained.tasks import PretrainedTask
from peer.train.tasks.prompts import MAX_NAMED
from peer.train.tasks.table.task import TableTask
from peer.train.team.task_files import (
    MODULES,
    check_local_data,
    check_module_name,
    check_name,
    consent_needed,
    is_content_of,
    reads_local_data,
    task_files,
)
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    from peer.net.admission.joining import Admitted
    from peer.train.tasks.table.matching import Match


USABLE = re.compile(r"/[!-~]{1,255}")
"""An address that is safe to write into the settings. Addresses come from members, which may send anything."""

MAX_CLASS = 200  # characters of an unknown class that messages and options quote whole
MAX_ASKED = 12  # unknown categories of a column; more are a site's own names, such as its districts


def columns_given(before: ColumnMap, column: tuple[str, ...], value: tuple[str, ...]) -> ColumnMap:
    """Return `before` with the options `--column` and `--value` applied. Raises `click.UsageError`."""
    columns = dict(before.columns)
    values = {name: dict(words) for name, words in before.values.items()}
    for given in column:
        name, is_there, own = given.partition("=")
        if not (name.strip() and is_there):
            raise click.UsageError(f"--column {given!r}: write COLUMN=OWN, the swarm's name before yours")
        columns[name.strip()] = own.strip()
    for given in value:
        name, has_word, words = given.partition(":")
        pair = re.fullmatch(r"(?s)(.*)(?<![<>])=(.*)", words) or re.fullmatch(r"(?s)(.*)=(.*)", words)  # not at <=
        if not (name.strip() and has_word and pair):
            raise click.UsageError(f"--value {given!r}: write COLUMN:OWN=WORD, as in smoker:false=0")
        values.setdefault(name.strip(), {})[pair[1].strip()] = pair[2].strip()
    found = ColumnMap(columns, values)
    try:
        for name in columns:
            found.own(name)
    except ValueError as error:
        raise click.UsageError(f"--column: {error}") from None
    return found


def map_columns(task: ComponentSpec, data: Path, given: ColumnMap, *, yes: bool = False) -> ColumnMap:
    """Map the swarm's columns and values to those of the table in `data`, starting from `given`.

    Other spellings are matched, and a terminal user is asked for the rest, with `yes` only for columns. Raises
    `ConfigError` with the option to add, or with the cell that is wrong.
    """
    kind = tasks.piece(task.name)
    has_columns = issubclass(kind, LocalTask) and kind.columns is not LocalTask.columns
    if not (
        has_columns or (tasks.is_builtin(task.name) and issubclass(kind, PretrainedTask))
    ):  # a team's code must not run yet
        return given
    built = tasks.build(task.name, task.params)
    assert isinstance(built, LocalTask), "its class is one"
    asks = is_terminal() and not yes
    try:
        built.own_columns = _matched(built.columns(), data, given, asks=asks) if has_columns else given
        if isinstance(built, PretrainedTask):
            for line in built.described(str(data), is_new=False):
                note(line)
        else:
            built.data(str(data))
        if isinstance(built, TableTask):
            built.own_columns = _with_factors(built, data, asks=asks)
            note(built.described(str(data)))
    except ModuleNotFoundError as error:
        click.echo(f"note    {data} is not checked: {_missing_packages(task, error)}", err=True)
    return built.own_columns


def _missing_packages(task: ComponentSpec, error: ModuleNotFoundError) -> str:
    """Name all packages that the task lacks, and not only the first one."""
    try:
        need_to_train(task.name)
    except ConfigError as whole:
        return str(whole)
    return describe_error(error)


def _matched(wanted: Mapping[str, SwarmColumn], data: Path, given: ColumnMap, *, asks: bool) -> ColumnMap:
    """Complete the map for the table in `data`, and print the additions."""
    given = _with_whole_words(given, wanted)
    found = _match_with_labels(wanted, data, given, asks=asks)
    if found.missing:
        columns = {name: _own_column(name, likely, found, data) for name, likely in found.missing.items()}
        found = _match_with_labels(
            wanted, data, ColumnMap({**found.map.columns, **columns}, found.map.values), asks=asks
        )
    values = {name: dict(words) for name, words in found.map.values.items()}
    for name, words in found.strange.items():
        values.setdefault(name, {}).update(_own_classes(name, words, wanted[name].words or (), data, asks=asks))
    for name, words in found.unlisted.items():
        if asks and len(words) <= MAX_ASKED and (answers := _own_categories(name, words, wanted[name].words or ())):
            values.setdefault(name, {}).update(answers)
    fitting = ColumnMap(found.map.columns, values)
    _report(fitting, given)
    return fitting


def _with_whole_words(given: ColumnMap, wanted: Mapping[str, SwarmColumn]) -> ColumnMap:
    """Split each `--value` again if the swarm's word has an equals sign, as `1=yes` has."""
    values: dict[str, dict[str, str]] = {name: {} for name in given.values}
    for name, pairs in given.values.items():
        known = wanted.get(name, SwarmColumn()).words or ()
        for own, word in pairs.items():
            option = f"{own}={word}"
            whole = next((one for one in known if word not in known and option.endswith(f"={one}")), word)
            values[name][option.removesuffix(f"={whole}")] = whole
    return ColumnMap(given.columns, values)


def _match_with_labels(wanted: Mapping[str, SwarmColumn], data: Path, given: ColumnMap, *, asks: bool) -> Match:
    """Match the table, and settle each column that has the swarm's codes with other labels."""
    from peer.train.tasks.table.matching import match, respelled

    while True:
        try:
            return match(str(data), wanted, given)
        except OtherLabelsError as error:
            name = error.column
            words = wanted[name].words or ()
            answers = respelled(error.pairs, words)
            if not (asks or len(answers) == len(error.pairs)):
                raise
            for label, word in error.pairs.items():
                if label not in answers:
                    click.echo(f"{label!r} has the same code as the swarm's {word!r}.")
                    answers[label] = _ask_category(name, label, words, word) or label
            given = ColumnMap(given.columns, {**given.values, name: {**given.values.get(name, {}), **answers}})


def _own_categories(name: str, unknown: Sequence[str], words: Sequence[str]) -> dict[str, str]:
    """Ask which of the swarm's `words` each `unknown` category means. By default, it stays apart."""
    return {own: word for own in unknown if (word := _ask_category(name, own, words))}


def _ask_category(name: str, own: str, words: Sequence[str], likely: str | None = None) -> str:
    """Return the swarm's word for a local category, or "" if it is another category."""
    apart = _other_than(words)
    known = ", ".join(words[:MAX_NAMED]) + (", ..." if len(words) > MAX_NAMED else "")
    question = escape_unprintable(f"Which category of {name} is {excerpt(own)}: {known}? ({apart} keeps it apart)")
    answer: str = click.prompt(
        question, type=click.Choice([*words, apart]), show_choices=False, default=likely or apart
    )
    return "" if answer == apart else answer


def _other_than(words: Sequence[str]) -> str:
    """Return the answer that chooses none of `words`. A minus may be one of them."""
    return next("-" * length for length in range(1, len(words) + 2) if "-" * length not in words)


def _with_factors(task: TableTask, data: Path, *, asks: bool) -> ColumnMap:
    """Return the task's map with a factor for each column that seems to have another unit. Raises `ConfigError`."""
    columns = dict(task.own_columns.columns)
    for misfit in task.misfits[str(data)]:
        if not misfit.needs_factor:
            continue
        if not asks:
            raise ConfigError(escape_unprintable(str(misfit)))
        question = f"Which factor converts {misfit.column.name!r} to the swarm's unit? (1 if it is the same)"
        factor = click.prompt(question, type=click.FloatRange(1e-30, 1e30))
        columns[misfit.column.meaning.name] = f"{misfit.column.name} * {factor:.9g}"
    return ColumnMap(columns, task.own_columns.values)


def _own_column(name: str, likely: list[str], found: Match, data: Path) -> str:
    """Ask for the local name of the swarm's column `name`. Returns "" if the table lacks it."""
    from peer.train.tasks.table.matching import formula_for

    likely = [formula_for(name, own) for own in likely]
    if is_terminal():
        click.echo(f"{data.name} has the columns {', '.join(found.names)}.")
        question = f"Which of them is {name!r}? (- if there is none)"
        answer: str = click.prompt(question, default=likely[0] if likely else "-")
        return "" if answer.strip() == "-" else formula_for(name, answer.strip())
    example = shlex.quote(f"{name}={likely[0] if likely else 'YOURS'}")
    raise ConfigError(
        f"{data}: has no column {name!r}; name yours: --column {example}, or --column {shlex.quote(f'{name}=')} if"
        f" there is none. It has: {', '.join(found.names)[:300]}"
    )


def _own_classes(
    name: str, unknown: Sequence[str], classes: Sequence[str], data: Path, *, asks: bool
) -> dict[str, str]:
    """Ask which of the swarm's `classes` each `unknown` class in column `name` means. With "", its rows are skipped."""
    if len(longest := max(unknown, key=len)) > MAX_CLASS:
        raise ConfigError(f"{data}: column {name!r} has {excerpt(longest)}, which is too long for a class; correct it")
    named, known = unknown[:MAX_NAMED], escape_unprintable(", ".join(classes))
    lines = [
        f"Your data have classes that the swarm lacks: {', '.join(named)}.",
        "To train on them, ask the founder for a new swarm that keeps the model:",
        f"  {command_to_add(named)}",
        "You can also join now. This attempt has not used the ticket.",
    ]
    click.echo("\n".join(map(escape_unprintable, lines)), err=True)
    if not asks:
        skipped = value_options(name, dict.fromkeys(named, ""))
        same = shlex.quote(f"{name}:{named[0]}={classes[0]}")
        raise ConfigError(
            escape_unprintable(
                f"{data}: column {name!r} has {named[0]!r}, and the swarm has {known[:200]}; to skip such rows, add"
                f" `{skipped}`; if it is another name for a class, add for example `--value {same}`"
            )
        )
    skip = _other_than(classes)
    choice = click.Choice([*classes, skip])
    found: dict[str, str] = {}
    for word in unknown:
        question = f"Which class is {word!r} in the swarm: {known}? ({skip} skips its rows)"
        answer: str = click.prompt(question, type=choice, show_choices=False)
        found[word] = "" if answer == skip else answer
    return found


def _report(fitting: ColumnMap, given: ColumnMap) -> None:
    """Print the matches that were not given."""
    for name, own in fitting.columns.items():
        if name not in given.columns:
            click.echo(f"column  {name} is {own!r} here" if own else f"column  {name} is missing here")
    for name, words in fitting.values.items():
        for own, word in words.items():
            if own != word and own not in given.values.get(name, {}):
                click.echo(f"word    {own!r} in {name} is {repr(word) if word else 'skipped'}")


@click.command(cls=SetupWithScript)
@click.argument("ticket_word", metavar="TICKET")
@folder_argument
@click.option("--data", default="", metavar="PATH", help=DATA_HELP)
@click.option(
    "--column",
    multiple=True,
    metavar="COLUMN=OWN",
    help='The swarm\'s COLUMN is called OWN in your data. To convert a unit: --column "weight=weight_kg * 2.2".',
)
@click.option(
    "--value",
    multiple=True,
    metavar="COLUMN:OWN=WORD",
    help="In COLUMN, your value OWN means the swarm's WORD, as in --value smoker:false=0. Repeatable.",
)
@click.option(
    "--epsilon",
    type=float,
    callback=checked_epsilon,
    help="Demand differential privacy with at most this ε for your records. It may be below the swarm's.",
)
@trust_option
@click.option("--listen", multiple=True, metavar="ADDR", help="Address to listen on; default: all interfaces.")
@public_network_option
@click.option("--passphrase", is_flag=True, help="Encrypt the key with a passphrase.")
@click.option("--new-key", is_flag=True, help="Give a copied folder a new key. Keeps data and settings.")
@device_option
@click.option("--no-train", is_flag=True, help="Only connect and relay: needs no torch.")
@click.option("--no-run", is_flag=True, help="Only set up; `murmuration run` starts it later.")
@click.option("-y", "--yes", is_flag=True, help="Accept the proposed name of this device, and ask about no values.")
def join(
    ticket_word: str,
    folder: Path,
    data: str,
    column: tuple[str, ...],
    value: tuple[str, ...],
    epsilon: float | None,
    trust: str,
    listen: tuple[str, ...],
    public_network: bool | None,
    passphrase: bool,
    new_key: bool,
    torch_device: str | None,
    no_train: bool,
    no_run: bool,
    yes: bool,
    script: tuple[str, ...],
) -> None:
    """Join a swarm with TICKET: set up a device in DIR (default: here) and start training.

    Your table may use other column names, values and units than the swarm. Other spellings are matched and printed.
    Give the rest with --column and --value. The ticket is only used once your data fit.

    A swarm may train with a Python file from its founder. That file runs only if you agree when asked, or with --trust.

    If the swarm trains with a script, add yours: `murmuration join TICKET DIR -- python train.py`.

    With `-` as TICKET, the ticket is read from standard input, where other users of this machine cannot see it. You can
    repeat an interrupted command, because a device uses its ticket only once.

    If the ticket leads through the public network, you are asked whether this device may use it.

    Two devices cannot share a key. If DIR was copied from another device, --new-key makes it a separate member.
    """
    from peer.monitoring.logs import configure_logs
    from peer.store.ownership import release

    configure_logs(LogSettings(level="warning"))
    ticket = ticket_in(ticket_word)
    check_data(data)
    with_program_found(script)
    _check_folder(folder, ticket)
    own_key = key_in(folder)
    key = _pending_key(own_key, folder) if new_key else own_key
    if not key.exists():
        release(_state_in(folder))
    secret = make_key(key, passphrase=passphrase) or passphrase_for(key)
    identity = Identity.load(key, secret)
    present = peer_file_in(folder) if (folder / PEER_FILE).exists() else PeerFile()
    if epsilon is not None:
        present = msgspec.structs.replace(present, train=msgspec.structs.replace(present.train, max_epsilon=epsilon))
    columns = columns_given(present.data.column_map, column, value)
    trains = present.train.enabled and not no_train
    if script and not trains:
        raise click.UsageError(f"this device does not train; leave out `-- {script[0]}`")
    needs_trainer = trains and not no_run and not script
    prewarmed = prepare_trial(present.train.threads) if needs_trainer else None  # the passphrase is hidden by now
    own, name = None, present.identity.name
    listen = _listen_addresses(folder, present, listen)
    discovery = _discovery(ticket, present.discovery, public_network, takes_default=yes)
    is_new = new_key or not (folder / SWARM_FILE).exists()
    admitted = functools.partial(_admitted, identity, ticket, present, listen, discovery, is_new=is_new)
    try:
        if trains:
            offered = admitted(only_looks=True)[1]
            click.echo(f"reached {escape_unprintable(offered.name)}; checking this device's data", err=True)
            if script and not needs_script(present, offered):
                raise ConfigError(f"this swarm trains without a script; leave out `-- {script[0]}` and the rest")
            check_site_privacy(present, offered)
            show_guarantee(offered, present.train.max_epsilon)
            own = _own_data(offered, folder, data, present.data.path, columns, yes=yes)
        if not (folder / PEER_FILE).exists() or (new_key and "@" in name):  # a copy has the original's FOLDER@HOST
            name = chosen_name(proposed_name(folder), takes_default=yes)
        (welcome, files), swarm = admitted()
    except NetError as error:
        if is_new and ticket.public is not None and not discovery.public_network:
            raise NetError(f"{error} From another network, add --public-network") from None
        if is_new:
            raise
        click.echo(f"joined before; {error}", err=True)
        if trains and own is None:
            own = _own_data(read_swarm_file(folder / SWARM_FILE), folder, data, present.data.path, columns, yes=yes)
    else:
        _check_files(folder, swarm)
        _make_settings(folder, ticket, welcome, swarm, listen, trains=not no_train, name=name, is_copy=new_key)
        _keep_files(folder, swarm, files)
        _settle_demand(folder, epsilon)  # before the folder is complete, so that it never trains with a larger ε
        if is_new:
            settle_budget(peer_file_in(folder), swarm, is_copy=new_key)
        if new_key:
            _replace_key(own_key, key)
            if name != present.identity.name:
                change_setting(folder / PEER_FILE, "identity", "name", name)
        make_file(folder / SWARM_FILE, swarm_toml(swarm))  # last, because it marks the folder as complete
        click.echo(f"joined  {escape_unprintable(swarm.name)}, as {identity.peer_id}")
    _settle_demand(folder, epsilon)
    _settle_discovery(folder, discovery)
    if torch_device is not None:
        change_setting(folder / PEER_FILE, "train", "device", torch_device)
    if own is not None:
        _settle_data(folder, own)
    peer, swarm = peer_file_in(folder), read_swarm_file(folder / SWARM_FILE)
    peer = with_consent(peer, swarm, folder, trust)
    if no_run or (needs_script(peer, swarm) and not script):
        click.echo(f"\nNext:\n  {run_command(folder, peer, swarm, script)}")
        if advice := consent_needed(peer, swarm):
            click.echo(f"\nThis device only connects and relays. It waits for {advice}")
    else:
        run_here(folder, secret, _try_data(peer, swarm, folder, prewarmed), script=script)


def _listen_addresses(folder: Path, present: PeerFile, given: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses of an existing device or `peer.toml`, or else those for a new device."""
    if (folder / PEER_FILE).exists():
        is_written = "listen" in read_toml(folder / PEER_FILE, advice="").get("net", {})
        if is_written or (folder / SWARM_FILE).exists() or present.swarm.bootstrap:
            return present.net.listen
    return given or listen_addresses()


def _check_folder(folder: Path, ticket: Ticket) -> None:
    from peer.store.ownership import owner_of

    path = folder / SWARM_FILE
    if path.exists() and swarm_id(read_swarm_file(path)) != ticket.swarm:
        raise ConfigError(f"{path}: this device is in another swarm; name another folder")
    state = _state_in(folder)
    owner = owner_of(state)
    if owner is not None and owner.swarm != ticket.swarm.hex():
        raise ConfigError(f"{state}: holds the state of another swarm, {owner.name!r}; name another folder")


def _state_in(folder: Path) -> Path:
    """Return the state folder of the device in `folder`, which need not exist yet."""
    return peer_file_in(folder).store.folder if (folder / PEER_FILE).exists() else folder / PeerFile().store.folder


def _pending_key(key: Path, folder: Path) -> Path:
    """Return the path for a copied device's new key until it is admitted. Raises `ConfigError`."""
    from peer.store.ownership import only_one_daemon

    if not key.exists():
        raise ConfigError(f"{key}: there is no key to replace; leave out --new-key")
    if _old(key).exists():
        raise ConfigError(f"{_old(key)}: a key was replaced here before; move this file away first")
    with only_one_daemon(_state_in(folder) / "daemon.lock", "store.folder"):
        return key.with_name(f"{key.name}.new")


def _replace_key(key: Path, new: Path) -> None:
    """Replace the key. The old one is kept, because it may be the only copy."""
    key.rename(_old(key))
    new.rename(key)
    click.echo(f"kept    the old key as {relative_path(_old(key))}; delete it when the other device runs with it")


def _old(key: Path) -> Path:
    return key.with_name(f"{key.name}.old")


def _discovery(
    ticket: Ticket, present: DiscoverySettings, given: bool | None, *, takes_default: bool
) -> DiscoverySettings:
    """Return the device's use of the public network. The user is asked only if the ticket leads through it."""
    if given is None and present.public_network:
        given = True
    if not agrees_to_public_network(given, takes_default=takes_default or ticket.public is None):
        return DiscoverySettings(public_nodes=present.public_nodes)
    offered = ticket.public.nodes if ticket.public is not None else ()
    try:
        return DiscoverySettings(public_network=True, public_nodes=present.public_nodes or offered)
    except ValueError as error:
        raise ConfigError(escape_unprintable(f"the ticket is unusable: {error}")) from None


def _settle_demand(folder: Path, epsilon: float | None) -> None:
    if epsilon is not None:
        change_setting(folder / PEER_FILE, "train", "max_epsilon", epsilon)


def _settle_discovery(folder: Path, discovery: DiscoverySettings) -> None:
    """Save the use of the public network in `peer.toml`."""
    present = peer_file_in(folder).discovery
    if discovery.public_nodes != present.public_nodes:
        change_setting(folder / PEER_FILE, "discovery", "public_nodes", list(discovery.public_nodes))
    if discovery.public_network != present.public_network:
        change_setting(folder / PEER_FILE, "discovery", "public_network", discovery.public_network)


def _admitted(
    identity: Identity,
    ticket: Ticket,
    present: PeerFile,
    listen: tuple[str, ...],
    discovery: DiscoverySettings,
    *,
    is_new: bool,
    only_looks: bool = False,
) -> tuple[Admitted, SwarmFile]:
    """Request admission from the members in the ticket. Raises `MurmurationError` with the reason of a failure.

    With `only_looks`, it only fetches the swarm's settings and does not use the ticket. Only a new device waits for
    members that are offline.
    """
    import trio

    from peer.admission.tickets import rules_of
    from peer.net.public.joining import request_admission
    from peer.node.net_options import websocket_config

    is_public = discovery.public_network and ticket.public is not None
    has_circuit = any(is_circuit(way) for place in ticket.places for way in place.addresses)
    may_be_dialed = has_circuit or any(map(is_websocket, listen))  # by a hole punch, or from behind a proxy
    ask = functools.partial(
        request_admission,
        listen=listen if is_public or (may_be_dialed and is_new) else (),
        websockets=websocket_config(present),
        public_nodes=discovery.public_nodes if is_public else None,
        only_looks=only_looks,
        waits=is_new,
    )
    admitted = trio.run(ask, identity, ticket, _print_once)
    welcome = admitted.welcome
    swarm = read_canonical(welcome.swarm_file)
    if swarm_id(swarm) != ticket.swarm:
        raise MurmurationError("a member sent settings that do not match the ticket; ask for a new ticket")
    if only_looks:
        return admitted, swarm
    if fault := rules_of(swarm).is_private and own_chain_rejection(
        rules_of(swarm), identity.public_key, welcome.grants, verify
    ):
        raise MurmurationError(f"a member sent an invalid admission ({fault}); ask for a new ticket")
    return admitted, swarm


@functools.cache
def _print_once(line: str) -> None:
    """Print a line of progress only once, although the same member is contacted twice."""
    click.echo(line, err=True)


def _make_settings(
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

    named = [
        f"{address}/p2p/{peer_id_of(place.member)}"
        for place in (*welcome.places, *ticket.places)
        for address in place.addresses
    ]
    addresses = dict.fromkeys(address for address in named if USABLE.fullmatch(address))
    settings = PeerFile(
        identity=IdentitySettings(name=name),
        swarm=SwarmSettings(bootstrap=tuple(addresses)[:32], start_from="newest"),
        net=NetSettings(listen=listen),
        train=TrainSettings(enabled=trains),
        store=store_for(swarm),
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


def _check_files(folder: Path, swarm: SwarmFile) -> None:
    """Raise `ConfigError` if a file of the swarm's task has an unsafe name, or a name that is taken."""
    for file in task_files(swarm.task):
        (check_module_name if file.parameter == MODULES else check_name)(file.name)
        path = folder / file.name
        if path.exists() and not (path.is_file() and is_content_of(file, path.read_bytes())):
            raise ConfigError(
                f"{path}: a file that is not the swarm's has this name; move it away, or name another folder"
            )


def _keep_files(folder: Path, swarm: SwarmFile, contents: tuple[bytes, ...]) -> None:
    """Write the files of the swarm's task beside the swarm file, without running them."""
    for file, content in zip(task_files(swarm.task), chain(contents, repeat(b"")), strict=False):
        if is_content_of(file, content):
            make_file(folder / file.name, content)
        elif not (folder / file.name).exists():
            click.echo(
                f"{file.name} was not received; copy it from another member to {relative_path(folder)}", err=True
            )


def _own_data(
    swarm: SwarmFile, folder: Path, given: str, present: Path | None, columns: ColumnMap, *, yes: bool
) -> tuple[Path, ColumnMap] | None:
    """Return the path and the column map of this device's data, or None if the task reads no local data.

    Raises `ConfigError` if the data do not fit.
    """
    if not reads_local_data(swarm.task):
        return None
    path = present
    if given or path is None:
        path = data_given(given, example=f"murmuration join TICKET {quoted(folder)} --data FILE")
    return path, map_columns(swarm.task, path, columns, yes=yes)


def _settle_data(folder: Path, own: tuple[Path, ColumnMap]) -> None:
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


def _try_data(
    peer: PeerFile, swarm: SwarmFile, folder: Path, prewarmed: PrewarmedTrainer | None
) -> PrewarmedTrainer | None:
    """Test that the swarm's task can train on this device's data. Raises `ConfigError` with the cause.

    `prewarmed` runs the trial. Returns the process that becomes the trainer. That is a new one if the trial may leave
    traces, because the team's code may change anything.
    """
    from peer.train.client.trial import dismiss

    if not peer.train.enabled or consent_needed(peer, swarm):
        if prewarmed is not None:
            prewarmed.end()
        return None
    if not reads_local_data(swarm.task):
        return prewarmed
    check_local_data(peer, swarm, folder / PEER_FILE)
    is_our_code = tasks.is_builtin(swarm.task.name) and not any(file.is_code for file in task_files(swarm.task))
    if prewarmed is None or is_our_code:
        try_here(swarm, peer)
        return prewarmed
    fresh = click.get_current_context().with_resource(PrewarmedTrainer.start(peer.train.threads))
    try_here(swarm, peer)
    dismiss(prewarmed)
    return fresh
