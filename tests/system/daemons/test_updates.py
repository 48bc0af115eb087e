"""Real daemons of earlier releases are updated to this code."""

import json
import signal
import sys
from pathlib import Path

import pytest

from peer.config.retired import OF_EDITION_1, OF_EDITION_2
from peer.release import PREVIOUS
from tests.manual import ROOT
from tests.net.nat.reachability.test_autonat import unused_port
from tests.processes.devices import GUARD_S, LISTEN, TICKET
from tests.released.checkouts import checked_out
from tests.wording import mentions

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PRIVATE_SCRIPT = """
import json, pathlib, time, torch, murmuration
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
loader = DataLoader(TensorDataset(torch.randn(3500, 3), torch.arange(3500) % 2), batch_size=1000)
model, optimizer, loader = murmuration.make_private(model, optimizer, loader, epochs=12, max_grad_norm=1.0)

with murmuration.join(model, len(loader.dataset), keep=[optimizer]) as swarm, open("steps", "a", 1) as notes:
    for _ in swarm.epochs(12):
        for inputs, targets in swarm.batches(loader):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
            print(json.dumps([swarm.steps + 1, int(optimizer.state[model.weight]["step"])]), file=notes)
            swarm.step()
            time.sleep(0.3 * (swarm.steps > 12 and pathlib.Path("slow").exists()))
"""


def stop(devices, name):
    process = devices.processes.pop(name)
    process.send_signal(signal.SIGTERM)
    assert process.wait(GUARD_S) == 0


def notices_of(devices, name):
    status = devices.status(name)
    return " ".join(f"{one.says} {one.do}" for one in status.notices) if status else ""


def steps_in(path: Path):
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


@pytest.mark.parametrize("edition", [0, 1, 2])
def test_a_stopped_run_resumes_with_its_step_its_optimizer_and_its_epsilon(devices, tmp_path, monkeypatch, edition):
    script, notes = ("--", sys.executable, "train.py"), tmp_path / "steps"
    (tmp_path / "train.py").write_text(PRIVATE_SCRIPT)
    (tmp_path / "slow").touch()
    monkeypatch.setenv("PYTHONPATH", str(checked_out(PREVIOUS, tmp_path / "released")))
    options = ("--epsilon", "3", "--start-members", "1", "--set", f"method.edition={edition}", "-y", *LISTEN)
    devices.starts("north", "swarm", "new", "north", *options, "--run", *script)
    devices.until(lambda: len(steps_in(notes)) > 16)
    stop(devices, "north")
    before = steps_in(notes)
    assert len(before) < 44, "it was stopped midway"

    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "slow").unlink()
    devices.starts("north", "run", "north", *script)
    devices.until(lambda: (status := devices.status("north")) and status.version and status.version.resting)
    after = steps_in(notes)[len(before) :]
    assert len(before) - 4 <= after[0][0] - 1 <= len(before), "it repeats at most the steps of one round"
    assert all(step == of_adam for step, of_adam in after)
    assert len(before) + len(after) <= 48, "the ledger has the earlier steps"
    assert 2.7 < devices.status("north").privacy.epsilon <= 3
    logged = [rule in devices.log("north") for rule in (OF_EDITION_1, OF_EDITION_2)]
    assert logged == [edition < 1, edition < 2]


def test_both_ends_ask_for_the_update_of_a_member_which_then_joins(devices, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(checked_out(PREVIOUS, tmp_path / "released")))
    in_four_bytes, listen = "method.squares_every=4", f"/ip4/127.0.0.1/tcp/{unused_port()}"
    options = ("--task", "digits-mlp", "--set", in_four_bytes, "--listen", listen, "-y")
    devices.starts("north", "swarm", "new", "north", *options, "--run")
    ticket = devices.printed("north", TICKET)
    devices.starts("south", "join", ticket, "south", "--no-train", "-y", *LISTEN)
    devices.until(lambda: "south" in devices.does("peers", "north").stdout)

    stop(devices, "north")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    devices.starts("north", "run", "north")
    devices.until(lambda: "which cannot train" in notices_of(devices, "north"))
    assert mentions(notices_of(devices, "north"), f"south … runs {PREVIOUS} … Update Murmuration there")
    devices.until(lambda: "they run another version" in notices_of(devices, "south"))

    stop(devices, "south")
    devices.starts("south", "run", "south")
    devices.until(lambda: "link_up" in devices.log("north").rpartition("which cannot train")[2])
    assert "cannot train" not in notices_of(devices, "north")
