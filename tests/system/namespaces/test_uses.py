"""The code that uses namespaces: cables, the backend of scenarios, the manual's example, and forked commands."""

import subprocess
from pathlib import Path

import pytest

from netsim.emulation.backends import LIVE_WORLDS, host_of
from netsim.emulation.population import LivePopulation
from netsim.namespaces.cables import CableProcess, CableSpec, LinkQuality
from netsim.namespaces.lab import LabNetwork
from netsim.namespaces.spaces import FOLDER, LabError, Namespace, new_run
from netsim.scenario.reading import read_scenario
from peer.cli import main
from tests.forked_commands import OWN
from tests.manual import blocks
from tests.netsim.emulation.scenarios import small
from tests.system.namespaces.conftest import hears, skip_without_lab, udp
from tests.test_forked_commands import tell


def test_cables_that_cannot_be_laid_say_why() -> None:
    skip_without_lab()
    cable = CableSpec(name="x", ends=(("mur-none-a", "a"), ("mur-none-b", "b")), qualities=LinkQuality())
    with pytest.raises(LabError, match="mur-none-a"), CableProcess([cable], seed=1):
        pass


def test_partitions_and_losses_reach_the_packets(tmp_path: Path) -> None:
    skip_without_lab()
    near = "[links]\nlatency_s = { name = 'constant', value = 0.002 }"
    with LIVE_WORLDS["namespaces"].backend(LivePopulation(read_scenario(small(tmp_path, near)), 1), tmp_path) as spaces:

        def talk(one: int, other: int, *, is_due: bool = True) -> bool:
            network: LabNetwork = spaces._network
            with udp(network, host_of(one)) as sender, udp(network, host_of(other)) as receiver:
                sender.sendto(b"hello", (network.address(host_of(other)), receiver.getsockname()[1]))
                return hears(receiver, b"hello", is_due=is_due)

        spaces.partition([0, 0, 1])
        assert talk(0, 1)
        assert not talk(0, 2, is_due=False)
        spaces.partition([0, 1, 1])
        assert talk(1, 2)
        assert not talk(0, 1, is_due=False)
        spaces.partition(None)
        assert talk(2, 0)
        spaces.lose(0.9999)
        assert not talk(0, 1, is_due=False)
        spaces.lose(-1.0)
        assert talk(0, 1)


def test_example_runs() -> None:
    skip_without_lab()
    example = blocks("CONTRIBUTING.md", "python")[0]
    exec(compile(example, "CONTRIBUTING.md", "exec"), {})


@pytest.mark.usefixtures("forked_commands")
def test_a_command_runs_in_the_namespace_that_goes_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    skip_without_lab()
    monkeypatch.setattr(main, "exit_code_of", tell)
    space = Namespace(f"{new_run()}fork")
    space.create()
    try:
        told = subprocess.run([*space.prefix, *OWN], capture_output=True, text=True, check=False).stdout
        assert int(told.split()[2]) == (FOLDER / space.name).stat().st_ino
    finally:
        space.remove()
