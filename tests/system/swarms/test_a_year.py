"""A year of a swarm: settings change each month, devices are lost, replaced, banned, updated and restored."""

import shutil
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from peer.core.admission.discovery_keys import MAX_KEYS
from peer.state.documents import document_bytes
from tests.life.device import Swarm, person

DAY_S = 86_400
EPISODE_S = 45.0
"""For so long the devices run each month; then all are off until the next one."""
LONG_S = 7300.0
"""In one month two devices run for so long: they forget members that are away, and tidy their documents."""

CHANGES: tuple[dict[str, object], ...] = (
    {"method.step.lr": 0.05},
    {"rounds.quorum": 0.5},
    {"method.batch_size": 64},
    {"topology": {"name": "regular", "degree": 2}},
    {"method.step.lr": 0.02, "rounds.deadline_s": 20.0},
    {"rounds.max_age_rounds": 5},
    {"method.local_epochs": 2},
    {"limits.norm_cap_factor": 5.0},
    {"method.step.lr": 0.01},
    {"membership.suspicion_mult": 7.0},
    {"method.mixer": {"name": "median"}},
    {"rounds.total": 10_000_000},
)

WITHOUT_VALUES = {"cat", "eve", "max"}
"""Nobody keeps their documents while they are away."""


@pytest.mark.slow
async def test_a_year(tmp_path: Path, nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    swarm = Swarm(tmp_path, nursery)
    swarm.found()
    told: dict[str, int] = {}
    banned = {person(name).peer_id for name in ("dan", "eve")}
    sizes = []
    await swarm.start("ann")
    for name in ("bob", "cat", "dan", "eve", "fay"):
        await swarm.joins(name, swarm.ticket("ann", may_invite=name == "eve"))

    for month, changes in enumerate(CHANGES):
        founder = "bob" if month in (5, 6) else "ann"
        await trio.sleep(10)
        match month:
            case 1:
                assert await swarm.running["ann"].desk.promote(person("bob").peer_id)
                backup = (tmp_path / "ann" / "membership.json").read_bytes()
            case 2:  # lost on a train
                await swarm.stop("dan")
                assert await swarm.running["ann"].desk.ban(person("dan").peer_id, "stolen", with_invited=False)
            case 3:
                await swarm.joins("dan's new one", swarm.ticket("bob"))
                await swarm.joins("max", swarm.ticket("bob"))
                posted = swarm.ticket("ann", uses=2, valid_s=300 * DAY_S)
                await swarm.stop("cat")  # until month 8
            case 4:
                await swarm.joins("gus", swarm.ticket("eve"))
            case 5:  # its disk died, and there is a backup
                await swarm.stop("ann")
                shutil.rmtree(tmp_path / "ann")
                (tmp_path / "ann" / "state").mkdir(parents=True)
                (tmp_path / "ann" / "membership.json").write_bytes(backup)
                (tmp_path / "ann" / "membership.json").chmod(0o600)
                assert await swarm.running["bob"].desk.ban(person("max").peer_id, "by mistake", with_invited=False)
                await swarm.stop("max")
            case 6:
                assert await swarm.running["bob"].desk.ban(person("eve").peer_id, "spam", with_invited=False)
                await swarm.start("ann")
            case 7:
                await swarm.stop("fay")
                await swarm.start("fay")
            case 8:
                await swarm.start("cat")
            case 9:  # with a ticket that is older than the last ban
                await swarm.joins("hal", posted)
                assert not await swarm.running["bob"].desk.unban(person("max").peer_id)
                await swarm.start("max")
        if month > 2:
            spammer = person(f"spammer {month}").peer_id
            assert await swarm.running[founder].desk.ban(spammer, "spam", with_invited=False)
            banned.add(spammer)
        await swarm.running[founder].desk.settings.set(changes, swarm.running[founder].pace)
        for name, device in swarm.running.items():
            if name not in WITHOUT_VALUES:
                told[f"{name}/{month % 6}"] = month
                await device.state.set_value(f"{name}/{month % 6}", month)
        await trio.sleep(EPISODE_S)
        assert not any(any(device.rests) for device in swarm.running.values()), "they learn, if slowly"
        on = set(swarm.running)
        if month == 7:
            await swarm.stop(*on - {"ann", "bob"})
            await trio.sleep(LONG_S)
            authors = swarm.running["bob"].state.entries_by_author().keys()
            assert not authors & {person(name).public_key for name in WITHOUT_VALUES}, "else the test shows little"
        await swarm.stop()
        sizes.append(sum(file.stat().st_size for file in (tmp_path / "bob" / "state").rglob("*") if file.is_file()))
        autojump_clock.jump(30 * DAY_S)
        await swarm.start(*sorted(on))

    await trio.sleep(EPISODE_S)
    eve = swarm.running.pop("eve")
    devices = swarm.running.values()
    assert swarm.running.keys() == {"ann", "bob", "cat", "dan's new one", "fay", "gus", "hal", "max"}
    first, *others = devices
    assert first.desk.settings.present.method.step.params == {"lr": 0.01}
    assert len(first.desk.settings.history()) == len(CHANGES)
    for other in others:
        assert other.desk.settings.present == first.desk.settings.present
        assert other.desk.policy.founders == first.desk.policy.founders
        assert other.desk.policy.banned == first.desk.policy.banned == banned
        assert other.desk.register().members == first.desk.register().members
        assert other.access_control.names(0) == first.access_control.names(0) != eve.access_control.names(0)
    lost = {key for key in told if key.startswith("dan/")}
    for device in devices:
        assert set(device.membership.members()) == {one.identity.peer_id for one in devices}
        values = {key: standing.value for key, standing in device.state.values.all().items()}
        assert values == {key: month for key, month in told.items() if key not in lost}
        assert len(swarm.card(device.name).keys) <= MAX_KEYS < len(banned)
        for entries in device.state.entries_by_author().values():
            assert document_bytes(entries) < 8_000
    assert sizes[-1] < 1.2 * sizes[7], "nothing grows without end"

    for device in devices:
        device.gets_better = False
    await trio.sleep(EPISODE_S)
    assert all(device.resting.rest_s > 0 for device in devices), "else the test shows nothing"
    await eve.stop()
    await swarm.stop()
