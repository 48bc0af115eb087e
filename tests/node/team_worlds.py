"""Worlds in which a team acts on its swarm, under the default method or one of the five named ones.

    python -m tests.node.team_worlds 100         play the seeds 0 .. 99
    python -m tests.node.team_worlds --seed 17   play one

A seed draws the sites and two of `ACTS`. A random device is killed during each act. Each act checks its own result.
After each, the members have one log and one default version, whose stated figure fits fresh rows. In the end, that
version is within five points of a new swarm on the present members' present data. That swarm is not played if the
version is within five points of the Bayes classifier, which a swarm beats only by chance. To save more time, no device
computes its gain for `status`.

A right figure misses the limit of three standard errors in about one of 300 checks. Seed 89 fails for that reason: its
152 held-out rows are hard ones, and the stated accuracy on them is exact.
"""

import contextlib
import random
import shutil
import statistics
import sys
import tempfile
from pathlib import Path
from unittest.mock import AsyncMock, patch

import trio

from peer.cli.device import backup
from peer.config.peer_file import AttackerSettings
from peer.errors import MurmurationError
from peer.learning.gain import SiteGain
from peer.train.data.saved_split import SavedSplit
from peer.train.trainer.local_steps import OwnSteps
from tests.node import quality_worlds, worlds
from tests.node.quality_worlds import CLASSES, Setting, Site, World, check_figure
from topology.registry import ComponentSpec

METHODS = ("hops", "dfedsam-mgs", "modest", "vc-average", "monna", "dadao")
FLOOR = 0.05  # of accuracy, below a new swarm


async def order(device, command):
    """Run `command(daemon)` as the device's owner would, and repeat it if the device is killed meanwhile."""
    for _ in range(100):
        if (daemon := device.daemon) is not None:
            worlds.running.set(device)
            with contextlib.suppress(MurmurationError):
                await command(daemon)
                if device.daemon is daemon:
                    return
        await trio.sleep(1.0)
    raise AssertionError(f"{device.name} rejects the command")


def table_of(device):
    return device.plan.data[device.index].path


async def export(world, device, change):
    """Write a site's table again, with `change(cells)` in each row."""
    head, *rows = table_of(device).read_text().splitlines()
    await world.stop(device)
    table_of(device).write_text("\n".join([head, *(",".join(change(row.split(","))) for row in rows), ""]))
    world.start(device)


async def swap_labels(world, device):
    swapped = dict(zip("abcdef", "badcfe", strict=True))
    await export(world, device, lambda cells: [*cells[:-1], swapped[cells[-1]]])
    return await world.until_rest()


# Acts -----------------------------------------------------------------------------------------------------------------


async def ban(world, wrong=None):
    """Ban a site with swapped labels. The swarm continues from the last version without it, or names it."""
    founder, wrong = world.members[0], wrong or world.members[-1]
    earlier = founder.saved().log.lineage()
    clean = next((one for one in earlier if all(site.name != wrong.name for site in one.contributors)), None)
    spoiled = await swap_labels(world, wrong)
    await order(founder, lambda daemon: daemon.admission.ban(wrong.identity.peer_id, "", with_invited=False))
    await world.stop(wrong)
    version = await world.until_rest()
    assert version.number > spoiled.number, "the ban has not woken the swarm"
    notes, lineage = founder.saved().notes(version), list(founder.saved().log.lineage())
    if clean is None:
        assert f"learned from {wrong.name}, which is banned" in " ".join(notes)
    else:
        assert clean in lineage
        assert spoiled not in lineage
        dropped = [f"It has not learned from {one.name}." for one in world.members if version.is_robust]
        assert set(notes) <= set(dropped)  # MoNNA drops a model in each mix, and may always drop the same honest one


async def ban_newcomer(world):
    await ban(world, world.newcomer())


async def ban_lost_device(world):
    """A ban that keeps the model changes no version, and is named."""
    founder, lost = world.members[0], world.members[-1]
    before = founder.saved().default
    peer = lost.identity.peer_id
    await order(founder, lambda daemon: daemon.admission.ban(peer, "", with_invited=False, keeps_model=True))
    await world.stop(lost)
    await trio.sleep(120)
    assert await world.until_rest() == before
    assert f"learned from {lost.name}, which is banned" in " ".join(founder.saved().notes(before))


