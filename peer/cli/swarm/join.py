"""The command `join`: uses a ticket, matches local data to the swarm's columns, and starts the device."""

import functools
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from peer.cli.announce import announce_option, save_announced
from peer.cli.consent import with_consent
from peer.cli.daemon_process import run_here, until_done_option
from peer.cli.init import (
    DATA_HELP,
    SWARM_FILE,
    check_data,
    chosen_name,
    data_given,
    key_in,
    make_file,
    make_key,
    proposed_name,
    quoted,
)
from peer.cli.passphrases import passphrase_for
from peer.cli.scripts import SetupWithScript, with_program_found
from peer.cli.swarm.columns import (
    columns_given,
    map_columns,
)
from peer.cli.swarm.disclosures import show_disclosures
from peer.cli.swarm.flower import check_app, flower_options, given_app, save_app
from peer.cli.swarm.guarantee import checked_epsilon, settle_budget, show_guarantee
from peer.cli.swarm.member import (
    addresses_to_listen_on,
    check_folder,
    check_task_files,
    pending_key,
    replace_key,
    save_data_settings,
    save_discovery,
    save_epsilon,
    state_folder_in,
    warn_of_namesakes,
    write_settings,
    write_task_files,
)
from peer.cli.swarm.site import SiteOptions, show_site, site_options
from peer.cli.swarm.trial import device_option, prepare_trial, try_here
from peer.cli.terminal import PEER_FILE, folder_argument, peer_file_in, trust_option
from peer.cli.tickets import agrees_to_public_network, public_network_option, ticket_in
from peer.config.column_map import ColumnMap
from peer.config.components import check_measurable, check_site_privacy, has_trainer, needs_script, run_command
from peer.config.net_settings import DiscoverySettings
from peer.config.peer_file import Approval, LogSettings, PeerFile
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile, read_canonical, swarm_id
from peer.config.template import change_setting, swarm_toml
from peer.core.admission.grants import own_chain_rejection
from peer.core.admission.ticket import Ticket
from peer.core.routing.addresses import is_circuit, is_websocket
from peer.errors import NEEDS_UPDATE, ConfigError, MurmurationError, NetError
from peer.identity import Identity, verify
from peer.quoting import escape_unprintable
from peer.train.client.prewarming import PrewarmedTrainer
from peer.train.task import tasks
from peer.train.team.task_files import (
    MODEL,
    check_local_data,
    consent_needed,
    reads_local_data,
    task_files,
    why_model_is_missing,
    with_absolute_paths,
)
from topology.errors import BadParameterError

