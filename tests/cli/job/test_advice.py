"""The errors and warnings of commands have a job's advice. No daemon runs."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from peer.advice import change_setting
from peer.cli.status import status
from peer.cli.terminal import message_for, peer_file_in
from peer.config.peer_file import JobSettings, PeerFile
from peer.errors import ConfigError
from peer.status.jobs import SiteList, SiteRow
from peer.train.client.notices import FROZEN
from tests.cli.conftest import Says, tried_here


@pytest.mark.parametrize(
    ("site", "command"),
    [(None, "swarm set rounds.total N wide"), (Path("north"), "job submit --set rounds.total=N ...")],
)
def test_an_error_suits_its_folder(site: Path | None, command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.cli.terminal.read_peer_file", lambda _path: PeerFile(jobs=JobSettings(site=site)))
    with status.make_context("status", ["wide"]):
        peer = peer_file_in(Path("wide"))
        error = ConfigError(str(change_setting("rounds.total", "N")))
    assert message_for(error, Path("wide"), peer) == f"`murmuration {command}`"
    assert "swarm set" in str(change_setting("rounds.total", "N"))


@pytest.mark.parametrize("fails", [False, True])
def test_the_trial_of_a_submitted_job_advises_a_job(clinic: Says, monkeypatch: pytest.MonkeyPatch, fails: bool) -> None:
    def run_trial(*given, **options):
        if fails:
            raise ConfigError(str(FROZEN.do))
        return replace(tried_here(*given, **options), warnings=(str(FROZEN.do),))

    def members(site):
        row = SiteRow(peer=site.own, name="north", is_online=True, is_known=True, trains=True, has_data=True)
        return SiteList(own=site.own, sites=(row,), is_founder=True)

    clinic("swarm", "new", "north", "--jobs", "--data", "patients.csv", "--listen", "/ip4/127.0.0.1/tcp/0", "-y")
    monkeypatch.setattr("peer.planning.trial.run_trial", run_trial)
    monkeypatch.setattr("peer.cli.job.submit._members", members)
    code = 2 if fails else 1  # after a good trial, no daemon takes the job
    printed = clinic("job", "submit", "north", "--task", "patients.py", "-y", code=code)
    assert "`murmuration job submit --from JOB ...`" in printed
