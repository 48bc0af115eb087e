"""Writes a short paragraph about a version, for the methods of a paper. It is plain text."""

from peer.config.components import SCRIPT_TASK, has_flower_app
from peer.config.protocols import is_secret, traits_of
from peer.config.swarm_file import SwarmFile, read_canonical
from peer.core.versions.lineage import maker_of, parent_of
from peer.core.versions.log import Version
from peer.status.stints import OptimizerDescription
from peer.status.versions import VersionRow
from peer.versions.ledger import SavedVersions
from peer.versions.origin import Origin

RATES = ("max_lr", "initial_lr", "lr")  # a scheduler adds the first two, and may have lowered the last one


def methods_paragraph(saved: SavedVersions, version: Version, origin: Origin, own_name: str, privacy: str) -> str:
    """Return the paragraph. `privacy` is the version's guarantee in words, if the swarm adds noise."""
    maker = maker_of(saved.log, version)
    swarm, parent = read_canonical(maker.settings), parent_of(saved.log, maker)
    is_app = has_flower_app(swarm)  # its strategy makes the first weights, and combines the results
    has_mixed = len(maker.learned_from) > 1 and not is_app
    has_start = swarm.task.params.get("start") and not (parent or is_app)
    sentences = [
        _sites(saved, maker),
        _absent(maker),
        f"Training continued from an earlier model of the swarm (version {parent.number})." if parent else "",
        "The first weights came from a given model." if has_start else "",
        _program(swarm, origin, own_name, is_recorded=origin.recorded_for == maker.number),
        _steps(saved, maker, has_parent=parent is not None),
        _exchange(swarm) if has_mixed else "",
        _merge(maker) if has_mixed else "",
        f"Training had differential privacy: {privacy}." if swarm.privacy.is_on else "",
        _result(saved.row(version).headline),
    ]
    return " ".join(filter(None, sentences))


def _sites(saved: SavedVersions, version: Version) -> str:
    releases = sorted({one.software.get("Murmuration", "") for one in saved.figures(version).values()} - {""})
    tool = f"Murmuration {' and '.join(releases)}".strip()
    sites = [one for one in version.contributors if one.share]
    rows = f", on {sum(one.rows for one in sites):,} training samples" * all(one.rows for one in sites)
    if len(sites) < 2:
        return f"The model was trained with {tool}, and comes from one site{rows * bool(sites)}."
    return f"The model was trained by decentralised federated learning with {tool}, at {len(sites)} sites{rows}."


def _absent(version: Version) -> str:
    """Their earlier rounds may be in the model, although they have no share in the merge."""
    count = sum(not (one.is_present or one.share) for one in version.contributors)
    sites = "One further site was" if count == 1 else f"{count} further sites were"
    return f"{sites} offline at the final merge." if count else ""


def _program(swarm: SwarmFile, origin: Origin, own_name: str, *, is_recorded: bool) -> str:
    optimizers = " and ".join(map(_optimizer, origin.programs[-1].optimizers))
    if swarm.task.name != SCRIPT_TASK:
        return f"The task was “{swarm.task.name}”, and the local step was {optimizers}."
    if has_flower_app(swarm):
        return f"Each site ran a Flower app on its local data, with the strategy {swarm.task.params['flower']}."
    own = f" At {own_name}, the run began with {optimizers}." if optimizers and is_recorded else ""
    return f"Each site ran a training script on its local data.{own}"


def _optimizer(optimizer: OptimizerDescription) -> str:
    found = (next((group[key] for key in RATES if key in group), None) for group in optimizer.groups)
    rates = [rate for rate in found if isinstance(rate, int | float)]
    return optimizer.name + (f" (base learning rate {_span(rates, 'g')})" if rates else "")


def _steps(saved: SavedVersions, version: Version, *, has_parent: bool) -> str:
    """A Flower app counts its rounds as steps."""
    steps = saved.steps(version)
    if has_flower_app(read_canonical(version.settings)) or not version.learned_from <= steps.keys():
        return ""
    counts = [steps[peer] for peer in version.learned_from]
    earlier = ", including those for the earlier model" * has_parent
    return f"Each site did {_span(counts, ',')} local steps{earlier}." if counts else ""


def _exchange(swarm: SwarmFile) -> str:
    method, protocol = swarm.method, swarm.protocol.name
    traits = traits_of(protocol)
    if is_secret(swarm.protocol):
        return "The sites trained separately, and then averaged their models by secure aggregation."
    if not traits.all_members_train:
        return f"In each round, a sample of the sites trained, and their models were combined (protocol “{protocol}”)."
    parts = f"algorithm “{method.algorithm.name}”, graph “{swarm.topology.name}”"
    if traits.mixes_in_rounds:
        return f"The sites trained in rounds, and exchanged updates (mixing rule “{method.mixer.name}”, {parts})."
    return f"The sites exchanged updates asynchronously (protocol “{protocol}”, {parts})."


def _merge(version: Version) -> str:
    models = "earlier models of the sites" if version.is_earlier else "the sites' models"
    if version.is_robust:
        return f"The final model is a merge of {models}."
    shares = [round(100 * one.share, 1) for one in version.contributors if one.share]
    weights = "equal weights" if min(shares) == max(shares) else f"weights of {_span(shares, 'g')} %"
    return f"The final model is the mean of {models}, with {weights}."


def _result(row: VersionRow) -> str:
    if row.value is None:
        return ""
    figure = row.in_words().replace(", likely ", ", with a 95 % interval of ")
    if row.metric == "metric":  # the script has not named it
        figure = figure.replace("metric", "a score of", 1)
    if not row.rows:
        figure += " at the median site" if row.is_median else " in the mean of the sites"
    chosen = " The same data served to choose the model." * row.is_held_out
    is_doubtful = row.may_be_too_high or row.continues is not None
    return f"It had {figure}.{chosen}" + " An earlier model may have trained on these data." * is_doubtful


def _span(values: list[float] | list[int], form: str) -> str:
    return " to ".join(dict.fromkeys(format(value, form) for value in (min(values), max(values))))
