"""All ranks of a script freeze their statistics in one round, and clip their gradients alike."""

import pytest
import trio

from tests.system.trainers.test_script import Device
from tests.train.forked import fork_trainers
from tests.waiting import OTHERS_GUARD_S, until

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("sharding", ["ddp", "fsdp"])
async def test_all_ranks_freeze_together(tmp_path, monkeypatch, sharding):
    import torch._dynamo
    import torch.distributed.fsdp  # noqa: F401  imported once, before anything is forked

    fork_trainers(monkeypatch)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("MEETING", str(tmp_path / "meeting"))
    monkeypatch.setenv("SHARDING", sharding)
    device = Device(tmp_path / "a", "frozen_ranks.py", local_steps=1, layout="canonical")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        await device.rounds(0, 5)
        await until(lambda: sum(line.startswith("step") for line in device.lines) == 10, within_s=OTHERS_GUARD_S)
        steps = [line.split()[1:] for line in device.lines if line.startswith("step")]
        await device.aclose()
    first, second = ([step[1:] for step in steps if step[0] == rank] for rank in "01")
    assert first == second
    assert [is_frozen for _, is_frozen, _ in first] == ["False"] * 3 + ["True"] * 2
    assert float(first[4][2]) == pytest.approx(float(first[0][2]), rel=0.1)