if TYPE_CHECKING:
    from peer.net.admission.joining import Admitted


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
    help="Demand differential privacy with at most this ε for your records. It may be below the swarm's. "
    "In a swarm of jobs, it limits their sum.",
)
@click.option(
    "--model",
    type=click.Path(path_type=Path, exists=True, file_okay=False, resolve_path=True),
    metavar="FOLDER",
    help="Your copy of the swarm's pretrained model, if it has another path than the founder's.",
)
@flower_options
@site_options
@trust_option
@click.option(
    "--listen",
    multiple=True,
    metavar="ADDR",
    help="Address to listen on, such as /ip4/127.0.0.1/tcp/0; default: all interfaces.",
)
@announce_option
@public_network_option
@click.option("--passphrase", is_flag=True, help="Encrypt the key with a passphrase.")
@click.option("--new-key", is_flag=True, help="Give a copied folder a new key. Keeps data and settings.")
@device_option
@click.option("--no-train", is_flag=True, help="Only connect and relay: needs no torch.")
@click.option("--measure-only", is_flag=True, help="Measure each version on this site's data, and train nothing.")
@click.option("--no-run", is_flag=True, help="Only set up; `murmuration run` starts it later.")
@until_done_option
@click.option("-y", "--yes", is_flag=True, help="Accept the proposed name of this device, and ask about no values.")
def join(
    ticket_word: str,
    folder: Path,
    data: str,
    column: tuple[str, ...],
    value: tuple[str, ...],
    epsilon: float | None,
    model: Path | None,
    flower: Path | None,
    flower_python: Path | None,
    node_config: tuple[str, ...],
    approval: Approval | None,
    python: Path | None,
    share_errors: bool | None,
    trust: str,
    listen: tuple[str, ...],
    announce: tuple[str, ...],
    public_network: bool | None,
    passphrase: bool,
    new_key: bool,
    torch_device: str | None,
    no_train: bool,
    measure_only: bool,
    no_run: bool,
    until_done: bool,
    yes: bool,
    script: tuple[str, ...],
) -> None:
    """Join a swarm with TICKET: set up a device in DIR (default: here) and start training.

    Your table may use other column names, values and units than the swarm. Other spellings are matched and printed.
    Give the rest with --column and --value. The ticket is only used once your data fit.

    A swarm may train with a Python file from its founder. That file runs only if you agree when asked, or with --trust.

    If the swarm trains with a script, add yours: `murmuration join TICKET DIR -- python train.py`.

    If the swarm runs jobs, this site asks for your approval of each one, unless you choose another --approval.

    With `-` as TICKET, the ticket is read from standard input, where other users of this machine cannot see it. You can
    repeat an interrupted command, because a device uses its ticket only once.

    If the ticket leads through the public network, you are asked whether this device may use it.

    Two devices cannot share a key. If DIR was copied from another device, --new-key makes it a separate member.
    """
    from peer.monitoring.logs import configure_logs
    from peer.store.ownership import release

    if until_done and no_run:
        raise click.UsageError("--until-done runs the device; leave out --no-run")
    if measure_only and no_train:
        raise click.UsageError("--measure-only needs torch and data; leave out --no-train")
    configure_logs(LogSettings(level="warning"))
    ticket = ticket_in(ticket_word)
    check_data(data)
    with_program_found(script)
    site = SiteOptions(approval, python, share_errors, flower_python, node_config)
    app = given_app(flower, flower_python, node_config) if flower else None
    check_folder(folder, ticket)
    own_key = key_in(folder)
    key = pending_key(own_key, folder) if new_key else own_key
    if not key.exists():
        release(state_folder_in(folder))
    secret = make_key(key, passphrase=passphrase) or passphrase_for(key)
    identity = Identity.load(key, secret)
    present = peer_file_in(folder) if (folder / PEER_FILE).exists() else PeerFile()
    if epsilon is not None:
        present = msgspec.structs.replace(present, train=msgspec.structs.replace(present.train, max_epsilon=epsilon))
    if model is not None:
        present = msgspec.structs.replace(present, train=msgspec.structs.replace(present.train, model=model))
    columns = columns_given(present.data.column_map, column, value)
    trains = present.train.enabled and not no_train
    if script and not trains:
        raise click.UsageError(f"this device does not train; leave out `-- {script[0]}`")
    if app and not trains:
        raise click.UsageError("this device does not train; leave out --flower")
    needs_trainer = trains and not no_run and not script and not (app or present.flower.app)
    own_start = b""
    prewarmed = prepare_trial(present.train.threads) if needs_trainer else None  # the passphrase is hidden by now
    own, name = None, present.identity.name
    listen = addresses_to_listen_on(folder, present, listen)
    discovery = _choose_discovery(ticket, present.discovery, public_network, takes_default=yes)
    is_new = new_key or not (folder / SWARM_FILE).exists()
    admitted = functools.partial(_request_admission, identity, ticket, present, listen, discovery, is_new=is_new)
    try:
        offered = admitted(only_looks=True)[1] if trains or any(site) or until_done else None
        if offered is not None:
            _check_site_options(offered, site, has_app=app is not None, until_done=until_done)
        if measure_only and offered is not None:
            check_measurable(offered)
        if trains and offered is not None:
            click.echo(f"reached {escape_unprintable(offered.name)}; checking this device's data", err=True)
            if script and not needs_script(present, offered):
                raise ConfigError(f"this swarm trains without a script; leave out `-- {script[0]}` and the rest")
            _check_task(offered, present.train.model, runs=not no_run)
            own_start = check_app(app, present.flower, offered)
            show_disclosures(offered)
            check_site_privacy(present, offered)
            show_guarantee(offered, present.train.max_epsilon)
            own = _choose_data(offered, folder, data, present, columns, yes=yes)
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
            own = _choose_data(read_swarm_file(folder / SWARM_FILE), folder, data, present, columns, yes=yes)
    else:
        check_task_files(folder, swarm)
        write_settings(folder, ticket, welcome, swarm, listen, trains=not no_train, name=name, is_copy=new_key)
        write_task_files(folder, swarm, files if any(files) else (own_start,))  # large arrays are not sent
        save_epsilon(folder, epsilon)  # before the folder is complete, so that it never trains with a larger ε
        _save_role(folder, measure_only=measure_only)
        if is_new:
            settle_budget(peer_file_in(folder), swarm, is_copy=new_key)
        if new_key:
            replace_key(own_key, key)
            if name != present.identity.name:
                change_setting(folder / PEER_FILE, "identity", "name", name)
        make_file(folder / SWARM_FILE, swarm_toml(swarm))  # last, because it marks the folder as complete
        click.echo(f"joined  {escape_unprintable(swarm.name)}, as {identity.peer_id}")
        warn_of_namesakes(welcome, name)
    save_epsilon(folder, epsilon)
    _save_role(folder, measure_only=measure_only)
    save_discovery(folder, discovery)
    save_announced(folder, announce)
    if torch_device is not None:
        change_setting(folder / PEER_FILE, "train", "device", torch_device)
    if model is not None:
        change_setting(folder / PEER_FILE, "train", "model", str(model))
    if app is not None:
        save_app(folder, app)
    if own is not None:
        save_data_settings(folder, own)
    swarm = read_swarm_file(folder / SWARM_FILE)
    _check_site_options(swarm, site, has_app=app is not None, until_done=until_done)
    if swarm.jobs:
        site.save(folder)
        show_site(folder)
    peer = with_consent(peer_file_in(folder), swarm, folder, trust)
    if no_run or (needs_script(peer, swarm) and not script and not until_done):
        click.echo(f"\nNext:\n  {run_command(folder, peer, swarm, script)}")
        if advice := consent_needed(peer, swarm):
            click.echo(f"\nThis device only connects and relays. It waits for {advice}")
    else:
        run_here(folder, secret, _try_data(peer, swarm, folder, prewarmed), script=script, until_done=until_done)


