"""The command `swarm new`: asks for task and method, tries them, and writes the founder's device."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import msgspec

from aggregation.algorithms import registry as algorithms
from aggregation.recipes import recipe_name
from peer.cli.brief import answered, is_brief, note_made, one_line_for_files
from peer.cli.daemon_process import run_here, with_script
from peer.cli.init import (
    DATA_HELP,
    SWARM_FILE,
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
from peer.cli.model.commands import device_in
from peer.cli.passphrases import passphrase_for
from peer.cli.scripts import SetupWithScript, with_program_found
from peer.cli.swarm.chosen_task import (
    ChosenTask,
    agree_to_copies,
    chosen_task,
    is_file,
    parameters,
    settings_now,
    show_data,
    starting_from,
    successor_settings,
    successor_task,
)
from peer.cli.swarm.guarantee import checked_epsilon, declare_public, settle_budget, show_guarantee
from peer.cli.swarm.trial import after_trial, device_option, prepare_trial, wants_trial
from peer.cli.terminal import PEER_FILE, command_for, folder_argument, is_terminal, peer_file_in
from peer.cli.tickets import agrees_to_public_network, public_network_option
from peer.config.column_map import command_to_add
from peer.config.components import SCRIPT_TASK, check_versions, run_command
from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import IdentitySettings, PeerFile, TrainSettings
from peer.config.swarm_file import MembershipSettings, SiteWeights, SwarmFile
from peer.config.template import change_setting, peer_toml, swarm_toml
from peer.core.admission.messages import MAX_SWARM_FILE_BYTES
from peer.errors import ConfigError, need_to_train
from peer.identity import Identity
from peer.planning.checks import check_components, min_members
from peer.planning.fitting import draft_settings, fit_settings, with_classes_of, with_method
from peer.planning.private_fits import LINEAR_TABLE, change_to_recipe, check_recipe, with_guarantee, with_person
from peer.planning.recipe_fits import limits_of, needed_of_task
from peer.planning.site_fits import with_choice
from peer.train.task import task_traits, tasks
from peer.train.team.task_files import reads_local_data
from topology.errors import ComponentError
from topology.registry import ComponentSpec

DEFAULT_METHOD = "d-psgd"
TEMPLATES = ["table", "images", "text", "language"]
COMPLETE_CLASSES = ({"yes", "no"}, {"y", "n"}, {"true", "false"}, {"t", "f"}, {"0", "1"})  # no site has a third one
ADMISSIONS = {
    "invite": "devices with a ticket from you",
    "allow-list": "only devices that you name",
    "open": "every device that has the swarm file",
}


@click.command(cls=SetupWithScript)
@folder_argument
@click.option("--name", help="Name of the swarm.")
@click.option("--task", help="A Python file or the name of a task; default: table with --data, otherwise digits-mlp.")
@click.option("--data", default="", metavar="PATH", help=DATA_HELP)
@click.option("--test", default="", metavar="FILE", help="A common test set. Every member gets a copy.")
@click.option("--param", multiple=True, metavar="KEY=VALUE", help="Parameter of the task. Repeatable.")
@click.option(
    "--add-class",
    "added",
    multiple=True,
    metavar="CLASS",
    help="A class that only other devices have. With --from, the old model gets it too. Repeatable.",
)
@click.option("--template", type=click.Choice(TEMPLATES), help="Only write an example task file into DIR.")
@click.option(
    "--from",
    "origins",
    multiple=True,
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    metavar="OLD",
    help="Start from the settings, task and model of the device in OLD. Repeat it to average several devices' models.",
)
@click.option(
    "--keep-optimizer", is_flag=True, help="With --from, keep the optimizer's state. Members get its mean gradients."
)
@click.option(
    "--start", type=click.Path(path_type=Path), metavar="FILE", help="Start from a model that a simulation has saved."
)
@click.option("--method", help=f"A published method (`murmuration methods recipes`); default: {DEFAULT_METHOD}.")
@click.option(
    "--site-weights",
    type=click.Choice(["rows", "equal"]),
    help="How much each site counts: by its rows (the default), or all the same.",
)
@click.option(
    "--max-share",
    type=click.FloatRange(0, 1, min_open=True),
    metavar="SHARE",
    help="Largest share of one site in the model, such as 0.5.",
)
@click.option(
    "--start-members",
    type=click.IntRange(1, 10_000),
    metavar="N",
    help="Training begins when N members are online, this one included.",
)
@click.option(
    "--epsilon",
    type=float,
    callback=checked_epsilon,
    help="Give each record differential privacy with this ε, such as 3.",
)
@click.option("--person", metavar="COLUMN", help="With --epsilon, protect all rows of a table's person together.")
@click.option(
    "--public-schema", is_flag=True, help="With --epsilon, declare the table's columns, categories and scales public."
)
@click.option("--admission", type=click.Choice(list(ADMISSIONS)), help="Who may join; default: invite.")
@click.option("--members-invite", is_flag=True, help="Every member may invite others, not only you.")
@click.option("--listen", multiple=True, metavar="ADDR", help="Address to listen on; default: all interfaces.")
@public_network_option
@click.option("--passphrase", is_flag=True, help="Encrypt the key with a passphrase.")
@device_option
@click.option("--no-train", is_flag=True, help="This device only connects and relays: needs no torch.")
@click.option("--run", "runs", is_flag=True, help="Also start the device, and print a ticket for the other members.")
@click.option("-y", "--yes", is_flag=True, help="Accept all defaults.")
def new(
    folder: Path,
    name: str | None,
    task: str | None,
    data: str,
    test: str,
    param: tuple[str, ...],
    added: tuple[str, ...],
    template: str | None,
    origins: tuple[Path, ...],
    keep_optimizer: bool,
    start: Path | None,
    method: str | None,
    site_weights: SiteWeights | None,
    max_share: float | None,
    start_members: int | None,
    epsilon: float | None,
    person: str | None,
    public_schema: bool,
    admission: str | None,
    members_invite: bool,
    listen: tuple[str, ...],
    public_network: bool | None,
    passphrase: bool,
    torch_device: str | None,
    no_train: bool,
    runs: bool,
    yes: bool,
    script: tuple[str, ...],
) -> None:
    """Create a swarm, with the device in DIR (default: here) as its founder.

    To train your own model on your own data, write a Python file with the functions model() and data(path):

      murmuration swarm new clinic --task patients.py --data patients.csv

    To train with a script that calls `murmuration.join` or `murmuration.flower`, and to invite two more sites:

      murmuration swarm new lab --start-members 3 --run -- python train.py

    The task is tried before anything is written. Edit swarm.toml before the first start. After that, `murmuration swarm
    set` changes settings.
    """
    if keep_optimizer and not origins:
        raise click.UsageError("--keep-optimizer needs --from")
    if start is not None and origins:
        raise click.UsageError("--start and --from name two models; leave one out")
    if script:
        task = _script_task(script, task, data, has_model=bool(origins or start), trains=not no_train)
    if runs and template is not None:
        raise click.UsageError("--template only writes a file; leave out --run")
    if runs and task == SCRIPT_TASK and not script and not no_train:
        raise click.UsageError("--run needs the script's command at the end, such as: -- python train.py")
    if epsilon is None and (person or public_schema):
        raise click.UsageError("--person and --public-schema need --epsilon")
    if epsilon and (origins or start or site_weights or max_share):
        raise click.UsageError(
            "--epsilon does not cover --from, --start, --site-weights or --max-share; leave them out"
        )
    if template is not None:
        _write_template(folder / f"{template}.py")
        return
    if (folder / SWARM_FILE).exists():
        start_it = f", or start this device: {with_script(command_for('run', folder), script)}" if runs else ""
        raise ConfigError(f"{folder / SWARM_FILE}: exists already; name another folder for a new swarm{start_it}")
    name = name or _asked("Name of the swarm", folder.resolve().name[:64] or "swarm", yes)
    given, origin = parameters(param), next(iter(origins), None)
    method = method and recipe_name(method)
    if data and not no_train:
        prepare_trial()
    if origin is None:
        question = f"Task (table suits a CSV file): a Python file, or {_names()}"
        task = task or _asked(question, "table" if data else "digits-mlp", yes)
        if data and not no_train:
            need_to_train(task, with_noise=bool(epsilon))
        suits = _suited_parameters(task, method)
        if epsilon and task_traits(task).has_columns:
            given = {**LINEAR_TABLE, **given, **({"person": person} if person else {})}
        chosen = _chosen(task, data, test, given, added, suits, takes_default=yes, trains=not no_train)
        chosen = chosen if start is None else starting_from(chosen, start)
        if method is None:
            method = _asked("Method (if unsure, press Enter; see `murmuration methods recipes`)", DEFAULT_METHOD, yes)
            method = recipe_name(method)
            params = {**_suited_parameters(task, method), **chosen.piece.params}
            chosen = chosen._replace(piece=ComponentSpec(chosen.piece.name, params))
        if epsilon:  # it determines the model
            check_recipe(method)
        else:
            chosen = _fit_for(method, chosen, given)
        if person and task_traits(task).has_columns:
            chosen = chosen._replace(piece=ComponentSpec(task, with_person(chosen.piece.params, person)))
        follows = draft_settings(method, chosen.piece)
        if epsilon:
            follows = with_guarantee(follows, epsilon, per_person=bool(person))
            start_members = start_members or _asked_members(takes_default=yes)
    else:
        chosen, follows = _successor(
            origins, task, data, test, given, added, method, takes_default=yes, keeps_optimizer=keep_optimizer
        )
        admission = admission or follows.membership.admission
        members_invite = members_invite or follows.membership.inviters == "members"
    follows = _starting_with(with_choice(follows, site_weights, max_share), start_members)
    if admission is None and not yes:
        click.echo("\n".join(f"  {word:<11} {meaning}" for word, meaning in ADMISSIONS.items()))
    admission = admission or _asked("Who may join", "invite", yes, list(ADMISSIONS))
    _check_size(follows)
    check_components(follows, folder / SWARM_FILE)
    show_data(chosen, is_successor=origin is not None)
    agree_to_copies(chosen, asks=is_terminal() and not yes)
    if epsilon:
        declare_public(chosen.piece, is_declared=public_schema, asks=is_terminal() and not yes)
    identity = _identity(folder, origin, takes_default=yes)
    discovery = _discovery(folder, origin, public_network, takes_default=yes)
    present = peer_file_in(folder) if (folder / PEER_FILE).exists() else PeerFile()
    train = TrainSettings(enabled=not no_train, device=torch_device or present.train.device)
    is_settled = origin is not None or bool(epsilon)  # a trial would fit the settings to the secret number of records
    if wants_trial(chosen) and not no_train:
        follows = after_trial(follows, chosen, is_settled=is_settled, device=train.device)
    elif not is_settled:
        follows = fit_settings(follows, None)

    with one_line_for_files(relative_path(folder)):
        key = key_in(folder)
        secret = make_key(key, passphrase=passphrase) or passphrase_for(key)
        founder = Identity.load(key, secret)
        swarm = _with_versions(_swarm(name, follows, admission, members_invite, founder))
        net = NetSettings(listen=listen or listen_addresses())
        device = PeerFile(identity=identity, net=net, discovery=discovery, train=train, store=store_for(swarm))
        make_file(folder / PEER_FILE, peer_toml(device))
        if peer_file_in(folder).discovery.public_network != discovery.public_network:
            change_setting(folder / PEER_FILE, "discovery", "public_network", discovery.public_network)
        if peer_file_in(folder).train.device != train.device:
            change_setting(folder / PEER_FILE, "train", "device", train.device)
        _settle(folder, chosen)
        _make_card(folder, swarm)
        settle_budget(peer_file_in(folder), swarm)
        make_file(folder / SWARM_FILE, swarm_toml(swarm))
    _show_privacy(swarm, peer_file_in(folder).train.max_epsilon)
    if (least := min_members(swarm.method)) > 1:
        click.echo(f"note    mixer {swarm.method.mixer.name!r} needs at least {least} members to mix models")
    for limit in limits_of(swarm.recipe, swarm.task):
        click.echo(f"note    {limit}")
    if yes and chosen.classes and not is_settled and not added and "classes" not in given and not is_brief():
        _warn_of_other_classes(folder, chosen.classes)
    click.echo("\nNext, in another terminal:" if runs else "\nNext:")
    if not runs:
        invite = "invite" if is_brief() else "swarm ticket"  # programs may read the line of earlier versions
        click.echo(f"  {run_command(folder, peer_file_in(folder), swarm, script)}")
        click.echo(f"  murmuration {invite} {quoted(folder)}    in another terminal, to invite a device")
    if origin is not None:
        click.echo(f"  murmuration swarm move {quoted(origin)} {quoted(folder)}    for the members of the old swarm")
    click.echo(f"  murmuration backup {quoted(folder)} FILE     only this device can manage the swarm")
    if runs:
        others = max(1, swarm.rounds.start_members - (not no_train))
        click.get_current_context().close()  # ends the trial's process, and removes temporary files
        run_here(folder, secret, script=script, options=("--invites", str(others)))


def _script_task(script: tuple[str, ...], task: str | None, data: str, *, has_model: bool, trains: bool) -> str:
    """Return the task of a swarm that trains with `script`. Raises an error if the other options contradict it."""
    conflicts = {
        f"--task {task}": task not in (None, SCRIPT_TASK),
        "--data": bool(data),
        "--from and --start": has_model,
        "--no-train": not trains,
    }
    for option, is_given in conflicts.items():
        if is_given:
            raise click.UsageError(f"a script trains with its own model and data; leave out {option}")
    with_program_found(script)
    return SCRIPT_TASK


def _starting_with(swarm: SwarmFile, members: int | None) -> SwarmFile:
    """Return the settings with `rounds.start_members`. Raises `ConfigError` if the swarm could never start."""
    if members is None:
        return swarm
    if members > swarm.limits.max_members:
        raise ConfigError(f"--start-members {members}: a swarm has at most {swarm.limits.max_members} members")
    return msgspec.structs.replace(swarm, rounds=msgspec.structs.replace(swarm.rounds, start_members=members))


def _asked_members(*, takes_default: bool) -> int:
    """Ask for the number of sites, because a site that joins after the last round adds nothing."""
    if takes_default or not is_terminal():
        return 2
    answer: int = click.prompt("Number of sites to wait for", default=2, type=click.IntRange(1, 10_000))
    return answer


def _show_privacy(swarm: SwarmFile, max_epsilon: float) -> None:
    if not swarm.privacy.epsilon:
        return
    show_guarantee(swarm, max_epsilon)
    if change := change_to_recipe(swarm):
        click.echo(f"note    {change}")
    if swarm.privacy.unit == "record" and (person := swarm.task.params.get("person")):
        click.echo(f"warning {person!r} seems to identify persons. To protect them, create the swarm with --person.")
    rounds = swarm.rounds
    click.echo(
        f"note    Training starts with {rounds.start_members} devices (--start-members), and has {rounds.total} rounds."
    )


def _warn_of_other_classes(folder: Path, classes: list[str]) -> None:
    if {name.casefold() for name in classes} in COMPLETE_CLASSES:
        return
    successor = relative_path(folder.resolve().parent / f"{folder.resolve().name}-2")
    click.echo(
        f"warning The swarm has only the {len(classes)} classes in your data. To add others:\n"
        f"        {command_to_add(['CLASS'], str(successor), str(folder))}",
        err=True,
    )


def _identity(folder: Path, origin: Path | None, *, takes_default: bool) -> IdentitySettings:
    """Return the founder's name. An existing device keeps its name, also in a swarm that continues its old one."""
    if (folder / PEER_FILE).exists():
        return peer_file_in(folder).identity
    before = "" if origin is None else peer_file_in(origin).identity.name
    return IdentitySettings(name=chosen_name(before or proposed_name(folder), takes_default=takes_default))


