"""Tells the user of `swarm new` and `join` what leaves a site besides its model."""

import click

from peer.advice import Advice
from peer.config.components import PRETRAINED_TASKS, has_flower_app, shares_app_metrics
from peer.config.features import features_of
from peer.config.swarm_file import SwarmFile

WITHOUT_SQUARES = Advice(
    "        A founder's `--set method.squares_every=0` makes a new swarm without them.",
    "        To keep them at the sites, add `--set method.squares_every=0`.",
)


def show_disclosures(swarm: SwarmFile) -> None:
    """Name Adam's second moments of a script or a pretrained model, and the metrics of a ClientApp."""
    if swarm.method.script_fit != "off" and features_of(swarm).squares_every:
        click.echo(
            "shares  If the script trains with Adam, members also get its second moments in a coarse form.\n"
            "        This includes AdamW, NAdam, RAdam, SparseAdam, and any optimizer with their state exp_avg_sq.\n"
            f"        `murmuration audit` cannot search a script's messages for records.\n{WITHOUT_SQUARES}",
            err=True,
        )
    elif swarm.task.name in PRETRAINED_TASKS and features_of(swarm).squares_every:
        click.echo(
            f"shares  Members also get coarse second moments of the trained weights' gradients.\n{WITHOUT_SQUARES}",
            err=True,
        )
    if shares_app_metrics(swarm):
        click.echo("shares  All members get the metrics that this site's ClientApp reports in each round.", err=True)
    elif has_flower_app(swarm):
        click.echo("note    Each ServerApp sees only the metrics of its own site.", err=True)
