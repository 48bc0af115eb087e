"""Scripts with `make_private` at real sites."""

import json
import shutil
import sys

import pytest
import torch
from sklearn.datasets import load_digits

from peer.store.privacy_ledger import PrivacyLedger
from tests.manual import ROOT
from tests.processes.devices import LISTEN, TICKET
from tests.system.daemons.test_job_commands import output_of, row_of, start_sites
from tests.wording import mentions

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(autouse=True)
def _script(devices):
    shutil.copy(ROOT / "tests/train/scripts/private.py", devices.folder / "train.py")
    for part, name in enumerate(("north.txt", "south.txt")):
        (devices.folder / name).write_text(str(part))


def accuracy_of(path):
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    model = torch.nn.Linear(64, 10)
    model.load_state_dict(torch.load(path))
    return float((model(x[1500:].float() / 16).argmax(dim=1) == y[1500:]).float().mean())


def test_unsafe_scripts_and_a_run_without_a_budget_make_no_version(devices):
    def run(*habits, options=(), exit_code=0):
        script = ("--", "python", "train.py", "north.txt", "steps", *habits)
        return output_of(devices, "run", "north", "--until-done", *options, *script, exit_code=exit_code)

    new = ("swarm", "new", "north", "--task", "script", "--epsilon", "3", "--start-members", "1", "-y", *LISTEN)
    assert "Read the script" in output_of(devices, *new)
    assert "murmuration.make_private(" in run("plain", exit_code=2)
    assert mentions(run("plateau", exit_code=2), "ReduceLROnPlateau … fixed schedule")
    assert PrivacyLedger.read(devices.folder / "north/state").steps == 0

    assert mentions(run("30"), "budget has ended the script's loop early")
    assert "no privacy budget left" in run("changed", exit_code=2)
    assert "no privacy budget left" in run("30", options=["--new-run"], exit_code=2)
    run("30")
    ledger = PrivacyLedger.read(devices.folder / "north/state")
    assert (devices.folder / "steps-0").stat().st_size == ledger.steps == ledger.plan.max_steps
    assert mentions(output_of(devices, "export", "north", "-o", "model"), "Spent ε:  … at north")
    assert "Spent ε" in (devices.folder / "model/README.md").read_text()
    assert json.loads((devices.folder / "model/murmuration.json").read_text())["version"] == 1


def test_a_private_script_keeps_its_budget_while_it_waits_for_an_absent_site(devices):
    (absent := devices.folder / "absent").touch()
    script = ("--", sys.executable, "train.py")
    new = ("swarm", "new", "north", "--epsilon", "3", "--start-members", "2", "--run", "-y", *LISTEN)
    devices.starts("north", *new, *script, "north.txt", "steps")
    join = ("join", devices.printed("north", TICKET), "south", "-y", *LISTEN)
    devices.starts("south", *join, *script, "south.txt", "steps", "30")

    def ledger():
        return PrivacyLedger.read(devices.folder / "north/state")

    devices.until(lambda: (devices.folder / "steps-1").exists() and (devices.folder / "steps-1").stat().st_size == 29)
    devices.until(lambda: mentions(devices.does("status", "north").stdout, "waiting, for south"))
    assert ledger().steps < ledger().plan.max_steps / 2
    absent.unlink()
    devices.until(lambda: devices.status("north").version.state == "ready")
    assert devices.status("north").version.current.members == 2
    assert ledger().steps == ledger().plan.max_steps
    output_of(devices, "export", "north", "-o", "model.pt")
    assert accuracy_of(devices.folder / "model.pt") > 0.6


def test_two_jobs_with_kills_stay_within_a_sites_total(devices):
    accounting = pytest.importorskip("dp_accounting")
    start_sites(devices, north=["--data", "north.txt"], south=["--data", "south.txt", "--epsilon", "7"])
    for job, kill_at in (("first", "17"), ("second", "58"), ("third", "0")):
        script = ("--", "python", "train.py", "{data}", str(devices.folder / job), kill_at)
        output_of(devices, "job", "submit", "north", "--name", job, "--epsilon", "3", *script)
    for job in ("first", "second"):
        devices.until(lambda job=job: devices.does("job", "show", job, "south").returncode == 0)
        assert "Read the script" in output_of(devices, "job", "approve", job, "south", "-y")
        output_of(devices, "job", "wait", job, "south")
        output_of(devices, "export", f"south/jobs/{job}", "-o", f"{job}.pt")
        assert accuracy_of(devices.folder / f"{job}.pt") > 0.6
    assert "has declined it" in output_of(devices, "job", "wait", "third", "north", exit_code=1)

    for job in ("first", "second"):
        stated = sorted(row_of(devices, job, "south")["version"]["sites"], key=lambda site: site["name"])
        for part, name in enumerate(("north", "south")):
            plan = PrivacyLedger.read(devices.folder / name / "jobs" / job / "state").plan
            step = accounting.PoissonSampledDpEvent(plan.sample_rate, accounting.GaussianDpEvent(plan.noise_multiplier))
            num_steps = (devices.folder / f"{job}-{part}").stat().st_size
            epsilon = plan.count_epsilon + accounting.pld.PLDAccountant().compose(step, num_steps).get_epsilon(1e-5)
            assert 2 < epsilon <= stated[part]["epsilon"] <= 3