def _discovery(folder: Path, origin: Path | None, given: bool | None, *, takes_default: bool) -> DiscoverySettings:
    """Return the use of the public network. An existing device keeps its answer, also with `--from`."""
    known = folder if (folder / PEER_FILE).exists() else origin
    before = DiscoverySettings() if known is None else peer_file_in(known).discovery
    if given is None and before.public_network:
        given = True
    agrees = agrees_to_public_network(given, takes_default=takes_default or origin is not None)
    return DiscoverySettings(public_network=agrees, public_nodes=before.public_nodes)


def _write_template(path: Path) -> None:
    """Write an example task file. Raises `ConfigError` if the file exists."""
    if path.exists():
        raise ConfigError(f"{path}: exists already; name another folder for the template")
    make_file(path, (Path(__file__).parent / "templates" / path.name).read_bytes())
    click.echo(
        f"\nNext: edit {relative_path(path)}, then\n"
        f"  murmuration swarm new NAME --task {quoted(relative_path(path))} --data YOUR_DATA"
    )


def _asked(question: str, default: str, takes_default: bool, choices: list[str] | None = None) -> str:
    if takes_default:
        return default
    kind = click.Choice(choices) if choices else None
    answer: str = click.prompt(question, default=default, type=kind)
    return answer


def _asked_of_data(question: str, proposed: str, *, takes_default: bool) -> str:
    """Ask a question that the data leave open, or print the default that is used."""
    is_shown_later = is_brief() and question == "Column to predict"  # with what was read
    if takes_default and proposed and not is_shown_later:
        click.echo("\n".join(answered(question, proposed)) if is_brief() else f"{question}: {proposed}")
    return _asked(question, proposed, takes_default)


