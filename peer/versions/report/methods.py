"""Writes a short paragraph about a version, for the methods of a paper. It is plain text."""

import re
from collections.abc import Iterator

from peer.config.components import SCRIPT_TASK, has_flower_app
from peer.config.swarm_file import SwarmFile, read_canonical
from peer.core.versions.lineage import maker_of, parent_of
from peer.core.versions.log import Version
from peer.status.metrics import UNKNOWN, MetricsTable
from peer.status.site_figures import MISSING_IDEAS
from peer.status.stints import OptimizerDescription
from peer.status.versions import VersionRow
from peer.versions.ledger import SavedVersions
from peer.versions.origin import Origin
from peer.versions.report.exchange import exchange_sentences

RATES = ("max_lr", "initial_lr", "lr")  # a scheduler adds the first two, and may have lowered the last one
MAX_FIGURES = 4  # of one set of rows; the table of metrics has all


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
        *(exchange_sentences(swarm, origin, 0 if parent else maker.round) if has_mixed else ()),
        *_deviations(saved, maker),
        _merge(maker) if has_mixed else "",
        f"Training had differential privacy: {privacy}." if swarm.privacy.is_on else "",
        _result(saved.row(version).headline),
        *_tests(saved.row(version).metrics),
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
    reported = f" Its optimizer was {' and '.join(origin.reported_optimizers)}." * bool(origin.reported_optimizers)
    return f"Each site ran a training script on its local data.{own or reported}"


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
    lengths = [round(one.epochs, 1) for one in saved.figures(version).values() if one.epochs]
    epochs = f" over {_span(lengths, 'g')} epochs" if lengths and not has_parent else ""
    return f"Each site did {_span(counts, ',')} local steps{earlier}{epochs}." if counts else ""


def _deviations(saved: SavedVersions, version: Version) -> Iterator[str]:
    """Yield how single sites have departed from the method."""
    sites = saved.figures(version).values()
    for idea, (lacks, _) in MISSING_IDEAS.items():
        if count := sum(one.missing_idea == idea for one in sites):
            yield f"At {count} of {len(sites)} sites, the script {lacks}."
    if count := sum(one.has_local_statistics for one in sites):
        yield f"At {count} of {len(sites)} sites, batch normalisation kept local statistics."


def _merge(version: Version) -> str:
    models = (
        "the sites' models from an earlier round with a better validation score"
        if version.is_earlier
        else "the sites' models"
    )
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
        figure += " at the median site" if row.is_median else " in the unweighted mean of the sites"
        figure += ", on their validation sets" * row.is_held_out
    chosen = " These data also served to choose the model." * row.is_held_out
    is_doubtful = row.may_be_too_high or row.continues is not None
    return f"It had {figure}.{chosen}" + " An earlier model may have trained on these data." * is_doubtful


def _tests(metrics: MetricsTable) -> Iterator[str]:
    """Yield the figures on the rows that have chosen nothing: the test sets, and the rows of external sites."""
    tests = [column for column in metrics.columns if column.rows == "test"]
    means = [f"{one.metric} {metrics.mean_cell(one)}" for one in tests if one.cell(metrics.mean) != UNKNOWN]
    if means:
        where = "the sites' test sets" if metrics.has_mean else "the test set"
        yield f"On {where}, it had {_figures(means)}{', in the unweighted mean of the sites' * metrics.has_mean}."
    for site in metrics.sites:
        columns = [one for one in metrics.columns if one.rows == ("test" if site.test else "validation")]
        if site.is_external and (
            cells := [f"{one.metric} {one.cell(site)}" for one in columns if one.cell(site) != UNKNOWN]
        ):
            yield f"At an external site, which had no part in the training, it had {_figures(cells)}."


def _figures(texts: list[str]) -> str:
    """A script need not name its only figure."""
    return re.sub(r"^metric ", "a score of ", ", ".join(texts[:MAX_FIGURES]))


def _span(values: list[float] | list[int], form: str) -> str:
    return " to ".join(dict.fromkeys(format(value, form) for value in (min(values), max(values))))
