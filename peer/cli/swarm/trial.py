"""Tries a task on local data, and shows the measured size and speed."""

import re
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from peer.cli.brief import is_brief
from peer.cli.formatting import bytes_, seconds
from peer.cli.init import relative_path
from peer.config.features import features_of
from peer.config.peer_file import DEVICES, PeerFile, TrainSettings
from peer.config.protocols import traits_of
from peer.config.swarm_file import SwarmFile
from peer.errors import need_to_train
from peer.planning.fitting import ONE_NEIGHBOUR, only_embeds, steps_in
from peer.planning.hop_fits import CHANGE_SHARE
from peer.planning.plan import SwarmPlan
from peer.planning.trial import try_task
from peer.system.imports import long_lived_objects
from peer.train.client.prewarming import PrewarmedTrainer, is_worth_starting
from peer.train.local_task import note
from peer.train.team.task_files import with_absolute_paths
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    from peer.train.client.trial import Trial

SHORT_RUN = 100  # rounds
MONTH_S = 30 * 86_400


def _checked_device(_context: click.Context, _option: click.Parameter, name: str | None) -> str | None:
    if name is not None and not re.fullmatch(DEVICES, name):
        raise click.BadParameter(f"{name!r} is not auto, cpu, mps, cuda, xpu, cuda:NUMBER or xpu:NUMBER")
    return name


device_option = click.option(
    "--device",
    "torch_device",
    metavar="NAME",
    callback=_checked_device,
    help="Where to train, such as cpu or cuda:1; default: a GPU if one works.",
)


def after_trial(plan: SwarmPlan, device: str = "auto") -> SwarmPlan:
    """Try the task on the founder's data, print the results, and return the fitted plan. Raises `ConfigError`."""
    _announce(plan.task.piece, plan.task.data)
    trial = plan.try_on(device)
    fitted = plan.fitted(trial)
    if fitted.swarm.method.codec != plan.swarm.method.codec:
        in_half = _of_float32(fitted.swarm, trial, 0.5)  # it was tried in float32
        trial = msgspec.structs.replace(trial, model_bytes=int(in_half * trial.model_bytes))
    _show(fitted.swarm, trial)
    return fitted


def prepare_trial(threads: int = 1) -> PrewarmedTrainer | None:
    """Start the process of this command's trial, so that it imports torch while the command reads the data."""
    if not is_worth_starting():
        return None
    from peer.train.client.trial import prewarm_trial

    context = click.get_current_context()
    context.with_resource(long_lived_objects())
    return context.with_resource(prewarm_trial(threads))


def try_here(swarm: SwarmFile, peer: PeerFile) -> None:
    """Try the swarm's task on the data of a device that has joined. Raises `ConfigError` with the cause."""
    assert peer.data.path is not None, "it was asked for"
    need_to_train(swarm.task.name, with_noise=swarm.privacy.is_on)
    train = TrainSettings(device=peer.train.device, precision=peer.train.precision, micro_batch=peer.train.micro_batch)
    _announce(swarm.task, peer.data.path)
    trial = try_task(swarm, with_absolute_paths(swarm.task, peer.swarm.file.parent, peer.train.model), peer.data, train)
    _show(swarm, trial)


def _announce(task: ComponentSpec, data: Path | None) -> None:
    path = relative_path(data) if data and is_brief() else data
    click.echo(f"trying  {Path(task.params.get('file', task.name)).name}{f' on {path}' if path else ''}", err=True)


def _show(swarm: SwarmFile, trial: Trial) -> None:
    for reason in trial.skipped_gpus:
        click.echo(f"note    training uses {trial.device}, because {reason}", err=True)
    for warning in trial.warnings:
        note(f"warning {warning}")
    click.echo("\n".join(_facts(swarm, trial)))
    if trial.outputs and not (is_brief() and trial.outputs == "logits"):
        click.echo(f"  outputs     {trial.outputs}")
    if trial.labels == "from 1":
        click.echo("  labels      run from 1")
    if not trial.has_samples_first:
        click.echo("  batches     do not have samples first, so the model gets them whole")


