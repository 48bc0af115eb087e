"""The scripts of `tests.system.trainers.test_restarts` on a GPU."""

import io

import pytest
import torch

from peer.script.state import LoopState
from tests.system.trainers import test_restarts as on_cpu

pytestmark = pytest.mark.processes
SLOW = pytest.mark.slow


@pytest.fixture
def _on_card(add_gpu, monkeypatch):
    add_gpu("cuda")
    monkeypatch.setenv("DEVICE", "cuda")
    monkeypatch.setattr(on_cpu, "OTHERS_GUARD_S", 5 * on_cpu.OTHERS_GUARD_S)  # each start imports torch


@SLOW
@pytest.mark.usefixtures("_on_card")
@pytest.mark.parametrize("case", [*on_cpu.EXACT, *on_cpu.REPEATING, *on_cpu.AT_SWARM_STEPS, "with_lightning"])
async def test_a_restart_changes_no_step(tmp_path, monkeypatch, case):
    is_exact = case not in on_cpu.REPEATING
    round_steps = on_cpu.EPOCH // 2 if case in (*on_cpu.EXACT, *on_cpu.REPEATING) else on_cpu.EPOCH
    expected, found = await on_cpu.undisturbed_and_disturbed(tmp_path, monkeypatch, case, round_steps, 0)
    assert found.split()[: None if is_exact else 2] == expected.split()[: None if is_exact else 2]


@pytest.mark.usefixtures("_on_card")
@pytest.mark.parametrize(
    ("case", "way"),
    [
        ("averages", "to a waypoint"),
        pytest.param("tensor_rate", "to a waypoint", marks=SLOW),
        pytest.param("unfreezing batches before", "to the start", marks=SLOW),
    ],
)
async def test_a_loop_goes_back_in_its_process_as_by_a_restart(tmp_path, monkeypatch, case, way):
    await on_cpu.check_return(tmp_path, case, *on_cpu.WAYS[way], monkeypatch)


class Holder:
    """Keeps whatever it loads."""

    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def stepped(model, *kept):
    state = LoopState(kept, model=model)
    state.step()
    return state


@pytest.mark.parametrize("gpu", ["cuda"])
@pytest.mark.parametrize(("now", "is_old"), [("cuda", False), ("cuda", True), ("cpu", False)])
def test_each_kept_tensor_returns_to_its_device_or_follows_the_model(gpu, now, is_old):
    saved = Holder(Holder([torch.ones(2, device=gpu), torch.zeros(2)]))
    dumped = stepped(torch.nn.Linear(1, 1).to(gpu), saved).dump()
    if is_old:
        file = io.BytesIO()
        torch.save((1, [saved.state]), file)
        dumped = file.getvalue()
    holder = Holder()
    LoopState([holder], model=torch.nn.Linear(1, 1).to(now)).load(dumped)
    assert [(one.device.type, one.tolist()) for one in holder.state.state] == [(now, [1, 1]), ("cpu", [0, 0])]


@pytest.mark.parametrize("gpu", ["cuda"])
def test_moments_that_are_newer_than_the_loaded_state_are_reset_in_place(gpu):
    model = torch.nn.Linear(1, 1).to(gpu)
    optimizer = torch.optim.Adam(model.parameters())
    state = stepped(model, optimizer)
    dumped = state.dump()
    model(torch.ones(1, device=gpu)).backward()
    optimizer.step()
    squares = optimizer.state[model.bias]["exp_avg_sq"]
    state.load(dumped)
    assert optimizer.state[model.bias]["exp_avg_sq"] is squares
    assert (squares.item(), optimizer.state[model.bias]["step"].item()) == (0, 0)
