"""`job submit --over` makes a job for each combination, and one name stands for all of them."""

from pathlib import Path

import pytest

from murmuration.jobs import Jobs
from peer.cli.job.search import combinations, jobs_of_search
from peer.config.swarm_file import swarm_id
from peer.errors import ConfigError
from peer.jobs.records import JobRecord
from peer.status.jobs import name_in_search
from tests.control.some_jobs import a_job
from tests.jobs.examples import job_of
from tests.wording import mentions

COMMAND = ("python", "train.py", "{data}", "--lr={lr}", "net={net}", "out=${lr}/{other}")
SCORES = {("0.1", 0): 0.8, ("0.1", 1): 0.9, ("0.1", 2): 0.4, ("0.2", 0): 0.5, ("0.2", 1): None, ("0.2", 2): None}


def test_each_job_has_its_own_values_name_and_swarm():
    search = combinations(["lr=[0.001, 1]", 'net=["a b", true]'], COMMAND)
    jobs = jobs_of_search(job_of(), COMMAND, search)
    assert [job.command[3:5] for job in jobs] == [
        (f"--lr={lr}", f"net={net}") for lr in ("0.001", "1") for net in ("a b", "true")
    ]
    assert {(job.command[2], job.command[5]) for job in jobs} == {("{data}", "out=${lr}/{other}")}
    assert [job.name for job in jobs] == ["wide+1of4", "wide+2of4", "wide+3of4", "wide+4of4"]
    assert len({swarm_id(job.swarm) for job in jobs}) == 4


@pytest.mark.parametrize(
    ("axes", "cause"),
    [
        (["lr=0.1"], "a list of values"),
        (["lr=[]"], "a list of values"),
        (["net=[a,b]"], "a list of values"),
        (["fold=[0,1]"], "needs {fold}"),
        (["data=[0,1]"], "reserved"),
        (["lr=[1,1]"], "only once"),
        (["lr=[1]", "lr=[2]"], "only once"),
        ([f"lr={list(range(11))}", f"net={list(range(10))}"], "110 jobs"),
    ],
)
def test_a_wrong_axis_is_rejected(axes, cause):
    with pytest.raises(ConfigError, match=cause):
        combinations(axes, COMMAND)


def add_search(site, num_arrived=6):
    for number, ((lr, fold), score) in enumerate(list(SCORES.items())[:num_arrived], start=1):
        state = "failed" if score is None else "poor" if score < 0.5 else "done"
        fields = {"options": ("--over", f"lr={lr}", "--over", f"fold={fold}"), "submitted_s": number, "mode": "alone"}
        row = a_job(name_in_search("grid", number, 6), state=state, metric="accuracy", score=score, **fields)
        site.folders.write_record(JobRecord(row))


def test_a_mean_counts_poor_jobs_and_names_missing_ones(north, says):
    add_search(north)
    *_, first, second = says("job", "list", "north", "--name", "grid", "--mean-over", "fold").splitlines()
    assert " ".join(first.split()) == "grid lr=0.1 3 of 3 accuracy 70.0 % 26.5 % 40.0 % 90.0 %"
    assert " ".join(second.split()) == "grid lr=0.2 1 of 3 accuracy 50.0 % - 50.0 % 50.0 %"
    assert "they have fold, lr" in says("job", "list", "north", "--mean-over", "seed", code=2)
    says("report", "north", "--mean-over", "fold")
    assert mentions(Path("report.html").read_text(), "Means over fold … 26.5 %")


def test_the_name_of_a_search_stands_for_its_jobs(north, says):
    add_search(north)
    assert says("job", "show", "grid", "north").count("grid+") == 6
    assert "no success in grid+3of6, grid+5of6, grid+6of6" in says("job", "wait", "grid", "north", code=1)
    assert "such as grid+1of6" in says("job", "log", "grid", "north", code=2)
    assert "choose another name" in says("job", "submit", "north", "--name", "grid", "--", "python", "a.py", code=2)


def test_a_search_has_not_ended_before_all_its_jobs_have_arrived(north, says):
    add_search(north, num_arrived=2)
    assert "not arrived yet" in says("job", "wait", "grid", "north", "--timeout", "0", code=124)
    assert "only 2 of the 6 jobs" in says("job", "log", "grid", "north", code=2)


def test_a_long_list_fits_a_screen_and_keeps_the_training_job(north, says):
    for number in range(100):
        fields = {"detail": "for its turn"} if number else {"state": "training"}
        north.folders.write_record(JobRecord(a_job(f"job-{number}", submitted_s=number, **fields)))
    printed = says("job", "list", "north")
    assert len(printed.splitlines()) <= 40
    assert mentions(printed, "job-0 … job-99 … --all also shows 83 older jobs")
    assert "job-1 " in says("job", "list", "north", "--all")


def test_the_wait_for_an_interrupted_search_ends(north, says, monkeypatch):
    monkeypatch.setattr("peer.cli.job.commands.FILES_S", 0.0)
    add_search(north, num_arrived=2)
    assert "only 2 of the 6 jobs of search grid have arrived" in says("job", "wait", "grid", "north", code=1)


def test_python_asks_for_one_job_of_a_search(north):
    add_search(north)
    with pytest.raises(ConfigError, match="is a search"):
        Jobs(north.folder).wait("grid")
