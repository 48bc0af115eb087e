"""Fits the default recipe, `hops`, to a task and to the size of its model."""

from msgspec.structs import replace

from peer.config.changes import changed
from peer.config.components import allows_codec
from peer.config.editions import edition_values
from peer.config.features import HALF, features_of
from peer.config.recipes import DEFAULT, PLAIN
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import as_tables
from peer.train.client.trial import Trial
from peer.train.profiles import LARGE_MODEL, PROFILES, Kind, ModelFacts, codec_for, kind_of
from peer.train.script_settings import PAIRS
from topology.families.hops import MAX_GROUP
from topology.registry import ComponentSpec

CHANGE_SHARE = 4.5 / 32  # of the bytes of float32: four bits, and a scale for each block
USUAL_LINE_BYTES_PER_S = 2.5e6
HOP_S = 0.5  # that a further hop may take besides its transfer: round trips, and writing, checking and mixing a file


def with_profile(swarm: SwarmFile, kind: Kind) -> SwarmFile:
    """Return the settings with the row of `PROFILES` for this kind of task."""
    profile = PROFILES[kind]
    method = replace(
        swarm.method,
        round_momentum=profile.momentum,
        squares_every=profile.squares_every,
        squares_packed=profile.squares_every > 0,
        mean_rounds=profile.mean_rounds,
        max_growth=profile.max_growth,
        max_change=profile.max_change,
    )
    if kind is Kind.SCRIPT:  # its optimizer and its size decide when it joins
        method = replace(method, round_momentum=0.0, script_momentum=profile.momentum, changes=True)
        swarm = replace(swarm, method=method)
        method = changed(
            swarm, {f"method.{key}": value for key, value in edition_values(as_tables(swarm)).items()}
        ).method
    return replace(swarm, method=method, rounds=replace(swarm.rounds, leaves=profile.leaves))


def for_language_adapters(swarm: SwarmFile, trial: Trial) -> SwarmFile:
    """Give a Python file that tunes a part of a language model the momentum of the built-in task. More overshoots."""
    is_adapter = trial.writes_text and trial.trained < trial.parameters
    if swarm.recipe != DEFAULT or kind_of(swarm.task) is not Kind.FILE or not is_adapter:
        return swarm
    return replace(swarm, method=replace(swarm.method, round_momentum=PROFILES[Kind.LANGUAGE_ADAPTERS].momentum))


def with_fewer_bytes(swarm: SwarmFile, trial: Trial) -> SwarmFile:
    """Return the settings with the codec for the tried model, unless the founder has chosen another one."""
    method = swarm.method
    halved = replace(swarm, method=replace(method, codec=HALF))
    is_free = method.codec in (None, HALF) and not swarm.protocol.params.get("group")  # that merges whole models
    if not (is_free and allows_codec(halved.method, swarm.protocol.name)):
        return swarm
    changing = replace(swarm, method=replace(method, codec=HALF, changes=True))
    features = features_of(changing)
    model = ModelFacts(
        parameters=trial.trained,
        size_bytes=trial.model_bytes,
        largest_weight=trial.largest_weight,
        has_huge_tensors=trial.has_huge_tensors,
        shares_squares=features.squares_every > 0,
        rate=method.step.params.get("lr", 0.0),
    )
    sent = codec_for(PROFILES[kind_of(swarm.task)], model, allows_changes=bool(features.changes))
    if sent == "changes" and swarm.recipe != DEFAULT:  # changes were measured only with the default method
        sent = "half" if trial.trained >= LARGE_MODEL else "float32"
    return {"float32": swarm, "half": halved, "changes": changing}[sent]


def with_small_tensors_exact(swarm: SwarmFile) -> SwarmFile:
    """Return the settings with `exact_tensors` if the swarm sends half precision, or if its script may do so."""
    return replace(swarm, method=replace(swarm.method, exact_tensors=True)) if features_of(swarm).half else swarm


def for_model_size(swarm: SwarmFile, model_bytes: int) -> SwarmFile:
    """Return the settings with the complete graphs and groups that are fastest for a model of this size in float32."""
    if swarm.topology != ComponentSpec("hops"):
        return swarm
    transfer_s = model_bytes * (CHANGE_SHARE if swarm.method.changes else 1.0) / USUAL_LINE_BYTES_PER_S

    def saved_s(members: int) -> float:
        in_two_hops = (members + 1) // 2
        return (members - 1 - in_two_hops) * transfer_s

    faster = [members for members in range(MAX_GROUP, 2 * MAX_GROUP + 1) if saved_s(members) <= HOP_S]
    if not faster and swarm.method.changes:  # a quorum needs larger groups, and rules out changes
        return replace(swarm, topology=PAIRS)
    return replace(swarm, topology=ComponentSpec("hops", {"complete_up_to": max(faster, default=MAX_GROUP)}))


def without_hops(swarm: SwarmFile) -> SwarmFile:
    """Return plain gossip, for a large model whose other settings rule out hops."""
    plain = with_profile(swarm, Kind.PLAIN)
    return replace(plain, recipe=PLAIN, topology=SwarmFile(name=swarm.name, task=swarm.task).topology)