async def leave(world):
    founder, leaving, *_ = world.members
    before = founder.saved().default
    await order(leaving, lambda daemon: daemon.leave())
    await world.stop(leaving)
    assert await world.until_rest() == before


async def join(world):
    world.start(newcomer := world.newcomer())
    await world.until(lambda: newcomer.learning is not None)
    assert newcomer.identity.peer_id in (await world.until_rest()).present


async def change_setting(world):
    founder = world.members[0]
    before = founder.saved().default

    async def wait_longer(daemon):
        if daemon.settings.coming().rounds.deadline_s != 12.0:
            await daemon.settings.set({"rounds.deadline_s": 12.0}, daemon.current.pace())

    await order(founder, wait_longer)
    assert (await world.until_rest()).number > before.number


async def correct_labels(world):
    wrong = world.members[-1]
    await swap_labels(world, wrong)
    await swap_labels(world, wrong)


def sides_of(device):
    num_rows = len(table_of(device).read_text().splitlines()) - 1
    return SavedSplit.read(device.state / "snapshots").is_held_out[:num_rows]


async def new_export(world):
    before = [sides_of(device) for device in world.members]
    for device in world.members:
        await export(world, device, lambda cells: [f"{float(cells[0]) + 0.01:.3f}", *cells[1:]])
    await world.until_rest()
    assert all(map(any, before))
    assert [sides_of(device) for device in world.members] == before, "training rows have become held-out rows"


async def restore_after_rollback(world):
    founder, *_, wrong = world.members
    good = founder.saved().default
    await swap_labels(world, wrong)
    await order(founder, lambda daemon: daemon.versions.roll_back(good.number))
    assert await world.until_rest() == good
    await move(world, wrong)
    assert await world.until_rest() == good, "the restore has undone the rollback"
    await swap_labels(world, wrong)


