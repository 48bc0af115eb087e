"""The demos on digits and of a script, with real daemons. `make demo` runs the one on the user's data."""

import json
import os
import re
import runpy
from pathlib import Path

import psutil
import pytest
import torch

from peer.cli.main import EXIT_FAILED, exit_code_of
from tests.wording import mentions

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]

SCRIPT = """
import sys
import torch
import murmuration

model = torch.nn.Linear(1, 1)
with murmuration.join(model, samples=2, batch_size=1) as swarm:
    for _ in range(4):
        model.bias.data += 1
        swarm.step(1.0)
torch.save(model.state_dict(), "same.pt")
print("last line of", sys.argv[0])
"""


@pytest.mark.slow
def test_two_peers_learn_digits_and_one_survives_a_kill(tmp_path: Path) -> None:
    code = exit_code_of(["demo", "--peers", "2", "--rounds", "20", "--kill-one", "--out", str(tmp_path)])
    assert code in (0, EXIT_FAILED), "so short a run may miss the target"
    results = json.loads((tmp_path / "results.json").read_text())
    assert [peer["num_starts"] for peer in results["peers"]] == [1, 2]
    assert results["killed_at_round"] <= results["restarted_at_round"]
    assert min(peer["accuracy"] for peer in results["peers"]) > 0.7
    assert "One model from 2 sites" in (tmp_path / "report.html").read_text()


def test_scripts_run_to_their_last_line_and_give_a_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for site in "01":  # a forked script gets no arguments
        Path(f"train{site}.py").write_text(SCRIPT)
    assert exit_code_of(["demo", "--peers", "2", "--", "python", "train{site}.py"]) == 0
    out, err = capsys.readouterr()
    for site in "01":
        assert mentions(out, f"[{site}] last line of train{site}.py … Version 1 is ready: 2 members … join TICKET")
    assert mentions(err, "Warning … same.pt")
    report = Path("demo-output/report.html").read_text()
    assert "own optimizer and the mixer linear" in report
    assert "Each script chooses its optimizer and its batches" in report
    assert "method.step =" not in report
    results = json.loads(Path("demo-output/results.json").read_text())
    assert results["version"]["members"] == 2
    assert [Path(site["folder"], "swarm.toml").exists() for site in results["sites"]] == [True, True]
    monkeypatch.chdir(results["export"])
    (program,) = re.findall(r"```python\n(.*?)```", Path("README.md").read_text(), re.DOTALL)
    Path("lines.py").write_text(program)
    model = runpy.run_path("lines.py", {"model": torch.nn.Linear(1, 1)})["model"]
    assert model.bias.item() > 1  # it began between -1 and 1
    assert not model.training


def test_a_failing_script_ends_the_demo_and_its_children(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("fail.sh").write_text("sleep 600 > /dev/null 2>&1 < /dev/null &\necho $! >> .pids\necho no data\nexit 3\n")
    monkeypatch.setattr("tests.train.forked._run_script", lambda *_: os.execvp("sh", ["sh", "fail.sh"]))
    assert exit_code_of(["demo", "--peers", "2", "--", "sh", "fail.sh"]) == EXIT_FAILED
    assert mentions(capsys.readouterr().err, "has no {site} … last lines of site … no data … exited with code 3")
    children = [psutil.Process(pid) for pid in map(int, Path(".pids").read_text().split()) if psutil.pid_exists(pid)]
    assert {child.status() for child in children} <= {psutil.STATUS_ZOMBIE}
    assert not Path("demo-output/results.json").exists()
