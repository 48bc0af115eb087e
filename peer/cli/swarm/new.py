"""The command `swarm new`: asks the founder, and prints the results. `peer.planning.plan` makes the decisions."""

from __future__ import annotations

import shlex
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import click

from peer.cli.announce import announce_option
from peer.cli.brief import answered, is_brief, one_line_for_files
from peer.cli.daemon_process import restart_command, run_here, until_done_option
from peer.cli.init import (
    DATA_HELP,
    SWARM_FILE,
    data_given,
    key_in,
    make_file,
    make_key,
    quoted,
    relative_path,
)
from peer.cli.model.source import device_in
from peer.cli.passphrases import passphrase_for
from peer.cli.scripts import SetupWithScript, with_program_found
from peer.cli.swarm.chosen_task import agree_to_copies, parameters, show_data
from peer.cli.swarm.disclosures import show_disclosures
from peer.cli.swarm.flower import choose_app, flower_options, given_app, inherited_app
from peer.cli.swarm.founder import (
    DeviceOptions,
    choose_device,
    write_device,
)
from peer.cli.swarm.guarantee import checked_epsilon, declare_public, show_guarantee
from peer.cli.swarm.successor import in_newest_edition, settings_now, successor_task
from peer.cli.swarm.trial import after_trial, device_option, prepare_trial
from peer.cli.swarm.values import settings_in
from peer.cli.terminal import folder_argument, is_terminal, peer_file_in
from peer.cli.tickets import public_network_option
from peer.config.column_map import command_to_add
from peer.config.components import SCRIPT_TASK, has_flower_app, run_command
from peer.config.peer_file import FlowerSettings
from peer.config.recipes import DEFAULT
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError, need_to_train
from peer.identity import Identity
from peer.planning.checks import min_members
from peer.planning.chosen_task import is_file
from peer.planning.plan import (
    PRIVATE_MEMBERS,
    Admission,
    SwarmPlan,
    SwarmRequest,
    choose_task,
    default_task,
    draft_plan,
)
from peer.planning.private_fits import change_to_recipe
from peer.planning.recipe_fits import limits_of
from peer.planning.trial import wants_trial
from peer.planning.unused import warnings_of_swarm
from peer.train.task import tasks
from peer.train.team.task_files import reads_local_data
from topology.registry import ComponentSpec

TEMPLATES = ["table", "images", "text", "language"]
COMPLETE_CLASSES = ({"yes", "no"}, {"y", "n"}, {"true", "false"}, {"t", "f"}, {"0", "1"})  # no site has a third one
ADMISSIONS: dict[Admission, str] = {
    "invite": "devices with a ticket from you",
    "allow-list": "only devices that you name",
    "open": "every device that has the swarm file",
}


