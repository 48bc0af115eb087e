"""The part that `swarm new` and `job submit` share: the options for task and method, their questions and their notes.

`peer.planning.plan` makes the decisions.
"""

import shlex
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click

from peer.advice import MEMBERS_OPTION
from peer.cli.brief import answered, is_brief
from peer.cli.init import (
    SWARM_FILE,
    data_given,
)
from peer.cli.model.source import device_in
from peer.cli.swarm.chosen_task import agree_to_copies, show_data
from peer.cli.swarm.disclosures import show_disclosures
from peer.cli.swarm.flower import choose_app
from peer.cli.swarm.guarantee import declare_public, show_guarantee
from peer.cli.swarm.successor import in_newest_edition, settings_now, successor_task
from peer.cli.swarm.trial import prepare_trial
from peer.cli.terminal import is_terminal
from peer.config.components import SCRIPT_TASK, has_flower_app
from peer.config.peer_file import FlowerSettings
from peer.config.recipes import DEFAULT
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError, need_to_train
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
from peer.planning.unused import warnings_of_swarm
from peer.train.task import tasks
from peer.train.team.task_files import reads_local_data
from topology.registry import ComponentSpec

ADMISSIONS: dict[Admission, str] = {
    "invite": "devices with a ticket from you",
    "allow-list": "only devices that you name",
    "open": "every device that has the swarm file",
}

TASK_OPTIONS = (
    click.option(
        "--task", help="A Python file or the name of a task; default: table with --data, otherwise digits-mlp."
    ),
    click.option("--test", default="", metavar="FILE", help="A common test set. Every member gets a copy."),
    click.option("--param", multiple=True, metavar="KEY=VALUE", help="Parameter of the task. Repeatable."),
    click.option(
        "--add-class",
        "added",
        multiple=True,
        metavar="CLASS",
        help="A class that only other devices have. With --from, the old model gets it too. Repeatable.",
    ),
    click.option(
        "--run-config", multiple=True, metavar="'KEY=VALUE ...'", help="Other values for the Flower app's run config."
    ),
    click.option(
        "--start",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="Start from a model that a simulation has saved.",
    ),
    click.option("--method", help=f"A published method (`murmuration methods recipes`); default: {DEFAULT}."),
    click.option(
        "--attackers",
        type=click.IntRange(0, 21),
        metavar="N",
        help="The hostile members that a robust method must withstand; default for monna: under a third.",
    ),
    click.option(
        "--set",
        "settings",
        multiple=True,
        metavar="KEY=VALUE",
        help="A setting that overrides the fitted one, such as method.mixer=my-rule. Repeatable.",
    ),
    click.option(
        "--site-weights",
        type=click.Choice(["rows", "equal"]),
        help="How much each site counts: by its samples (the default), or all the same.",
    ),
    click.option(
        "--max-share",
        type=click.FloatRange(0, 1, min_open=True),
        metavar="SHARE",
        help="Largest share of one site in the model, such as 0.5.",
    ),
    click.option("--person", metavar="COLUMN", help="With --epsilon, protect all rows of a table's person together."),
    click.option(
        "--public-schema",
        is_flag=True,
        help="With --epsilon, declare the table's columns, categories and scales public.",
    ),
)


def task_options[F: Callable[..., None]](command: F) -> F:
    """Add the options that choose a task and a method."""
    for option in reversed(TASK_OPTIONS):
        command = option(command)
    return command


TASK_OPTION_NAMES = frozenset(option.name for option in click.command()(task_options(lambda: None)).params)


class Invocation(NamedTuple):
    """The options that steer the command itself. The others are a `SwarmRequest`."""

    folder: Path
    data: str
    param: tuple[str, ...]
    origins: tuple[Path, ...]
    public_schema: bool
    yes: bool
    script: tuple[str, ...]
    flower: FlowerSettings | None
    run_config: tuple[str, ...]
    template: str | None = None
    keep_optimizer: bool = False
    newest_edition: bool = False
    runs: bool = False
    until_done: bool = False


def check_options(call: Invocation, request: SwarmRequest, *, trains: bool) -> None:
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
        "--person needs a table; a script protects each item of its Dataset": (
            request.person and (call.script or request.task == SCRIPT_TASK)
        ),
        "--epsilon does not cover --from, --start, --site-weights or --max-share; leave them out": (
            request.epsilon and (has_model or request.site_weights or request.max_share)
        ),
    }
    for message, applies in conflicts.items():
        if applies:
            raise click.UsageError(message)


