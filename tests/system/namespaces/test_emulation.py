"""Daemons behind routers of their own, in network namespaces: who reaches whom directly, and who through a relay."""

import time
from pathlib import Path

import pytest

from netsim.emulation.run import Emulation
from netsim.experiments.report.page import write_report
from netsim.scenario.reading import read_scenario, with_settings
from tests.netsim.emulation.scenarios import behind, small
from tests.netsim.experiments.inline import leave_out_plots
from tests.system.namespaces.conftest import skip_without_lab

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
GUARD_S = 240.0


def test_two_nats_that_let_no_direct_path_through_and_a_relay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The public peer relays between the other two, and they learn all the same."""
    skip_without_lab()
    nats = behind("restricted", "peer-0000") + behind("symmetric", "peer-0002")
    scenario = with_settings(read_scenario(small(tmp_path, nats)), {"rounds.total": 0, "stop.time_s": GUARD_S})

    def end_when_linked(run: Emulation) -> None:
        rows = [row for device in run.devices if device.status for row in device.status.neighbours]
        if len(rows) == 6 and all(row.linked and row.round for row in rows):
            run.reason = "all have models of all"

    began = time.monotonic()
    run = Emulation(scenario, 1, "namespaces", tmp_path / "run", replay="", watch=end_when_linked)
    record = run.play()
    assert time.monotonic() - began < GUARD_S
    assert record.outcome.reason == "all have models of all"
    assert (record.counters["links_direct"], record.counters["links_relayed"]) == (2, 1)
    leave_out_plots(monkeypatch)
    write_report([tmp_path / "run"], tmp_path / "run.html")
    assert "2 direct, 1 through a relay" in (tmp_path / "run.html").read_text()