def _save_role(folder: Path, *, measure_only: bool) -> None:
    if measure_only:
        change_setting(folder / PEER_FILE, "train", "measure_only", True)


def _check_site_options(swarm: SwarmFile, site: SiteOptions, *, has_app: bool, until_done: bool) -> None:
    """Raise `click.UsageError` for options that need the other kind of swarm."""
    if swarm.jobs and until_done:
        raise click.UsageError("a swarm of jobs has no end; leave out --until-done, and use `murmuration job wait`")
    if not swarm.jobs:
        site.check_without_jobs()
        if not has_app:
            given_app(None, *site.app_options)


def _choose_discovery(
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


def _request_admission(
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


def _check_task(swarm: SwarmFile, own_model: Path | None, *, runs: bool) -> None:
    """Raise `ConfigError` if the task is of a newer release, or if a device that `runs` lacks its pretrained model."""
    task = swarm.task
    if own_model is not None and MODEL not in task.params and not swarm.jobs:
        raise ConfigError("this swarm has no pretrained model; leave out --model")
    if not tasks.is_builtin(task.name):
        return
    try:
        tasks.check(task.name, task.params)
    except BadParameterError as error:
        raise ConfigError(escape_unprintable(f"{NEEDS_UPDATE} ({error})")) from None
    if problem := why_model_is_missing(str(own_model or task.params.get(MODEL, ""))):
        if runs:
            raise ConfigError(problem)
        click.echo(f"warning {problem}", err=True)


def _choose_data(
    swarm: SwarmFile, folder: Path, given: str, present: PeerFile, columns: ColumnMap, *, yes: bool
) -> tuple[Path, ColumnMap] | None:
    """Return the path and the column map of this device's data, or None if the task reads no local data.

    Raises `ConfigError` if the data do not fit.
    """
    path = present.data.path
    if swarm.jobs:  # each job matches the columns itself
        path = data_given(given, example="") if given else path
        if path is None and columns != present.data.column_map:
            raise click.UsageError("--column and --value need --data")
        return (path, columns) if path else None
    if not reads_local_data(swarm.task):
        return None
    if given or path is None:
        path = data_given(given, example=f"murmuration join TICKET {quoted(folder)} --data FILE")
    return path, map_columns(with_absolute_paths(swarm.task, folder, present.train.model), path, columns, yes=yes)


def _try_data(
    peer: PeerFile, swarm: SwarmFile, folder: Path, prewarmed: PrewarmedTrainer | None
) -> PrewarmedTrainer | None:
    """Test that the swarm's task can train on this device's data. Raises `ConfigError` with the cause.

    `prewarmed` runs the trial. Returns the process that becomes the trainer. That is a new one if the trial may leave
    traces, because the team's code may change anything.
    """
    from peer.train.client.trial import dismiss

    if not has_trainer(peer, swarm) or consent_needed(peer, swarm):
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
