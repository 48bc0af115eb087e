"""The lines of backends, and the scenarios that they reject."""

from pathlib import Path

import pytest

from netsim.emulation.backends import NamespaceBackend, line_loss, links_of, plan_of
from netsim.emulation.population import LivePopulation
from netsim.namespaces.cables import CableProcess
from netsim.namespaces.lab import LabNetwork
from netsim.namespaces.plan import LinkPlan
from netsim.scenario.reading import read_scenario
from peer.cli.main import exit_code_of
from tests.netsim.emulation.scenarios import behind, happening, small

LINKS = """
[links]
latency_s = { name = "constant", value = 0.01 }
loss = 0.19
up_bytes_s = { name = "constant", value = 250_000 }
"""


def test_two_lines_have_together_what_the_scenario_says_of_a_pair(tmp_path: Path) -> None:
    one, other, _ = links_of(LivePopulation(read_scenario(small(tmp_path, LINKS)), 1))
    assert one == other
    assert one.delay_ms == pytest.approx(5.0)
    assert 1 - (1 - one.loss) ** 2 == pytest.approx(0.19)
    assert one.rate_mbit_s == pytest.approx(2.0)


def test_losses_and_capacities_change_from_those_of_the_beginning(tmp_path: Path) -> None:
    population = LivePopulation(read_scenario(small(tmp_path, LINKS + behind("symmetric", "peer-0002"))), 1)
    links = links_of(population)
    changed = {}

    class Recording(LabNetwork):
        def change_link(self, name: str, link: LinkPlan) -> None:
            changed[name] = link

    spaces = NamespaceBackend(Recording(plan_of(population, links), {}, CableProcess((), 1)), links)
    spaces.throttle([1], 0.5)
    assert changed["host-1"].rate_mbit_s == pytest.approx(1.0)
    spaces.lose(0.5)
    assert changed["host-1"].loss == pytest.approx(line_loss(0.5))
    assert changed["host-1"].rate_mbit_s == pytest.approx(1.0), "one does not undo the other"
    spaces.lose(-1.0)
    spaces.throttle([1], 1.0)
    assert changed == dict(zip(("host-0", "host-1", "r-host-2"), links, strict=True)), "the line is the router's"


ONE = "who = { name = 'hubs', count = 1 }"
REFUSED = [
    (happening("{ name = 'partition' }"), "timeline[0].event: not possible on loopback"),
    (happening(f"{{ name = 'crash', {ONE} }}") + happening("{ name = 'link-loss' }"), "timeline[1].event"),
    (happening(f"{{ name = 'slow-down', {ONE}, factor = 0.5 }}"), "timeline[0].event: factor"),
    ("[links]\nloss = 0.1\n", "links.loss: not possible on loopback"),
    (behind("restricted", "peer-0001"), "peers.classes[0].nat: not possible on loopback"),
    ("[battery]\nwho = { name = 'random', count = 1 }\n", "battery.who"),
]  # fmt: skip


@pytest.mark.parametrize(("more", "complaint"), REFUSED)
def test_what_loopback_and_daemons_cannot_do(
    more: str, complaint: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scenario, out = small(tmp_path, more), tmp_path / "runs"
    assert exit_code_of(["emulate", str(scenario), "--out", str(out)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert complaint in line
    assert str(scenario) in line
    assert not out.exists()


@pytest.mark.parametrize(
    ("setting", "complaint"),
    [
        ("peers.count=65", "peers.count"),
        ("topology.sampler.name=random-pull", "topology.sampler"),
        ("rounds.total=0", "nothing ends"),
    ],
)
def test_settings_that_only_a_simulation_has(
    setting: str, complaint: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert exit_code_of(["emulate", str(small(tmp_path)), "--set", setting]) == 2
    assert complaint in capsys.readouterr().err


def test_somebody_must_have_a_public_address(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    scenario = small(tmp_path, behind("full-cone", "peer-0000", "peer-0001", "peer-0002"))
    assert exit_code_of(["emulate", str(scenario), "--in", "compose", "--write", str(tmp_path / "network")]) == 2
    assert "peers.classes: all peers are behind NATs" in capsys.readouterr().err
