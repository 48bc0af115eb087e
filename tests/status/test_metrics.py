"""The table of all sites' metrics, in a terminal and in the reports."""

import math

import msgspec
from msgspec.structs import replace

from peer.config.disclosure import Disclosure
from peer.config.swarm_file import SwarmFile
from peer.core.versions.metrics import SiteMetrics
from peer.evaluation.metrics import format_metric
from peer.jobs.comparison import Comparison
from peer.jobs.report_page import ComparedJob, jobs_html
from peer.status.jobs import JobRow
from peer.status.metrics import MetricsTable, metrics_table
from peer.status.site_metrics import metrics_row
from peer.versions.report.metrics import metrics_section
from topology.registry import ComponentSpec

MARKUP = "<script>"


def site(name, validation, test=None, **facts):
    posted = SiteMetrics(1, bytes(32), tuple(validation.items()), tuple((test or {}).items()), **facts)
    return metrics_row(name, name, None, posted)


TABLE = metrics_table(
    [
        site("east", {"f1": 0.1, "auc": 0.1}, {"f1": 0.1}, is_external=True),
        site("west", {"f1": 0.5, "auc": math.nan}, failure="test"),
        site("north", {"f1": 0.7, "auc": 0.9}, {"f1": 0.6}),
    ]
)


def job(name, *options, mode="", metrics=TABLE):
    facts = {"submitter": "north", "submitted_s": 0.0, "program": "train.py", "state": "done", "min_sites": 2}
    return JobRow(id=name, name=name, options=options, mode=mode, metrics=metrics, metric="f1", score=0.6, **facts)


def test_a_mean_lacks_external_sites_and_names_the_missing_ones():
    assert TABLE.in_words(max_sites=3) == [
        "north: f1 0.7, auc 0.9, test f1 0.6",
        "west: f1 0.5, auc NaN; its `test` has failed",
        "mean: f1 0.6, auc 0.9 (1 of 2 sites), test f1 0.6 (1 of 2 sites)",
        "east (external): f1 0.1, auc 0.1, test f1 0.1",
    ]
    assert len(TABLE.in_words(max_sites=2)) == 2


def test_json_keeps_the_order_and_a_value_that_is_not_finite():
    found = msgspec.json.decode(msgspec.json.encode(TABLE), type=MetricsTable)
    assert list(found.sites[1].validation.items()) == [("f1", 0.5), ("auc", None)]


def test_an_accuracy_in_percent_is_not_multiplied_again():
    assert [format_metric("accuracy", value) for value in (0.885, 1.0, 88.5)] == ["88.5 %", "100.0 %", "88.5"]


def test_a_job_alone_follows_the_same_job_together():
    jobs = [job("slow", "--lr", "1"), job("fast", "--lr", "2"), job("own", "--lr", "1", "--alone", mode="alone")]
    lines = [(line.site, line.job.name) for line in Comparison(jobs).lines()]
    sites = ("mean", "north", "west", "east (external)")
    assert lines == [(site, name) for site in sites for name in ("slow", "own", "fast")]


def test_names_of_sites_and_metrics_stay_text_in_the_reports():
    table = metrics_table([site(MARKUP, {MARKUP: 0.5}, {MARKUP: 0.5}), site("west", {MARKUP: 0.7})])
    row = replace(job("wide", metrics=table), metric=MARKUP)
    for page in (metrics_section(table), jobs_html("jobs", [ComparedJob(row, "1 s")])):
        assert "test &lt;script&gt;" in page
        assert MARKUP not in page


def test_a_secret_merge_withholds_all_names_and_values():
    posted = SiteMetrics(1, bytes(32), (("f1", 0.5),), (("auc", 0.7),))
    swarm = SwarmFile(name="lab", task=ComponentSpec("script"))
    secret = replace(swarm, protocol=ComponentSpec("rounds", {"group": True, "secret": True}))
    assert Disclosure.for_swarm(swarm).redact(posted) == posted
    found = Disclosure.for_swarm(secret).redact(posted)
    assert (found.number, found.validation, found.test) == (1, (), ())


def test_figures_have_their_rows_and_a_weighted_mean():
    sites = [site("north", {"f1": 0.9}, rows=300), site("west", {"f1": 0.5}, rows=100)]
    table = metrics_table([*sites, site("east", {"f1": 0.1}, rows=1000, is_external=True)])
    assert table.in_words(max_sites=3)[1:] == [
        "west: f1 0.5 on 100 samples",
        "mean: f1 0.7 (unweighted)",
        "east (external): f1 0.1 on 1,000 samples",
    ]
    assert table.weighted_mean("f1") == (0.8, 400)
    assert TABLE.weighted_mean("f1") is None
    assert [line.cells[-1] for line in Comparison([job("one", metrics=table)]).lines()][:2] == ["unweighted", "300"]
