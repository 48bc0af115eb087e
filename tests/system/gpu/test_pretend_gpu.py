"""The pretend GPU rejects what real ones reject. Otherwise no test on it would mean anything."""

import gc

import pytest
import torch

MIXED = {
    "sum": lambda x, y: x + y,
    "in place": lambda x, y: y.add_(x),
    "stack": lambda x, y: torch.stack([x, y]),
    "where": lambda x, y: x.where(y > 0, x),
    "select": lambda x, y: x.index_select(0, torch.tensor([0])),
    "out": lambda x, y: torch.div(x, x, out=y),
    "generator": lambda x, y: torch.randn(3, device=x.device, generator=torch.Generator()),
}


@pytest.mark.parametrize("name", MIXED)
def test_operations_between_devices_fail(name, gpu):
    x = torch.ones(3)
    with pytest.raises(RuntimeError, match=r"same device|for generator"):
        MIXED[name](x.to(gpu), x)


def test_scalars_and_indices_may_be_on_the_cpu(gpu):
    x = torch.arange(3.0, device=gpu)
    assert (x * torch.tensor(2.0)).device.type == gpu
    assert x[torch.tensor([2, 0])].tolist() == [2.0, 0.0]


@pytest.mark.parametrize("gpu", ["mps"])
def test_apple_has_no_float64(gpu):
    x = torch.ones(3, device=gpu)
    for wide in (x.double, lambda: torch.zeros(1, dtype=torch.float64, device=gpu), lambda: x.sum(dtype=torch.float64)):
        with pytest.raises(TypeError, match="float64"):
            wide()


def test_memory_is_counted_and_runs_out(gpu, monkeypatch):
    import pretend_gpu

    gc.collect()
    before = pretend_gpu.used.value
    x = torch.zeros(1000, device=gpu)
    assert pretend_gpu.used.value == before + x.nbytes
    monkeypatch.setattr(pretend_gpu.limit, "value", before + x.nbytes)
    with pytest.raises(torch.OutOfMemoryError):
        x.clone()
