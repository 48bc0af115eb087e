"""The first lines of the page: the figure of the whole swarm, and the state of its version."""

import msgspec

from peer.evaluation.metrics import ACCURACY, format_metric, interval_suffix
from peer.quoting import capitalised
from peer.status.device import Status, describe_common_metric, resting_version, version_line
from peer.status.history import finite
from peer.status.versions import HASH_DIGITS


class PageLead(msgspec.Struct, frozen=True, kw_only=True):
    """The first lines of the page. Each but the title may be empty."""

    title: str = ""
    figure: str = ""  # of the whole swarm, never of this device's few rows
    basis: str = ""  # the data behind the figure, or why there is none
    version: str = ""  # the state of the version
    command: str = ""  # to type next
    activity: str = ""  # of this device


def lead_of(status: Status, title: str, activity: str) -> PageLead:
    """Return the page's first lines. `title` and `activity` describe this device."""
    if status.jobs is not None:
        return PageLead(title=title, activity=activity)
    if (current := resting_version(status)) is None:
        figure, basis = _swarm_figure(status)
        line = version_line(status).replace("`", "")
        return PageLead(title=title, figure=figure, basis=basis, version=line, activity=activity)
    assert status.version is not None
    notes = (current.unlearned_note, status.version.epochs_note, status.version.default_note, current.advice)
    remarks = "".join(notes).replace("`", "")
    rollback = " A founder has returned to it." if current.is_rollback else ""
    stated = current.headline
    digits = current.hash[:HASH_DIGITS]
    return PageLead(
        title=current.outcome,
        figure="" if stated.value is None else _named(stated.metric, stated.value),
        basis=current.figure and f"{capitalised(current.figure)}.",
        version=f"It is the model of {current.attendance}, with the hash {digits}.{rollback}{remarks}",
        command="murmuration report DIR",
        activity=activity,
    )


def _swarm_figure(status: Status) -> tuple[str, str]:
    """Return the figure of the whole swarm and its basis. The figure is empty if only local rows are measured."""
    metric, common = status.metric, status.common
    if status.has_common_test and finite(status.accuracy_mixed) is not None:
        return _named(metric, status.accuracy_mixed), f"{capitalised(metric)} on the common test set."
    if status.members_apart:
        return "", "The swarm has no figure, because members have different models."
    if status.why_not_common:
        return "", f"The swarm has no figure, because {status.why_not_common}."
    if common is None or common.members < 2:
        return "", "The swarm has no figure until two members report results on their held-out samples."
    if common.ranked is not None:
        return f"AUC {common.ranked.auc.value:.3f}", f"{capitalised(describe_common_metric(status)[0])}."
    rows = f"on {common.rows:,} held-out samples of {common.members} members"
    interval = interval_suffix(metric, common.value, common.effective_rows or common.rows)
    missing = f" Not yet included: {common.num_missing} more." if common.num_missing else ""
    return _named(metric, common.value), f"{capitalised(metric)} {rows}{interval}.{missing}"


def _named(metric: str, value: float | None) -> str:
    """Format a value. A percentage needs no name."""
    return format_metric(metric, value) if metric == ACCURACY else f"{metric} {format_metric(metric, value)}"
