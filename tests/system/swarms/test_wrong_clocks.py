"""Devices whose clocks are wrong: everybody reads what the others write, and is told what is wrong."""

import pytest
import trio

from peer.control.calls import SetRequest
from peer.control.handlers import _set
from peer.state import shared_state
from tests.state.swarm import START_MS, Peer, Swarm, state_swarm

HOUR_S = 3600
YEAR_S = 365 * 86_400
SINCE_1970_S = -START_MS / 1000
SOON_S = 5.0
WRONG = {"hours ahead": 2 * HOUR_S, "hours behind": -2 * HOUR_S, "years ahead": 9 * YEAR_S, "since 1970": SINCE_1970_S}


def notices(peer: Peer) -> str:
    return " ".join(f"{notice.says} {notice.do}" for notice in peer.notices.all())


async def all_read(swarm: Swarm) -> None:
    """Everybody writes a value of its own, then everybody the same key in turn; all read all of it soon."""
    peers = list(swarm.peers.values())
    for peer in peers:
        await peer.state.set_value(peer.name, peer.name)
    expected = {peer.name: peer.name for peer in peers}
    for peer in peers:
        await peer.state.set_value("plan", peer.name)
        await trio.sleep(SOON_S)
        for reader in peers:
            assert reader.view() == {**expected, "plan": peer.name}, f"{reader.name} reads what {peer.name} wrote"


@pytest.mark.parametrize("wrong", WRONG)
@pytest.mark.parametrize("is_kept", [False, True], ids=["", "the right one by NTP"])
async def test_two_devices_read_what_the_other_writes(tmp_path, autojump_clock, wrong, is_kept):
    async with state_swarm(tmp_path) as swarm:
        bad = await swarm.start("bad", ahead_s=WRONG[wrong])
        await bad.state.set_value("plan", "alone")
        good = await swarm.start("good", is_clock_kept=is_kept)
        await trio.sleep(SOON_S)
        assert good.view() == bad.view() == {"plan": "alone"}
        assert "clock is" in notices(bad)
        assert ("clock is" in notices(good)) is not is_kept, "nobody can know which of two is wrong, but by NTP"
        await all_read(swarm)


@pytest.mark.parametrize("wrong", WRONG)
async def test_who_is_outvoted_goes_by_the_others_time_and_says_so(tmp_path, autojump_clock, wrong):
    async with state_swarm(tmp_path) as swarm:
        bad = await swarm.start("bad", ahead_s=WRONG[wrong])
        await bad.state.set_value("plan", "alone")
        good = await swarm.start("good")
        await trio.sleep(SOON_S)
        await good.state.set_value("plan", "two")
        third = await swarm.start("third")
        await trio.sleep(2 * SOON_S)
        assert bad.view() == good.view() == third.view() == {"plan": "two"}
        assert "time server (NTP)" in notices(bad)
        assert not notices(good) + notices(third)
        await all_read(swarm)
        written_ms = third.state.values.get("plan").at >> 11
        assert abs(written_ms - START_MS - trio.current_time() * 1000) < 60_000


@pytest.mark.parametrize("wrong", WRONG)
async def test_the_wrong_clock_is_set_right_while_the_daemon_runs(tmp_path, autojump_clock, wrong):
    async with state_swarm(tmp_path) as swarm:
        bad = await swarm.start("bad", ahead_s=WRONG[wrong])
        good = await swarm.start("good")
        await trio.sleep(SOON_S)
        await all_read(swarm)
        await good.state.set_value("plan", "the newest")
        await trio.sleep(SOON_S)
        bad.ahead_s = 0
        await trio.sleep(4 * SOON_S)
        assert not notices(bad) + notices(good)
        assert bad.view() == good.view()
        assert bad.view()["plan"] == "the newest"
        await all_read(swarm)


async def test_a_restart_with_the_clock_set_right_changes_no_order(tmp_path, autojump_clock):
    async with state_swarm(tmp_path) as swarm:
        bad = await swarm.start("bad", ahead_s=2 * HOUR_S)
        await swarm.start("good")
        await trio.sleep(SOON_S)
        await bad.state.set_value("plan", "old")
        await trio.sleep(60)
        await swarm.peers["good"].state.set_value("plan", "new")
        await trio.sleep(SOON_S)
        await bad.stop()
        await trio.sleep(60)
        bad = await swarm.start("bad")
        await trio.sleep(60)
        assert bad.view() == swarm.peers["good"].view() == {"plan": "new"}
        await all_read(swarm)


async def test_who_cannot_overwrite_a_value_of_a_wrong_clock_is_told(tmp_path, autojump_clock):
    """Only its author can date it anew, and that one is away."""
    async with state_swarm(tmp_path) as swarm:
        bad = await swarm.start("bad", ahead_s=2 * HOUR_S)
        good = await swarm.start("good")
        await trio.sleep(SOON_S)
        await bad.state.set_value("plan", "old")
        await trio.sleep(SOON_S)
        await bad.stop()
        await swarm.start("third")
        await trio.sleep(60)
        row = await _set(good.state, SetRequest(key="plan", value="new"))
        assert (row.value, row.author) == ("old", bad.identity.peer_id)
        assert row.stands_for_s == pytest.approx(2 * HOUR_S, abs=300)
        await swarm.start("bad")
        await trio.sleep(60)
        assert good.view() == {"plan": "new"}


def test_the_kernel_is_asked_without_rights():
    assert shared_state.is_clock_synced() in (True, False)
