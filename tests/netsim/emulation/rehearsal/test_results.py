"""The table, the remarks and the report of a rehearsal."""

import io

import msgspec
import pytest
from msgspec.structs import replace
from rich.console import Console

from netsim.emulation.rehearsal.campaign import show_table
from netsim.emulation.rehearsal.report import report_page
from netsim.emulation.rehearsal.results import (
    FaultSpan,
    Results,
    RunResult,
    Sample,
    SiteResult,
    Waits,
    legend_of,
    remarks_on,
    table_of,
)
from peer.status.versions import VersionRow
from tests.wording import mentions

VERSION = VersionRow(number=1, hash="ab", cid="", round=9, made_s=0, reason="last round", members=2)
SAMPLES = (Sample(0, 0, 0.1, 2.0), Sample(1, 4, 0.5, 1.0), Sample(2), Sample(3, 8, 0.8, 0.5), Sample(4, 10, 0.9, 0.3))


def site(name, score, **changes):
    usual = {"is_online": True, "loss": 0.25, "epochs": 10, "missed_epochs": 0, "repeated_epochs": 0, "version": "ab"}
    return SiteResult(name=name, score=score, notices=(), samples=SAMPLES, **usual | changes)


def run(variant, *sites, **changes):
    usual = {"seconds": 12.4, "metric": "accuracy", "outages": (), "version": VERSION, "exported_by": "a"}
    return RunResult(variant=variant, seed=1, folder=variant, sites=sites, warnings=(), **usual | changes)


def results(*runs):
    return Results(scenario="own", about="", command=("python", "<train>.py"), world="processes", runs=runs)


CALM = run("undisturbed", site("a", 0.9), site("b", 0.8))


def test_a_row_compares_the_export_with_the_undisturbed_one():
    cut = run("cut", site("a", 0.91, repeated_epochs=0.52), site("b", 0.5, missed_epochs=4.0))
    head, rows, _ = table_of(results(CALM, cut))
    assert head[:7] == ["variant", "a", "b", "distance", "time", "missed epochs", "repeated epochs"]
    assert rows[0][:7] == ["undisturbed", "90.0 %", "80.0 %", "-", "12 s", "-", "-"]
    assert rows[1][:7] == ["cut", "91.0 %", "50.0 %", "-14.5 points", "12 s", "4 at b", "0.5 at a"]
    assert not list(remarks_on(cut, results(CALM, cut)))


@pytest.mark.parametrize(
    ("of_a", "of_b", "cell"),
    [
        ((0.9, 0.8), (0.9, 0.8), "85.0 %"),
        ((0.98, 0.02), (0.0, 0.9), "50.0 % from a, 45.0 % from b"),
        ((0.98, None), (0.0, 0.9), "45.0 % from b"),
        ((), (), "-"),
    ],
)
def test_a_last_model_gets_the_mean_of_all_sites_beside_that_of_the_export(of_a, of_b, cell):
    one = results(run("cut", site("a", 0.9, last_model_scores=of_a), site("b", 0.8, last_model_scores=of_b)))
    head, (row,), _ = table_of(one)
    assert (head[7:9], row[7:9]) == (["export", "last models"], ["85.0 %", cell])
    assert ("last model of b" in report_page(one)) == bool(of_b)


@pytest.mark.parametrize(
    ("width", "is_terminal", "tables"), [(60, True, 3), (80, True, 2), (160, True, 1), (60, False, 1)]
)
def test_a_narrow_terminal_gets_several_tables_and_no_broken_cell(width, is_terminal, tables):
    cut = run("cut", site("a", 1.0, repeated_epochs=10.5), site("b", 0.5, missed_epochs=4, repeated_epochs=2))
    both, text = results(CALM, cut), io.StringIO()
    show_table(both, Console(file=text, width=width, force_terminal=is_terminal, color_system=None))
    head, rows, _ = table_of(both)
    assert all(cell in text.getvalue() for row in (head, *rows) for cell in row)
    assert text.getvalue().count("undisturbed") == tables


def test_a_site_without_a_score_gives_no_distance_because_the_others_would_hide_its_loss():
    lost = run("lost", site("a", 0.95), site("b", None, is_online=False))
    both = results(CALM, lost)
    assert both.distance_of(lost) is None
    assert mentions(" ".join(remarks_on(lost, both)), "no score from b")


def test_the_conclusion_names_a_site_whose_loss_the_mean_hides():
    late = run("late", site("a", 1.0), site("b", 0.6))
    assert mentions(report_page(results(CALM, late)), "At one site, it is -20.0 points: b, in late")


def test_a_wait_and_a_version_that_is_not_ready_are_in_the_table_and_the_report():
    early = Waits(sites=("a",), seconds=7.2, early_returns=("The event heal came early.",))
    lost = replace(CALM, variant="lost", version=replace(VERSION, flaw="incomplete"))
    lost = replace(lost, waits=Waits(sites=("a",), seconds=3.1, has_expired=True))
    three = results(CALM, replace(CALM, variant="cut", waits=early), lost)
    cells = [["-", "ready"], ["7 s, early return", "ready"], ["3 s, expired", "not ready"]]
    assert [row[9:] for row in table_of(three).rows] == cells
    assert mentions(report_page(three), "not ready in the run lost … a waited for 7 s … heal came early … wait expired")


def test_results_from_before_the_wait_still_open():
    stored = msgspec.to_builtins(CALM)
    del stored["waits"]
    assert msgspec.convert(stored, RunResult) == CALM


def test_other_versions_and_a_loop_that_began_again_are_remarked():
    odd = run("odd", site("a", 0.9), site("b", 0.8, version="cd", epochs=15))
    assert mentions(" ".join(remarks_on(odd, results(CALM, odd))), "different versions … b … 15.0 epochs … 10.0")


def test_a_site_s_complaint_about_a_ready_version_is_remarked():
    poor = replace(CALM, version=replace(VERSION, script_notes=("At b, it is far worse.",)))
    assert mentions(" ".join(remarks_on(poor, results(poor))), "At b, it is far worse")


def test_a_script_without_evaluate_gets_its_training_loss_and_a_note():
    plain = results(run("undisturbed", site("a", None), site("b", None, loss=1.5), metric=""))
    assert table_of(plain).rows[0][1:3] == ["0.25", "1.5"]
    assert mentions(legend_of(plain), "no `evaluate` … training loss")
    assert "training loss by seconds" in report_page(plain)


def test_the_report_shades_outages_and_breaks_the_curves_of_an_offline_site():
    page = report_page(results(replace(CALM, outages=(FaultSpan(kind="offline", sites=("b",), from_s=1, until_s=3),))))
    assert page.count("<rect") == 2, "in the chart of the scores, and in that of the epochs"
    assert page.count('stroke="#') == 2 * 2 * 2, "two stretches of two sites in two charts"


@pytest.mark.parametrize("kind", ["offline", "cut off"])
def test_the_report_explains_a_rising_score_only_after_a_cut(kind):
    page = report_page(results(replace(CALM, outages=(FaultSpan(kind=kind, sites=("b",), from_s=1, until_s=3),))))
    assert ("its score can rise" in page) == (kind == "cut off")


def test_the_report_of_a_failure_has_its_last_lines_as_text():
    failed = run("<i>", site("a", 0.9), site("b", 0.8), failure="site b: <b>", last_lines=("<script>",), version=None)
    both = results(CALM, failed)
    assert table_of(both).rows[1][:4] == ["<i>", "-", "-", "no result"]
    page = report_page(both)
    assert "&lt;script&gt;" in page
    assert not any(tag in page for tag in ("<i>", "<b>", "<script>", "<train>"))
