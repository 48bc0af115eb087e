"""The commands for one device, on a site of jobs whose daemon does not run."""

import tarfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from murmuration import ConfigError, Device
from peer.cli.device.leave import _delete
from peer.cli.status_view import short_view
from peer.config.reading import read_peer_file
from peer.jobs.records import JobFolders, JobRecord
from peer.jobs.report_page import ComparedJob, jobs_html
from peer.monitoring.diagnostics import Evidence, findings
from peer.status.device import Notice
from peer.status.jobs import MAX_ROWS, JobRow, queue_line
from peer.status.progress import CurvePoint
from peer.versions.report.site_curves import SiteCurves
from tests.cli.conftest import Says
from tests.control.a_status import a_status
from tests.control.some_jobs import JOBS, a_job


@pytest.fixture
def site(says: Says) -> Says:
    """The site `north`, with the records of `JOBS`."""
    says("swarm", "new", "north", "--jobs", "--epsilon", "3", "--listen", "/ip4/127.0.0.1/tcp/0", "-y")
    folders = JobFolders(read_peer_file(Path("north/peer.toml")))
    folders.known.mkdir(parents=True)
    for number, row in enumerate(JOBS):
        folders.write_record(JobRecord(replace(row, submitted_s=number)))
    return says


@pytest.mark.parametrize(
    ("jobs", "line"),
    [
        ((), "there are no jobs"),
        (JOBS[:3], "all jobs have ended"),
        (JOBS, "this site runs job wide, and 1 job waits"),
        ((a_job("far", state="training"),), "other sites run job far"),
        (JOBS[-1:] * MAX_ROWS, f"at least {MAX_ROWS} jobs wait"),
    ],
)
def test_the_queue_in_one_line(jobs: tuple[JobRow, ...], line: str) -> None:
    assert queue_line(jobs) == line


def test_the_status_has_jobs_and_no_rounds() -> None:
    text = short_view(a_status(state="training", jobs=JOBS), None, Path("north"), 200).plain
    assert "this site runs job wide, and 1 job waits; see `murmuration job list north`" in text
    assert not {"round", "neighbours"} & set(text.split())
    assert "jobs" not in short_view(a_status(), None, Path("north"), 200).plain


@pytest.mark.usefixtures("site")
def test_a_missing_approval_is_no_problem_for_the_doctor() -> None:
    status = a_status(jobs=JOBS, notices=(Notice(topic="approval", says="1 job waits."),))
    found = findings(Evidence(peer=read_peer_file(Path("north/peer.toml")), status=status))
    assert {("jobs", "fine"), ("approval", "note")} <= {(one.topic, one.level) for one in found}


@pytest.mark.parametrize("command", ["audit", "evaluate", "swarm finish", "swarm rollback 1", "swarm new next --from"])
def test_commands_for_a_model_point_to_the_jobs(site: Says, command: str) -> None:
    assert "north/jobs/NAME" in site(*command.split(), "north", code=2)


def test_a_backup_has_no_budget_and_no_job(site: Says) -> None:
    Path("north/jobs/wide").mkdir(parents=True)
    Path("north/jobs/wide/model.pt").touch()
    assert Path("north/state/job-budget").exists()
    assert "has no job" in site("backup", "north", "saved", "--with-model")
    with tarfile.open("saved") as archive:
        assert not [name for name in archive.getnames() if "job" in name]
    assert "declines all jobs" in site("restore", "saved", "again")


def test_a_move_does_not_renew_the_budget(site: Says) -> None:
    assert "would add to the ε" in site("move", "north", code=2)


@pytest.mark.usefixtures("site")
def test_deleting_a_site_keeps_only_the_folders_of_jobs() -> None:
    Path("north/jobs/wide").mkdir(parents=True)
    _delete(read_peer_file(Path("north/peer.toml")), Path("north"))
    assert Path("north/jobs/wide").exists()
    assert not Path("north/state").exists()


def test_its_service_needs_no_script(site: Says) -> None:
    assert str(Path("north").resolve()) in site("service", "install", "north", "--print")
    assert "job submit" in site("service", "install", "north", "--print", "--", "python", "train.py", code=2)


def test_the_report_of_a_site_lists_all_jobs_as_text(site: Says) -> None:
    assert "5 jobs" in site("report", "north")
    page = Path("report.html").read_text()
    assert (page.count("<figure>"), page.count("<svg"), page.count("<circle")) == (1, 2, 2)  # an axis for each metric
    assert all(words in page for words in ("91.2 %", "--width 13", "waiting for an approval at south", "&lt;img"))
    assert "<img" not in page
    assert "<b>" not in page


def test_a_report_takes_the_folders_of_jobs(site: Says) -> None:
    assert "2 jobs" in site("report", "north/jobs/wide", "north/jobs/broken")
    assert "No job has a score" in Path("report.html").read_text()
    assert "did you mean wide" in site("report", "north/jobs/wid", "north/jobs/broken", code=2)
    assert "one job" in site("report", "north", "--version", "1", code=2)


def test_jobs_with_one_metric_share_their_axes() -> None:
    curves = SiteCurves(
        "accuracy", {"north": [CurvePoint(1, 0, score=0.5), CurvePoint(2, 0), CurvePoint(3, 0, score=0.9)]}
    )
    rows = [a_job(name, state="done", metric="accuracy", score=0.9) for name in ("one", "two", "fetched")]
    page = jobs_html("Jobs", [ComparedJob(row, "", SiteCurves() if row.name == "fetched" else curves) for row in rows])
    assert (page.count("<svg"), page.count("<circle"), page.count('fill="none" stroke="#')) == (2, 3, 2)
    assert "A job has none" in page
    assert "nan" not in page


@pytest.mark.usefixtures("site")
def test_python_names_a_job_without_a_folder() -> None:
    with pytest.raises(ConfigError, match="has no folder on this device; its state is waiting"):
        Device("north").job("unapproved")
