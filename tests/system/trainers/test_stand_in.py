"""A script's process ends after the version, and our own worker answers from then on."""

import math
from contextlib import aclosing

import pytest
import safetensors.torch
import trio

from peer.train.client import script_executor
from peer.train.client.outcome import ScriptOutcome
from peer.train.client.requests import Mix, Save, Train
from peer.train.client.version_requests import EvaluateModel, MeasureVersion, RestoreModel, WriteModel
from tests.system.trainers.test_script import Device, _fork, config  # noqa: F401  a fixture
from tests.train.samples import slot_of
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes
QUIET_SIGTERM = "import signal; signal.signal(15, lambda *_: sys.exit()); signal.raise_signal(15)"  # as in Lightning


async def end(device):
    await device.release()
    await device.over()


async def figures_at(device):
    return (await device.do(EvaluateModel((await device.do(WriteModel())).path))).figures


def local_tensors(folder):
    newest = max(folder.glob("checkpoint-*.safetensors"), key=lambda path: path.stat().st_mtime_ns)
    return {name: one.tolist() for name, one in safetensors.torch.load_file(newest).items() if name.startswith("local")}


async def test_a_stand_in_mixes_as_the_script_would_and_keeps_its_local_tensors(tmp_path):
    ended, serving, late = (Device(tmp_path / name) for name in ("ended", "old", "late"))
    async with aclosing(ended), aclosing(serving), aclosing(late):
        for device in (ended, serving, late):
            opened = await device.open()
            await device.rounds(0, 2)
        await end(ended)
        await serving.last_line()
        assert (ended.pid, ended.outcome) == (None, ScriptOutcome(has_finished=True))
        before = local_tensors(tmp_path / "ended")
        slot = slot_of(opened, await late.do(Train(2)), 2)
        mixed = []
        await ended.open()
        for device in (ended, serving):
            await device.do(Mix(2, 3, 1, (slot,)))
            mixed.append(await device.do(Train(3)))
        assert mixed[0].sha256 == mixed[1].sha256
        assert math.isnan(mixed[0].accuracy)
        assert [(await figures_at(one)).script_flaw for one in (ended, serving)] == ["unjudged", ""]
        assert (await ended.do(MeasureVersion((await ended.do(WriteModel())).path))).failure == "ended"
        await ended.do(Save())
        assert local_tensors(tmp_path / "ended") == before != {}
        await ended.aclose()  # as in a pause
        assert (await ended.open()).layout == opened.layout
        assert (ended.num_starts, ended.lines) == (1, serving.lines)


async def test_the_last_lines_wait_for_the_version_but_get_the_last_model(tmp_path, monkeypatch):
    monkeypatch.setattr(script_executor, "VERSION_WAIT_S", math.inf)
    async with aclosing(Device(tmp_path, "finite.py", has_versions=True)) as device:
        await device.open()
        version = tmp_path / "version"
        version.write_bytes((await device.do(WriteModel())).path.read_bytes())
        last = (await device.rounds(0, 4))[-1]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(device.over)
            assert (await figures_at(device)).main.value == last.accuracy
            await device.do(RestoreModel(version, 4))
            assert device.lines == []
            await device.release()
    assert device.lines == [f"final {last.accuracy:.6f} after 12 steps"]


async def test_the_last_lines_do_not_wait_for_a_late_version(tmp_path):
    async with aclosing(Device(tmp_path, "finite.py", has_versions=True)) as device:
        await device.open()
        last = (await device.rounds(0, 4))[-1]
        await device.last_line()
        assert (await figures_at(device)).main.value == last.accuracy
        await end(device)
        assert device.outcome.has_finished


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("last", "cause"), [("1 / 0", "ZeroDivisionError"), ("os._exit(4)", "code 4"), (QUIET_SIGTERM, "SIGTERM")]
)
async def test_only_the_next_daemon_repeats_last_lines_that_have_failed(tmp_path, monkeypatch, last, cause):
    for line, failure in ((last, cause), ("", "")):
        monkeypatch.setenv("LAST", line)
        async with aclosing(Device(tmp_path, "finite.py")) as device:
            await device.rounds((await device.open()).round, 4)
            await end(device)
            await device.open()
            assert failure in device.outcome.failure
            assert (device.outcome.has_finished, device.num_starts) == (not failure, 1)
            assert device.lines[0].endswith("after 12 steps")


async def test_a_finished_script_gets_a_new_trainer_without_a_restart(tmp_path):
    async with aclosing(Device(tmp_path, protocol="pairs", algorithm=ComponentSpec("ad-psgd"))) as device:
        before = await device.open()
        await device.last_line()
        assert (await device.open()).accuracy == before.accuracy
        assert device.num_starts == 1


async def test_an_error_of_evaluate_after_the_last_line_is_logged(tmp_path):
    (tmp_path / "train.py").write_text(
        "import torch, murmuration\n"
        "rows = [1.0]\n"
        "swarm = murmuration.join(torch.nn.Linear(2, 1), 10, lambda model: rows[0])\n"
        "for _ in range(swarm.steps, 7): swarm.step(1.0)\n"
        "rows.clear()\n"
    )
    async with aclosing(Device(tmp_path / "state", tmp_path / "train.py")) as device:
        await device.open()
        await device.rounds(0, 2)
        assert "IndexError" in dict(device.notices)["evaluate_failed"]
        assert (await figures_at(device)).script_flaw == "unjudged"


async def test_a_stand_in_has_the_first_model_of_public_copies(tmp_path):
    choco = {"algorithm": ComponentSpec("choco"), "codec": ComponentSpec("top-k")}
    async with aclosing(Device(tmp_path, **choco)) as device:
        first = (await device.open()).initial
        await device.rounds(0, 2)
        await end(device)
        assert device.pid is None
        assert (await device.open()).initial == first != b""
