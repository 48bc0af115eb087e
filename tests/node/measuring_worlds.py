"""Scripts in virtual time, beside a site that only measures. It joins, stops and fails at any time.

    python -m tests.node.measuring_worlds 200         play the seeds 0 .. 199
    python -m tests.node.measuring_worlds --seed 17   play one

Each world is played twice, with that site and without it. The scripts fit a line with Adam, on unlike data.

Invariants:
- the version and the scripts' last models have the same bits in both plays;
- no epoch of a training site takes longer. Without `--measure-only`, the first one waits for any script that loads;
- `test` has had each site's version once, and no other model;
- in the end, all sites have the same metrics. Those of the measuring site are external, and in no mean.
"""

import dataclasses
import itertools
import random
import statistics
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import torch
import trio
from msgspec.structs import replace
from safetensors.torch import load_file

from peer.config.peer_file import DataSettings
from tests.doubles.memory_transport import MemoryNetwork
from tests.doubles.thread_script import PlannedError, scripts_in_threads
from tests.node import script_worlds, worlds
from tests.node.script_worlds import BATCH, LOADING_S, until
from tests.node.version_worlds import identity_of

EPOCHS, EPOCH_S, WIDTH = 8, 1.0, 5
JITTER_S = 0.1  # ten times the latency; a round that waits for a member takes a second longer
FAULTS = ("", "stop", "kill", "cut", "fails to load", "test fails")
SECRET = "record 4711"


class Visit(NamedTuple):
    """The last site of a world. Its fault begins `after_s` after its start, and ends `for_s` later."""

    has_option: bool  # `--measure-only`, and else `samples=0`
    epoch: int  # of the others at its start; -1 is before their start, and `EPOCHS` after their version
    fault: str = ""
    after_s: float = 0.0
    for_s: float = 0.0


def plan_of(seed, rows, visit, **settings):
    plan = script_worlds.plan_of(seed, rows, [], method__script_momentum=0.8, **settings)
    count = len(rows) + 1
    return dataclasses.replace(plan, faults=[visit], speeds=[EPOCH_S] * count, data=[DataSettings()] * count)


