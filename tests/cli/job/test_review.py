"""The screen of `job approve` hides no parameter, and stays short."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from peer.cli.job.review import file_lines, show_all_changes, show_job
from peer.cli.job.site import Site
from peer.config.swarm_file import PrivacySettings
from peer.jobs.code import CodeFile, pack
from peer.jobs.records import JobRecord
from peer.jobs.rows import first_row
from tests.jobs.examples import NORTH, TABLE, job_of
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


def screen_of(site, job, code, capsys, earlier=None):
    show_job(site, JobRecord(first_row(job, site.own, "north")), job, code, {} if earlier is None else earlier)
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


def test_one_command_shows_equal_files_and_disclosures_once(site, capsys):
    code, earlier = BEFORE | {"train.py": CodeFile(b"y = 2")}, {}
    assert mentions(screen_of(site, job_of(code=code), code, capsys, earlier), "+y = 2 … trained weights")
    second = screen_of(site, job_of("python train.py --lr 2", code=code, name="fast"), code, capsys, earlier)
    assert mentions(second, "--lr 2 … the same as those of wide … the same as wide … all rights")
    assert "y = 2" not in second
    other = BEFORE | {"train.py": CodeFile(b"y = 3")}
    third = screen_of(
        site, job_of(code=other, name="noisy", privacy=PrivacySettings(epsilon=3)), other, capsys, earlier
    )
    assert mentions(third, "+y = 3 … trained weights … ε = 3")


def test_many_files_share_lines_and_keep_their_names():
    lines = [line for _, line in file_lines(BEFORE)]
    assert len(lines) < 50
    assert all(name in " ".join(lines) for name in BEFORE)


def test_a_site_that_sends_nothing_gets_no_empty_list(site, capsys):
    site.peer = replace(site.peer, train=replace(site.peer.train, max_epsilon=1.0))
    job = job_of(privacy=PrivacySettings(epsilon=3), sites=(NORTH, site.own), external=(site.own,))
    assert mentions(screen_of(site, job, {}, capsys), "sends … no figure of its records … No metric leaves")


def test_approve_skips_a_job_of_other_sites(site, says):
    job = job_of()
    site.folders.write_job(job)
    site.folders.write_record(JobRecord(first_row(job, site.own, "north")))
    assert mentions(says("job", "approve", "wide", "south", "-y"), "skipped … wide … other sites")