class Invocation(NamedTuple):
    """The options that steer the command itself. The others are a `SwarmRequest` and `DeviceOptions`."""

    folder: Path
    data: str
    param: tuple[str, ...]
    template: str | None
    origins: tuple[Path, ...]
    keep_optimizer: bool
    newest_edition: bool
    public_schema: bool
    runs: bool
    until_done: bool
    yes: bool
    script: tuple[str, ...]
    flower: FlowerSettings | None
    run_config: tuple[str, ...]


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
@flower_options
@click.option(
    "--run-config", multiple=True, metavar="'KEY=VALUE ...'", help="Other values for the Flower app's run config."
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
    "--newest-edition", is_flag=True, help="With --from, give a script's swarm the newest edition (method.edition)."
)
@click.option(
    "--start", type=click.Path(path_type=Path), metavar="FILE", help="Start from a model that a simulation has saved."
)
@click.option("--method", help=f"A published method (`murmuration methods recipes`); default: {DEFAULT}.")
@click.option(
    "--attackers",
    type=click.IntRange(0, 21),
    metavar="N",
    help="The hostile members that a robust method must withstand; default for monna: under a third.",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="KEY=VALUE",
    help="A setting that overrides the fitted one, such as method.mixer=my-rule. Repeatable.",
)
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
@announce_option
@public_network_option
@click.option("--passphrase", is_flag=True, help="Encrypt the key with a passphrase.")
@device_option
@click.option("--no-train", is_flag=True, help="This device only connects and relays: needs no torch.")
@click.option("--run", "runs", is_flag=True, help="Also start the device, and print a ticket for the other members.")
@until_done_option
@click.option("-y", "--yes", is_flag=True, help="Accept all defaults.")
def new(**options: Any) -> None:
    """Create a swarm, with the device in DIR (default: here) as its founder.

    To train your own model on your own data, write a Python file with the functions model() and data(path):

      murmuration swarm new clinic --task patients.py --data patients.csv

    To train with a script that calls `murmuration.join` or `murmuration.flower`, and to invite two more sites:

      murmuration swarm new lab --start-members 3 --run -- python train.py

    The task is tried before anything is written. Edit swarm.toml before the first start. After that, `murmuration swarm
    set` changes settings.
    """
    options["flower"] = given_app(options["flower"], options.pop("flower_python"), options.pop("node_config"))
    call = Invocation._make(map(options.pop, Invocation._fields))
    device = DeviceOptions._make(map(options.pop, DeviceOptions._fields))
    options["settings"] = settings_in(options["settings"])
    request = SwarmRequest(**options, params=parameters(call.param))
    folder = call.folder
    if call.origins and not (call.script or request.start or request.epsilon):
        call = call._replace(flower=inherited_app(call.origins[0], call.flower))
    _check_options(call, request, trains=not device.no_train)
    if call.template is not None:
        _write_template(folder / f"{call.template}.py")
        return
    if (folder / SWARM_FILE).exists():
        start_it = (
            f", or start this device: {restart_command(folder, call.script, call.until_done)}" if call.runs else ""
        )
        raise ConfigError(f"{folder / SWARM_FILE}: exists already; name another folder for a new swarm{start_it}")

    request, plan = _ask_and_draft(call, request, trains=not device.no_train)
    _ask_for_consent(call, plan)
    peer = choose_device(folder, next(iter(call.origins), None), device, takes_default=call.yes)
    tries = peer.train.enabled and wants_trial(plan.task)
    plan = after_trial(plan, peer.train.device) if tries else plan.fitted(None)
    with one_line_for_files(relative_path(folder)):
        key = key_in(folder)
        secret = make_key(key, passphrase=device.passphrase) or passphrase_for(key)
        plan = plan.founded_by(Identity.load(key, secret).peer_id, request)
        write_device(folder, peer, plan, call.flower)

    _show_notes(call, request, plan)
    _show_next_steps(call, plan.swarm)
    if call.runs:
        others = max(1, plan.swarm.rounds.start_members - peer.train.enabled)
        click.get_current_context().close()  # ends the trial's process, and removes temporary files
        run_here(folder, secret, script=call.script, options=("--invites", str(others)), until_done=call.until_done)


def _check_options(call: Invocation, request: SwarmRequest, *, trains: bool) -> None:
    """Raise `click.UsageError` for options that contradict each other."""
    has_model = bool(call.origins or request.start)
    has_code = call.script or call.flower
    no_script = f"{'a Flower app' if call.flower else 'a script'} trains with its own model and data; leave out"
    conflicts = {
        "--run-config needs --flower": call.run_config and not call.flower,
        "--flower takes no script, --param, --test, --add-class or --epsilon; the app's settings go to --run-config": (
            call.flower and (call.script or call.param or request.test or request.added or request.epsilon)
        ),
        "--keep-optimizer needs --from": call.keep_optimizer and not call.origins,
        "--newest-edition needs --from": call.newest_edition and not call.origins,
        "--start and --from name two models; leave one out": request.start and call.origins,
        f"{no_script} --task {request.task}": has_code and request.task not in (None, SCRIPT_TASK),
        f"{no_script} --data": has_code and call.data,
        f"{no_script} --start": call.script and request.start,
        "a Flower app continues from one device; leave out --start, --keep-optimizer and a second --from": (
            call.flower and (request.start or call.keep_optimizer or len(call.origins) > 1)
        ),
        f"{no_script} --no-train": has_code and not trains,
        "--until-done needs --run": call.until_done and not call.runs,
        "--template only writes a file; leave out --run": call.runs and call.template,
        "--run needs the script's command at the end, such as: -- python train.py": (
            call.runs and request.task == SCRIPT_TASK and not has_code and trains
        ),
        "--person and --public-schema need --epsilon": not request.epsilon and (request.person or call.public_schema),
        "--epsilon does not cover --from, --start, --site-weights or --max-share; leave them out": (
            request.epsilon and (has_model or request.site_weights or request.max_share)
        ),
    }
    for message, applies in conflicts.items():
        if applies:
            raise click.UsageError(message)
    with_program_found(call.script)


