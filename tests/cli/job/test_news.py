"""The lines of `job wait`, and the figures that commands read while no daemon runs."""

from pathlib import Path
from types import SimpleNamespace

from peer.cli.job import news
from peer.jobs.records import JobRecord
from peer.status.jobs import JobRow, JobSiteRow
from peer.status.progress import CurvePoint, JobProgress, Progress, SiteProgress

SITES = (JobSiteRow(peer="south", name="south\x1b", state="training"),)


def record(state, detail=""):
    return JobRecord(JobRow(name="long", id="0" * 64, state=state, detail=detail, sites=SITES, gets_model=True))


def test_a_short_wait_is_not_printed(north, monkeypatch, capsys):
    times = iter(range(10))
    monkeypatch.setattr(news, "time", SimpleNamespace(monotonic=lambda: next(times)))
    printer = news.JobNews(north, "long")
    training, turn, lost = record("training"), record("waiting", "for its turn"), record("waiting", "for a connection")
    for one in (training, turn, training, lost, lost, lost):
        printer.show([one])
    assert capsys.readouterr().err.splitlines() == ["long: training", "long: waiting for a connection"]


def test_commands_show_the_saved_progress(north, says):
    curve = (CurvePoint(1, 0, 0.9, 0.5), CurvePoint(2, 0, 0.5, 0.75))
    newest = Progress(round=2, epoch=2, total_epochs=8, loss=0.5, metric="accuracy", score=0.75)
    north.folders.write_record(record("training"))
    north.folders.write_progress("0" * 64, JobProgress({"south": SiteProgress(newest, curve)}))
    for command in (("show", "long"), ("list",)):
        printed = says("job", *command, "north")
        assert "epoch 2 of 8, loss 0.5, accuracy 75.0 %" in printed
        assert "\x1b" not in printed
    says("report", "north/jobs/long")
    assert Path("report.html").read_text().count("<svg") == 2
