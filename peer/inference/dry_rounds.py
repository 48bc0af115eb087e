"""Plays a device's next rounds without a network, and searches their messages for records. Imports torch.

Shapes: D exchanged parameters.
"""

import dataclasses
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import torch
from msgspec.structs import replace
from torch import Tensor
from torch.utils.data import TensorDataset

from aggregation.algorithms.shared_squares import SHARED, SharedSquares
from aggregation.sites import UNWEIGHTED, SiteRule
from aggregation.stages import best_model
from peer.config.editions import edition_of
from peer.config.protocols import traits_of
from peer.core.messages import Manifest
from peer.core.sources import Source
from peer.evaluation.audits import RecordTest
from peer.inference.model import as_local
from peer.inference.records import MIN_INPUTS, RecordSearch, Trace
from peer.tasks.table.model import Blend
from peer.tasks.table.ridge_step import RidgeStep
from peer.train.client.requests import Slot
from peer.train.client.settings import TrainConfig
from peer.train.data.loaders import is_float64, to_device
from peer.train.data.splits import is_indexable, split_data
from peer.train.local_task import LocalTask
from peer.train.oracles.local import LocalOracle
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.parts.deltas import ChangeFormat
from peer.train.trainer.setup import share_of_public_set, task_setup
from topology.registry import ComponentSpec

ROUNDS = 40
MAX_RECORDS = 5000  # of each set
CPU = torch.device("cpu")
PARTS = {"x": Source.MODEL.value, "s": Source.SQUARES.value}


def search_messages(
    config: TrainConfig, rule: SiteRule | None, seconds: float, on_round: Callable[[float], None]
) -> RecordTest:
    """Search the messages of `ROUNDS` rounds, or of those that begin within `seconds`.

    The trainer writes into `config.folder` and its parent, so both must be temporary.
    """
    untested: tuple[str, ...] = ()
    if traits_of(config.protocol).is_asynchronous:  # its messages need a partner
        untested = (f"all that {config.algorithm.name!r} adds to the local steps",)
        config = replace(config, protocol="rounds", algorithm=ComponentSpec("gossip"))
    config = replace(config, overlap=False)
    rounds = DryRounds(config)
    try:
        found = rounds.with_ridges(rounds.search(rule, seconds, on_round))
    finally:
        rounds.close()
    return replace(found, untested=found.untested + untested)


