"""Three sites behind NATs run jobs that only the founder submits, and get the scores of ordinary swarms.

The founder's router forwards a port. The two other routers are symmetric, so their sites need the founder as a relay.
`pytest -m slow -s` prints the scores.
"""

import contextlib
import csv
import json
import math
import shutil
import subprocess
import sys
from collections import Counter
from typing import NamedTuple

import pytest
import torch
from safetensors.torch import load_file

from benchmarks.jobs import APP, accuracy_of, write_digits
from benchmarks.tasks.digits_app.digits_task import read
from netsim.namespaces.lab import lab
from netsim.namespaces.plan import HostPlan, Plan, RouterPlan
from netsim.namespaces.spaces import entered
from peer.config.reading import read_swarm_file
from peer.config.template import change_setting
from tests.forked_commands import fork_setups
from tests.manual import ROOT
from tests.processes.devices import LISTEN, TICKET, Devices
from tests.system.namespaces.conftest import skip_without_lab
from tests.waiting import OTHERS_GUARD_S as GUARD_S

pytestmark = [pytest.mark.slow, pytest.mark.processes]

HEART = ROOT / "examples" / "heart"
FOUNDER, *OTHERS = SITES = ("cleveland", "budapest", "zurich")  # with 199, 205 and 107 rows
PLAN = Plan(
    name="jobs",
    routers=(RouterPlan(name=f"r-{FOUNDER}"), *(RouterPlan(name=f"r-{site}", nat="symmetric") for site in OTHERS)),
    hosts=(
        *(HostPlan(name=site, behind=f"r-{site}", forwarded=site == FOUNDER) for site in SITES),
        HostPlan(name="ordinary"),  # the ordinary swarms use its loopback
    ),
)
SCRIPT_EDITS = {  # The founder has the digits 0 to 4, and the others the rest. Width and rate become arguments.
    'site == "north"': f'site.endswith("{FOUNDER}.csv")',
    "nn.Linear(64, 64)": "nn.Linear(64, int(sys.argv[2]))",
    "nn.Linear(64, 10)": "nn.Linear(int(sys.argv[2]), 10)",
    "lr=0.1": "lr=float(sys.argv[3])",
}


class Score(NamedTuple):
    accuracy: float
    rows: int
    of_guessing: float  # the accuracy of a model that has learnt nothing, or only from one site


def chance(one, other):
    """Return the 95 % bound of the difference between two equally good models, from the test set's binomial error."""
    mean = (one.accuracy + other.accuracy) / 2
    return 1.96 * math.sqrt(2 * mean * (1 - mean) / one.rows)


