"""The errors and warnings of commands have a job's advice. No daemon runs."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from peer.cli.terminal import message_for
from peer.config.peer_file import JobSettings, PeerFile
from peer.errors import ConfigError
from peer.status.jobs import SiteList, SiteRow
from peer.train.client.notices import FROZEN
from tests.cli.conftest import Says, tried_here


@pytest.mark.parametrize(
    ("site", "command"),
    [(None, "swarm set rounds.total N wide"), (Path("north"), "job submit --set rounds.total=N ...")],
)
def test_an_error_suits_its_folder(site: Path | None, command: str) -> None:
    error, peer = ConfigError("`murmuration swarm set rounds.total N`"), PeerFile(jobs=JobSettings(site=site))
    assert message_for(error, Path("wide"), peer) == f"`murmuration {command}`"


@pytest.mark.parametrize("fails", [False, True])
def test_the_trial_of_a_submitted_job_advises_a_job(clinic: Says, monkeypatch: pytest.MonkeyPatch, fails: bool) -> None:
    def run_trial(*given, **options):
        if fails:
            raise ConfigError(FROZEN.do)
        return replace(tried_here(*given, **options), warnings=(FROZEN.do,))

    def members(site):
        row = SiteRow(peer=site.own, name="north", is_online=True, is_known=True, trains=True, has_data=True)
        return SiteList(own=site.own, sites=(row,), is_founder=True)

    clinic("swarm", "new", "north", "--jobs", "--data", "patients.csv", "--listen", "/ip4/127.0.0.1/tcp/0", "-y")
    monkeypatch.setattr("peer.planning.trial.run_trial", run_trial)
    monkeypatch.setattr("peer.cli.job.submit._members", members)
    code = 2 if fails else 1  # after a good trial, no daemon takes the job
    printed = clinic("job", "submit", "north", "--task", "patients.py", "-y", code=code)
    assert "`murmuration job submit --from JOB ...`" in printed
