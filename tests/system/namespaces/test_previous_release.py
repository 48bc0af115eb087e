"""A daemon of the previous release and one of this code train a script through a cut."""

import sys
import time
from pathlib import Path

import pytest
import safetensors.torch

from netsim.demo.leftovers import ending_leftovers
from netsim.emulation.backends import LIVE_WORLDS
from netsim.emulation.rehearsal.plans import plan_runs
from netsim.emulation.rehearsal.population import ScriptPopulation
from netsim.emulation.rehearsal.run import Rehearsal
from netsim.local_swarm import round_lines
from peer.release import PREVIOUS, VERSION, version_in
from tests.manual import ROOT
from tests.released.checkouts import checked_out
from tests.system.namespaces.conftest import skip_without_lab
from tests.waiting import OTHERS_GUARD_S

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCRIPT = """
import pathlib, sys, torch, murmuration, peer

site = int(sys.argv[1])
pathlib.Path(f"code-{site}").write_text(peer.__file__)
model = torch.nn.Linear(3, 2, bias=False)  # only one site trains each weight, in one third of the run
torch.nn.init.ones_(model.weight)


def error(model):
    return float((model.weight - 2).square().mean())


with murmuration.join(model, samples=80, batch_size=20, evaluate=error, higher_is_better=False) as swarm:
    for epoch in swarm.epochs(18):
        for _ in swarm.batches(range(4)):
            loss = (model.weight[site, epoch // 6] - 2).square()
            model.weight.data -= 0.05 * torch.autograd.grad(loss, model.weight)[0]
            swarm.step(loss)
"""
SCENARIO = """
name = "cut"
rounds.deadline_s = 1.0
rounds.needs = "none"  # the previous release has no wait
links.latency_s = { name = "constant", value = 0.0 }
timeline = [
  { at_epoch = 6, event = { name = "partition", who = { name = "listed", peers = ["1"] } } },
  { at_epoch = 12, event = { name = "heal" } },
]
"""


@pytest.fixture(scope="module")
def released_code(tmp_path_factory):
    return checked_out(PREVIOUS, tmp_path_factory.mktemp("released") / "code")


@pytest.mark.parametrize("old", [0, 1], ids=["old founder", "old member"])
def test_both_releases_end_with_one_version_that_has_learned_from_both(released_code, tmp_path, monkeypatch, old):
    skip_without_lab()
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    Path("cut.toml").write_text(SCENARIO)
    (plan,) = plan_runs("cut.toml", [sys.executable, "train.py", "{site}"], "0,1", (), ())
    population, home = ScriptPopulation(plan), tmp_path / "home"
    home.mkdir()
    code, releases = [ROOT, ROOT], [VERSION, VERSION]
    code[old], releases[old] = released_code, PREVIOUS
    deadline = time.monotonic() + OTHERS_GUARD_S

    def watch(_run):
        assert time.monotonic() < deadline

    with ending_leftovers(), LIVE_WORLDS["namespaces"].backend(population, home) as backend:
        run = Rehearsal(plan, population, backend, home, [])
        for site, folder in zip(run.sites, code, strict=True):
            site.device.daemon.prefix += ("env", f"PYTHONPATH={folder}")
        try:
            run.play(watch)
            assert [version_in(site.device.status.agent) for site in run.sites] == releases
            result = run.conclude(tmp_path / "result")
        finally:
            run.kill_all()

    assert [Path(Path(f"code-{site}").read_text()).parents[1] for site in (0, 1)] == code
    assert [(outage.is_cut, outage.has_ended) for outage in result.outages] == [(True, True)]
    for site in run.sites:
        assert any(not line["num_heard"] for line in round_lines(site.device.daemon.log_path)), "it has trained alone"
    version = result.version
    assert (result.failure, version.number, version.flaw) == ("", 1, "")
    assert [(site.version, site.epochs) for site in result.sites] == [(version.hash, 18)] * 2
    assert [site.share > 0 and site.value is not None for site in version.sites] == [True, True]
    weight = safetensors.torch.load_file(tmp_path / "result/model/model.safetensors")["weight"]
    assert (weight[:, [0, 2]] > 1.1).all(), f"both sites' steps from before and after the cut: {weight}"
