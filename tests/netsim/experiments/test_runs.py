"""Runs from Python: tables, plots, and what a paper needs of them."""

import csv
import importlib.util
import math
import subprocess
import sys
from functools import partial

import pyarrow as pa
import pytest
from scipy import stats
from tensorboardX.proto.event_pb2 import Event

import murmuration
from netsim.experiments import running
from netsim.experiments.report import paper
from netsim.experiments.report.paper import latex
from netsim.experiments.report.style import COLUMN, parse_style
from netsim.results import run_folder
from netsim.results.run_folder import COLUMNS, TotalsRow
from peer.cli.main import exit_code_of
from peer.errors import ConfigError
from tests.netsim.experiments.inline import inline_executor
from tests.netsim.experiments.synthetic import scenario, write_synthetic

SEEDS = (1, 2, 3)
LOSSES = {"a": 0.0, "b": 0.3}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    for letter, loss in LOSSES.items():
        for seed in SEEDS:
            settings = scenario(links={"loss": loss})
            final = 0.9 - loss + 0.01 * seed * (letter == "b")
            write_synthetic(
                folder / f"{letter}{seed}", seed=seed, num_peers=8, num_instants=4, settings=settings,
                hash_=letter * 64, final=final,
            )  # fmt: skip
    return folder


@pytest.fixture(scope="module")
def runs(folder):
    return murmuration.results(folder)


def test_tables_say_of_each_row_which_run_it_is_of(runs):
    from pandas import DataFrame

    final, totals, peers = runs.final(), runs.totals(), runs.peers()
    assert isinstance(final, DataFrame)
    assert (len(final), len(totals), len(peers)) == (6, 6 * 4, 6 * 4 * 8)
    assert list(final.columns) == ["run", "seed", "links.loss", *TotalsRow.__struct_fields__]
    assert list(final["seed"]) == 2 * [*SEEDS]
    assert dict(final.groupby("links.loss")["accuracy_mean"].count()) == {0.0: 3, 0.3: 3}
    assert list(peers.columns) == ["run", "seed", "links.loss", "id", "group", "at_s", *COLUMNS]
    assert set(peers["group"]) == {"phones", "sensors"}


def test_without_pandas_tables_are_those_of_pyarrow(runs, monkeypatch):
    found = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "pandas" else found(name))
    assert isinstance(runs.final(), pa.Table)
    assert runs.final().column("links.loss").to_pylist() == [0.0] * 3 + [0.3] * 3


def test_a_plot_is_a_line_and_a_file(runs, tmp_path):
    picture = runs.plot(names=["without", "with losses"], style="60 mm, 7 pt, STIXGeneral")
    assert picture._repr_png_().startswith(b"\x89PNG")
    assert [text.get_text() for text in picture.figure.legends[0].get_texts()] == ["without", "with losses"]
    assert picture.figure.get_size_inches()[0] == pytest.approx(60 / 25.4)
    axes = picture.figure.axes[0]
    assert (axes.xaxis.label.get_size(), axes.xaxis.label.get_name()) == (7.0, "STIXGeneral")
    assert picture.figure.get_suptitle() == ""
    picture.save(tmp_path / "a.pdf")
    assert (tmp_path / "a.pdf").read_bytes().startswith(b"%PDF")
    with pytest.raises(ConfigError, match=r"a\.doc: end its name in \.pdf, \.svg, \.png"):
        picture.save(tmp_path / "a.doc")


def test_tensorboard_reads_the_curves(runs, tmp_path):
    folder = runs.event_files(tmp_path / "events")
    assert sorted(path.name for path in folder.iterdir()) == sorted(run.folder.name for run in runs)
    run, told = runs[0], {}
    (path,) = (folder / run.folder.name).iterdir()
    data, place = path.read_bytes(), 0
    while place < len(data):  # length, its checksum, an event, its checksum
        size = int.from_bytes(data[place : place + 8], "little")
        event = Event.FromString(data[place + 12 : place + 12 + size])
        for value in event.summary.value:
            told.setdefault(value.tag, []).append((event.step, event.wall_time, value.simple_value))
        place += size + 16
    expected = [(row.round_median, row.at_s, pytest.approx(row.accuracy_mean, rel=1e-6)) for row in run.totals]
    assert told["accuracy_mean"] == expected


def test_what_there_is_no_plot_of(runs):
    with pytest.raises(ConfigError, match=r"no plot 'acuracy'.*accuracy-time, worst-time"):
        runs.plot("acuracy")
    with pytest.raises(ConfigError, match=r"1 names for 2 curves: .* links.loss = 0.0; links.loss = 0.3"):
        runs.plot(names=["one"])