class DryRounds:
    """Trains, and reads the messages as a neighbour would."""

    def __init__(self, config: TrainConfig) -> None:
        self._trainer = new_trainer(config, setup=dataclasses.replace(task_setup(config), is_dry_run=True))
        self._learner = self._trainer.learner

    def close(self) -> None:
        self._trainer.close()

    def search(self, rule: SiteRule | None, seconds: float, on_round: Callable[[float], None]) -> RecordTest:
        assert self._learner.task is not None
        task = as_local(self._learner.task, self._learner.config.task.name)
        used, unused = (self._batches(task, records) for records in self._records())
        if not used:
            return RecordTest(why_not="the data is a stream, or has no records")
        search = RecordSearch(self._learner.model, self._learner.space, task, used, unused)
        if not search.has_layer:
            return RecordTest(why_not=f"no linear layer is sent that gets a record as {MIN_INPUTS} or more numbers")
        steps_before = self._learner.state.steps
        ends_at = time.monotonic() + seconds
        for num_rounds, (x_D, traces) in enumerate(self._rounds(rule), 1):
            search.look(x_D, traces)
            on_round(num_rounds / ROUNDS)
            if time.monotonic() > ends_at:
                break
        if self._learner.state.steps == steps_before:
            return RecordTest(why_not="the device did no valid local step")
        counts = search.counts()
        untested = {_part(name) for name in self._learner.message.spans} - {one.part for one in counts}
        return RecordTest(
            rounds=num_rounds,
            used=search.num_used,
            unused=search.num_unused,
            counts=counts,
            untested=tuple(sorted(untested)),
        )

    def with_ridges(self, found: RecordTest) -> RecordTest:
        """Add the findings on a table's ridge regressions, which the search does not cover."""
        model, oracle = self._learner.model, self._learner.oracle
        if not (isinstance(model, Blend) and model.ridges and isinstance(oracle, LocalOracle)):
            return found
        samples, persons_N = oracle.releases.training
        if not len(samples):
            return found
        step = RidgeStep(model.ridges.cpu(), [samples.__getitems__(list(range(len(samples))))], persons_N)
        return replace(found, untested=(*found.untested, Source.RIDGES.value), revealed_targets=step.num_revealed())

    def _records(self) -> tuple[Any, Any]:
        """Return the records that the rounds train on, and others of the same kind or None."""
        task = self._learner.task
        assert task is not None
        if self._learner.config.privacy.epsilon:
            from peer.train.private.oracle import PrivateOracle  # Opacus needs seconds to load

            return cast(PrivateOracle, self._learner.oracle).hold_back_control()
        if isinstance(task, LocalTask):
            config = self._learner.config
            sets = split_data(task, config.data, edition_of(config), config.folder)
            return sets.train, sets.held_out
        train, test = share_of_public_set(self._learner.setup, task, self._learner.config)
        return TensorDataset(*train), TensorDataset(*test)

    def _batches(self, task: LocalTask, records: Any) -> list[Any]:
        if records is None or not is_indexable(records) or not len(records):
            return []
        places = torch.linspace(0, len(records) - 1, min(MAX_RECORDS, len(records))).round().long()
        groups = torch.split(places, max(32, self._learner.config.batch_size))
        batches = (task.collate([records[place] for place in group.tolist()]) for group in groups)
        return [to_device(batch, CPU, keeps_float64=is_float64(self._learner.model)) for batch in batches]

    def _rounds(self, rule: SiteRule | None) -> Iterator[tuple[Tensor, list[Trace]]]:
        """Yield the model [D] after each round's local steps, and the traces of its messages."""
        rows, steps = self._learner.oracle.num_samples, self._learner.config.gossip_steps
        site = UNWEIGHTED if rule is None else rule.weighting(rows, rule.sizes([rows]), is_complete=True)
        first = -(-self._learner.state.gossip_step // steps) * steps
        self._learner.state.begin(first)
        earlier: dict[str, Tensor] = {}
        traces: list[Trace] = []
        for gossip_step in range(first, first + ROUNDS * steps):
            if not self._learner.state.trained:
                best_model.resume(self._learner.state.store)  # neighbours know the iterate, from which the steps start
            before_D = self._learner.x.clone()
            written = self._trainer.train(gossip_step, site)
            path = written.path
            sent = self._received(path, before_D)
            traces += self._traces(sent, earlier, before_D)
            if written.change is not None:  # it can be finer than the snapshot in half precision
                changed_D = cast(ChangeFormat, self._learner.format).changed_finely(written.change.path, before_D)
                traces += self._traces({"x": changed_D}, {}, before_D)
            earlier |= sent
            if (gossip_step + 1) % steps == 0:
                yield self._learner.x.clone(), traces
                traces = []
            twins = self._twins(path, gossip_step)
            self._trainer.mix(gossip_step, gossip_step + 1, len(twins), twins, site)

    def _received(self, path: Path, before_D: Tensor) -> dict[str, Tensor]:
        """Return the channels of a snapshot that have a number for each weight."""
        row = self._learner.format.read([path], before_D).models.slot(0, slice(0, self._learner.message.width), CPU)[0]
        channels = {
            one.name: row[self._learner.message.spans[one.name]]
            for one in self._learner.message.channels
            if one.dtype != "u8"
        }
        return {name: v.clone() for name, v in channels.items() if len(v) == len(before_D) and not v.isnan().all()}

    def _traces(self, sent: dict[str, Tensor], earlier: dict[str, Tensor], before_D: Tensor) -> Iterator[Trace]:
        for name, sent_D in sent.items():
            if sent_D.min() >= 0:
                yield Trace(_part(name), sent_D.sqrt(), has_signs=False)
                continue
            change_D = sent_D - before_D if name == "x" else sent_D
            yield Trace(_part(name), change_D, decay=before_D)
            if name in earlier:
                yield Trace(_part(name), sent_D - earlier[name])
            if SHARED in self._learner.state.store:  # members know these step sizes, so they can undo them
                roots_D = self._learner.state.store[SHARED][0].sqrt()
                yield Trace(_part(name), change_D * roots_D, decay=before_D * roots_D)

    def _twins(self, path: Path, gossip_step: int) -> list[Slot]:
        """Return the snapshot as that of a neighbour, if the next steps depend on shared squares."""
        if not isinstance(self._learner.method.algorithm, SharedSquares):
            return []
        blank = bytes(32)
        rows = self._learner.oracle.num_samples
        return [
            Slot(
                path,
                Manifest(blank, blank, blank, gossip_step, gossip_step, self._learner.state.steps, rows, 1, 0, blank),
                0,
            )
        ]


def _part(channel: str) -> str:
    return PARTS.get(channel, f"the method's {channel!r}")
