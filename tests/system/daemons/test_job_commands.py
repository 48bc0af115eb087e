"""The commands of `murmuration job` at real sites: a founder without data, and two sites that train."""

import io
import json
import shutil
import subprocess
import sys

import pandas as pd
import pytest

from tests.manual import ROOT
from tests.processes.devices import LISTEN

pytestmark = [pytest.mark.slow, pytest.mark.processes]
EXAMPLES = ROOT / "examples"


def output_of(devices, *words, exit_code=0):
    done = devices.does(*words)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stdout + done.stderr


def start_sites(devices, **options):
    """Start a site with each of these options. The first one is the founder."""
    founder, *others = options
    devices.starts(founder, "swarm", "new", founder, "--jobs", "--run", "-y", *LISTEN, *options[founder])
    devices.until(lambda: devices.status(founder))
    for site in others:
        devices.starts(
            site, "join", devices.does("invite", founder).stdout.strip(), site, "-y", *LISTEN, *options[site]
        )
    devices.until(lambda: devices.status(founder).num_members == len(options))


def row_of(devices, name, site):
    return json.loads(devices.does("job", "show", name, site, "--json").stdout)


def test_a_founder_without_data_runs_the_example_s_script(devices):
    shutil.copytree(EXAMPLES / "jobs", devices.folder, dirs_exist_ok=True)
    subprocess.run([sys.executable, "make_data.py"], cwd=devices.folder, check=True)
    start_sites(
        devices,
        office=["--no-train"],
        north=["--data", "data/north.npz", "--approval", "founders"],
        south=["--data", "data/south.npz"],
    )
    script = ("--", "python", "train.py", "{data}", "--epochs", "5")
    output_of(devices, "job", "submit", "office", "--name", "broken", *script, "--width", "-1")
    output_of(devices, "job", "submit", "office", "--name", "alone", "--sites", "north", *script)
    output_of(devices, "job", "wait", "alone", "office")
    assert "for an approval at south" in row_of(devices, "broken", "office")["detail"]
    assert "has other sites" in output_of(devices, "job", "wait", "alone", "south", exit_code=1)
    rejected = output_of(devices, "job", "submit", "office", "--from", "alone", *script, exit_code=2)
    assert "had no part in that job" in rejected

    assert "or -y" in output_of(devices, "job", "approve", "broken", "south", exit_code=2)
    assert "all rights of this user" in output_of(devices, "job", "approve", "broken", "south", "-y")
    output_of(devices, "job", "wait", "broken", "office", exit_code=1)
    shown = output_of(devices, "job", "show", "broken", "office")
    line = next(n for n, text in enumerate((EXAMPLES / "jobs/train.py").read_text().splitlines(), 1) if "ReLU" in text)
    assert f"RuntimeError at train.py:{line}" in shown
    assert "negative dimension" not in shown

    output_of(devices, "job", "submit", "office", "--name", "longer", "--from", "alone", "--sites", "north", *script)
    output_of(devices, "job", "wait", "longer", "office")
    assert row_of(devices, "longer", "office")["score"] >= row_of(devices, "alone", "office")["score"] > 0.5
    output_of(devices, "export", "office/jobs/longer", "-o", "model.pt")


def test_one_name_approves_and_awaits_a_search(devices):
    shutil.copytree(EXAMPLES / "jobs", devices.folder, dirs_exist_ok=True)
    subprocess.run([sys.executable, "make_data.py"], cwd=devices.folder, check=True)
    with (devices.folder / "train.py").open("a") as file:
        file.write("print('width', options.width)\n")
    start_sites(devices, office=["--no-train"], north=["--data", "data/north.npz"])
    script = ("--", "python", "train.py", "{data}", "--epochs", "5", "--width", "{width}")
    output_of(devices, "job", "submit", "office", "--name", "widths", "--over", "width=[32,64]", *script)
    output_of(devices, "job", "approve", "widths", "north", "-y")
    output_of(devices, "job", "wait", "widths", "office")
    first, second = (job["score"] for job in row_of(devices, "widths", "office")["jobs"])
    means = output_of(devices, "job", "list", "office", "--mean-over", "width")
    assert f"{50 * (first + second):.1f} %" in means.splitlines()[-1]
    assert "width 64" in output_of(devices, "job", "log", "widths+2of2", "north", "--follow")


