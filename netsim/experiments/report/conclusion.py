"""The result of a comparison in words, for the report and the terminal."""

import math
from collections.abc import Mapping, Sequence

from netsim.events.base import counted
from netsim.experiments.report.curves import Pool, comparable
from netsim.experiments.report.figure import USUAL, figure_of, final_value
from netsim.results.twins import has_one_model
from peer.cli.formatting import ratio
from peer.quoting import capitalised

MAX_CONCLUSIONS = 4
MAX_WAIT_GAP = 0.05  # of all peers' time


def conclusion(pools: Sequence[Pool]) -> str:
    """Return the result and that of the baselines, for each scenario."""
    return " ".join(sentences(pools))


def sentences(pools: Sequence[Pool]) -> list[str]:
    """Return the conclusion. Its first sentence is the headline."""
    groups = comparable(pools)
    if len(groups) == 1 or len(groups) > MAX_CONCLUSIONS:
        return _of_group(pools)
    groups = {name: [pool._replace(label=pool.curve or pool.label) for pool in one] for name, one in groups.items()}
    return [*_across(groups), *(f"{name}: {' '.join(_of_group(group))}" for name, group in groups.items())]


def _across(groups: Mapping[str, Sequence[Pool]]) -> list[str]:
    """Return one sentence about several comparisons of accuracy, or none if one of them has no result."""
    ranked = {name: _ranked([pool for pool in group if not pool.is_baseline]) for name, group in groups.items()}
    if not all(ranked.values()) or figure_of(next(iter(groups.values()))).y != USUAL.y:
        return []
    if all(len({pool.world for pool in group}) == len(group) > 1 for group in ranked.values()):
        gap = max(_accuracy(group[-1]) - _accuracy(group[0]) for group in ranked.values())
        return [f"The simulated and real runs of each setting end at most {100 * gap:.1f} points apart."]
    best = {name: group[-1].label for name, group in ranked.items()}
    if len(winners := set(best.values())) == 1:
        return [f"Mean accuracy ends highest with {winners.pop()} in all {len(best)} comparisons."]
    return [f"Mean accuracy ends highest {'; '.join(f'with {label} for {name}' for name, label in best.items())}."]


def unequal_waits(pools: Sequence[Pool]) -> list[str]:
    """Return a warning for each comparison in which cut-off peers wait much longer under one variant."""
    found = []
    for group in comparable(pools).values():
        measured = [pool for pool in group if pool.waiting_cut_off.num_runs and not pool.is_baseline]
        waits = sorted((pool.waiting_cut_off.mean, pool.label) for pool in measured)
        if len({pool.variant for pool in measured}) < 2:
            continue
        (least, fastest), (most, slowest) = waits[0], waits[-1]
        if most - least > MAX_WAIT_GAP:
            found.append(
                f"warning: peers wait without a neighbour for {ratio(most)} of the time under {slowest}, and for"
                f" {ratio(least)} under {fastest}, so the results also compare these waits; a lower rounds.deadline_s"
                " shortens them, except under MoDeST (docs/guides/study.md#fair-comparisons)"
            )
    return found


def _of_group(pools: Sequence[Pool]) -> list[str]:
    swarms = [pool for pool in pools if not pool.is_baseline]
    finals = [(pool.label, pool.final("accuracy_mean")) for pool in pools if pool.is_baseline and swarms]
    baselines = "; ".join(f"{label} {ratio(final.mean)}" for label, final in finals if final.num_runs)
    compared = [f"For comparison: {baselines}."] if baselines else []
    return [*_by_own_metric(swarms or pools), *_ranking(swarms or pools), *compared]


def _by_own_metric(pools: Sequence[Pool]) -> list[str]:
    """Return a sentence about the figure's metric, unless that is the accuracy or was not measured."""
    figure = figure_of(pools)
    if figure.y == USUAL.y:
        return []
    finals = sorted((value, pool.label) for pool in pools if math.isfinite(value := final_value(pool, figure)))
    if len(finals) < 2:
        return [f"{capitalised(figure.y)} ends at {value:.2g}." for value, _ in finals]
    (low, lowest), (high, highest) = finals[0], finals[-1]
    return [f"{capitalised(figure.y)} ends lowest with {lowest} ({low:.2g}) and highest with {highest} ({high:.2g})."]


def _accuracy(pool: Pool) -> float:
    return pool.final("accuracy_mean").mean


def _ranked(pools: Sequence[Pool]) -> list[Pool]:
    """Return the pools that have a final accuracy, the best one last."""
    return sorted((pool for pool in pools if pool.final("accuracy_mean").num_runs), key=_accuracy)


def _ranking(pools: Sequence[Pool]) -> list[str]:
    """Return the outcome of one scenario, or the best and the worst of several."""
    ranked = _ranked(pools)
    if not ranked:
        return ["No peer's accuracy was measured at the end."]
    worst, best = ranked[0], ranked[-1]
    low, high = worst.final("accuracy_mean"), best.final("accuracy_mean")
    if len(ranked) == 1:
        return [_outcome(best) if len(pools) == 1 else f"Only {best.label} has a final accuracy: {ratio(high.mean)}."]
    if ratio(low.mean) == ratio(high.mean):
        return [f"All {len(ranked)} settings end at a mean accuracy of {ratio(high.mean)}."]
    ends = f"Mean accuracy ends highest with {best.label} ({ratio(high.mean)}) and lowest with {worst.label} "
    if high.mean - low.mean < high.half_width + low.half_width:  # False for single runs, whose width is NaN
        return [f"{ends}({ratio(low.mean)}), but their confidence intervals overlap."]
    second = ranked[-2].final("accuracy_mean")
    is_close = high.mean - second.mean < high.half_width + second.half_width
    close = [f"The confidence intervals of {best.label} and {ranked[-2].label} overlap."] if is_close else []
    return [f"{ends}({ratio(low.mean)}).", *close]


def _outcome(pool: Pool) -> str:
    """Describe the end of one scenario. A single run is compared with the last measurement before its first event."""
    run, *others = pool.runs
    end = ratio(pool.final("accuracy_mean").mean)
    if not has_one_model(run):
        end += f" (worst peer: {ratio(pool.final('accuracy_min').mean)})"
    if others:
        return f"Over {len(pool.runs)} runs, mean accuracy ends at {end}."
    last, event = run.totals[-1], min(run.record.events, key=lambda event: event.at_s, default=None)
    before = [
        row for row in run.by_time().totals[1:] if event and row.at_s < event.at_s and row.accuracy_mean is not None
    ]
    start = f"{ratio(run.totals[0].accuracy_mean)} at the start"
    if event and before:
        start = f"{ratio(before[-1].accuracy_mean)} before {event.name}"
    parts = f" in {last.num_components} separate groups" * (last.num_components > 1)
    online = f"{last.num_alive} of {counted(run.record.peers)} online{parts}"
    return f"Mean accuracy goes from {start} to {end}, with {online}."