def drawn(seed):
    rng = random.Random(f"measuring/{seed}")
    rows = rng.choice([(20, 60), (80, 40, 20), (20, 20, 20, 20)])
    epoch = rng.choice([-1, -1, 0, 1, 3, 6, EPOCHS - 1, EPOCHS])
    visit = Visit(seed % 2 == 0, epoch, FAULTS[seed // 2 % len(FAULTS)], rng.uniform(0, 12), rng.uniform(1, 40))
    return plan_of(seed, rows, visit)


@dataclass
class Site(script_worlds.Site):
    """`tested` has the model of each call of `test`, and `epochs_at` the time of each epoch's start."""

    visit: Visit | None = None
    fault: str = ""
    tested: list[torch.Tensor] = field(default_factory=list)
    epochs_at: list[float] = field(default_factory=list)

    @property
    def peer(self):
        peer = super().peer
        return replace(peer, train=replace(peer.train, measure_only=bool(self.visit and self.visit.has_option)))

    @property
    def metrics(self):
        version = self.versions and self.versions.status().current
        return version and version.metrics

    def data(self, count):
        rng = torch.Generator().manual_seed(100 * self.index + count)
        x = torch.randn(count, WIDTH, generator=rng) + self.index
        return x, x.sum(dim=1) * (-1 if self.visit else 1)  # so that the visitor prefers an untrained model

    def errors(self, weights, count):
        x, y = self.data(count)
        errors = x @ weights.flatten() - y
        return {"mse": errors.square().mean(), "mae": float(errors.abs().mean())}

    def test(self, model):
        if self.fault == "test fails":
            raise PlannedError(SECRET)
        self.tested.append(model.weight.detach().flatten().clone())
        return self.errors(model.weight, 31)

    def main(self, process, clock):
        process.pause(LOADING_S)
        if self.fault == "fails to load":
            raise PlannedError(SECRET)
        rows = 500 * self.visit.has_option if self.visit else self.plan.rows[self.index]
        model = torch.nn.Linear(WIDTH, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
        batches = list(zip(*(part.split(BATCH) for part in self.data(rows)), strict=True))
        stated = {"keep": [optimizer], "test": self.test, "batch_size": BATCH}
        with process.join(model, rows, lambda model: self.errors(model.weight, 30), **stated) as swarm:
            for self.epoch in swarm.epochs(EPOCHS):
                self.epochs_at.append(clock.current_time())
                for x, y in swarm.batches(batches):
                    process.pause(EPOCH_S / len(batches))
                    optimizer.zero_grad()
                    loss = (model(x).flatten() - y).square().mean()
                    loss.backward()
                    optimizer.step()
                    swarm.step(loss)
        self.epoch, self.last_model = EPOCHS, model.weight.detach().flatten().clone()


class Result(NamedTuple):
    trainers: list[Site]
    visitor: Site
    version: torch.Tensor
    tables: list  # of metrics, at each site in the end


async def _visit(visitor, trainers):
    visit, network = visitor.visit, visitor.network
    if visit.epoch >= EPOCHS:
        await until(lambda: script_worlds._has_one_version(trainers), trainers)
    elif visit.epoch >= 0:
        await until(lambda: any(len(site.epochs_at) > visit.epoch for site in trainers), trainers)
    visitor.is_off, visitor.fault = False, visit.fault
    await trio.sleep(visit.after_s)
    visitor.is_off = visit.fault in ("stop", "kill")
    if visit.fault == "kill" and visitor.learning:
        visitor.kill(0.0)
    elif visitor.is_off:
        visitor.scope.cancel()
    for site in trainers if visit.fault == "cut" else ():
        network.cut(site.name, visitor.name)
    await trio.sleep(visit.for_s)
    for site in trainers:
        network.mend(site.name, visitor.name)
    visitor.is_off, visitor.fault = False, ""
    if visit.fault in ("fails to load", "test fails"):  # its operator has mended the cause
        visitor.scope.cancel()


def _has_all_metrics(sites):
    tables = [site.metrics for site in sites]
    return all(table and sum(bool(row.test) for row in table.sites) == len(sites) for table in tables)


async def run(plan, folder, *, has_visitor=True, during=None):
    """Play a world. `during(trainers, visitor)` then replaces the visit."""
    network = MemoryNetwork(lambda one, other: plan.latency_s)
    indices = range(len(plan.rows) + 1)
    sites = [Site(index, folder / str(index), plan, network, identity_of(plan.seed, index)) for index in indices]
    *trainers, visitor = sites
    (visitor.visit,), visitor.is_off = plan.faults, True
    present = sites if has_visitor else trainers
    with scripts_in_threads():
        async with trio.open_nursery() as nursery:
            for site in present:
                nursery.start_soon(site.run)
            if has_visitor:
                await (during(trainers, visitor) if during else _visit(visitor, trainers))
            await until(lambda: script_worlds._has_one_version(present) and _has_all_metrics(present), present)
            saved, tables = trainers[0].saved(), [site.metrics for site in present]
            (version,) = load_file(saved.path(saved.newest)).values()
            nursery.cancel_scope.cancel()
    return Result(trainers, visitor, version.flatten(), tables)


def _durations(site):
    return [later - earlier for earlier, later in itertools.pairwise(site.epochs_at)]


def check(found, plain):
    """Compare the play with the measuring site to that without it."""
    assert torch.equal(found.version, plain.version), "the version has changed"
    for site, before in zip(found.trainers, plain.trainers, strict=True):
        assert torch.equal(site.last_model, before.last_model), "a last model has changed"
        assert site.epochs_at[0] <= before.epochs_at[0] + JITTER_S, "the start is later"
        delays = [now - then for now, then in zip(_durations(site), _durations(before), strict=True)]
        assert max(delays[0 if found.visitor.visit.has_option else 1 :]) <= JITTER_S, f"an epoch takes longer: {delays}"
        assert len(site.tested) == 1
    visitor, table = found.visitor, found.tables[0]
    assert not visitor.epochs_at
    assert torch.equal(visitor.last_model, found.version)
    assert all(torch.equal(one, found.version) for site in (*found.trainers, visitor) for one in site.tested)
    assert all(other == table for other in found.tables)
    rows = {row.peer: row for row in table.sites}
    for site in (*found.trainers, visitor):
        row = rows[site.identity.peer_id]
        assert (row.is_external, row.failure) == (site is visitor, "")
        assert row.validation["mae"] == site.errors(found.version, 30)["mae"]
        assert row.test == {name: float(value) for name, value in site.errors(found.version, 31).items()}
    assert table.mean.test["mae"] == statistics.mean(site.errors(found.version, 31)["mae"] for site in found.trainers)


async def play(plan, folder: Path):
    began_s = trio.current_time()
    plain = await run(plan, folder / "plain", has_visitor=False)
    later_s = trio.current_time() - began_s
    for site in plain.trainers:
        site.epochs_at = [at_s + later_s for at_s in site.epochs_at]
    found = await run(plan, folder / "measured")
    try:
        check(found, plain)
    except AssertionError as error:
        error.add_note(f"{plan.rows} {plan.faults}")
        raise
    return found


WITH_MEASURING = worlds.Family("tests.node.measuring_worlds", drawn, play)

if __name__ == "__main__":
    sys.exit(min(1, worlds.main(sys.argv[1:], WITH_MEASURING)))
