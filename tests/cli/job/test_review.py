"""The screen of `job approve` hides no parameter, and stays short."""

from pathlib import Path

import pytest

from peer.cli.job.review import show_all_changes, show_job
from peer.cli.job.site import Site
from peer.jobs.code import CodeFile, pack
from peer.jobs.records import JobRecord
from peer.jobs.rows import first_row
from tests.jobs.examples import TABLE, job_of
from tests.wording import mentions
from topology.registry import ComponentSpec

BEFORE = {f"part_{number:03}.py": CodeFile(b"x = 1\n") for number in range(300)}


@pytest.fixture
def site(says):
    says("swarm", "new", "south", "--jobs", "--listen", "/ip4/127.0.0.1/tcp/0", "-y")
    site = Site(Path("south"))
    site.folders.approved_code.parent.mkdir(parents=True, exist_ok=True)
    site.folders.approved_code.write_bytes(pack(BEFORE))
    return site


def screen_of(site, job, code, capsys):
    show_job(site, JobRecord(first_row(job, site.own, "north")), job, code)
    return capsys.readouterr().out


def test_each_parameter_and_column_is_shown(site, capsys):
    columns = [f"column_{number}" for number in range(100)]
    task = ComponentSpec("table", {**TABLE.params, "numbers": columns, "person": "patient", "x_sha256": "hidden"})
    screen = screen_of(site, job_of("", code={}, task=task), {}, capsys)
    assert mentions(screen, 'numbers = ["column_0" … "column_99"]')
    assert 'x_sha256 = "hidden"' in screen
    assert mentions(screen, "come from the columns … patient")


@pytest.mark.parametrize("content", [b"y = 2\n" * 5000 + b"end", b"y = 2" + b" " * 5000 + b"end"], ids=["long", "wide"])
def test_a_long_difference_is_cut_and_a_command_shows_the_rest(site, capsys, content):
    code = BEFORE | {"train.py": CodeFile(content)}
    screen = screen_of(site, job_of(code=code), code, capsys)
    assert (len(screen.splitlines()) < 250, len(screen) < 5000) == (True, True)
    assert mentions(screen, "train.py … new … unchanged: part_000.py … 295 more … murmuration job diff wide south")
    show_all_changes(site, code)
    assert capsys.readouterr().out.endswith("end\n")