def output_of(devices, *words):
    done = devices.does(*map(str, words))
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Sites:
    """The sites in `folder`. Each has a table as its data, and digits for the Flower app."""

    def __init__(self, folder, network):
        self.folder, self.network = folder, network
        self.devices = Devices(folder / "code")  # a script's job sends the files of the current folder
        self.devices.folder.mkdir()
        script = (ROOT / "examples" / "script" / "digits.py").read_text()
        for old, new in SCRIPT_EDITS.items():
            assert script.count(old) == 1
            script = script.replace(old, new)
        (self.devices.folder / "digits.py").write_text(script)
        self.app = str(shutil.copytree(APP, folder / "app"))
        self.tables = {site: str(shutil.copy(HEART / f"{site}.csv", folder)) for site in SITES}
        self.digits = dict(zip(SITES, write_digits(folder), strict=True))
        self.first_ports = set()

    def node_config(self, site):
        return "--node-config", f"data={self.digits[site]}"

    def start(self):
        outside = f"{self.network.outside(FOUNDER)}:{PLAN.port}"
        self._start(FOUNDER, "swarm", "new", self.folder / FOUNDER, "--jobs", "--announce", outside)
        ticket = output_of(self.devices, "invite", self.folder / FOUNDER, "--uses", 2).strip()
        for site in OTHERS:
            self._start(site, "join", ticket, self.folder / site, "--approval", "founders", "--no-run")
        self.devices.until(self.has_a_relayed_pair)
        self.first_ports = self.ports()

    def _start(self, site, *words):
        """A site has no QUIC and no port mapping, because their retries open UDP sockets at any time."""
        options = ("--listen", f"/ip4/0.0.0.0/tcp/{PLAN.port}", "--data", self.tables[site], *self.node_config(site))
        with entered(self.network.space(site).name):
            output_of(self.devices, *words, *options, "-y")
            change_setting(self.folder / site / "peer.toml", "reach", "portmap", False)
            self.devices.starts(site, "run", str(self.folder / site))
        self.devices.until(lambda: self.devices.status(self.folder / site))

    def has_a_relayed_pair(self):
        def paths(site):
            peers = json.loads(output_of(self.devices, "peers", self.folder / site, "--json"))["peers"]
            return {peer["name"].partition("@")[0]: peer["path"] for peer in peers[1:]}

        pairs = (OTHERS, OTHERS[::-1])
        return all(paths(one) == {FOUNDER: "direct", other: "relayed"} for one, other in pairs)

    def ports(self):
        """Return the site, protocol and address of each listening socket on the sites' hosts."""
        lines = {site: self.network.space(site).run("ss", "-Hlntu").splitlines() for site in SITES}
        return {(site, line.split()[0], line.split()[4]) for site in SITES for line in lines[site]}

    def job(self, name, *words):
        """Run a job, and return its folder at each site."""
        output_of(self.devices, "job", "submit", self.folder / FOUNDER, "--name", name, "-y", *words)
        self.devices.starts(name, "job", "wait", name, str(self.folder / FOUNDER))
        waiting, ports = self.devices.processes.pop(name), set()
        try:
            self.devices.until(lambda: ports.update(self.ports()) or waiting.poll() is not None)
        finally:
            waiting.kill()
            waiting.wait()
        assert waiting.returncode == 0, self.devices.log(name)
        assert ports == self.first_ports
        for site in OTHERS:  # this only reads
            output_of(self.devices, "job", "wait", name, self.folder / site)
        assert self.has_a_relayed_pair()
        return [self.folder / site / "jobs" / name for site in SITES]

    def swarm(self, name, options, words_of):
        """Run an ordinary swarm. Its founder has `options`, and each site `words_of(site)`. Return the folders."""
        devices, folders = Devices(self.folder / name), [self.folder / name / site for site in SITES]
        shutil.copytree(self.devices.folder, devices.folder, ignore=shutil.ignore_patterns("*.log"))
        common = ("--until-done", "-y", *LISTEN)
        options = ("--start-members", "3", "--run", *options)
        with contextlib.ExitStack() as stack:
            stack.callback(devices.kill)
            stack.enter_context(entered(self.network.space("ordinary").name))
            devices.starts(FOUNDER, "swarm", "new", FOUNDER, *options, *common, *words_of(FOUNDER))
            ticket = devices.printed(FOUNDER, TICKET)
            for site in OTHERS:
                devices.starts(site, "join", ticket, site, *common, *words_of(site))
            for site, process in devices.processes.items():
                assert process.wait(GUARD_S) == 0, devices.log(site)
        return folders

    def export(self, folders, output):
        """Check that all sites export the same model, and return its path."""
        paths = [folder / output for folder in folders]
        for folder, path in zip(folders, paths, strict=True):
            output_of(self.devices, "export", folder, "-o", path)
        first, *others = (
            torch.load(path) if path.is_file() else load_file(path / "model.safetensors") for path in paths
        )
        for other in others:
            torch.testing.assert_close(other, first, rtol=0, atol=0)
        return paths[-1]

    def score_on_digits(self, folders):
        model, test = self.export(folders, "model.pt"), self.folder / "test.npz"
        _, labels = read(test)
        return Score(accuracy_of(model, test), len(labels), float((labels < 5).float().mean()))

    def score_on_table(self, folders):
        command = [sys.executable, "predict.py", HEART / "test.csv"]
        answers = subprocess.check_output(command, cwd=self.export(folders, "model"), text=True).splitlines()
        truth = [row["disease"] for row in csv.DictReader((HEART / "test.csv").read_text().splitlines())]
        right = sum(row["label"] == one for row, one in zip(csv.DictReader(answers), truth, strict=True))
        return Score(right / len(truth), len(truth), max(Counter(truth).values()) / len(truth))


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    skip_without_lab()
    with pytest.MonkeyPatch.context() as monkeypatch, lab(PLAN) as network:
        fork_setups(monkeypatch)
        sites = Sites(tmp_path_factory.mktemp("jobs"), network)
        try:
            sites.start()
            yield sites
        finally:
            sites.devices.kill()
    assert not any("Traceback" in sites.devices.log(site) for site in SITES)


def compare(of_job, of_swarm, score):
    settings = [read_swarm_file(folders[0] / "swarm.toml") for folders in (of_job, of_swarm)]
    job, swarm = score(of_job), score(of_swarm)
    sys.stdout.write(
        f"\n{of_job[0].name}: job {job.accuracy:.1%}, swarm {swarm.accuracy:.1%}, bound {chance(job, swarm):.1%}\n"
    )
    assert (settings[0].method, settings[0].rounds) == (settings[1].method, settings[1].rounds)
    assert abs(job.accuracy - swarm.accuracy) <= chance(job, swarm)
    assert job.accuracy > job.of_guessing


@pytest.mark.parametrize("rate", ["0.1", "0.01"])
@pytest.mark.parametrize("width", ["16", "64"])
def test_script(sites, width, rate):
    name = f"script-{width}-{rate}".replace(".", "")
    of_job = sites.job(name, "--", "python", "digits.py", "{data}", width, rate)
    of_swarm = sites.swarm(name, (), lambda site: ("--", sys.executable, "digits.py", sites.tables[site], width, rate))
    compare(of_job, of_swarm, sites.score_on_digits)


def test_flower_app(sites):
    pytest.importorskip("flwr")
    of_job = sites.job("flower", "--flower", sites.app)
    of_swarm = sites.swarm("flower", (), lambda site: ("--flower", sites.app, *sites.node_config(site)))
    compare(of_job, of_swarm, sites.score_on_digits)


@pytest.mark.parametrize("method", ["dfedsam-mgs", "modest", "vc-average", "monna", "dadao"])
def test_table(sites, method):
    options = ("--task", "table", "--param", "target=disease", "--method", method)
    of_job = sites.job(method, *options)
    of_swarm = sites.swarm(method, options, lambda site: ("--data", sites.tables[site]))
    compare(of_job, of_swarm, sites.score_on_table)
