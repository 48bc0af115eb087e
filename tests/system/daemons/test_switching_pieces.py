"""`swarm set method.pieces` changes a running swarm of real daemons, in both directions."""

import pytest
import safetensors.torch

from tests.processes.devices import LISTEN, TICKET

pytestmark = [pytest.mark.processes, pytest.mark.slow]  # each change takes effect after 90 seconds

SCRIPT = """
import sys, time
from pathlib import Path
import torch, murmuration

model = torch.nn.ParameterList(torch.ones(2, 64) for _ in range(4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)

def lowest(model):
    return min(float(weight.min()) for weight in model)

with murmuration.join(model, samples=8, batch_size=1, keep=[optimizer], evaluate=lowest) as swarm:
    while not Path("end").exists():
        goal = len(list(Path().glob("goal-*")))
        loss = sum((weight[int(sys.argv[1])] - goal).square().sum() for weight in model)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(0.01)
        swarm.step(loss)
"""


def test_both_sites_learn_from_each_other_after_each_switch(devices):
    """Each site trains only one row of each tensor, towards a goal that rises after each switch."""

    def all_have(condition):
        def is_met():
            assert not any("trainer_failed" in devices.log(name) for name in "ab")
            return all(status and condition(status) for status in map(devices.status, "ab"))

        devices.until(is_met)

    def learn(goal, *, has_pieces):
        all_have(lambda status: any(one.name == "method.pieces" and one for one in status.features) == has_pieces)
        for number in range(goal):
            (devices.folder / f"goal-{number}").touch()
        all_have(lambda status: abs((status.accuracy_mixed or 0) - goal) < 0.02)

    (devices.folder / "train.py").write_text(SCRIPT)
    settings = ("--set", "method.codec=half", "--set", "method.local_steps=8", "--start-members", "2")
    devices.starts("a", "swarm", "new", "a", *settings, "--run", "-y", *LISTEN, "--", "python", "train.py", "0")
    devices.starts("b", "join", devices.printed("a", TICKET), "b", "-y", *LISTEN, "--", "python", "train.py", "1")
    learn(2, has_pieces=False)
    for goal, value in ((3, "true"), (4, "false")):
        assert not devices.does("swarm", "set", "method.pieces", value, "a").returncode
        learn(goal, has_pieces=value == "true")
    (devices.folder / "end").touch()
    all_have(lambda status: status.version and status.version.state == "ready")
    assert not devices.does("export", "b", "-o", "model").returncode
    weights = safetensors.torch.load_file(devices.folder / "model" / "model.safetensors")
    assert [float((weight - 4).abs().max()) for weight in weights.values()] == pytest.approx([0] * 4, abs=0.1)
