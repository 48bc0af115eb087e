"""`job submit --try` runs the packed files up to the first steps."""

import subprocess
import sys

from tests.wording import mentions

SCRIPT = """
import itertools, json, sys, time
from pathlib import Path

rate = json.loads(Path("settings.json").read_text())["rate"]
print("rows:", Path(sys.argv[1]).read_text())
import murmuration, torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=rate)
with murmuration.join(model, samples=10**6, keep=[optimizer]) as swarm:
    while True:
        loss = model(torch.ones(1, 4)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(0.1)
        swarm.step(loss)
"""


def test_a_missing_file_fails_the_trial_and_an_endless_script_passes_it(tmp_path):
    def run(*words):
        command = [sys.executable, "-m", "peer.cli.main", *words]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
        return done.returncode, done.stdout + done.stderr

    for name, text in {"train.py": SCRIPT, "settings.json": '{"rate": 0.01}', "sample.csv": "1,2"}.items():
        (tmp_path / name).write_text(text)
    run("swarm", "new", "laptop", "--jobs", "--listen", "/ip4/127.0.0.1/tcp/0", "-y")
    submit, script = ("job", "submit", "laptop", "--try-data", "sample.csv"), ("--", "python", "train.py", "{data}")
    code, printed = run(*submit, *script)
    assert code == 1
    assert mentions(printed, "trial has failed … FileNotFoundError … settings.json")
    code, printed = run(*submit, "--include", "settings.json", *script)
    assert code == 0
    assert mentions(printed, "rows: 1,2 … first steps … Nothing was sent")
    assert "No jobs yet" in run("job", "list", "laptop")[1]
