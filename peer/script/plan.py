"""Turns a swarm's settings and the facts about a script into a plan. It has no state and no I/O."""

from typing import NamedTuple

from msgspec.structs import replace

from aggregation.features import Features
from aggregation.sites import UNWEIGHTED, Weighting
from aggregation.stages.momentum import momentum_at
from peer.config.features import SCRIPT_HAS_ENDED
from peer.config.peer_file import store_for
from peer.config.swarm_file import MethodSettings
from peer.script.observer.optimizers import OptimizerFacts
from peer.store.tensor_file import snapshot_size
from peer.train.client.settings import TrainConfig
from peer.train.script_settings import with_codec_for
from peer.train.trainer.parts.deltas import has_change_format

FLOWER_CLIENT = "a client of Flower expects the exact result of FedAvg"
NO_ADAM = "the script has taken no step with torch's Adam or AdamW"
SEVERAL_OPTIMIZERS = "a member's script has several optimizers, and momentum can make a GAN collapse"
NOT_FOR_CLIENTS = ("squares", "running_mean", "mean_of_two", "bound", "growth", "pieces")
STATE_COPIES = 5  # of the model; a checkpoint also has the running mean, the momentum and the squares


class ScriptFacts(NamedTuple):
    """What is known about a script in one round."""

    width: int  # its exchanged parameters
    is_client: bool = False  # of Flower
    optimizers: OptimizerFacts = OptimizerFacts()
    shares_squares: bool = False  # the method has those of its Adam
    knows_batch: bool = False  # the samples of a step
    has_ended: bool = False
    site: Weighting = UNWEIGHTED


class ScriptPlan(NamedTuple):
    """The choices for one round."""

    config: TrainConfig  # depends only on `width` and `is_client`, so all members have the same
    features: Features  # those of `config` that this script gets now
    vetoes_momentum: bool  # of all members
    may_share_squares: bool


def plan_of(config: TrainConfig, facts: ScriptFacts) -> ScriptPlan:
    """Return the plan. `config` may be that of an earlier plan."""
    config = _for_model(config, facts)
    features, optimizers = config.features, facts.optimizers
    obstacle = _obstacle_to_squares(config, optimizers)
    if not facts.shares_squares:
        may_have_adam = optimizers.is_split or (features.squares and optimizers.adam_names)
        reason = features.squares.why_off or (obstacle if may_have_adam else "") or NO_ADAM
        lost = ("squares",) if config.round_momentum else ("squares", "momentum")
        features = features.without(*lost, because=reason, is_expected=reason in (NO_ADAM, FLOWER_CLIENT))
    if not (features.squares or features.momentum):  # then the plain mean is FedAvg's, and any other could lose
        features = features.without("mean_of_two", because="the script has the plain mean", is_expected=True)
    if features.limits_momentum and (facts.site.has_veto or optimizers.are_several):
        features = features.without("momentum", because=SEVERAL_OPTIMIZERS, is_expected=True)
    if limited := momentum_at(facts.site, features):  # so that `status` shows the real value
        features = replace(features, momentum=replace(features.momentum, asked=limited))
    features = features.without("growth", because=why_not_counted(config, facts.knows_batch), is_expected=True)
    if facts.has_ended and config.script_fit != "off":
        features = features.without("momentum", because=SCRIPT_HAS_ENDED, is_expected=True)
    return ScriptPlan(config, features, features.limits_momentum and optimizers.are_several, not obstacle)


def why_not_counted(config: TrainConfig, knows_batch: bool) -> str:
    """Return why rounds do not follow the real batches, or "". A setting that determines their length prevents that."""
    if config.local_steps or config.total_rounds or config.batch_size != MethodSettings().batch_size:
        return "method.local_steps, method.batch_size or rounds.total is set"
    if config.script_rounds != "counted":
        return f"method.script_rounds is {config.script_rounds!r}"
    return "" if knows_batch else "the samples of a step are unknown"


def _obstacle_to_squares(config: TrainConfig, optimizers: OptimizerFacts) -> str:
    """Return why even a script with Adam cannot share its squares, or ""."""
    if optimizers.is_split:
        return "the optimizer's state is split among processes"
    return config.features.squares.why_off


def _for_model(config: TrainConfig, facts: ScriptFacts) -> TrainConfig:
    """Return the settings with the choices of `script_fit` for a model of this size."""
    if config.grows_store:
        room = store_for(STATE_COPIES * snapshot_size(facts.width))
        config = replace(config, max_bytes=max(config.max_bytes, room.max_bytes))
    features, reason = config.features, FLOWER_CLIENT
    if not facts.is_client:
        config = with_codec_for(config, config.protocol, facts.width)
        reason = f"the model has only {facts.width:,} parameters"
    elif config.script_fit != "off":
        features = replace(features, squares_every=0)
        features = features.without(*NOT_FOR_CLIENTS, because=reason, is_expected=True)
    if config.codec is None:
        features = features.without("half", "changes", because=reason, is_expected=True)
        features = features.without("pieces", because=reason)
    if config.held_squares_every and features.squares_every and has_change_format(config):
        every = config.held_squares_every
        squares = replace(features.squares, name="method.held_squares_every", asked=every)
        features = replace(features, squares=squares, squares_every=every, holds_squares=True)
    return replace(config, swarm_features=features)
