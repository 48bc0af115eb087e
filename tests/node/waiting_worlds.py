"""Whole daemons whose scripts wait for each other, through cuts, stops, kills, crashes and pauses at random moments.

    python -m tests.node.waiting_worlds 200         play the seeds 0 .. 199
    python -m tests.node.waiting_worlds --seed 17   play one

Each script trains a linear model with Adam on data of its own, and records its steps.

Invariants:
- each run ends, and all sites have one version, which is ready;
- each site takes the steps of the undisturbed run in their order, and repeats only some that a stop has undone;
- under the default method, cuts change no bit of the version, unless a loop has ended before.
"""

import random
import sys
from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise, product
from pathlib import Path
from typing import NamedTuple

import torch
import trio
from msgspec.structs import replace

from peer.config.peer_file import TrainSettings
from peer.store.pause import Pause
from tests.doubles.memory_transport import MemoryNetwork
from tests.doubles.thread_script import PlannedError, scripts_in_threads
from tests.node import script_worlds, worlds
from tests.node.script_worlds import BATCH, _cut, _has_one_version, until
from tests.node.version_worlds import identity_of

EPOCHS, EARLY = 12, 7
SILENT_S = 15.0  # until the links of a silent cut end
WAITING = {"rounds__needs": "all"}
RECIPES = ("hops", "modest", "hops", "a2cid2", "hops", "dfedsam-mgs", "vc-average")
RESTARTS = ("stop", "kill", "crash", "pause")


class Fault(NamedTuple):
    """It hits `sites` some seconds after any site has reached `epoch`, and lasts `for_s`."""

    kind: str
    sites: tuple[int, ...]
    epoch: int
    after_s: float = 0.0
    for_s: float = 60.0
    is_silent: bool = False  # a cut whose connections stay open at first, as on a real network


@dataclass(frozen=True)
class Plan(script_worlds.Plan):
    early: tuple[int, ...] = ()  # these sites leave their loops in the epoch `EARLY`
    checkpoint_every_s: float = 0.0
    recipe: str = "hops"
    optimizer: type[torch.optim.Optimizer] = torch.optim.Adam


def plan_of(seed, rows, faults, *, recipe="hops", early=(), checkpoint_every_s=0.0, **settings):
    """Return a world with the settings of `swarm new`. A site without rows only measures."""
    values = {"rounds__start_members": sum(map(bool, rows)), "method__script_momentum": 0.8, **WAITING, **settings}
    if recipe == "modest":  # rounds without steps would take no virtual time
        values["rounds__interval_s"] = 0.05
    plan = script_worlds.plan_of(seed, rows, [], recipe=recipe, **values)
    return Plan(**vars(plan) | {"faults": faults}, early=early, checkpoint_every_s=checkpoint_every_s, recipe=recipe)