def _check_size(swarm: SwarmFile) -> None:
    """Raise `ConfigError` if newcomers could not receive the swarm file."""
    if (size_bytes := len(swarm_toml(swarm).encode())) > MAX_SWARM_FILE_BYTES:
        raise ConfigError(
            f"the swarm's settings, with all columns, categories and classes, take {size_bytes:,} bytes, beyond the"
            f" limit of {MAX_SWARM_FILE_BYTES:,}; use fewer columns or shorter names"
        )


def _names() -> str:
    return ", ".join(name for name in tasks.names() if name != "file")


def _successor(
    origins: tuple[Path, ...],
    task: str | None,
    data: str,
    test: str,
    given: Mapping[str, Any],
    added: tuple[str, ...],
    method: str | None,
    *,
    takes_default: bool,
    keeps_optimizer: bool,
) -> tuple[ChosenTask, SwarmFile]:
    """Return the task and the settings of a swarm that continues the swarm of the devices in `origins`."""
    devices = [device_in(origin, None, None) for origin in origins]
    old = devices[0]
    if old.swarm.privacy.epsilon:
        raise ConfigError("--from: a second swarm would spend the ε of the same records again; leave it out")
    path = data_given(data, example="") if data else None
    folder = Path(click.get_current_context().with_resource(TemporaryDirectory(prefix="murmuration-")))
    ask = partial(_asked_of_data, takes_default=takes_default)
    chosen = successor_task(devices, task, path, test, given, added, ask, folder, keeps_optimizer=keeps_optimizer)
    named = None if method is None else draft_settings(method, chosen.piece)
    return chosen, with_classes_of(
        successor_settings(settings_now(old.peer) or old.swarm, chosen.piece, named), chosen.piece
    )


