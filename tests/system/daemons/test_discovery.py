"""Real daemons that lose the only address that they were told, and find each other again."""

from pathlib import Path

import pytest

from netsim.local_swarm import LocalDaemon, LocalSwarm
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MembershipSettings, MethodSettings, RoundSettings, SwarmFile
from tests.processes.whole_run import until
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]


def num_members(daemon: LocalDaemon) -> int:
    status = daemon.status()
    return 0 if status is None else status.num_members


def test_swarm_outlives_its_bootstrap_peer_and_a_restarted_member_finds_it_in_its_address_book(tmp_path: Path) -> None:
    file = SwarmFile(
        name="discovery",
        task=ComponentSpec("digits-mlp", {"hidden": 8}),
        topology=ComponentSpec("ring"),
        method=MethodSettings(),
        rounds=RoundSettings(total=1),
        membership=MembershipSettings(probe_interval_s=0.5, probe_timeout_s=0.25),
    )
    with LocalSwarm(tmp_path / "peers", file, 3, data=DataSettings(), trains=False) as swarm:
        swarm.start()
        first, second, third = swarm.daemons
        until(lambda: all(num_members(daemon) == 3 for daemon in swarm.daemons), swarm)
        book = third.folder / "state" / "addresses.json"
        until(lambda: book.exists() and second.peer_id in book.read_text(), swarm)
        first.kill()
        until(lambda: num_members(second) == num_members(third) == 2, swarm)
        third.kill()
        third.start()
        until(lambda: num_members(second) == num_members(third) == 2, swarm)
        status = third.status()
        assert status is not None
        assert status.discovery["bootstrap"].num_named == 1
        assert status.discovery["bootstrap"].num_linked == 0