async def move(world, device):
    """Keep only the files of a backup, and a copy of the table."""
    await world.stop(device)
    (device.folder / "peer.toml").touch()
    files = backup.backup_files(device.peer, device.folder / "peer.toml", device.plan.swarm, with_model=False)
    shutil.rmtree(device.folder)
    for name, content in files.items():
        (device.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (device.folder / name).write_bytes(content)
        (device.folder / name).chmod(0o600)
    table_of(device).touch()
    device.known, device.saved_round = {}, 0
    world.start(device)


async def finish(world):
    founder, growing, *_ = world.members
    before = founder.saved().default
    await world.grow(growing)
    await world.until_round(before.round + 5)
    await order(founder, lambda daemon: daemon.versions.finish())
    assert (await world.until_rest()).number > before.number


async def finish_without_offline(world):
    """The others make a version without the founder, and stop. The founder then gives that number to another model."""
    founder, *others = world.members
    number = founder.saved().log.next_number
    await world.stop(founder)
    await world.grow(others[0], 50)
    await world.until(lambda: all(number in one.saved().log.versions for one in others))
    await world.stop(*others)
    await world.grow(founder, 20)
    await trio.sleep(25.0)
    await order(founder, lambda daemon: daemon.versions.finish(without_offline=True))
    await world.until(lambda: number in founder.saved().log.versions)
    await trio.sleep(5.0)
    overruled, agreed = (one.saved().log.versions[number] for one in (founder, others[0]))
    world.start(*others)
    await trio.sleep(60.0)
    assert founder.saved().log.versions[number] == agreed, "the majority's version has not won"
    await world.until_rest()
    assert founder.saved().is_intact(overruled)
    assert all("replace those of device-0" in str(one.daemon.notices.all()) for one in world.members)


async def meet_in_pairs(world):
    """The members are laptops, of which only two are online at a time."""
    members = world.members
    await world.stop(*members)
    for device in members:
        quality_worlds.add_rows(table_of(device), CLASSES, 20, world.rng.random())
    for pair in zip(members, [*members[1:], members[0]], strict=True):
        world.start(*pair)
        await trio.sleep(45.0)
        await world.stop(*pair)
    world.start(*members)
    await world.until_rest()


async def lose_link(world):
    """The member that merges first cannot reach the last one."""
    first, *_, last = sorted(world.members, key=lambda device: device.identity.peer_id)
    world.network.cut(first.name, last.name)
    await world.grow(world.members[1])
    version = await world.until_rest()
    world.network.mend(first.name, last.name)
    assert len(version.present) == len(world.members), "an online member is no contributor"


ATTACKS = {
    "invalid": ComponentSpec("sign-flip", {"factor": 1.0, "of": "own"}),  # its variances are negative
    "reversed": None,
    "reversed and forging": ComponentSpec("bit-flip", {"share": 0.0}),  # it forges only its size, losses and figures
}


def reversing_steps(device):
    """Return a patch under which the local steps of a device end with flipped signs of all weights."""
    run = OwnSteps.run

    def reversing(steps, gossip_step, store):
        result = run(steps, gossip_step, store)
        if worlds.running.get() is device:
            for span in steps.learner.space.trained:
                store["x"][:, span].neg_()
        return result

    return patch.object(OwnSteps, "run", reversing)


async def broken_member(world, fault=None):
    """A newcomer sends broken models. The next version is not spoiled. Only the default method judges valid ones."""
    founder, broken, honest = world.members[0], world.newcomer(), world.members
    is_bounded = world.setting.method == "hops"
    fault = fault or (world.rng.choice(list(ATTACKS)) if is_bounded else "invalid")
    good = founder.saved().default
    before = world.accuracy(founder.saved().path(good), honest)
    broken.attack = AttackerSettings(attack=ATTACKS[fault])

    def has_new_version():
        return founder.saved().current.number > good.number

    def is_named():
        return any(broken.name in notice.says for one in honest if one.daemon for notice in one.daemon.notices.all())

    def knows_why():
        notices = broken.daemon.notices.all() if broken.daemon else ()
        return any("not learned from this device" in one.says or "is left out" in one.says for one in notices)

    with contextlib.nullcontext() if fault == "invalid" else reversing_steps(broken):
        world.start(broken)
        if is_bounded:
            await world.until(is_named)
        await world.until(lambda: has_new_version() or (founder.learning and founder.learning.round > good.round + 15))
        if not has_new_version():
            await order(founder, lambda daemon: daemon.versions.finish())
        await world.until(has_new_version)
        version = founder.saved().current
        if is_bounded:
            assert broken.identity.peer_id not in version.learned_from
            await world.until(knows_why)
            assert not founder.saved().flaw(version)
            assert founder.saved().row(version).value > before - 2 * FLOOR, "the stated figure is forged"
        assert world.accuracy(founder.saved().path(version), honest) > before - (1 if is_bounded else 2) * FLOOR
        await order(founder, lambda daemon: daemon.admission.ban(broken.identity.peer_id, "", with_invited=False))
        await world.stop(broken)
    await trio.sleep(30.0)


async def remove_founder(world):
    """The first founder is stolen, and keeps running. All others ban it, and make the next version without it.

    It changes a setting after the first ban. The last member is restored from a backup while only the thief is online.
    """
    stolen, heir, *_ = members = world.members
    last = members[-1]
    peer = stolen.identity.peer_id
    before = stolen.saved().default

    async def promote(daemon):
        if heir.identity.peer_id not in daemon.admission.policy.founders:
            await daemon.admission.promote(heir.identity.peer_id)

    async def wait_longer(daemon):
        if daemon.settings.coming().rounds.deadline_s != 13.0:
            await daemon.settings.set({"rounds.deadline_s": 13.0}, daemon.current.pace())

    await order(stolen, promote)
    await world.until(lambda: all(one.daemon and len(one.daemon.admission.policy.founders) == 2 for one in members))
    for member in members[1:]:
        await order(member, lambda daemon: daemon.admission.ban(peer, "", with_invited=False, keeps_model=True))
        if member is heir:
            await order(stolen, wait_longer)
            await world.until(lambda: last.daemon and last.daemon.settings.coming().rounds.deadline_s == 13.0)
    await order(stolen, lambda daemon: daemon.admission.ban(heir.identity.peer_id, "", with_invited=False))
    await world.stop(*members[1:])
    await move(world, last)
    await trio.sleep(60.0)
    await world.until(lambda: last.daemon is not None)
    assert last.daemon.admission.policy.banned == {peer}
    world.start(*members[1:-1])
    await world.grow(heir, 20)
    version = await world.until_rest(members[1:])
    assert version.number > before.number
    assert version.present == {one.identity.peer_id for one in members[1:]}
    assert version.number not in stolen.saved().log.versions
    assert not any("must still ban" in str(one.daemon.notices.all()) for one in members[1:])
    await world.stop(stolen)
    for device in world.devices:
        device.founder = heir if device.founder else None


ACTS = (
    ban,
    ban_newcomer,
    leave,
    join,
    change_setting,
    correct_labels,
    new_export,
    restore_after_rollback,
    finish,
    finish_without_offline,
    meet_in_pairs,
    lose_link,
    ban_lost_device,
    broken_member,
    remove_founder,
)


# Random worlds --------------------------------------------------------------------------------------------------------


def drawn(seed):
    rng = random.Random(f"team/{seed}")
    sites = [Site(CLASSES + own, rng.choice((150, 300, 600))) for own in CLASSES]
    return Setting(seed, METHODS[seed % len(METHODS)], sites, patience=10, newcomers=2)


async def kill_soon(world):
    await trio.sleep(world.rng.uniform(0.0, 30.0))
    world.rng.choice(world.devices).kill(world.rng.uniform(0.0, 10.0))


async def acted(world, acts, *, with_kills=False, finish_in=0):
    """Play the acts after a first version, and return the accuracy of the last default version.

    The founder orders that first version in the round `finish_in`, if that is set and the swarm still trains.
    """
    world.start(*world.members)
    if finish_in:
        await world.until(lambda: world.rests() or any(one.learning.round >= finish_in for one in world.online))
        if not world.rests():
            await order(world.members[0], lambda daemon: daemon.versions.finish())
    version = await world.until_rest()
    for act in acts:
        async with trio.open_nursery() as faults:
            if with_kills:
                faults.start_soon(kill_soon, world)
            await act(world)
        version = await world.until_rest()
        assert {one.saved().default for one in world.members} == {version}
        check_figure(world, version)
    return world.accuracy(world.members[0].saved().path(version), world.members)


def accuracy_of_new_swarm(world):
    """Return the accuracy of a new swarm on the members' present tables, and on the same fresh rows."""
    members = world.members
    setting = world.setting._replace(sites=[world.setting.sites[one.index] for one in members], newcomers=0)
    with tempfile.TemporaryDirectory() as folder:
        new = World(setting, Path(folder))
        for old, device in zip(members, new.devices, strict=True):
            shutil.copy(table_of(old), table_of(device))
            shutil.copy(world.fresh[old.index], new.fresh[device.index])
        return new.play(lambda new: acted(new, []))


def best_accuracy(world):
    """Return the accuracy on the members' fresh rows of a classifier that knows each site's distribution."""
    sites = {world.fresh[one.index]: world.setting.sites[one.index] for one in world.members}
    accuracies = [quality_worlds.bayes_accuracy(path, site.classes) for path, site in sites.items()]
    return statistics.fmean(accuracies, [site.rows for site in sites.values()])


@patch.object(SiteGain, "run", AsyncMock())
def play_seed(seed):
    """Play the world of a seed. A broken invariant raises `AssertionError`."""
    with tempfile.TemporaryDirectory() as folder:
        world = World(drawn(seed), Path(folder))
        acts = world.rng.sample(ACTS, 2)
        print(seed, world.setting.method, *(act.__name__ for act in acts), flush=True)  # noqa: T201
        found = world.play(lambda world: acted(world, acts, with_kills=True))
        possible = best_accuracy(world)
        if found < possible - FLOOR:
            possible = accuracy_of_new_swarm(world)
    print(f"{found:.1%} of {possible:.1%}", flush=True)  # noqa: T201
    assert found >= possible - FLOOR, f"the version has {found:.1%}, and a new swarm has {possible:.1%}"


if __name__ == "__main__":
    if sys.argv[1] == "--seed":
        play_seed(int(sys.argv[2]))
    else:
        sys.exit(min(1, worlds.count_failures(range(int(sys.argv[1])), play_seed)))
