"""`job submit` sends no secret, and nothing that its site's limit forbids. No daemon runs."""

import shutil
from pathlib import Path

import pytest

from peer.jobs.job import read_job
from peer.status.jobs import SiteList, SiteRow
from tests.jobs.examples import SOUTH
from tests.manual import ROOT
from tests.wording import mentions

TABLE = ("--task", "table", "--param", "target=disease")


@pytest.fixture
def submit(clinic, monkeypatch):
    """Submits from a site with a limit to another site. Returns the output, and the job if one is handed over."""
    shutil.copy(ROOT / "examples/heart/cleveland.csv", "north.csv")
    listen = ("--listen", "/ip4/127.0.0.1/tcp/0")
    clinic("swarm", "new", "north", "--jobs", "--data", "north.csv", "--epsilon", "1", *listen, "-y")
    south = SiteRow(peer=SOUTH, name="south", is_online=True, is_known=True, trains=True, has_data=True)
    members = SiteList(own="", sites=(south,), is_founder=True)
    monkeypatch.setattr("peer.cli.job.submit._members", lambda _: members)
    jobs = []
    monkeypatch.setattr("peer.cli.job.submit.read_job", lambda content: jobs.append(read_job(content)) or jobs[-1])

    def submit(*words, is_rejected=True):
        printed = clinic("job", "submit", "north", "-y", *words, code=2 if is_rejected else 1)
        assert bool(jobs) != is_rejected
        return printed

    return submit


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (TABLE, "max_epsilon … figures of the records … --epsilon"),
        ((*TABLE, "--alone"), "max_epsilon … figures of the records"),
        (("--task", "text"), "max_epsilon … figures of the records"),
        ((*TABLE, "--epsilon", "1"), "read from your data … --public-schema"),
        ((*TABLE, "--epsilon", "1", "--public-schema", "--test", "north.csv"), "max_epsilon … north.csv … own data"),
        (("--task", "patients.py", "--param", "public=north.csv"), "max_epsilon … north.csv … own data"),
        (("--flower", "."), "max_epsilon … first arrays"),
        (("--", "python", "train.py", "--password", "hunter2"), "password … all members … read it at each site"),
        (("--", "python", "train.py", "caf\udce9"), "caf … not UTF-8"),
        (("--task", "patients.py", "--param", "city=caf\udce9"), "city=caf … not UTF-8"),
        (("--task", "patients.py", "--param", "api_key=hunter2"), "password … all members"),
    ],
)
def test_a_job_is_rejected(submit, words, error):
    printed = submit(*words)
    assert mentions(printed, error)
    assert "hunter2" not in printed


def test_a_private_table_and_a_python_file_may_go_to_other_sites(submit):
    assert "north.csv" not in submit("--task", "patients.py", is_rejected=False), "no trial has read it"
    submit(*TABLE, "--epsilon", "3", "--public-schema", is_rejected=False)


def test_a_python_file_with_a_secret_needs_its_name(submit):
    Path("patients.py").write_text(f'{Path("patients.py").read_text()}\nDB_PASSWORD = "hunter2"\n')
    assert mentions(submit("--task", "patients.py"), "patients.py … password … --include patients.py")
    submit("--task", "patients.py", "--include", "patients.py", is_rejected=False)


def test_the_notes_suit_a_submitter_that_does_not_train(submit):
    Path("train.py").touch()
    printed = submit("--epsilon", "1", "--", "python", "train.py", is_rejected=False)
    assert "Each record at a training site" in printed
    printed = submit("--", "python", "train.py", is_rejected=False)
    assert mentions(printed, "second moments … To keep them at the sites, add")
