"""Several processes of one device that train one model: torch's own DDP and FSDP inside, one peer outside."""

from pathlib import Path

import pytest
import trio

from aggregation.sites import Weighting
from peer.errors import TrainerError
from peer.train.client.liveness import process_tree
from peer.train.client.requests import Mix, Train
from peer.train.client.script_executor import ScriptExecutor
from tests.system.trainers.test_script import config
from tests.train.forked import fork_trainers
from tests.train.samples import slot_of, values
from tests.waiting import OTHERS_GUARD_S, until
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes
SCRIPT = Path(__file__).parents[2] / "train" / "scripts" / "two_processes.py"


@pytest.fixture
def device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptExecutor:
    import torch._dynamo
    import torch.distributed.fsdp  # noqa: F401  ditto

    fork_trainers(monkeypatch)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("MEETING", str(tmp_path / "meeting"))
    lines: list[str] = []
    device = ScriptExecutor(config(tmp_path / "state"), script=["torchrun", str(SCRIPT)], on_line=lines.append)
    device.lines = lines  # type: ignore[attr-defined]
    return device


@pytest.mark.parametrize("sharding", ["ddp", "fsdp"])
async def test_a_site_is_one_peer(device: ScriptExecutor, monkeypatch: pytest.MonkeyPatch, sharding: str) -> None:
    monkeypatch.setenv("SHARDING", sharding)
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await device.open()
        for number in range(2):
            trained = await device.do(Train(number))
            mixed = await device.do(Mix(number, number + 1, 0))
        assert trained.steps == 10
        assert opened.accuracy < mixed.accuracy
        async with trio.open_nursery() as nursery:
            nursery.start_soon(device.over)
            await until(lambda: len(device.lines) == 2)
            nursery.cancel_scope.cancel()
        await device.aclose()
    assert sorted(device.lines) == [f"rank {rank}: {mixed.accuracy:.6f}" for rank in range(2)]


@pytest.mark.parametrize("sharding", ["ddp", "fsdp"])
async def test_all_processes_resume_and_end_together(
    device: ScriptExecutor, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, sharding: str
) -> None:
    monkeypatch.setenv("SHARDING", sharding)
    monkeypatch.setenv("STEPS", "7")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        await device.do(Train(0))
        await device.do(Mix(0, 1, 0))
        await device.aclose()
        monkeypatch.setenv("MEETING", str(tmp_path / "another"))
        await device.open()
        assert (await device.do(Train(1))).steps == 7
        mixed = await device.do(Mix(1, 2, 0))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(device.over)
            await until(lambda: len(device.lines) == 2)
            nursery.cancel_scope.cancel()
        await device.aclose()
    assert sorted(device.lines) == [f"rank {rank}: {mixed.accuracy:.6f}" for rank in range(2)]


@pytest.mark.slow
async def test_torchrun_starts_a_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As above, by the real one: it passes the connection on, and ends all when one is killed."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("MEETING", str(tmp_path / "meeting"))
    monkeypatch.setenv("SHARDING", "ddp")
    launched = ["torchrun", "--standalone", "--nproc-per-node", "2", str(SCRIPT)]
    device = ScriptExecutor(config(tmp_path / "state"), script=launched)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        assert (await device.do(Train(0))).steps == 5
        await device.do(Mix(0, 1, 0))
        assert device.pid is not None
        ranks = [process for process in process_tree(device.pid) if "RANK" in process.environ()]
        ranks[1].kill()
        with pytest.raises(TrainerError, match=r"two_processes.py: Signal 9 \(SIGKILL\) received by PID \d+$"):
            await device.do(Train(1))
        assert not any(process.is_running() for process in ranks)
        await device.aclose()


async def test_when_one_process_is_killed_the_site_starts_again(
    device: ScriptExecutor, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("SHARDING", "ddp")
    monkeypatch.setenv("FAULT", "1")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        with pytest.raises(TrainerError, match=r"^trainer train: two_processes.py: Signal 9 received"):
            await device.do(Train(0))
        monkeypatch.delenv("FAULT")
        monkeypatch.setenv("MEETING", str(tmp_path / "another"))
        await device.open()
        assert (await device.do(Train(0))).steps == 5
        await device.aclose()


@pytest.mark.parametrize("sharding", ["ddp", pytest.param("fsdp", marks=pytest.mark.slow)])
async def test_all_ranks_get_squares_and_sam_and_one_validates_alone(
    device: ScriptExecutor, monkeypatch: pytest.MonkeyPatch, sharding: str
) -> None:
    monkeypatch.setenv("SHARDING", sharding)
    monkeypatch.setenv("FITTED", "1")
    device.configure({"script_fit": "automatic", "squares_every": 1, "step": ComponentSpec("sam", {"rho": 0.05})})
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await device.open()
        for number in range(2):
            trained = await device.do(Train(number))
            await device.do(Mix(number, number + 1, 1, (slot_of(opened, trained, number),)))
        await device.aclose()
    shared = [line for line in device.lines if line.startswith("shared")]
    assert shared == 5 * shared[:1] + 5 * shared[5:6] + shared[-1:], "the stop lets the script take one more step"
    assert shared[0] != shared[5]
    steps = [line for line in device.lines if line.startswith("step")]
    assert (len(steps), len(set(steps))) == (22, 11 if sharding == "ddp" else 22), "replicas stay equal"


async def test_all_ranks_see_the_mean_of_two_rounds_and_not_the_next_start(
    device: ScriptExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHARDING", "ddp")
    monkeypatch.setenv("FITTED", "1")
    device.configure({"script_fit": "automatic", "site_weights": "rows", "round_momentum": 0.5, "mean_of_two": True})
    site, means = Weighting(has_one_mean=True), []
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        for number in range(5):
            trained = await device.do(Train(number, site))
            means.append(float(values(trained.path)[:38].sum()))  # the running statistics follow
            await device.do(Mix(number, number + 1, 0, site=site))
        await device.aclose()
    shared = [float(line.split()[1]) for line in device.lines if line.startswith("shared")][::5]
    assert shared[4] - shared[1] == pytest.approx((means[3] + means[2]) / 2 - means[0], abs=1e-4)
