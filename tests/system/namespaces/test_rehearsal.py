"""A script under a partition, with real daemons, and a lab without root."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import safetensors.torch

from netsim.local_swarm import round_lines
from netsim.namespaces import rootless
from netsim.namespaces.spaces import leftovers
from tests.processes.devices import COMMAND
from tests.system.namespaces.conftest import skip_without_lab
from tests.waiting import OTHERS_GUARD_S

pytestmark = pytest.mark.processes

SCRIPT = """
import sys, torch, murmuration

torch.manual_seed(int(sys.argv[1]))
x = torch.randn(80, 4)
model = torch.nn.Linear(4, 1, bias=False)


def error(model):
    return float((model.weight - int(sys.argv[1])).square().mean())


with murmuration.join(model, samples=80, batch_size=20, evaluate=error, higher_is_better=False) as swarm:
    for epoch in swarm.epochs(12):
        for rows in swarm.batches(x.split(20)):
            loss = (model(rows)[:, 0] - rows.sum(1) * int(sys.argv[1])).square().mean()
            model.weight.data -= 0.05 * torch.autograd.grad(loss, model.weight)[0]
            swarm.step(loss)
model.weight.data.fill_(3 + int(sys.argv[1]))  # as a script that loads its best checkpoint
"""
SCENARIO = """
name = "cut"
rounds.deadline_s = 1.0
links.latency_s = { name = "constant", value = 0.0 }
timeline = [
  { at_epoch = 3, site = "1", event = { name = "partition", who = { name = "listed", peers = ["1"] } } },
  { at_epoch = 9, event = { name = "heal" } },
]
"""


@pytest.mark.parametrize("needs", ["all", pytest.param("none", marks=pytest.mark.slow)])
def test_a_script_is_cut_off_between_two_epochs_and_each_site_measures_the_export(tmp_path, needs):
    skip_without_lab()
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "cut.toml").write_text(f'rounds.needs = "{needs}"{SCENARIO}')
    command = [*COMMAND, "emulate", "cut.toml", "--sites", "0,1", "--", sys.executable, "train.py", "{site}"]
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        output = process.communicate(timeout=OTHERS_GUARD_S)[0]
    assert process.returncode == 0, output
    (run,) = json.loads((tmp_path / "runs/cut/results.json").read_text())["runs"]
    (outage,) = run["outages"]
    assert (outage["kind"], outage["sites"], outage["has_ended"]) == ("cut off", ["1"], True)
    assert [site["epochs"] for site in run["sites"]] == [12, 12]
    weight = safetensors.torch.load_file(tmp_path / "runs/cut/cut/model/model.safetensors")["weight"]
    for target, site in enumerate(run["sites"]):
        assert site["score"] == pytest.approx(float((weight - target).square().mean()), rel=1e-3)
        assert f"{site['score']:.3g}" in output
    assert [site["last_model_scores"] for site in run["sites"]] == [[9, 4], [16, 9]]
    assert "6.5 from 0, 12.5 from 1" in output
    logs = (tmp_path / "runs/cut/cut/daemons").glob("*/daemon.log")
    alone = [line["round"] for log in logs for line in round_lines(log) if not line["num_heard"]]
    if needs == "none":
        assert min(alone) >= 2, "the cut comes in round 3, when the other site may still be in round 2"
        assert not any(run["waits"].values())
    else:
        assert not alone
        assert [(site["missed_epochs"], site["repeated_epochs"]) for site in run["sites"]] == [(0, 0), (0, 0)]
        assert (run["waits"]["sites"], run["waits"]["has_expired"], run["warnings"]) == (["0", "1"], False, [])
        assert "s, early return" in output
    assert not [space for space in leftovers(of_the_living=True) if f"-{process.pid}-" in space.name]


def test_a_lab_works_in_a_user_namespace_and_leaves_nothing_outside():
    skip_without_lab()
    if reason := rootless.why_not():
        pytest.skip(reason)
    inside = "from netsim.namespaces.spaces import *; Namespace('kept').create(); print(why_not() or 'works')"
    outside = f"import sys; from netsim.namespaces.rootless import *; run_again([sys.executable, '-c', {inside!r}])"
    done = subprocess.run([sys.executable, "-c", outside], capture_output=True, text=True, check=False)
    assert done.stdout == "works\n", done.stderr
    assert not Path("/run/netns/kept").exists()