def test_a_paper_gets_figures_and_tables(folder, tmp_path, monkeypatch):
    monkeypatch.setattr("netsim.experiments.report.page._of_many", lambda *_: ("", "", []))  # the page: test_report
    monkeypatch.setattr(paper, "pool_plots", partial(paper.pool_plots, only="accuracy-time"))
    names = ["--name", "none", "--name", "30 % & more"]
    code = exit_code_of(["report", str(folder), "--out", str(tmp_path / "r.html"), "--paper", str(tmp_path), *names])
    assert code == 0
    figures, tables = (
        ["accuracy-time.pdf", "accuracy-time.svg"],
        ["results.csv", "results.tex", "tests.csv", "tests.tex"],
    )
    assert sorted(path.name for path in tmp_path.iterdir()) == sorted([*figures, *tables, "r.html"])
    assert r"30 \% \& more & $" in (tmp_path / "results.tex").read_text()
    rows = list(csv.DictReader((tmp_path / "tests.csv").read_text().splitlines()))
    assert [(row["name"], row["less"], row["measure"], row["pairs"]) for row in rows] == [
        ("30 % & more", "none", "accuracy_mean", "3"),
        ("30 % & more", "none", "accuracy_min", "3"),
    ]
    finals = murmuration.results(folder).final()
    values = [finals[finals["links.loss"] == loss]["accuracy_mean"].to_numpy() for loss in LOSSES.values()]
    assert float(rows[0]["difference"]) == pytest.approx((values[1] - values[0]).mean())
    assert float(rows[0]["p_t"]) == pytest.approx(stats.ttest_rel(values[1], values[0]).pvalue)
    assert float(rows[0]["p_wilcoxon"]) == pytest.approx(0.25)  # the least of three pairs


def test_without_scipy_differences_have_no_p(runs, monkeypatch):
    monkeypatch.setattr(paper, "has_tests", lambda: False)
    first = paper.comparisons(runs._pools())[0]
    assert first.difference.num_runs == 3
    assert math.isnan(first.p_t)


def test_holm():
    assert paper.holm([0.01, 0.04, math.nan, 0.03]) == pytest.approx([0.03, 0.06, math.nan, 0.06], nan_ok=True)


@pytest.mark.parametrize(
    ("text", "width_in", "points", "font"),
    [("", 88 / 25.4, 8.0, ""), (COLUMN, 88 / 25.4, 8.0, ""), ("7pt, Times New, 3.5 in", 3.5, 7.0, "Times New")],
)
def test_a_look_is_one_setting(text, width_in, points, font):
    assert parse_style(text)[:3] == (pytest.approx(width_in), points, font)


def test_looks_that_are_none():
    with pytest.raises(ConfigError, match=r"width from 1 to 40"):
        parse_style("8800 mm")


def test_latex():
    assert latex("a_b {5 %} ~ \\x^2") == r"a\_b \{5 \%\} \textasciitilde{} \textbackslash{}x\textasciicircum{}2"


def test_each_column_is_explained():
    assert tuple(run_folder.TOTALS_COLUMN_DOCS) == TotalsRow.__struct_fields__
    assert tuple(run_folder.PEERS_COLUMN_DOCS) == ("at_s", *COLUMNS)


TINY = """
name = "tiny"
peers = { count = 3 }
topology = { family = { name = "complete" } }
rounds = { total = 1 }
data = { samples_per_peer = 8 }
measure = { test_samples = 20 }
"""


def test_simulate_does_what_the_commands_do(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(running, "_executor", inline_executor)
    (tmp_path / "tiny.toml").write_text(TINY)
    options = {"over": {"peers.count": [3, 4]}, "seeds": [7], "out": tmp_path / "runs"}
    runs = murmuration.simulate(tmp_path / "tiny.toml", {"links.loss": 0.1}, **options, progress=False)
    assert capsys.readouterr().out == ""
    assert list(runs.final()["peers.count"]) == [3, 4]
    assert {run.record.seed for run in runs} == {7}
    assert runs[0].record.command.endswith("--seed 7 --set links.loss=0.1 --set peers.count=3")


@pytest.mark.slow  # test_campaign.py has the same for workers that load no torch
@pytest.mark.processes
def test_a_script_needs_no_guard_for_its_workers(tmp_path):
    (tmp_path / "tiny.toml").write_text(TINY)
    (tmp_path / "script.py").write_text(
        "import murmuration\nprint('once')\nprint(len(murmuration.simulate('tiny.toml', progress=False)))\n"
    )
    done = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("once\n1\n", "")


def test_importing_murmuration_is_cheap():
    code = "import sys, murmuration; print({'torch', 'numpy', 'netsim', 'msgspec', 'matplotlib'} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "set()\n"
