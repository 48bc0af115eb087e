"""Whole daemons with scripts in virtual time, through partitions, stops and late joins.

    python -m tests.node.script_worlds 200         play the seeds 0 .. 199
    python -m tests.node.script_worlds --seed 17   play one

The model counts the steps of each site in each epoch. So an entry is above 0 if those steps are in the model.

Invariants:
- each run ends, and all sites have one version;
- sites that have kept training lose no epoch to a side without more rows;
- with repeats, a fifth of the rows misses no more than a tenth of the run, and smaller sites make no others go back;
- no script repeats more than the setting allows, or trains after its last lines;
- a version that a fifth of the rows has missed at the end says so.
"""

import random
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import torch
import trio
from msgspec.structs import replace
from safetensors.torch import load_file

from peer.advice import NEW_RUN
from peer.config.changes import changed
from peer.config.net_settings import NetSettings
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MembershipSettings
from peer.daemon import Daemon
from peer.learning.trainer_setup import train_config
from peer.net.transport import inline
from peer.state.shared_state import WallClock
from tests.doubles.memory_transport import MemoryNetwork
from tests.doubles.thread_script import ThreadScript, scripts_in_threads
from tests.node import worlds
from tests.node.version_worlds import VersionedDevice, identity_of
from tests.train.script.sites import new_swarm

EPOCHS, BATCH = 20, 10
SKIPPING = {"rounds__repeats": 0.0, "rounds__last_wait_s": 0.0}
LOADING_S, FAST_S, SLOW_S = 4.0, 0.2, 3.0  # a start of a script, and an epoch
PATIENCE_S = 300.0
LOST = 10**6  # an epoch that no site reaches
QUICK_NET = NetSettings(dial_backoff_s=0.5, dial_backoff_max_s=2.0)


class Event(NamedTuple):
    """It hits `sites` at the epoch `first`, and ends when any site has reached `last`, or the end of its loop.

    "cut": these sites are the fast side, and "slow cut": the slow one. "stop" and "kill" end their daemons.
    """

    kind: str
    sites: tuple[int, ...]
    first: int
    last: int


@dataclass(frozen=True)
class Plan(worlds.Plan):
    rows: tuple[int, ...] = ()
    has_scores: bool = False  # a site's score is its share of the steps in the model, so it prefers to be alone


def plan_of(seed, rows, events, *, recipe="hops", has_scores=False, **settings):
    """Return a world whose swarm has the settings of `swarm new`, except for those given as `table__name`."""
    late = {site for event in events if event.kind == "late" for site in event.sites}
    values = {
        "rounds.versions": True,
        "rounds.start_members": len(rows) - len(late),
        "rounds.interval_s": 0.0,
        "rounds.deadline_s": 1.0,
        "rounds.quorum": 1.0,
        "rounds.max_wait_s": 60.0,
        "method.script_momentum": 0.0,
    }
    swarm = changed(new_swarm(recipe), values | {name.replace("__", "."): value for name, value in settings.items()})
    swarm = replace(swarm, seed=seed, membership=MembershipSettings(founder=identity_of(seed, 0).peer_id))
    return Plan(seed, swarm, [FAST_S] * len(rows), 0.01, events, [DataSettings()] * len(rows), tuple(rows), has_scores)


