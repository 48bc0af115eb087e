"""Worlds that judge the default version by its answers on fresh rows of every site.

    python -m tests.node.quality_worlds 100        play the random worlds 0 .. 99
    python -m tests.node.quality_worlds --seed 17  play one
    python -m tests.node.quality_worlds --table    play each method under each disaster

Sites have unequal sizes, and the settings of `swarm new` for a table. In random worlds, each has its own class.
After a first version, sites fail or are cut off while others get new rows. When all are online and the swarm rests:

- no site is clearly worse than under an earlier version that the same sites have made;
- the stated figure fits the fresh rows.
"""

# ruff: noqa: T201  it is also a command

import contextlib
import math
import random
import statistics
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import structlog
import torch
import trio
from click.testing import CliRunner
from msgspec.structs import replace

from peer.admission.keyring import MembershipCard, write_card
from peer.cli.swarm.new import new
from peer.config.peer_file import DataSettings, PeerFile, StoreSettings, TrainSettings
from peer.config.reading import read_swarm_file
from peer.inference.loading import GivenSnapshot
from peer.inference.model import evaluate_set, load_model
from peer.train.data.splits import split_data
from tests.doubles.memory_transport import MemoryNetwork
from tests.node import version_worlds, worlds
from tests.node.version_worlds import VersionedDevice, identity_of

METHODS = ("hops", "d-psgd", "dfedsam-mgs", "modest", "vc-average", "monna", "dadao")
CLASSES = "abcdef"
DISTANCE = 2.5  # the mean of the column of a row's class; all other means are 0
FRESH_ROWS = 1000
CLEARLY = 0.08  # of accuracy
MAX_BEHIND = 0.02
PATIENCE_S = 6000.0
ONLINE_S = 90.0  # the mean length of a laptop's session


def add_rows(path, classes, count, seed):
    """Append rows of overlapping classes."""
    rng = random.Random(f"{path.name}/{seed}")
    lines = [] if path.exists() else [",".join([*CLASSES, "kind"])]
    for kind in rng.choices(classes, k=count):
        lines.append(",".join([*(f"{rng.gauss(DISTANCE * (kind == one), 1):.3f}" for one in CLASSES), kind]))
    with path.open("a") as file:
        print(*lines, sep="\n", file=file)
    return path


def is_bayes_right(inputs, labels, classes):
    """Return whether the best possible classifier is right, for each row of `add_rows` with these `classes`."""
    counts = torch.tensor([classes.count(one) for one in CLASSES])
    return (counts.log() + DISTANCE * inputs).argmax(1) == labels


def bayes_accuracy(path, classes):
    """Return the accuracy of the best possible classifier on a file of `add_rows`."""
    rows = [line.split(",") for line in path.read_text().splitlines()[1:]]
    inputs = torch.tensor([[float(cell) for cell in row[:-1]] for row in rows])
    labels = torch.tensor([CLASSES.index(row[-1]) for row in rows])
    return float(is_bayes_right(inputs, labels, classes).float().mean())


class Site(NamedTuple):
    classes: str
    rows: int


class Setting(NamedTuple):
    """A swarm before its first fault."""

    seed: int
    method: str
    sites: list[Site]
    patience: int = 20  # not 50, to save time
    options: tuple[str, ...] = ()  # of `swarm new`
    newcomers: int = 0  # the last sites, which do not start with the others