def _facts(swarm: SwarmFile, trial: Trial) -> list[str]:
    steps = steps_in(swarm, trial)
    receivers = "one" if swarm.sampler == ONE_NEIGHBOUR else "each"
    usual_bytes = trial.mean_bytes[-1][1] if trial.mean_bytes else trial.model_bytes
    sent = f"{bytes_(usual_bytes)} to {receivers} neighbour in each round"
    if features_of(swarm).changes:
        sent += f", or only its change of {bytes_(round(_change_share(swarm, trial) * usual_bytes))}"
    elif usual_bytes < trial.model_bytes:
        sent += f" on average; {bytes_(trial.model_bytes)} at most"
    samples = "a stream" if trial.is_stream else f"{trial.samples} to train on"
    num_trained = trial.trained + trial.personal
    trained = "all" if num_trained == trial.parameters else f"{num_trained:,}"
    personal = f", {trial.personal:,} of them personal" if trial.personal else ""
    deadline = f"  deadline    {_time(swarm.rounds.deadline_s)} for slower devices (rounds.deadline_s)"
    if only_embeds(swarm.method):
        return [
            f"  samples     {trial.samples}, each looked at once; nothing is trained",
            f"  parameters  {trial.parameters:,}",
            f"  message     {sent}",
            *_traffic(swarm, trial),
            deadline,
        ]
    if is_brief():
        parameters = f"{trial.parameters:,} parameters" + ("" if trained == "all" else f", {trained} trained")
        return [
            f"  samples     {samples}; a round takes {_time(steps * trial.step_s)} on {trial.device}",
            f"  model       {parameters}{personal}; {sent}",
            *_traffic(swarm, trial),
        ]
    return [
        f"  samples     {samples}",
        f"  parameters  {trial.parameters:,}; {trained} trained{personal}",
        f"  model       {sent}",
        *_traffic(swarm, trial),
        f"  step        {_time(trial.step_s)} for {trial.batch_size} samples on {trial.device}",
        f"  round       {steps} steps, {_time(steps * trial.step_s)}",
        deadline,
    ]


def _of_float32(swarm: SwarmFile, trial: Trial, share: float) -> float:
    """Return the bytes of a message divided by those of float32, if its rounded entries take `share` of theirs."""
    exact = trial.exact_share if swarm.method.exact_tensors else 0.0
    return exact + (1 - exact) * share


def _change_share(swarm: SwarmFile, trial: Trial) -> float:
    """Return the bytes of a change divided by those of the whole model in half precision."""
    return _of_float32(swarm, trial, CHANGE_SHARE) / _of_float32(swarm, trial, 0.5)


def _traffic(swarm: SwarmFile, trial: Trial) -> list[str]:
    """Return the bytes of the models that a device sends and receives. Only a swarm without end trains for a month."""
    if not traits_of(
        swarm.protocol.name
    ).mixes_in_rounds:  # in other protocols, chance decides how often a device exchanges
        return []
    rounds = swarm.rounds
    round_s = max(rounds.interval_s, steps_in(swarm, trial) * trial.step_s)

    def in_rounds(count: float) -> str:
        of_model = 0.5 if swarm.method.codec == ComponentSpec("half") else 0.25
        squares = of_model / swarm.method.squares_every if swarm.method.squares_every else 0.0
        of_whole = _change_share(swarm, trial) if features_of(swarm).changes else 1.0
        return bytes_(round(2 * (of_whole + squares) * trial.bytes_in(swarm.method.gossip_steps * count)))

    each = "" if swarm.sampler == ONE_NEIGHBOUR else " for each neighbour"
    if rounds.total:
        return [f"  traffic     about {in_rounds(rounds.total)} in all {rounds.total} rounds{each}, sent and received"]
    if not rounds.patience or rounds.rest_max_s <= round_s:
        return [f"  traffic     about {in_rounds(MONTH_S / round_s)} a month{each}, sent and received"]
    short_run = f"{in_rounds(SHORT_RUN)} in {SHORT_RUN} rounds{each}"
    if rounds.versions:
        return [f"  traffic     about {short_run}; no models while the swarm rests"]
    at_rest = in_rounds(MONTH_S / rounds.rest_max_s)
    if is_brief():
        return [f"  traffic     {short_run}; at rest {at_rest} a month"]
    return [
        f"  traffic     about {short_run}, sent and received",
        f"              {at_rest} a month once the model stops improving",
    ]


def _time(value_s: float) -> str:
    return seconds(value_s) if value_s >= 1 else f"{1000 * value_s:.3g} ms"