def test_a_python_file_runs_at_a_site_only_after_its_approval(devices):
    wine, traces = EXAMPLES / "wine", devices.folder / "traces"
    leaves_a_trace = f"with open({str(traces)!r}, 'a') as trace:\n    print(__file__, file=trace)\n"
    (devices.folder / "wine.py").write_text((wine / "wine.py").read_text() + leaves_a_trace)
    start_sites(devices, north=["--data", str(wine / "north.csv")], south=["--data", str(wine / "south.csv")])
    task = ("--task", "wine.py", "--param", "hidden=32", "--set", "rounds.total=30")
    output_of(devices, "job", "submit", "north", "--name", "wine", *task)
    devices.until(lambda: "an approval at south" in row_of(devices, "wine", "north")["detail"])
    output_of(devices, "job", "show", "wine", "south")
    assert "south" not in traces.read_text().replace(str(devices.folder), "")

    assert "hidden" in output_of(devices, "job", "approve", "wine", "south", "-y")
    output_of(devices, "job", "wait", "wine", "south")
    assert "south" in traces.read_text().replace(str(devices.folder), "")
    answers = pd.read_csv(io.StringIO(devices.does("predict", "south/jobs/wine", str(wine / "test.csv")).stdout))
    truth = pd.read_csv(wine / "test.csv")
    assert (answers["label"] == truth["cultivar"]).mean() > 0.85


def test_an_external_site_measures_a_private_table(devices):
    heart = EXAMPLES / "heart"
    start_sites(
        devices,
        north=["--data", str(heart / "cleveland.csv"), "--epsilon", "8"],
        south=["--data", str(heart / "long-beach.csv"), "--approval", "founders"],
        west=["--data", str(heart / "budapest.csv"), "--measure-only"],
    )
    noise = ("--epsilon", "8", "--public-schema", "--set", "rounds.total=10")
    output_of(devices, "job", "submit", "north", "--name", "noisy", "--param", "target=disease", *noise)
    assert "Exact figures" in output_of(devices, "job", "approve", "noisy", "west", "-y")
    devices.until(lambda: any(site["validation"] for site in row_of(devices, "noisy", "north")["metrics"]["sites"]))
    (measured,) = [site for site in row_of(devices, "noisy", "north")["metrics"]["sites"] if site["validation"]]
    assert (measured["name"].partition("@")[0], measured["is_external"]) == ("west", True)
    assert measured["validation"]["accuracy"] > 0.6
    assert "ε = 0 is left" in output_of(devices, "status", "north")


def test_tables_use_a_site_s_spellings_and_its_privacy_budget(devices):
    heart = EXAMPLES / "heart"
    table = pd.read_csv(heart / "budapest.csv").rename(columns={"disease": "ill"}).replace({"sex": {"male": "man"}})
    table.to_csv(devices.folder / "south.csv", index=False)
    spellings = ["--column", "disease=ill", "--value", "sex:man=male"]
    start_sites(
        devices,
        north=["--data", str(heart / "cleveland.csv")],
        south=["--data", "south.csv", *spellings, "--approval", "founders"],
        west=["--data", str(heart / "long-beach.csv"), "--epsilon", "12", "--approval", "founders"],
    )
    submit = ("job", "submit", "north", "--set", "rounds.total=10", "--name")
    target = ("--param", "target=disease")
    noise, pair = ("--epsilon", "8", "--public-schema"), ("--sites", "north,south")
    output_of(devices, *submit, "plain", *target)
    output_of(devices, *submit, "noisy", *target, *noise)
    output_of(devices, *submit, "too-much", *target, *noise)
    output_of(devices, *submit, "pair", *target, *pair)
    output_of(devices, *submit, "personal", *target, *pair, "--method", "network-lasso")
    for name in ("plain", "too-much"):
        assert "has declined it" in output_of(devices, "job", "wait", name, "north", exit_code=1)
    output_of(devices, "job", "wait", "pair", "north")
    output_of(devices, *submit, "longer", "--from", "pair", *pair)
    for name in ("personal", "longer"):
        output_of(devices, "job", "wait", name, "south")
        output_of(devices, "export", f"south/jobs/{name}", "-o", name)
    longer = row_of(devices, "longer", "south")
    assert longer["score"] > 0.7
    assert f"on {longer['version']['rows']} samples" in output_of(devices, "job", "list", "south")
    assert row_of(devices, "noisy", "west")["version"]["members"] == 3
