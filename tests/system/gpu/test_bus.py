"""The bytes that a large script's round moves between the GPU and main memory."""

import pytest
import torch
from torch import nn

from aggregation import vector_pool
from aggregation.algorithms.shared_squares import SHARED
from peer.script.script import Script
from peer.train.oracles import gradient_watch
from peer.train.trainer import checkpoint
from tests.train.script.sites import Site, lower_thresholds, new_swarm, play


def site(folder, swarm, device, scale):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(256, 256), nn.Linear(256, 256)).to(device)
    optimizer, inputs = torch.optim.AdamW(model.parameters(), 1e-4), scale * torch.randn(4, 256).to(device)

    def steps():
        while True:
            optimizer.zero_grad()
            loss = model(inputs).square().mean()
            loss.backward()
            optimizer.step()
            yield loss

    return Site(folder, swarm, Script(model, 8, lambda model: -float(model(inputs).square().mean())), steps())


@pytest.mark.parametrize("gpu", ["cuda"])
@pytest.mark.parametrize(("has_room", "bytes_a_parameter"), [(True, 12), (False, 20)])
def test_the_weights_cross_three_times_and_the_squares_only_without_room(
    gpu, tmp_path, monkeypatch, has_room, bytes_a_parameter
):
    import pretend_gpu

    lower_thresholds(monkeypatch, changes_from=1000)
    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", 1000)
    for module in (vector_pool, gradient_watch):  # so that the vectors are pinned, and the squares seldom measured
        monkeypatch.setattr(module, "LARGE_BYTES", 1000)
    if not has_room:
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (1 << 20, 16 << 30))
    swarm = new_swarm(local_steps=2)
    on_cpu, on_gpu = (
        [site(tmp_path / f"{device}{scale}", swarm, device, scale) for scale in (1, 3)] for device in ("cpu", gpu)
    )
    play(on_cpu, swarm, 7)
    play(on_gpu, swarm, 3)
    pretend_gpu.counts.clear()
    play(on_gpu, swarm, 4)  # one of these rounds also evaluates the local model
    moved = (pretend_gpu.counts["bytes up"] + pretend_gpu.counts["bytes down"]) / (2 * on_gpu[0].opened.width)
    assert (moved - 4) / 4 == pytest.approx(bytes_a_parameter, abs=0.1)  # `play` ends with one more copy
    learners = [one.trainer.learner for one in (*on_gpu, on_cpu[0])]
    assert learners[0].state.store[SHARED].is_cpu != has_room
    assert torch.equal(learners[0].x, learners[1].x)
    torch.testing.assert_close(learners[0].x, learners[2].x, rtol=0, atol=1e-4)
    on_gpu[0].trainer.close()
    resumed = site(tmp_path / f"{gpu}1", swarm, gpu, 1).trainer.learner.state.store
    torch.testing.assert_close(resumed[SHARED], learners[0].state.store[SHARED].cpu(), rtol=0.42, atol=0)