def _ask_and_draft(call: Invocation, request: SwarmRequest, *, trains: bool) -> tuple[SwarmRequest, SwarmPlan]:
    """Ask for what the options leave open. Return the complete request, and the plan before the trial."""
    name = request.name or _ask("Name of the swarm", call.folder.resolve().name[:64] or "swarm", call.yes)
    request = replace(request, name=name, task=SCRIPT_TASK if call.script else request.task)
    if call.data and trains:
        prepare_trial()
    if call.origins:
        return _draft_successor(call, request, trains=trains)
    if call.flower:
        request, task = choose_app(call.flower, call.run_config, request)
    else:
        request = _ask_for_task(call, request, trains=trains)
        task = choose_task(request, partial(_ask_about_data, takes_default=call.yes))
    if request.method is None and not call.flower:
        question = "Method (if unsure, press Enter; see `murmuration methods recipes`)"
        request = replace(request, method=_ask(question, DEFAULT, call.yes))
    if request.epsilon and not request.start_members and is_terminal() and not call.yes:
        members = click.prompt("Number of sites to wait for", default=PRIVATE_MEMBERS, type=click.IntRange(1, 10_000))
        request = replace(request, start_members=members)
    plan = draft_plan(request, task, path=call.folder / SWARM_FILE)
    if request.admission is None and not call.yes:
        click.echo("\n".join(f"  {word:<11} {meaning}" for word, meaning in ADMISSIONS.items()))
        admission = click.prompt("Who may join", default="invite", type=click.Choice(list(ADMISSIONS)))
        request = replace(request, admission=admission)
    return request, plan


def _ask_for_task(call: Invocation, request: SwarmRequest, *, trains: bool) -> SwarmRequest:
    """Ask for the task, and for this device's data if the task reads local data."""
    names = ", ".join(name for name in tasks.names() if name != "file")
    question = f"Task (table suits a CSV file): a Python file, or {names}"
    task = request.task or _ask(question, default_task(has_data=bool(call.data)), call.yes)
    if call.data and trains:
        need_to_train(task, with_noise=bool(request.epsilon))
    needs_data = is_file(task) or reads_local_data(ComponentSpec(task))
    data = None
    if call.data or (needs_data and trains):
        data = data_given(call.data, example=f"murmuration swarm new DIR --task {shlex.quote(task)} --data FILE")
    return replace(request, task=task, data=data)


