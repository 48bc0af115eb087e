"""Jobs with other files look different, and a job's name means one job."""

import hashlib
from pathlib import Path

import pytest

from peer.cli.job.modes import measured_files
from peer.jobs.code import CodeFile, pack, write_code
from peer.jobs.records import JobRecord
from peer.jobs.sent_files import save_hashes
from tests.control.some_jobs import MARKUP, a_job
from tests.wording import mentions

FILES = {"train.py": "import torch", "config.yaml": "lr: 0.1  # the rate\nfold: 0\n"}


def add(site, name, files, *, is_removed=False, **fields):
    code = {name: CodeFile(text.encode()) for name, text in files.items()}
    fields = {"code": hashlib.sha256(pack(code)).hexdigest(), "submitted_s": len(site.records()), **fields}
    record = JobRecord(a_job(name, **{"state": "done", "is_own": True, **fields}), is_removed=is_removed)
    site.folders.write_record(record)
    folder = site.folder_of(record)
    (folder / "state").mkdir(parents=True)
    write_code(code, folder / "code")
    save_hashes(code, folder / "state")
    return record


@pytest.mark.parametrize(
    ("changes", "first", "second"),
    [
        ({"config.yaml": "lr: 0.2\nfold: 0\n"}, "config.yaml (lr: 0.1)", "config.yaml (lr: 0.2)"),
        ({"train.py": "import numpy"}, "train.py@", "train.py@"),
        ({"more.toml": "a = 1"}, "no more.toml", "more.toml@"),
        ({"config.yaml": "lr: 0.1\nfold: 0\npassword: hunter2hunter2"}, "config.yaml", "config.yaml@"),
    ],
)
def test_the_list_names_what_differs(north, says, changes, first, second):
    add(north, "one", FILES)
    assert "files that differ" not in says("job", "list", "north")
    add(north, "two", FILES | changes)
    head, *lines = says("job", "list", "north").splitlines()
    assert head.endswith("files that differ")
    assert first in lines[0]
    assert second in lines[1]
    assert "hunter2" not in "".join(lines)


def test_the_report_has_a_changed_line_as_text(north, says):
    add(north, "one", FILES)
    add(north, "two", FILES | {"config.yaml": MARKUP})
    says("report", "north")
    page = Path("report.html").read_text()
    assert "config.yaml (&lt;img" in page
    assert "<img" not in page


def test_a_measuring_job_sends_the_files_of_the_measured_one(north):
    selection = measured_files(north, add(north, "one", FILES), ["python", "train.py"], ())
    assert {name: file.content.decode() for name, file in selection.code.items()} == FILES


@pytest.mark.parametrize("cause", ["--include", "lack the command's script", "no longer has", "not approved"])
def test_other_files_than_the_measured_ones_get_a_warning(north, capsys, cause):
    record = add(north, "one", FILES, is_own=cause != "not approved")
    if cause == "no longer has":
        (north.folder_of(record) / "code" / "config.yaml").write_text("fold: 1")
    command = ["python", "score.py" if "script" in cause else "train.py"]
    assert measured_files(north, record, command, ["train.py"] * (cause == "--include")) is None
    assert mentions(capsys.readouterr().err, f"not those of job one … {cause}")


@pytest.mark.parametrize("fields", [{}, {"is_removed": True}, {"is_own": False}])
def test_a_name_is_submitted_only_once(north, says, fields):
    add(north, "wide", FILES, **fields)
    assert "choose another name" in says("job", "submit", "north", "--name", "Wide", "--", "python", "a.py", code=2)


def test_a_name_of_two_jobs_means_neither(north, says):
    first = add(north, "wide", FILES, submitter="north")
    add(north, "wide@1a2b3c", FILES, submitter="south")
    long_name = first.row.long_name
    assert f"{long_name} from north, wide@1a2b3c from south" in says("job", "approve", "wide", "north", "-y", code=2)
    assert "wide, from north" in says("job", "show", long_name, "north")
    assert "2 jobs" in says("report", "north/jobs/wide", "north/jobs/wide@1a2b3c")