def new_swarm(setting, folder):
    data = add_rows(folder / "founder.csv", CLASSES, setting.sites[0].rows, setting.seed)
    words = [str(folder / "new"), "--data", str(data), "--method", setting.method, "-y", *setting.options]
    result = CliRunner().invoke(new, [*words, "--listen", "/ip4/127.0.0.1/tcp/0"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    swarm = read_swarm_file(folder / "new" / "swarm.toml")
    num_first = len(setting.sites) - setting.newcomers
    rounds = replace(swarm.rounds, start_members=num_first, version_patience=setting.patience, deadline_s=10.0)
    founder = replace(swarm.membership, founder=identity_of(setting.seed, 0).peer_id)
    return replace(swarm, seed=setting.seed, rounds=rounds, membership=founder)


class World:
    """The devices of a setting, and the things that can happen to them."""

    def __init__(self, setting, folder):
        self.setting = setting
        self.folder = folder
        self.rng = random.Random(f"quality/{setting.seed}")
        self.network = MemoryNetwork(lambda one, other: 0.02)
        sites = list(enumerate(setting.sites))
        data = [DataSettings(path=add_rows(folder / f"{i}.csv", *site, setting.seed)) for i, site in sites]
        self.fresh = [add_rows(folder / f"fresh-{i}.csv", site.classes, FRESH_ROWS, setting.seed) for i, site in sites]
        plan = worlds.Plan(setting.seed, new_swarm(setting, folder), [0.3] * len(sites), 0.02, [], data)
        self.devices = [
            VersionedDevice(i, folder / str(i), plan, self.network, identity_of(setting.seed, i)) for i, _ in sites
        ]
        for device in self.devices:
            device.train = TrainSettings()
        founder, *others = self.devices
        founder.folder.mkdir()
        write_card(founder.peer.swarm.card, MembershipCard(door_key=b"d" * 32))
        for device in others:
            device.founder = founder
        self._newcomers = self.devices[len(sites) - setting.newcomers :]
        for device in self._newcomers:
            device.is_gone = True
        self.nursery = None
        self._runs = {}  # by the device's index

    def play(self, story):
        """Play `story(world)` in virtual time, and return its result."""

        async def play(*_):
            async with trio.open_nursery() as self.nursery:
                result = await story(self)
                self.nursery.cancel_scope.cancel()
            return result

        return worlds.played(self.setting, worlds.Family(__name__, drawn, play))

    def newcomer(self):
        return self._newcomers.pop()

    @property
    def members(self):
        """The devices that run, or restart after a kill."""
        return [device for device in self.devices if not device.is_gone]

    @property
    def online(self):
        return [device for device in self.devices if device.learning is not None and device.versions is not None]

    def start(self, *devices):
        async def run(device, ended):
            await device.run()
            ended.set()

        for device in devices:
            device.is_gone = False
            self._runs[device.index] = trio.Event()
            self.nursery.start_soon(run, device, self._runs[device.index])

    async def stop(self, *devices):
        for device in devices:
            device.is_gone = True
            device.kill(0.0)
        await trio.sleep(1.0)
        for device in devices:
            device.kill(0.0)  # it may have been starting
            if device.index in self._runs:
                await self._runs[device.index].wait()

    async def grow(self, device, count=5):
        add_rows(
            device.plan.data[device.index].path, self.setting.sites[device.index].classes, count, self.rng.random()
        )
        await self.stop(device)
        self.start(device)

    @contextlib.contextmanager
    def split(self, part):
        pairs = [(one.name, other.name) for one in part for other in self.devices if other not in part]
        for pair in pairs:
            self.network.cut(*pair)
        yield
        for pair in pairs:
            self.network.mend(*pair)

    async def until(self, is_met):
        deadline = trio.current_time() + PATIENCE_S
        while not is_met():
            assert trio.current_time() < deadline, [(one.learning.round, one.versions.status()) for one in self.online]
            await trio.sleep(1.0)

    async def until_round(self, round):
        await self.until(lambda: any(device.learning.round >= round for device in self.online))

    def rests(self, devices=None):
        devices = devices or self.members
        if not all(
            one.versions and one.versions.is_resting and one.versions.status().state != "fetching" for one in devices
        ):
            return False
        return len({(one.saved().log.head, one.saved().newest) for one in devices}) == 1

    async def until_rest(self, devices=None):
        """Return the default version, once the online devices have rested for a while."""
        while True:
            await trio.sleep(1.0)
            await self.until(lambda: self.rests(devices))
            await trio.sleep(15.0)
            if self.rests(devices):
                version_worlds.check_versions(self.devices)
                return (devices or self.online)[0].saved().default

    def load(self, path):
        peer = PeerFile(store=StoreSettings(folder=self.folder / "empty"))
        return load_model(peer, self.devices[0].plan.swarm, GivenSnapshot(path))

    def accuracies(self, path, sites):
        """Return the accuracy of a model's file on the fresh rows of each site."""
        stored = self.load(path)
        fresh = (stored.task.data(str(self.fresh[site.index])) for site in sites)
        return [evaluate_set(stored, rows, "fresh", FRESH_ROWS).value for rows in fresh]

    def accuracy(self, path, sites):
        return statistics.fmean(self.accuracies(path, sites), [self.setting.sites[one.index].rows for one in sites])


def played(setting, story):
    """Play `story(world)` in virtual time, and return its result."""
    with tempfile.TemporaryDirectory() as folder:
        return World(setting, Path(folder)).play(story)


# Random worlds --------------------------------------------------------------------------------------------------------


def drawn(seed):
    rng = random.Random(f"sites/{seed}")
    sites = [Site("ab" + 2 * own, rng.choice((150, 300, 600))) for own in CLASSES[2 : rng.randint(5, 6)]]
    return Setting(seed, ("hops", "modest", "d-psgd", "dfedsam-mgs")[seed % 4], sites)


async def outages(world):
    world.start(*world.devices)
    await world.until_rest()
    for _ in range(world.rng.randint(1, 2)):
        growing, *missing = world.rng.sample(world.devices, world.rng.choice((2, 2, 3)))
        is_cut_off = world.rng.random() < 0.5
        with world.split(missing if is_cut_off else []):
            await world.stop(*missing * (not is_cut_off))
            await world.grow(growing)
            await trio.sleep(world.rng.uniform(30.0, 200.0))
        world.start(*missing * (not is_cut_off))
        await trio.sleep(world.rng.uniform(60.0, 90.0))
    check_quality(world, await world.until_rest())


def check_quality(world, version):
    saved = world.devices[0].saved()
    found = world.accuracies(saved.path(version), world.devices)
    for earlier in saved.log.versions.values():
        if sum(one.is_present for one in earlier.contributors) == len(world.devices):  # others specialise on some sites
            before = world.accuracies(saved.path(earlier), world.devices)
            assert min(map(float.__sub__, found, before, strict=False)) > -CLEARLY, (
                f"a site is forgotten: {found}, before {before}"
            )
    check_paired_figure(world, version)


def check_paired_figure(world, version):
    """As `check_figure`, but without the luck of the draw, so its margin is narrower.

    A hundred held-out rows can be five points easier than fresh ones, which no swarm can know. The best possible
    classifier shows that. Only the rows on which it differs from the version then add to the error of the figure.
    """
    saved = world.members[0].saved()
    row, stored = saved.row(version), world.load(saved.path(version))
    classes = "".join(site.classes * site.rows for site in world.setting.sites)  # as often as in all rows
    by_site = []
    for device in world.members:
        sets = split_data(stored.task, device.peer.data, stored.edition, device.peer.store.folder / "snapshots")
        held_out, (inputs, labels) = sets.held_out[:], stored.task.data(str(world.fresh[device.index]))[:]
        is_right = stored.task.answers(stored.model.eval(), (inputs, labels)).scores.argmax(1) == labels
        is_best_right = is_bayes_right(inputs, labels, classes)
        luck = is_bayes_right(*held_out, classes).float().mean() - is_best_right.float().mean()
        by_site.append([is_right.float().mean() + luck, (is_right != is_best_right).float().mean()])
    weights = [world.setting.sites[device.index].rows for device in world.members]
    expected, differing = (statistics.fmean(values, weights) for values in zip(*by_site, strict=True))
    assert abs(row.value - expected) <= 3 * math.sqrt(differing / row.rows), f"{row.figure}, but {expected}"


def check_figure(world, version):
    saved = world.members[0].saved()
    row = saved.row(version)
    truth = world.accuracy(saved.path(version), world.members)
    assert abs(row.value - truth) <= 3 * math.sqrt(truth * (1 - truth) / row.rows), f"{row.figure}, but {truth}"


# Each method under each disaster --------------------------------------------------------------------------------------


async def no_fault(world):
    await world.until_rest()


async def partition(world):
    with world.split(world.devices[: 2 * len(world.devices) // 5]):
        await trio.sleep(60.0)
    await trio.sleep(60.0)
    await world.until_rest()


async def most_lost(world):
    await world.stop(*world.devices[: round(0.7 * len(world.devices))])
    await world.until_rest()


async def third_online(world):
    async def come_and_go(device):
        await trio.sleep(world.rng.uniform(0, ONLINE_S))
        while True:
            await world.stop(device)
            await trio.sleep(2 * ONLINE_S * world.rng.uniform(0.5, 1.5))
            world.start(device)
            await trio.sleep(ONLINE_S * world.rng.uniform(0.5, 1.5))

    async def come_later(device):
        await trio.sleep(world.rng.uniform(0, 2 * ONLINE_S))
        world.start(device)
        await trio.sleep(ONLINE_S / 2)
        await come_and_go(device)

    offline = [device for device in world.devices if device.index % 3 != 1]
    await world.stop(*offline)
    async with trio.open_nursery() as churn:
        for device in world.devices:
            churn.start_soon(come_later if device in offline else come_and_go, device)
        await trio.sleep(3 * ONLINE_S)
        await world.until(lambda: len(world.online) > 1 and world.rests())
        churn.cancel_scope.cancel()


DISASTERS = {one.__name__: one for one in (no_fault, partition, most_lost, third_online)}


class Outcome(NamedTuple):
    """Accuracies on the fresh rows of the online sites: of the default version, and of their last own models."""

    version: float
    own_models: float
    title: str
    round: int


def outcome(method, disaster, members=7):
    """Play a disaster that begins in round 10. Each site has all classes, and one of them thrice as often."""

    async def story(world):
        world.start(*world.devices)
        await world.until_round(10)
        await DISASTERS[disaster](world)
        online = world.online
        saved = online[0].saved()
        own = [world.accuracy(one.last_offer, online[:10]) for one in online if one.last_offer.exists()]
        found = world.accuracy(saved.path(saved.default), online[:10])
        return Outcome(found, statistics.fmean(own), saved.default.title, saved.default.round)

    sites = [Site(CLASSES + 2 * CLASSES[i % 6], (300, 150, 600)[i % 3]) for i in range(members)]
    with version_worlds.keeping_offers():
        return played(Setting(1, method, sites), story)


def main(arguments):
    if arguments[0] == "--seed":
        return played(drawn(int(arguments[1])), outages)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    if arguments[0] == "--table":
        for case in [
            *((method, disaster) for method in METHODS for disaster in DISASTERS),
            ("hops", "partition", 50),
        ]:
            print(*case, outcome(*case), flush=True)
        return None
    for seed in range(int(arguments[0])):
        print("seed", seed, flush=True)
        played(drawn(seed), outages)
    return None


if __name__ == "__main__":
    main(sys.argv[1:])