def _draft_successor(call: Invocation, request: SwarmRequest, *, trains: bool) -> tuple[SwarmRequest, SwarmPlan]:
    devices = [device_in(origin, only_weights=True) for origin in call.origins]
    if devices[0].swarm.task.name == SCRIPT_TASK and not has_flower_app(devices[0].swarm):
        if request.task not in (None, SCRIPT_TASK) or call.keep_optimizer:
            raise ConfigError("--from: that swarm trains with a script; leave out --task and --keep-optimizer")
        request = replace(request, task=SCRIPT_TASK)
        _check_options(call, request, trains=trains)
    elif call.script:
        raise ConfigError("--from: that swarm trains without a script; leave out --from or the script")
    elif call.newest_edition:
        raise ConfigError("--newest-edition: this is only for the swarms of scripts; --method fits the method again")
    if call.data:
        request = replace(request, data=data_given(call.data, example=""))
    temporary = Path(click.get_current_context().with_resource(TemporaryDirectory(prefix="murmuration-")))
    ask = partial(_ask_about_data, takes_default=call.yes)
    old = settings_now(devices[0].peer) or devices[0].swarm
    if call.newest_edition:
        old = in_newest_edition(old)
    if call.flower:
        request = replace(request, start_members=request.start_members or old.rounds.start_members)
        request, task = choose_app(call.flower, call.run_config, request, devices[0])
    else:
        task = successor_task(devices, request, ask, temporary, keeps_optimizer=call.keep_optimizer)
    request = replace(
        request,
        admission=request.admission or old.membership.admission,
        members_invite=request.members_invite or old.membership.inviters == "members",
    )
    return request, draft_plan(request, task, old, call.folder / SWARM_FILE)


def _ask_for_consent(call: Invocation, plan: SwarmPlan) -> None:
    """Show what all members will see. Raises `ConfigError` unless the founder agrees."""
    asks = is_terminal() and not call.yes
    show_data(plan.task, is_successor=bool(call.origins))
    agree_to_copies(plan.task, asks=asks)
    if plan.swarm.privacy.epsilon:
        declare_public(plan.task.piece, is_declared=call.public_schema, asks=asks)


def _show_notes(call: Invocation, request: SwarmRequest, plan: SwarmPlan) -> None:
    swarm = plan.swarm
    _show_privacy(swarm, peer_file_in(call.folder).train.max_epsilon)
    show_disclosures(swarm)
    if (least := min_members(swarm.method)) > 1:
        click.echo(f"note    mixer {swarm.method.mixer.name!r} needs at least {least} members to mix models")
    for note in (*plan.notes, *limits_of(swarm)):
        click.echo(f"note    {note}")
    if request.settings:
        for warning in warnings_of_swarm(swarm):
            click.echo(f"warning {warning}", err=True)
    has_chosen_classes = not call.yes or plan.is_settled or request.added or "classes" in request.params
    if plan.task.classes and not has_chosen_classes and not is_brief():
        _warn_of_other_classes(call.folder, plan.task.classes)


def _show_next_steps(call: Invocation, swarm: SwarmFile) -> None:
    folder = quoted(call.folder)
    click.echo("\nNext, in another terminal:" if call.runs else "\nNext:")
    if not call.runs:
        invite = "invite" if is_brief() else "swarm ticket"  # programs may read the line of earlier versions
        click.echo(f"  {run_command(call.folder, peer_file_in(call.folder), swarm, call.script)}")
        click.echo(f"  murmuration {invite} {folder}    in another terminal, to invite a device")
    if call.origins:
        click.echo(f"  murmuration swarm move {quoted(call.origins[0])} {folder}    for the members of the old swarm")
    click.echo(f"  murmuration backup {folder} FILE     only this device can manage the swarm")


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


def _write_template(path: Path) -> None:
    """Write an example task file. Raises `ConfigError` if the file exists."""
    if path.exists():
        raise ConfigError(f"{path}: exists already; name another folder for the template")
    make_file(path, (Path(__file__).parent / "templates" / path.name).read_bytes())
    click.echo(
        f"\nNext: edit {relative_path(path)}, then\n"
        f"  murmuration swarm new NAME --task {quoted(relative_path(path))} --data YOUR_DATA"
    )


def _ask(question: str, default: str, takes_default: bool) -> str:
    if takes_default:
        return default
    answer: str = click.prompt(question, default=default)
    return answer


def _ask_about_data(question: str, proposed: str, *, takes_default: bool) -> str:
    """Ask a question that the data leave open, or print the default that is used."""
    is_shown_later = is_brief() and question == "Column to predict"  # with what was read
    if takes_default and proposed and not is_shown_later:
        click.echo("\n".join(answered(question, proposed)) if is_brief() else f"{question}: {proposed}")
    return _ask(question, proposed, takes_default)
