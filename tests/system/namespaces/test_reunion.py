"""Real daemons drop and keep the same models after a partition as simulated peers do."""

import json
from pathlib import Path

import pytest

from netsim.emulation.run import LOGS, Emulation
from tests.netsim.reunion import reunion, ring_order, simulated_jumps
from tests.system.namespaces.conftest import skip_without_lab

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]


def jumps_in(log: Path) -> list[bool]:
    """Return whether each jump to a later round has replaced the daemon's model."""
    events = [json.loads(line) for line in log.read_text().splitlines() if line.startswith("{")]
    jumps = [one for one in events if one["event"] == "round" and one["next_round"] > one["round"] + 1]
    return ["model_replaced" in one for one in jumps]


def test_dfedsam_mgs_on_a_ring_drops_and_keeps_the_same_models(tmp_path: Path) -> None:
    skip_without_lab()
    scenario = reunion()
    Emulation(scenario, 1, "namespaces", tmp_path / "run", replay="", watch=lambda _: None).play()
    logs = sorted((tmp_path / "run" / LOGS).glob("*/daemon.log"))
    assert [jumps_in(logs[peer]) for peer in ring_order()] == simulated_jumps(scenario)