def drawn(seed):
    rng = random.Random(f"scripts/{seed}")
    rows = rng.choice([(20, 20, 20, 20), (20, 20), (80, 40, 40, 20), (40, 120, 20, 20), (20,) * 6])
    kind = ("cut", "stop", "slow cut", "late", "cut", "kill")[seed % 6]
    sites = tuple(rng.sample(range(1, len(rows)), rng.randint(1, len(rows) // 2)))
    first = 0 if kind == "late" else rng.randint(2, 6)
    settings = rng.choice((SKIPPING, {}, {}, {})).copy()
    settings |= rng.choice([{}, {}, {"rounds__quorum": 0.5}, {"rounds__total": 60, "method__batch_size": BATCH}])
    if len(rows) > 3 and rng.random() < 0.5:
        settings["topology"] = {"name": "hops", "complete_up_to": 3, "group": 2}
    return plan_of(seed, rows, [Event(kind, sites, first, rng.choice((14, 18, EPOCHS)))], **settings)


@dataclass
class Site(VersionedDevice):
    """`trained` has the epoch of each step of its script."""

    epoch_s: float = FAST_S
    loading_s: float = LOADING_S
    is_held: bool = False
    is_off: bool = False
    epoch: int = 0
    trained: list[int] = field(default_factory=list)
    last_model: torch.Tensor | None = None
    last_lines_at: float | None = None
    loop_ended_at: float | None = None
    script: ThreadScript | None = None

    @property
    def peer(self):
        return replace(super().peer, net=QUICK_NET)

    @property
    def released_at(self):
        return self.script.over_at

    @property
    def epoch_steps(self):
        return self.plan.rows[self.index] // BATCH

    @property
    def repeated_epochs(self):
        return len(self.trained) / self.epoch_steps - len(set(self.trained))

    @property
    def missed_epochs(self):
        return EPOCHS - len(set(self.trained))

    @property
    def is_going_back(self):
        course = self.versions and self.versions._board.own.course
        return bool(course and course.repeats and course.is_moving)

    def score(self, model):
        counts = model.weight.detach()
        return float(counts[self.index].sum() / counts.sum().clamp(min=1e-9))

    def main(self, process, clock):
        process.pause(self.loading_s)
        model = torch.nn.Linear(EPOCHS, len(self.plan.rows), bias=False)
        counts = torch.nn.init.zeros_(model.weight).detach()
        samples = self.plan.rows[self.index]
        stated = {"evaluate": self.score, "higher_is_better": True} if self.plan.has_scores else {}
        with process.join(model, samples, batch_size=BATCH, epoch_steps=self.epoch_steps, **stated) as swarm:
            for self.epoch in swarm.epochs(EPOCHS):
                for _ in swarm.batches(range(self.epoch_steps)):
                    process.pause(self.epoch_s / self.epoch_steps)
                    assert self.last_model is None, "a finished script trains again"
                    counts[self.index, self.epoch] += 0.01
                    self.trained.append(self.epoch)
                    while self.is_held:
                        process.pause(0.2)
                    swarm.step(0.0)
            self.epoch, self.loop_ended_at = EPOCHS, clock.current_time()
        self.last_model, self.last_lines_at = counts.clone(), clock.current_time()

    async def _live(self):
        while self.is_off:  # noqa: ASYNC110  # no event
            await trio.sleep(0.5)
        peer, swarm, clock = self.peer, self.plan.swarm, trio.lowlevel.current_clock()
        config = train_config(peer, swarm, self.identity)
        self.script = script = ThreadScript(config, lambda process: self.main(process, clock))
        transport = self.network.transport(self.name, self.identity.peer_id)
        wall_clock = WallClock(is_synced=lambda: False)
        daemon = Daemon(peer, swarm, self.identity, transport, script, offload=inline, wall_clock=wall_clock)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(daemon.run)
                self.daemon, self.transport = daemon, transport
        finally:
            self.daemon = self.transport = None


class Result(NamedTuple):
    """The sites, and the version's counts [sites, epochs] with its description."""

    sites: list[Site]
    counts: torch.Tensor
    status: str
    notes: list[str]

    def epochs_in_model(self, site):
        return int((self.counts[site] != 0).sum())


async def until(condition, sites):
    deadline = trio.current_time() + PATIENCE_S
    while not condition():
        states = {one.name: (one.epoch, one.learning and one.learning.progress.waiting_for) for one in sites}
        assert trio.current_time() < deadline, f"no progress: {states}"
        await trio.sleep(0.1)


def _cut(network, sites, hit, *, is_cut):
    for one in hit:
        for other in sites:
            if other not in hit:
                (network.cut if is_cut else network.mend)(one.name, other.name)


async def happen(event, sites):
    network = sites[0].network
    hit = [sites[index] for index in event.sites]
    rest = [site for site in sites if site.index not in event.sites]
    await until(lambda: event.first <= max(site.epoch for site in rest) < event.last, sites)
    slow = {"cut": rest, "slow cut": hit}.get(event.kind, [])
    for site in slow:
        site.epoch_s = SLOW_S * (1 + (len(sites) - len(slow) == 1))  # a site that is alone waits for its deadline
    if slow:
        _cut(network, sites, hit, is_cut=True)
    for site in hit if event.kind in ("stop", "kill") else ():
        site.is_off = True
        site.kill(0.0) if event.kind == "kill" else site.scope.cancel()
    if event.last == LOST:
        return
    await until(lambda: max(site.epoch for site in sites if not site.is_off) >= event.last, sites)
    for site in sites:
        site.is_held, site.is_off = True, False
    if slow:
        _cut(network, sites, hit, is_cut=False)
    await until(lambda: all(_is_connected(site, len(sites)) for site in sites), sites)
    await trio.sleep(2.0)
    for site in sites:
        site.is_held, site.epoch_s = False, FAST_S


def _is_connected(site, num_sites):
    if site.daemon is None or site.learning is None:
        return False
    if not site.learning.supervisor.is_open and site.last_model is None:  # a finished script's process has ended
        return False
    node, neighbours = site.daemon.node, site.learning.exchange.core.neighbours if site.learning.exchange else ()
    return len(node.membership.learners()) == num_sites and all(map(node.links.is_linked, neighbours))


def _has_one_version(sites):
    statuses = [site.versions and site.versions.status() for site in sites]
    resting = {status and status.resting and status.resting.hash for status in statuses}
    return all(site.last_model is not None for site in sites) and len(resting) == 1 and None not in resting


async def run(plan, folder, during=None):
    """Play the events in their order, and then `during(sites)`. Return the result of the sites that are not lost."""
    network = MemoryNetwork(lambda one, other: plan.latency_s)
    indices = range(len(plan.rows))
    sites = [Site(index, folder / str(index), plan, network, identity_of(plan.seed, index)) for index in indices]
    lost = {index for event in plan.faults if event.last == LOST for index in event.sites}
    survivors = [site for site in sites if site.index not in lost]
    for index in (index for event in plan.faults if event.kind == "late" for index in event.sites):
        sites[index].is_off = True
    with scripts_in_threads():
        async with trio.open_nursery() as nursery:
            for site in sites:
                nursery.start_soon(site.run)
            for event in plan.faults:
                await happen(event, sites)
            if during is not None:
                await during(sites)
            await until(lambda: _has_one_version(survivors), sites)
            saved, status = survivors[0].saved(), survivors[0].versions.status().in_words()
            (counts,) = load_file(saved.path(saved.newest)).values()
            nursery.cancel_scope.cancel()
    return Result(sites, counts.reshape(len(sites), EPOCHS), status, saved.notes(saved.newest))


def check(plan, result):
    """Check the invariants of a world with one event."""
    (event,), rounds, sites = plan.faults, plan.swarm.rounds, result.sites
    behind = [site for site in sites if (site.index in event.sites) != (event.kind == "cut")]
    share = sum(plan.rows[site.index] for site in behind) / sum(plan.rows)
    has_kept = event.kind in ("cut", "slow cut") and share >= 0.5
    repeats = rounds.repeats > 0
    if has_kept:
        # A hop that the cut breaks can leave a site behind its own side. It drops that round, and skips the next one.
        late = int(plan.swarm.topology.name == "hops")
        assert all(site.missed_epochs <= late for site in behind), "a side has skipped epochs for a smaller one"
        in_model = min(result.epochs_in_model(site.index) for site in behind)
        assert in_model >= EPOCHS - 2 * late, "a side has dropped its model"
    if repeats and share >= 0.2:
        assert all(site.missed_epochs <= EPOCHS / 10 for site in sites), "the swarm has not gone back"
        assert (rounds.total and has_kept) or (result.counts[:, -4:-2] != 0).all(), "the last epochs lack a site"
    else:
        assert all(site.repeated_epochs <= 2 for site in sites), "a site has gone back"
    assert all(site.repeated_epochs <= rounds.repeats * EPOCHS + 2 for site in sites)
    last_third = result.counts[:, -(EPOCHS // 3) :]
    lacking = [site.index for site in sites if (last_third[site.index] != 0).sum() <= 1]
    if sum(plan.rows[index] for index in lacking) >= 0.2 * sum(plan.rows):
        assert str(NEW_RUN) in result.status, "the version does not name the outage"


async def play(plan: Plan, folder: Path):
    result = await run(plan, folder)
    try:
        check(plan, result)
    except AssertionError as error:
        error.add_note(f"{plan.rows} {plan.faults}\n{result.status}")
        for site in result.sites:
            error.add_note(f"{site.name} has trained the epochs {site.trained[:: site.epoch_steps]}")
        raise
    return result


WITH_SCRIPTS = worlds.Family("tests.node.script_worlds", drawn, play)

if __name__ == "__main__":
    sys.exit(min(1, worlds.main(sys.argv[1:], WITH_SCRIPTS)))