def ask_and_draft(call: Invocation, request: SwarmRequest, *, trains: bool) -> tuple[SwarmRequest, SwarmPlan]:
    """Ask for what the options leave open. Return the complete request, and the plan before the trial."""
    request = replace(request, name=name_of_swarm(call, request), task=SCRIPT_TASK if call.script else request.task)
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
    return with_admission(request, takes_default=call.yes), plan


def name_of_swarm(call: Invocation, request: SwarmRequest) -> str:
    """Return the name in the request, or ask for one."""
    return request.name or _ask("Name of the swarm", call.folder.resolve().name[:64] or "swarm", call.yes)


def with_admission(request: SwarmRequest, *, takes_default: bool) -> SwarmRequest:
    """Ask who may join, unless the request names that."""
    if request.admission is not None or takes_default:
        return request
    click.echo("\n".join(f"  {word:<11} {meaning}" for word, meaning in ADMISSIONS.items()))
    return replace(
        request, admission=click.prompt("Who may join", default="invite", type=click.Choice(list(ADMISSIONS)))
    )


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
        check_options(call, request, trains=trains)
    elif call.script:
        raise ConfigError("--from: that swarm trains without a script; leave out --from or the script")
    elif call.newest_edition:
        raise ConfigError("--newest-edition: this is only for the swarms of scripts; --method fits the method again")
    if call.data:
        request = replace(request, data=data_given(call.data, example=""))
    temporary = Path(click.get_current_context().with_resource(TemporaryDirectory(prefix="murmuration-")))
    about_data = partial(_ask_about_data, takes_default=call.yes)
    is_job = devices[0].peer.jobs.site is not None  # its settings never change
    old = devices[0].swarm if is_job else settings_now(devices[0].peer) or devices[0].swarm
    if call.newest_edition:
        old = in_newest_edition(old)
    if call.flower:
        request = replace(request, start_members=request.start_members or old.rounds.start_members)
        request, task = choose_app(call.flower, call.run_config, request, devices[0])
    else:
        task = successor_task(devices, request, about_data, temporary, keeps_optimizer=call.keep_optimizer)
    request = replace(
        request,
        admission=request.admission or old.membership.admission,
        members_invite=request.members_invite or old.membership.inviters == "members",
    )
    return request, draft_plan(request, task, old, call.folder / SWARM_FILE)


def ask_for_consent(call: Invocation, plan: SwarmPlan) -> None:
    """Show what all members will see. Raises `ConfigError` unless the founder agrees."""
    asks = is_terminal() and not call.yes
    show_data(plan.task, is_successor=bool(call.origins))
    agree_to_copies(plan.task, asks=asks)
    if plan.swarm.privacy.epsilon:
        declare_public(plan.task.piece, is_declared=call.public_schema, asks=asks)


def show_notes(request: SwarmRequest, plan: SwarmPlan, max_epsilon: float) -> None:
    """Print what a founder should know about the plan. `max_epsilon` is the demand of its own site."""
    swarm = plan.swarm
    _show_privacy(swarm, max_epsilon)
    show_disclosures(swarm)
    if (least := min_members(swarm.method)) > 1:
        click.echo(f"note    mixer {swarm.method.mixer.name!r} needs at least {least} members to mix models")
    for note in (*plan.notes, *limits_of(swarm)):
        click.echo(f"note    {note}")
    if request.settings:
        for warning in warnings_of_swarm(swarm):
            click.echo(f"warning {warning}", err=True)


def _show_privacy(swarm: SwarmFile, max_epsilon: float) -> None:
    if not swarm.privacy.epsilon:
        return
    show_guarantee(swarm, max_epsilon)
    if change := change_to_recipe(swarm):
        click.echo(f"note    {change}")
    if swarm.privacy.unit == "record" and (person := swarm.task.params.get("person")):
        click.echo(f"warning {person!r} seems to identify persons. To protect them, create the swarm with --person.")
    length = f", and has {swarm.rounds.total} rounds" if swarm.rounds.total else ""
    click.echo(f"note    Training starts with {swarm.rounds.start_members} devices ({MEMBERS_OPTION}){length}.")


def _ask(question: str, default: str, takes_default: bool) -> str:
    if takes_default:
        return default
    answer: str = click.prompt(question, default=default)
    return answer


def _ask_about_data(question: str, proposed: str, *, takes_default: bool) -> str:
    """Ask a question that the data leave open, or print the default that is used."""
    from peer.tasks.prompts import TARGET_QUESTION

    is_shown_later = is_brief() and question == TARGET_QUESTION  # with what was read
    if takes_default and proposed and not is_shown_later:
        click.echo("\n".join(answered(question, proposed)) if is_brief() else f"{question}: {proposed}")
    return _ask(question, proposed, takes_default)