def _suited_parameters(task: str, method: str | None) -> Mapping[str, str]:
    """Return the task parameters that the method needs. `method` is None if it is not chosen yet."""
    from peer.train.tasks.pretrained.tasks import PretrainedTask

    if method is None or is_file(task) or task not in tasks.names():
        return {}
    kind = tasks.piece(task)
    if not issubclass(kind, PretrainedTask):
        return {}
    algorithm = with_method(method, ComponentSpec(task)).method.algorithm
    return kind.embedding if algorithms.build(algorithm.name, algorithm.params).embeds else {}


def _fit_for(method: str, chosen: ChosenTask, given: Mapping[str, Any]) -> ChosenTask:
    """Return the task with the model that the method needs. The parameters `given` stay."""
    name, params = chosen.piece.name, chosen.piece.params
    needed = needed_of_task(method, chosen.piece, given)
    if chosen.data is None or not needed:
        return chosen
    kind: Any = tasks.piece(name)
    return chosen._replace(piece=ComponentSpec(name, dict(kind.completed({**params, **needed}, str(chosen.data)))))


def _chosen(
    task: str,
    data: str,
    test: str,
    given: Mapping[str, Any],
    added: tuple[str, ...],
    suits: Mapping[str, str],
    *,
    takes_default: bool,
    trains: bool,
) -> ChosenTask:
    """Return the task, and ask for this device's data if the task reads local data. Raises `ConfigError`."""
    needs_data = is_file(task) or reads_local_data(ComponentSpec(task))
    path = None
    if data or (needs_data and trains):
        path = data_given(data, example=f"murmuration swarm new DIR --task {shlex.quote(task)} --data FILE")
    return chosen_task(task, path, test, given, partial(_asked_of_data, takes_default=takes_default), suits, added)


