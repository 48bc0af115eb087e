"""The command `swarm new`: writes the founder's device, and prints the next steps."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from peer.advice import command_to_add
from peer.cli.announce import announce_option
from peer.cli.brief import is_brief, one_line_for_files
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
from peer.cli.passphrases import passphrase_for
from peer.cli.scripts import SetupWithScript, with_program_found
from peer.cli.swarm.chosen_task import parameters
from peer.cli.swarm.drafting import (
    ADMISSIONS,
    TASK_OPTION_NAMES,
    Invocation,
    ask_and_draft,
    ask_for_consent,
    check_options,
    name_of_swarm,
    show_notes,
    task_options,
    with_admission,
)
from peer.cli.swarm.flower import flower_options, given_app, inherited_app
from peer.cli.swarm.founder import (
    DeviceOptions,
    choose_device,
    write_device,
)
from peer.cli.swarm.guarantee import checked_epsilon
from peer.cli.swarm.site import SiteOptions, show_site, site_options
from peer.cli.swarm.successor import note_new_pool
from peer.cli.swarm.trial import after_trial, device_option
from peer.cli.swarm.values import settings_in
from peer.cli.terminal import folder_argument, peer_file_in
from peer.cli.tickets import public_network_option
from peer.config.components import run_command
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.identity import Identity
from peer.planning.plan import (
    SwarmPlan,
    SwarmRequest,
    plan_for_jobs,
)
from peer.planning.trial import wants_trial

TEMPLATES = ["table", "images", "text", "language"]
OF_JOBS = {"origins", "flower", "template", "keep_optimizer", "newest_edition", *TASK_OPTION_NAMES}
COMPLETE_CLASSES = ({"yes", "no"}, {"y", "n"}, {"true", "false"}, {"t", "f"}, {"0", "1"})  # no site has a third one


@click.command(cls=SetupWithScript)
@folder_argument
@click.option("--name", help="Name of the swarm.")
@task_options
@click.option("--data", default="", metavar="PATH", help=DATA_HELP)
@flower_options
@click.option("--jobs", is_flag=True, help="The swarm runs many jobs (`murmuration job`) instead of one task.")
@site_options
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
    "--start-members",
    type=click.IntRange(1, 10_000),
    metavar="N",
    help="Training begins when N members are online, this one included.",
)
@click.option(
    "--epsilon",
    type=float,
    callback=checked_epsilon,
    help="Give each record differential privacy with this ε, such as 3. With --jobs: this site's limit for all jobs.",
)
@click.option("--admission", type=click.Choice(list(ADMISSIONS)), help="Who may join; default: invite.")
@click.option("--members-invite", is_flag=True, help="Every member may invite others, not only you.")
@click.option(
    "--listen",
    multiple=True,
    metavar="ADDR",
    help="Address to listen on, such as /ip4/127.0.0.1/tcp/0; default: all interfaces.",
)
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

    To run many experiments at sites that join once:

      murmuration swarm new north --jobs --data data/north --run

    The task is tried before anything is written. Edit swarm.toml before the first start. After that, `murmuration swarm
    set` changes settings.
    """
    has_jobs = options.pop("jobs")
    site = SiteOptions._make(map(options.pop, SiteOptions._fields))
    if not has_jobs:
        site.check_without_jobs()
    options["flower"] = given_app(
        options["flower"], *(site.app_options if options["flower"] or not has_jobs else (None, ()))
    )
    call = Invocation._make(map(options.pop, Invocation._fields))
    device = DeviceOptions._make(map(options.pop, DeviceOptions._fields))
    options["settings"] = settings_in(options["settings"])
    request = SwarmRequest(**options, params=parameters(call.param))
    folder = call.folder
    if has_jobs:
        _check_options_of_site(call, request)
    if call.origins and not (call.script or request.start or request.epsilon):
        call = call._replace(flower=inherited_app(call.origins[0], call.flower))
    check_options(call, request, trains=not device.no_train)
    with_program_found(call.script)
    if call.template is not None:
        _write_template(folder / f"{call.template}.py")
        return
    if (folder / SWARM_FILE).exists():
        start_it = (
            f", or start this device: {restart_command(folder, call.script, call.until_done)}" if call.runs else ""
        )
        raise ConfigError(f"{folder / SWARM_FILE}: exists already; name another folder for a new swarm{start_it}")

    if has_jobs:
        request, plan = _plan_for_jobs(call, request)
    else:
        request, plan = ask_and_draft(call, request, trains=not device.no_train)
        note_new_pool(call.origins)
        ask_for_consent(call, plan)
    peer = choose_device(folder, next(iter(call.origins), None), device, takes_default=call.yes)
    if not has_jobs:
        tries = peer.train.enabled and wants_trial(plan.task)
        plan = after_trial(plan, peer.train.device) if tries else plan.fitted(None)
    with one_line_for_files(relative_path(folder)):
        key = key_in(folder)
        secret = make_key(key, passphrase=device.passphrase) or passphrase_for(key)
        plan = plan.founded_by(Identity.load(key, secret).peer_id, request)
        write_device(folder, peer, plan, call.flower, partial(site.save, epsilon=request.epsilon) if has_jobs else None)

    if has_jobs:
        show_site(folder)
    else:
        show_notes(request, plan, peer_file_in(folder).train.max_epsilon)
    has_chosen_classes = not call.yes or plan.is_settled or request.added or "classes" in request.params
    if plan.task.classes and not has_chosen_classes and not is_brief():
        _warn_of_other_classes(call.folder, plan.task.classes)
    _show_next_steps(call, plan.swarm)
    if call.runs:
        others = max(1, plan.swarm.rounds.start_members - peer.train.enabled)
        click.get_current_context().close()  # ends the trial's process, and removes temporary files
        run_here(folder, secret, script=call.script, options=("--invites", str(others)), until_done=call.until_done)


