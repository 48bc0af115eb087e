"""The demo on digits, with real daemons. `make demo` runs the one on the user's data."""

import json
from pathlib import Path

import pytest

from peer.cli.main import EXIT_FAILED, exit_code_of

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]


def test_two_peers_learn_digits_and_one_survives_a_kill(tmp_path: Path) -> None:
    code = exit_code_of(["demo", "--peers", "2", "--rounds", "20", "--kill-one", "--out", str(tmp_path)])
    assert code in (0, EXIT_FAILED), "so short a run may miss the target"
    results = json.loads((tmp_path / "results.json").read_text())
    assert [peer["num_starts"] for peer in results["peers"]] == [1, 2]
    assert results["killed_at_round"] <= results["restarted_at_round"]
    assert min(peer["accuracy"] for peer in results["peers"]) > 0.7
    assert "One model from 2 sites" in (tmp_path / "report.html").read_text()