def _settle(folder: Path, chosen: ChosenTask) -> None:
    """Write the task's files beside the swarm file, and the data path and consent into `peer.toml`."""
    for file in chosen.files.values():
        make_file(folder / file.path.name, file.content)
    for name, content in chosen.modules.items():
        make_file(folder / name, content)
    if chosen.data is not None:
        change_setting(folder / PEER_FILE, "data", "path", str(chosen.data))
    if chosen.code_sha256:
        change_setting(folder / PEER_FILE, "train", "trusts", [chosen.code_sha256])


def _swarm(name: str, follows: SwarmFile, admission: str, members_invite: bool, founder: Identity) -> SwarmFile:

    membership = MembershipSettings(
        admission=admission,  # type: ignore[arg-type]  # click has checked it
        founder=founder.peer_id,
        inviters="members" if members_invite else "founder",
    )
    chosen: SwarmFile = msgspec.structs.replace(follows, name=name, membership=membership)
    return chosen


def _with_versions(swarm: SwarmFile) -> SwarmFile:
    """Turn versions on, unless the method has no common model."""
    try:
        check_versions(swarm)
    except ComponentError as error:
        click.echo(f"note    {error}")
        return swarm
    return msgspec.structs.replace(swarm, rounds=msgspec.structs.replace(swarm.rounds, versions=True))


def _make_card(folder: Path, swarm: SwarmFile) -> None:
    """Make the founder's membership card with a new discovery key, unless the swarm is open."""

    from peer.admission.keyring import MembershipCard, write_card

    if swarm.membership.admission != "open":
        path = peer_file_in(folder).swarm.card
        write_card(path, MembershipCard(door_key=os.urandom(32)))
        note_made(relative_path(path))