def _check_options_of_site(call: Invocation, request: SwarmRequest) -> None:
    """Raise `click.UsageError` for an option that belongs to a job."""
    context = click.get_current_context()
    for option in context.command.params:
        if context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE and option.name in OF_JOBS:
            raise click.UsageError(f"--jobs takes no {option.opts[0]}; give that to `murmuration job submit`")
    if call.script:
        raise click.UsageError("--jobs takes no script; give that to `murmuration job submit`")
    if call.until_done:
        raise click.UsageError("a swarm of jobs has no end; leave out --until-done, and use `murmuration job wait`")
    if request.start_members:
        click.echo("note    With --jobs, --start-members only sets the first ticket. A job has --min-sites.", err=True)


def _plan_for_jobs(call: Invocation, request: SwarmRequest) -> tuple[SwarmRequest, SwarmPlan]:
    data = data_given(call.data, example="") if call.data else None
    request = replace(request, name=name_of_swarm(call, request), data=data)
    return with_admission(request, takes_default=call.yes), plan_for_jobs(request)


def _show_next_steps(call: Invocation, swarm: SwarmFile) -> None:
    folder = quoted(call.folder)
    click.echo("\nNext, in another terminal:" if call.runs else "\nNext:")
    if not call.runs:
        click.echo(f"  {run_command(call.folder, peer_file_in(call.folder), swarm, call.script)}")
        click.echo(f"  murmuration invite {folder}    in another terminal, to invite a device")
    elif swarm.jobs:
        click.echo(f"  murmuration invite {folder}    a ticket for each further site")
    if swarm.jobs:
        click.echo(f"  murmuration job submit {folder} -- python train.py {{data}}    when the sites have joined")
    if call.origins and peer_file_in(call.origins[0]).jobs.site is None:
        click.echo(f"  murmuration swarm move {quoted(call.origins[0])} {folder}    for the members of the old swarm")
    click.echo(f"  murmuration backup {folder} FILE     only this device can manage the swarm")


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
