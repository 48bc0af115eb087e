"""The part of `evaluate` that shows a site alone beside the swarm's model."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from peer.config.peer_file import PeerFile
from peer.config.swarm_file import SwarmFile
from peer.evaluation.gain import EvaluationWithGain
from peer.evaluation.metrics import EvaluationResult
from peer.train.failures import describe_error
from peer.train.task import task_traits

if TYPE_CHECKING:
    from peer.inference.model import StoredModel


def with_gain(
    result: EvaluationResult, samples: object, stored: StoredModel, peer: PeerFile, swarm: SwarmFile
) -> EvaluationResult:
    """Add the gain to the result on a test file, if the device trains on another table."""
    own = peer.data.path
    if not task_traits(swarm.task.name).has_gain or own is None or own.resolve() == Path(result.data).resolve():
        return result
    if swarm.privacy.epsilon:  # its guarantee would not cover the figure of the model alone
        return result
    try:
        from peer.inference.gain import gain_on

        gain = gain_on(stored, samples, peer)
    except Exception as error:  # the model must be usable even if the data or their reader are gone
        click.echo(f"note    this site alone is not measured: {describe_error(error)}", err=True)
        return result
    return result if gain is None else EvaluationWithGain(**msgspec.structs.asdict(result), gain=gain)


def show_gain(result: EvaluationResult) -> None:
    """Print the gain, if there is one. A pipe ends with the table of classes, so standard error gets the gain then."""
    if isinstance(result, EvaluationWithGain):
        click.echo("\n".join(["", *result.gain.lines()]), err=not sys.stdout.isatty())
