"""Training scripts on a GPU, and several processes or machines as one member."""

import os
import socket
import sys

import pytest
import torch
import trio

from tests.system.trainers.conftest import no_version_comes  # noqa: F401  a fixture
from tests.system.trainers.test_script import SCRIPTS, Device
from tests.train.samples import values
from tests.waiting import OTHERS_GUARD_S

pytestmark = pytest.mark.processes
SLOW = pytest.mark.slow


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return str(probe.getsockname()[1])


def launched(folder, *command):
    device = Device(folder)
    device._command = command
    return device


@pytest.mark.parametrize("kind", ["mps", pytest.param("cuda", marks=SLOW), pytest.param("cuda:1", marks=SLOW)])
async def test_a_model_on_two_devices_trains_and_resumes(kind, add_gpu, tmp_path, monkeypatch):
    add_gpu(kind)
    monkeypatch.setenv("DEVICE", kind)
    device = Device(tmp_path, "on_gpu.py")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        (first,) = await device.rounds(0, 1)
        await device.aclose()
        assert (await device.open()).resumed
        (second,) = await device.rounds(1, 2)
        assert (await device.last_line()).split() == ["final", "cpu", *2 * [kind.partition(":")[0]]]
        await device.aclose()
    assert second.loss < first.loss
    assert not device.notices


@pytest.mark.slow
@pytest.mark.parametrize("sharding", ["fsdp", "ddp"])
async def test_a_rank_on_another_machine_follows_with_wrapped_blocks(sharding, tmp_path, monkeypatch):
    """No daemon starts rank 1."""
    for name, value in {
        "SHARDING": sharding,
        "WRAPPERS": "1",
        "MEETING": tmp_path / "meeting",
        "WORLD_SIZE": 2,
    }.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("RANK", "0")
    device, ends = Device(tmp_path / "device", "two_processes.py"), []

    async def other_machine():
        command, env = [sys.executable, SCRIPTS / "two_processes.py"], os.environ | {"RANK": "1", "GROUP_RANK": "1"}
        ends.append((await trio.run_process(command, env=env, capture_stdout=True)).stdout.decode())

    with trio.fail_after(OTHERS_GUARD_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other_machine)
            opened = await device.open()
            last = (await device.rounds(0, 2))[-1]
            nursery.start_soon(device.over)
            while not ends:  # noqa: ASYNC110
                await trio.sleep(0.1)
            nursery.cancel_scope.cancel()
        await device.aclose()
    assert last.accuracy > opened.accuracy
    if sharding == "ddp":  # under `fully_shard`, each rank keeps its running statistics
        assert ends == [f"rank 1: {last.accuracy:.6f}\n"]


@SLOW
@pytest.mark.parametrize("processes", [1, 2])
async def test_accelerate_launch(processes, tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    several = ["--multi_gpu", "--main_process_ip", "127.0.0.1", "--main_process_port", free_port()]
    options = ["--num_processes", str(processes), *(several if processes > 1 else [])]
    device = launched(tmp_path, "accelerate", "launch", *options, str(SCRIPTS / "accelerated.py"))
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        await device.rounds(0, 2)
        await device.aclose()
        assert (await device.open()).round == 2
        last = (await device.rounds(2, 5))[-1]
        torch.testing.assert_close(torch.from_numpy(values(last.path)), torch.tensor([1.0, 1.0, 0.0]), atol=0.1, rtol=0)
        assert (await device.last_line()).startswith(f"final of {processes}")
        await device.aclose()
