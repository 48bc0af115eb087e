"""Lists the figures that a device shares, with the fewest persons behind each. Imports torch."""

from collections import Counter

import numpy as np

from aggregation.algorithms import registry as algorithms
from peer.config.components import SCRIPT_TASK, has_flower_app, shares_app_metrics
from peer.config.disclosure import MIN_GROUP, MIN_SUMMED, RULES, Disclosure
from peer.config.editions import edition_of
from peer.config.features import features_of, pace_of
from peer.config.swarm_file import SwarmFile
from peer.config.traits import traits_in
from peer.core.sources import Source
from peer.evaluation.audits import SharedFigure
from peer.status.site_figures import MAX_GROUPS
from peer.tasks.table.adaptation import filled_columns
from peer.tasks.table.ridge_step import RidgeStep
from peer.tasks.table.task import TableTask
from peer.train.client.settings import TrainConfig
from peer.train.data.splits import LocalSets, split_data
from peer.train.local_task import LocalTask
from peer.train.oracles.base import labels_in
from peer.train.oracles.releases import Releases
from peer.train.task import tasks
from topology.traits import Trait

PersonCounts = dict[Source, int | None]  # None: they are not counted


def shared_figures(config: TrainConfig, swarm: SwarmFile) -> tuple[SharedFigure, ...]:
    """Return each kind of figure that this task has. `config.folder` has a copy of the device's split and releases."""
    task = None if config.task.name == SCRIPT_TASK else tasks.build(config.task.name, config.task.params)
    counts: PersonCounts = {}
    if isinstance(task, LocalTask) and not config.privacy.epsilon:  # noise protects any number of persons
        task.own_columns = config.data.column_map
        counts = _persons(task, split_data(task, config.data, edition_of(config), config.folder), config)
    unused = _unused(task, swarm)
    return tuple(_figure(source, counts.get(source), config.disclosure) for source in Source if source not in unused)


def _figure(source: Source, persons: int | None, policy: Disclosure) -> SharedFigure:
    if not policy.allows(source):
        return SharedFigure(name=source.value, why_withheld=policy.why_hidden)
    if policy.allows(source, persons):
        return SharedFigure(name=source.value, persons=persons)
    is_dominated = source is Source.TRAINING_ERROR and not persons
    reason = "an extreme target would show" if is_dominated else "too few persons are behind it"
    return SharedFigure(name=source.value, why_withheld=reason)


def _unused(task: object, swarm: SwarmFile) -> set[Source]:
    table = task.config if isinstance(task, TableTask) else None
    has_numbers = table is not None and bool(table.numbers or table.dates) and not table.scales
    sends_squares = Trait.SENDS_SQUARES in traits_in(swarm.method, "algorithm")
    is_used = {
        Source.SOLO_MODEL: table is None and isinstance(task, LocalTask),
        Source.VOTES: table is not None and table.with_linear,
        Source.COLUMN_MOMENTS: has_numbers,
        Source.COLUMN_HISTOGRAMS: has_numbers and table is not None and table.embeds,
        Source.RIDGES: table is not None and table.with_linear and bool(table.correlated),
        Source.HELD_OUT_HISTOGRAMS: table is None or bool(table.classes),
        Source.SQUARES: sends_squares or features_of(swarm).squares_every > 0,
        Source.BUFFER_CHECKSUMS: swarm.task.name == SCRIPT_TASK,
        Source.SPEED: pace_of(swarm) is not None,
        Source.APP_METRICS: shares_app_metrics(swarm),
        Source.POOLED: task is None and not has_flower_app(swarm),
        Source.MAIN_CLASSES: swarm.sampler.name == "affinity",
        Source.SCHEMA: table is not None,
    }
    return {source for source in is_used if not is_used[source]}


def _persons(task: LocalTask, sets: LocalSets, config: TrainConfig) -> PersonCounts:
    releases = Releases(sets, config.data.measured)
    of_training = (Source.MODEL, Source.SOLO_MODEL, Source.SIZE, Source.STEPS, Source.LOCAL_MODEL)
    counts: PersonCounts = dict.fromkeys(of_training, releases.num_persons_in(sets.train))
    counts[Source.VOTES] = releases.num_persons_in(sets.unseen)
    counts[Source.TRAINING_ERROR] = releases.num_training_persons
    counts |= _held_out_persons(releases, has_targets=isinstance(task, TableTask) and not task.classes)
    if isinstance(task, TableTask):
        counts |= _column_persons(task, releases)
    if algorithms.piece(config.algorithm.name).embeds and not sets.is_stream:  # it sends a mean for each class
        pairs = set(zip(labels_in(task, sets.train).tolist(), releases.persons_of(sets.train).tolist(), strict=True))
        counts[Source.MODEL] = min(Counter(label for label, _ in pairs).values())
    return counts


def _held_out_persons(releases: Releases, *, has_targets: bool) -> PersonCounts:
    rows_P = releases.rows_by_person
    if rows_P is None and releases.held_out.samples is not None:  # a stream
        return {}
    if rows_P is None or len(rows_P) < MIN_SUMMED:
        scored = 0 if rows_P is None or has_targets else len(rows_P)
        return {Source.HELD_OUT_SCORE: scored, Source.HELD_OUT: 0, Source.HELD_OUT_HISTOGRAMS: 0}
    num_groups = min(MAX_GROUPS, int(rows_P.sum()) // releases.min_rows(MIN_SUMMED))  # in a version
    in_group = int(np.searchsorted(rows_P.cumsum(), rows_P.sum() // num_groups)) + 1
    return {Source.HELD_OUT_SCORE: len(rows_P), Source.HELD_OUT: in_group, Source.HELD_OUT_HISTOGRAMS: MIN_GROUP}


def _column_persons(task: TableTask, releases: Releases) -> PersonCounts:
    samples, persons_N = releases.training
    batch = samples.__getitems__(list(range(len(samples))))
    sizes = [
        one.num_persons for one in filled_columns([batch], len(task.config.numbers + task.config.dates), persons_N)
    ]
    counts: PersonCounts = {
        source: min((size for size in sizes if size >= RULES[source].min_persons), default=0)
        for source in (Source.COLUMN_MOMENTS, Source.COLUMN_HISTOGRAMS)
    }
    if task.config.correlated and (ridges := getattr(task.model(), "ridges", None)):
        counts[Source.RIDGES] = RidgeStep(ridges, [batch], persons_N).num_persons if len(samples) else 0
    return counts
