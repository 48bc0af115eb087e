"""All ranks of a script get the swarm's weights, whatever their model is like. Rank 0 works on copies, as with GPUs."""

import pytest
import torch
import trio

from peer.errors import ConfigError, TrainerError
from peer.train.client.requests import Mix, Train
from tests.system.trainers.test_script import Device
from tests.train.forked import fork_trainers
from tests.train.samples import slot_of, values
from tests.waiting import OTHERS_GUARD_S, until
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes
NEEDS_JIT = pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
TORCHSCRIPT = pytest.param("torchscript", marks=NEEDS_JIT)
SETTINGS = {"layout": "canonical", "selector": ComponentSpec("trained"), "script_fit": "automatic", "squares_every": 1}


@pytest.fixture(autouse=True)
def _ranks(tmp_path, monkeypatch):
    import torch._dynamo
    import torch.distributed.fsdp  # noqa: F401  imported once, before anything is forked

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("MEETING", str(tmp_path / "meeting"))
    monkeypatch.setenv("OUT", str(tmp_path))


async def final_weights(device, folder):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(device.over)
        await until(lambda: {"final 0", "final 1"} <= set(device.lines), within_s=OTHERS_GUARD_S)
        nursery.cancel_scope.cancel()
    return [torch.load(folder / f"{rank}.pt") for rank in range(2)]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("kind", ["channels-last", "frozen-in-step", "other-defaults", "8-bit", TORCHSCRIPT])
async def test_two_ranks_end_as_one_process_does(tmp_path, monkeypatch, kind):
    """The second member is one process with the same batches, so a mix with it changes nothing."""
    fork_trainers(monkeypatch)
    monkeypatch.setenv("KIND", kind)
    ranks, alone = (Device(tmp_path / name, "rank_models.py", node=name, **SETTINGS) for name in "ab")
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await ranks.open()
        monkeypatch.setenv("ALONE", "1")
        assert (await alone.open()).space == opened.space
        for number in range(2):
            ours, theirs = await ranks.do(Train(number)), await alone.do(Train(number))
            mixed = await ranks.do(Mix(number, number + 1, 1, (slot_of(opened, theirs, number),)))
            await alone.do(Mix(number, number + 1, 1, (slot_of(opened, ours, number),)))
            assert ours.accuracy == pytest.approx(theirs.accuracy, abs=1e-3)
        first, second = await final_weights(ranks, tmp_path)
        await ranks.aclose()
        await alone.aclose()
    assert torch.equal(first, second)
    assert float(first.sum()) == pytest.approx(mixed.accuracy, abs=1e-4)
    assert mixed.accuracy != pytest.approx(opened.accuracy, abs=0.1)


async def test_inner_networks_may_have_their_own_ddp(tmp_path, monkeypatch):
    fork_trainers(monkeypatch)
    monkeypatch.setenv("KIND", "inner-ddp")
    device = Device(tmp_path / "a", "rank_models.py", layout="canonical")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        (trained,) = await device.rounds(0, 1)
        sent = torch.from_numpy(values(trained.path))
        weights = await final_weights(device, tmp_path)
        await device.aclose()
    assert all(torch.equal(one, sent) for one in weights)


async def test_ranks_with_different_weights_stop(tmp_path, monkeypatch):
    fork_trainers(monkeypatch)
    monkeypatch.setenv("KIND", "tied-on-rank-1")
    device = Device(tmp_path / "a", "rank_models.py")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        with pytest.raises(ConfigError, match=r"rank 1 of the script does not have the swarm's values of 2\.weight"):
            await device.do(Train(0))
        await device.aclose()


async def test_the_older_fsdp_is_told_what_to_use(tmp_path, monkeypatch):
    fork_trainers(monkeypatch)
    monkeypatch.setenv("KIND", "fsdp-1")
    device = Device(tmp_path / "a", "rank_models.py")
    with trio.fail_after(OTHERS_GUARD_S):
        with pytest.raises(TrainerError):
            await device.open()
        await device.aclose()
    assert any("(FSDP 1); use `fully_shard`" in line for line in device.lines)


@pytest.mark.slow
async def test_ranks_use_only_the_gpu_of_their_model(tmp_path, monkeypatch, add_gpu):
    """Each use of the first GPU fails, and the script does not call `set_device`."""
    add_gpu("cuda:1")
    monkeypatch.setenv("KIND", "on-gpu")
    monkeypatch.setenv("DEVICE", "cuda:1")
    device = Device(tmp_path / "a", "rank_models.py", **SETTINGS)
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await device.open()
        trained = (await device.rounds(0, 2))[-1]
        first, second = await final_weights(device, tmp_path)
        await device.aclose()
    assert torch.equal(first, second)
    assert trained.accuracy != pytest.approx(opened.accuracy, abs=0.1)