def drawn(seed):
    rng = random.Random(f"waits/{seed}")
    rows = rng.choice([(40, 40, 40), (30, 30), (80, 60, 20), (40, 120, 20, 20), (30,) * 5])
    kinds = ("cut",) if seed % 2 == 0 else ("cut", "kill", *RESTARTS)
    faults = []
    for epoch in sorted(rng.sample(range(EPOCHS), rng.randint(1, 2))):
        sites = tuple(rng.sample(range(len(rows)), rng.randint(1, len(rows) // 2)))
        faults.append(Fault(rng.choice(kinds), sites, epoch, rng.uniform(0, 0.3), rng.choice((0.5, 8.0, 45.0))))
    if seed % 3 == 0:
        faults = [fault._replace(is_silent=fault.kind == "cut") for fault in faults]
    settings = {"recipe": RECIPES[seed % len(RECIPES)]}
    if settings["recipe"] == "hops" and len(rows) > 3 and rng.random() < 0.6:
        settings["topology"] = {"name": "hops", "complete_up_to": 3, "group": 2}
    early = (rng.randrange(len(rows)),) if rng.random() < 0.2 else ()
    measuring = (0,) if rng.random() < 0.2 else ()
    every_s = rng.choice((0.0, 3600.0))
    return plan_of(seed, rows + measuring, faults, early=early, checkpoint_every_s=every_s, **settings)


@dataclass
class Site(script_worlds.Site):
    """`steps` has the epoch and the batch of each step, in one list for each process of the script."""

    steps: list[list[tuple[int, int]]] = field(default_factory=list)
    must_crash: bool = False
    was_hit_after_loop: bool = False  # a fault has begun when the run no longer needed this site

    @property
    def has_loop_ended(self):
        return any(steps and steps[-1] == self.planned_steps[-1] for steps in self.steps)

    @property
    def peer(self):
        train = TrainSettings(checkpoint_every_s=self.plan.checkpoint_every_s, measure_only=not self.epoch_steps)
        return replace(super().peer, train=train)

    @property
    def planned_steps(self):
        epochs = EARLY if self.index in self.plan.early else EPOCHS
        return [(epoch, batch) for epoch in range(epochs) for batch in range(self.epoch_steps)]

    def main(self, process, clock):
        process.pause(self.loading_s)
        self.steps.append(steps := [])
        random_numbers = torch.Generator().manual_seed(self.index)
        inputs = torch.randn(max(1, self.epoch_steps), BATCH, 4, generator=random_numbers) + self.index
        model = torch.nn.Linear(4, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = self.plan.optimizer(model.parameters(), lr=0.01)
        stated = {"batch_size": BATCH, "epoch_steps": self.epoch_steps} if self.epoch_steps else {}

        def loss_of(model, batch=0):
            return (model(inputs[batch]) - inputs[batch].sum(1, keepdim=True)).square().mean()

        def evaluate(model):
            return loss_of(model).item()

        samples = self.plan.rows[self.index]
        with process.join(model, samples, evaluate, [optimizer], higher_is_better=False, **stated) as swarm:
            for self.epoch in swarm.epochs(EPOCHS):
                if self.epoch >= EARLY and self.index in self.plan.early:
                    break
                for batch in swarm.batches(range(self.epoch_steps)):
                    process.pause(self.epoch_s / self.epoch_steps)
                    if self.must_crash:
                        self.must_crash = False
                        raise PlannedError
                    optimizer.zero_grad()
                    loss = loss_of(model, batch)
                    loss.backward()
                    optimizer.step()
                    steps.append((self.epoch, batch))
                    swarm.step(loss)
        self.last_model = model.weight.detach().clone()


async def happen(fault, sites):
    hit = [sites[index] for index in fault.sites]
    await until(lambda: any(site.epoch >= fault.epoch and site.steps and site.steps[0] for site in sites), sites)
    await trio.sleep(fault.after_s)
    for site in sites:
        site.was_hit_after_loop |= site.has_loop_ended
    paused = [site.daemon.pauses for site in hit if site.daemon and fault.kind == "pause"]
    silent_s = min(SILENT_S, fault.for_s) * fault.is_silent
    if fault.is_silent:
        for one, other in product(hit, (site for site in sites if site not in hit)):
            sites[0].network.stall(one.name, other.name, trio.current_time() + silent_s)
        await trio.sleep(silent_s)
    _cut(sites[0].network, sites, hit if fault.kind == "cut" and silent_s < fault.for_s else [], is_cut=True)
    for pauses in paused:
        pauses.set_pause(Pause())
    for site in hit if fault.kind == "crash" else ():
        site.must_crash, site.loading_s = True, fault.for_s
    for site in hit if fault.kind in ("stop", "kill") else ():
        site.is_off = True
        site.kill(0.0) if fault.kind == "kill" else site.scope.cancel()
    await trio.sleep(fault.for_s - silent_s)
    _cut(sites[0].network, sites, hit if fault.kind == "cut" else [], is_cut=False)
    for pauses in paused:
        pauses.set_pause(None)
    for site in hit:
        site.is_off = False


async def run(plan, folder, during=None):
    """Play the faults in their order, and then `during(sites)`. Return the sites that run, and their version."""
    network = MemoryNetwork(lambda one, other: plan.latency_s)
    indices = range(len(plan.rows))
    sites = [Site(index, folder / str(index), plan, network, identity_of(plan.seed, index)) for index in indices]
    with scripts_in_threads():
        async with trio.open_nursery() as nursery:
            for site in sites:
                nursery.start_soon(site.run)
            for fault in plan.faults:
                await happen(fault, sites)
            if during is not None:
                await during(sites)
            running = [site for site in sites if not site.is_off]
            await until(lambda: _has_one_version(running), sites)
            status = running[0].versions.status()
            nursery.cancel_scope.cancel()
    return sites, status


def check_steps(site, *, was_restarted):
    taken = [step for steps in site.steps for step in steps]
    assert set(taken) == set(site.planned_steps), f"{site.name} has skipped {set(site.planned_steps) - set(taken)}"
    for steps in site.steps:
        assert all(one < later for one, later in pairwise(steps)), f"{site.name} has gone back"
    repeated = sorted(step for step, count in Counter(taken).items() if count > 1)
    assert was_restarted or not repeated, f"{site.name} has repeated {repeated}"
    return repeated


async def play(plan: Plan, folder: Path):
    sites, status = await run(plan, folder / "disturbed")
    try:
        restarts = Counter(index for fault in plan.faults if fault.kind in RESTARTS for index in fault.sites)
        for site in sites:
            repeated = check_steps(site, was_restarted=site.index in restarts)
            if plan.swarm.protocol.name == "rounds":  # the open round, and the one that some site may still lack
                assert len(repeated) <= 2 * site.epoch_steps * restarts[site.index], f"{site.name} repeats {repeated}"
        assert status.current.outcome == "Version 1 is ready"
        assert not status.missed_epochs
        assert not status.repeat_notes
        if plan.recipe == "hops" and not (restarts or plan.early or any(site.was_hit_after_loop for site in sites)):
            _, undisturbed = await run(Plan(**vars(plan) | {"faults": []}), folder / "undisturbed")
            assert status.current.hash == undisturbed.current.hash, "a cut has changed the model"
    except AssertionError as error:
        error.add_note(f"{plan.recipe} {plan.rows} {plan.early} {plan.faults}\n{status.in_words()}")
        raise


WITH_WAITS = worlds.Family("tests.node.waiting_worlds", drawn, play)

if __name__ == "__main__":
    sys.exit(min(1, worlds.main(sys.argv[1:], WITH_WAITS)))
