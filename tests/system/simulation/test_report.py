"""The report, its plots, and their independence of matplotlib settings."""

import base64
import html.parser
import math
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import matplotlib as mpl
import msgspec
import numpy as np
import pytest
from click.testing import CliRunner

from netsim.experiments.report import page as page_module
from netsim.experiments.report.conclusion import conclusion
from netsim.experiments.report.curves import Pool
from netsim.experiments.report.graph_layout import by_degree, by_forces, layout
from netsim.experiments.report.graph_plots import graph_plots
from netsim.experiments.report.measured import RunArrays
from netsim.experiments.report.page import run_folders, write_report
from netsim.experiments.report.paper import _results_tex
from netsim.experiments.report.plots import pool_plots
from netsim.experiments.report.style import (
    bytes_unit,
    mark_events,
    new_figure,
    own_settings,
    plot_text,
    png,
    svg,
    time_unit,
)
from netsim.experiments.report_command import report
from netsim.results.run_folder import EventRecord, Run, RunPeer, RunWriter, read_run
from peer.errors import ConfigError, StoreError
from peer.versions.report.html import STYLE
from tests.netsim.experiments.synthetic import TIMING, scenario, write_synthetic
from tests.wording import mentions

PNG = b"\x89PNG\r\n\x1a\n"


class Page(html.parser.HTMLParser):
    """What a browser would make of a page: text, what it would load, tags that were not closed in order."""

    VOID = ("meta", "img", "br", "link")

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.text = ""
        self.loaded: list[str] = []
        self.tags: list[str] = []
        self.open: list[str] = []
        self.feed(path.read_text())
        self.close()
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.loaded += [value or "" for name, value in attrs if name in ("src", "href")]
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text += data


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("report")


@pytest.fixture(scope="module")
def folder(root: Path) -> Path:
    return write_synthetic(root / "run", num_peers=30, num_instants=11, share_byzantine=0.1)


@pytest.fixture(scope="module")
def page_of_one(root: Path, folder: Path) -> Page:
    write_report([folder], root / "one.html", png_folder=root / "png")
    return Page(root / "one.html")


def test_the_page_needs_nothing_but_itself(page_of_one: Page) -> None:
    assert page_of_one.loaded
    inside = ("data:image/svg+xml;base64,", "data:image/png;base64,")
    assert all(source.startswith(inside) for source in page_of_one.loaded)
    assert not {"script", "link", "iframe"} & set(page_of_one.tags)


def test_the_page_says_what_was_run_and_how_to_repeat_it(page_of_one: Page, folder: Path) -> None:
    record = read_run(folder).record
    for text in (
        record.scenario_hash,
        "murmuration sim hub-loss --seed 1",
        "peers with most neighbours crash",
        "m = 2",
    ):
        assert text in page_of_one.text
    assert "ended by" in page_of_one.text
    assert re.search(r"messages lost\s*12", page_of_one.text)


def test_the_page_begins_with_a_conclusion(page_of_one: Page, folder: Path) -> None:
    run = read_run(folder)
    before, end = (f"{100 * (row.accuracy_mean or 0):.1f} %" for row in (run.totals[4], run.totals[-1]))
    sentence = conclusion([Pool("", [run], {})])
    assert sentence.startswith(f"Mean accuracy goes from {before} before hub-loss to {end} (worst peer: ")
    assert "with 27 of 30 peers online" in sentence
    assert f"\n{run.record.name}\n{sentence}" in page_of_one.text


def test_the_table_of_a_paper_shows_little_traffic(folder: Path) -> None:
    run = read_run(folder)
    rows = {sent: msgspec.structs.replace(run.totals[-1], bytes_sent=sent) for sent in (0, 33_900, 2_500_000)}
    pools = [Pool(str(sent), [msgspec.structs.replace(run, totals=[row])], {}) for sent, row in rows.items()]
    assert mentions(_results_tex(pools), "$0.000$ … $0.034$ … $2.500$")


def test_a_conclusion_ranks_settings_and_admits_overlap(folder: Path) -> None:
    run = read_run(folder)

    def pool(label: str, *finals: float | None) -> Pool:
        rows = [msgspec.structs.replace(run.totals[-1], accuracy_mean=final) for final in finals]
        return Pool(label, [msgspec.structs.replace(run, totals=[row]) for row in rows], {})

    ranked = "Mean accuracy ends highest with b (90.0 %) and lowest with a (50.0 %)"
    assert conclusion([pool("a", 0.5, 0.5), pool("b", 0.9, 0.9), pool("c", None)]) == f"{ranked}."
    assert conclusion([pool("a", 0.4, 0.6), pool("b", 0.9, 0.9)]).endswith("confidence intervals overlap.")
    assert conclusion([pool("a", 0.5), pool("b", 0.5)]) == "All 2 settings end at a mean accuracy of 50.0 %."
    assert mentions(conclusion([pool("a", 0.4, 0.6)]), "Over 2 runs … 50.0 %")
    assert conclusion([pool("a", None)]) == "No peer's accuracy was measured at the end."


def test_every_colour_of_the_page_has_a_dark_variant() -> None:
    light, dark = (set(re.findall(r"(--\w+):", root)) for root in re.findall(r":root \{.*", STYLE))
    assert light == dark == set(re.findall(r"var\((--\w+)\)", STYLE))
    assert "#" not in re.sub(r":root \{.*", "", STYLE)


def test_the_page_opens_with_the_disaster_and_ends_with_the_hash(page_of_one: Page, root: Path, folder: Path) -> None:
    assert re.findall(r'<figure id="([\w-]+)"', (root / "one.html").read_text())[:2] == ["disaster", "accuracy-time"]
    assert re.search(rf"{read_run(folder).record.scenario_hash}\s*Written by", page_of_one.text)


def test_the_plots_have_the_colours_of_the_page_on_both_screens(page_of_one: Page) -> None:
    plot = base64.b64decode(page_of_one.loaded[0].partition(",")[2]).decode()
    light, dark = (set(re.findall(r"(--\w+):", line)) for line in re.findall(r"svg \{.*", plot))
    assert light == dark == set(re.findall(r"var\((--\w+)\)", plot))
    assert not re.search("#ffffff|#222222|#000000", plot)


@pytest.mark.parametrize(
    ("name", "later_s", "caption"), [("accuracy-rounds", 0.0, ""), ("accuracy-time", 0.3, "Rings: hub-loss.")]
)
def test_events_are_marked_on_every_axis_and_on_each_curve_if_they_differ(
    folder: Path, name: str, later_s: float, caption: str
) -> None:
    run = read_run(folder)
    (event,) = run.record.events
    moved = msgspec.structs.replace(event, at_s=event.at_s + later_s * run.totals[-1].at_s)
    other = msgspec.structs.replace(run, record=msgspec.structs.replace(run.record, events=[moved]))
    (plot,) = pool_plots([Pool("a", [run], {}), Pool("b", [other], {})], only=name)
    assert plot.caption.endswith(caption)
    assert [text.get_text() for text in plot.figure.axes[0].texts] == ([] if caption else ["hub-loss"])


def test_every_plot_is_on_the_page_and_a_file(page_of_one: Page, root: Path) -> None:
    files = sorted(path.stem for path in (root / "png").iterdir())
    assert files == [
        "accuracy-bytes", "accuracy-groups", "accuracy-peers", "accuracy-time", "alive-time", "consensus-time",
        "disaster", "final-accuracy", "graph-after", "graph-before", "loss-time", "rounds-time", "traffic-time",
    ]  # fmt: skip
    assert all((root / "png" / f"{name}.png").read_bytes().startswith(PNG) for name in files)
    assert page_of_one.tags.count("img") == len(files)


def test_seeds_are_pooled_and_scenarios_compared(root: Path) -> None:
    folders = [
        write_synthetic(
            root / f"{hash_}-{seed}", seed=seed, num_peers=12, num_instants=5 + seed, settings=scenario(**links),
            hash_=hash_ * 64, final=final,
        )
        for hash_, final, links in (("a", 0.9, {"links": {"loss": 0.0}}), ("b", 0.5, {"links": {"loss": 0.3}}))
        for seed in (1, 2)
    ]  # fmt: skip
    write_report(folders, root / "many.html")
    page = Page(root / "many.html")
    assert re.search(r"links.loss = 0.0\s*2", page.text)
    assert re.search(r"links.loss = 0.3\s*2", page.text)
    assert page.text.count("murmuration sim hub-loss --seed 2") == 2
    assert "never" in page.text  # half as accurate: the upper thresholds are out of reach
    assert page.tags.count("img") == 11 + 4


def test_text_of_runs_is_never_markup(root: Path, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("netsim.experiments.report.page.svg", lambda figure: b"")  # see test_any_text_can_be_drawn
    evil = "<script>alert(1)</script>&$x^{$ _"
    run = read_run(folder)
    record = msgspec.structs.replace(
        run.record,
        name=evil,
        command=evil,
        counters={evil: 1},
        scenario={"name": evil, "about": evil, evil: {evil: evil}},
        events=[EventRecord(at_s=1.0, name=evil, text=evil, peers=[])],
        peers=[msgspec.structs.replace(peer, group=f"_{evil}{peer.id[-1]}") for peer in run.record.peers[:2]],
        edges_before=[[0, 1]],
        edges_after=[],
        alive_after=[0],
    )
    target = root / "evil"
    with RunWriter(target) as writer:
        for row in run.totals[:2]:
            writer.row(row, _columns(len(record.peers)))
        writer.finish(record, msgspec.structs.replace(TIMING, machine=evil))
    write_report([target], root / "evil.html")
    page = Page(root / "evil.html")
    assert "script" not in page.tags
    assert page.text.count(evil) >= 8


def _columns(num_peers: int, accuracy: float = 0.5) -> dict[str, Any]:
    return {
        "peer": np.arange(num_peers),
        "round": np.zeros(num_peers),
        "accuracy": np.full(num_peers, accuracy),
        "alive": np.ones(num_peers),
        "degree": np.zeros(num_peers),
        "bytes_in": np.zeros(num_peers),
        "bytes_out": np.zeros(num_peers),
    }


def test_a_run_of_which_little_is_known_is_shown_all_the_same(root: Path, folder: Path) -> None:
    run = read_run(folder)
    unknown = dict.fromkeys(name for name in run.totals[0].__struct_fields__ if name.startswith("accuracy"))
    row = msgspec.structs.replace(run.totals[0], **unknown, consensus=None, loss_mean=None, bytes_sent=0)
    record = msgspec.structs.replace(
        run.record, peers=[RunPeer(id="lonely", group="", samples=0)], events=[], counters={}, command="",
        alive_after=[], edges_before=[], edges_after=[], scenario={},
    )  # fmt: skip
    with RunWriter(root / "little") as writer:
        writer.row(row, _columns(1, math.nan))
        writer.finish(record, TIMING)
    write_report([root / "little"], root / "little.html")
    assert "No event" in Page(root / "little.html").text
    shutil.copytree(root / "little", root / "little2")
    write_report([root / "little", root / "little2"], root / "little.html")
    assert "never" not in Page(root / "little.html").text


def test_neither_the_dead_nor_attackers_have_a_final_accuracy(folder: Path) -> None:
    measured = RunArrays(read_run(folder))
    final = measured.final_accuracy()
    record = measured.record
    assert np.isnan(final[[peer for event in record.events for peer in event.peers]]).all()
    assert np.isnan(final[[place for place, peer in enumerate(record.peers) if peer.is_byzantine]]).all()
    assert np.isfinite(final).sum() == 27 - sum(peer.is_byzantine for peer in record.peers)


def test_what_is_said_of_a_peer_that_is_gone_is_not_its_accuracy(root: Path, folder: Path) -> None:
    run = read_run(folder)
    with RunWriter(root / "gone") as writer:
        writer.row(run.totals[0], _columns(3) | {"alive": np.array([True, False, True])})
        writer.finish(run.record, TIMING)
    final = RunArrays(read_run(root / "gone")).final_accuracy()
    assert np.isfinite(final[:3]).tolist() == [True, False, True]


def test_an_unchanged_graph_is_drawn_once(root: Path) -> None:
    run = read_run(write_synthetic(root / "calm", num_peers=12, num_instants=3, share_lost=0.0, has_positions=True))
    graphs = graph_plots(run.record, RunArrays(run).final_accuracy())
    assert [plot.name for plot in graphs] == ["graph"]
    assert mentions(graphs[0].caption, "12 peers, 20 edges. … drawn near")


def test_a_map_is_drawn_where_it_shows_something(root: Path) -> None:
    record = read_run(write_synthetic(root / "map", num_peers=12, num_instants=3, has_positions=True)).record
    ring = np.array([(i, (i + 1) % 12) for i in range(12)])
    circle = [[math.cos(i * math.pi / 6), math.sin(i * math.pi / 6)] for i in range(12)]
    far = [circle[5 * i % 12] for i in range(12)]

    def says(places: list[list[float]], events: list[EventRecord]) -> str:
        peers = [msgspec.structs.replace(peer, position=at) for peer, at in zip(record.peers, places, strict=True)]
        return layout(msgspec.structs.replace(record, peers=peers, events=events), ring)[1]

    assert says(circle, []).startswith("Places are those of the scenario")
    assert says(far, []).startswith("Linked peers are drawn near")
    assert says(far, record.events).startswith("Places are those of the scenario")


def test_many_edges_are_sampled_and_that_is_said(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("netsim.experiments.report.graph_plots.MAX_EDGES", 10)
    run = read_run(write_synthetic(root / "dense", num_peers=12, num_instants=3, share_lost=0.0))
    (plot,) = graph_plots(run.record, RunArrays(run).final_accuracy())
    assert "10 of 20 edges are drawn" in plot.caption


@pytest.mark.parametrize("num_peers", [1, 2, 3, 40])
def test_layouts_are_finite_apart_and_the_same_each_time(num_peers: int) -> None:
    ring = np.array([(i, (i + 1) % num_peers) for i in range(num_peers)])[num_peers == 1 :]
    for placed in (by_degree, by_forces):
        points = placed(num_peers, ring)
        assert np.isfinite(points).all()
        assert np.array_equal(points, placed(num_peers, ring))
        distance = np.linalg.norm(points[:, None] - points[None], axis=2) + 9 * np.eye(num_peers)
        assert distance.min() > 0.01


def test_forces_draw_linked_peers_near_each_other() -> None:
    cliques = np.array([(a, b) for a in range(20) for b in range(a) if a % 2 == b % 2])
    points = by_forces(20, cliques)
    distance = np.linalg.norm(points[:, None] - points[None], axis=2)
    same = np.equal.outer(np.arange(20) % 2, np.arange(20) % 2)
    assert distance[same].mean() < 0.6 * distance[~same].mean()


def test_the_best_connected_are_in_the_middle_of_the_sunflower() -> None:
    star = np.array([(3, other) for other in range(10) if other != 3])
    assert np.linalg.norm(by_degree(10, star), axis=1).argmin() == 3


def _texts(events: list[EventRecord]) -> list[tuple[str, float]]:
    _, (axes,) = new_figure("title")
    axes.plot([0, 100], [0, 1])
    mark_events([axes], events, time_unit(100))
    return [(text.get_text(), text.get_position()[1]) for text in axes.texts]


def _at(at_s: float, name: str = "crash") -> EventRecord:
    return EventRecord(at_s=at_s, name=name, text="", peers=[])


def test_events_at_nearly_the_same_time_are_one_line() -> None:
    assert [text for text, _ in _texts([_at(10), _at(10.5), _at(11), _at(50), _at(50.1, "heal")])] == [
        "crash x3",
        "crash",
        "heal",
    ]


def test_labels_that_would_overlap_stand_in_rows() -> None:
    rows = [row for _, row in _texts([_at(10, "partition"), _at(14, "hub-loss"), _at(80, "heal")])]
    assert rows[0] == rows[2] < rows[1]


def test_churn_is_marks_along_the_edge() -> None:
    assert [text for text, _ in _texts([_at(at) for at in range(0, 100, 3)])] == ["34 events"]


def test_units_fit_the_axis() -> None:
    assert [time_unit(at_s).name for at_s in (0, 200, 1000, 20_000, 1e6)] == [
        "seconds", "seconds", "minutes", "hours", "days",
    ]  # fmt: skip
    assert [bytes_unit(most).name for most in (0, 5000, 3e6, 5e9)] == ["bytes", "kB", "MB", "GB"]


@pytest.mark.parametrize("text", ["$x^{$", "a$b", "_hidden", "\x1b[2J", "名前", "a\nb"])
def test_any_text_can_be_drawn(text: str) -> None:
    figure, (axes,) = new_figure(text)
    axes.plot([0, 1], [0, 1], label=plot_text(text))
    axes.legend()
    assert len(axes.get_legend_handles_labels()[0]) == 1
    assert png(figure).startswith(PNG)
    assert svg(figure) == svg(figure)


def test_a_folder_of_runs_stands_for_them(root: Path, folder: Path, tmp_path: Path) -> None:
    for name in ("b", "a", "c.part"):
        shutil.copytree(folder, tmp_path / "runs" / name)
    assert run_folders([tmp_path / "runs", folder, folder]) == [
        tmp_path / "runs" / "a",
        tmp_path / "runs" / "b",
        folder,
    ]


def test_a_run_without_measurements_is_one_line(folder: Path, tmp_path: Path) -> None:
    shutil.copytree(folder, tmp_path / "run")
    (tmp_path / "run" / "totals.jsonl").write_bytes(b"")
    with pytest.raises(ConfigError, match="nothing was measured"):
        write_report([tmp_path / "run"], tmp_path / "page.html")


def test_a_page_that_cannot_be_written_is_one_line(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page_module, "_of_one", lambda run: ("", "", []))
    (tmp_path / "file").touch()
    with pytest.raises(StoreError, match=r"cannot write .*file"):
        write_report([folder], tmp_path / "file" / "page.html")


def test_the_command_hands_over_what_it_was_given(
    tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[Any] = []
    monkeypatch.setattr(
        "netsim.experiments.report_command.write_report", lambda *args, **more: calls.append((args, more)) or [tmp_path]
    )
    monkeypatch.setattr("netsim.experiments.report_command.read_runs", lambda _: [read_run(folder)])
    ran = CliRunner().invoke(
        report, ["a", "b", "--out", "x.html", "--png", "dir", "--group-by", "links.loss", "--name", "c"]
    )
    assert ran.exit_code == 0, ran.output
    assert "c: " in ran.stderr
    options = {"png_folder": Path("dir"), "group_by": "links.loss", "names": ("c",), "panels": ""}
    assert calls == [(((Path("a"), Path("b")), Path("x.html")), options)]
    assert "Report: x.html" in ran.output
    assert CliRunner().invoke(report, []).exit_code == 2


def test_no_plot_needs_a_screen(folder: Path) -> None:
    assert isinstance(read_run(folder), Run)
    assert "matplotlib.pyplot" not in sys.modules


def test_a_pattern_may_also_match_the_page_of_a_sweep(tmp_path):
    runs, page = [tmp_path / "study-1", tmp_path / "study-2"], tmp_path / "study-sweep.html"
    assert run_folders([*runs, page]) == runs
    assert run_folders([page]) == [page]  # which is then said to be no run


ROOT = Path(__file__).parents[3]


def picture():
    with own_settings():
        figure, (axes,) = new_figure("title")
        axes.plot([1, 2], [3, 4])
        return svg(figure)


def test_a_style_that_the_user_has_chosen_changes_no_figure():
    plain = picture()
    changes = {"font.size": 30, "lines.linewidth": 9, "axes.facecolor": "red", "savefig.transparent": True}
    with mpl.rc_context(changes):
        assert picture() == plain
        assert mpl.rcParams["font.size"] == 30  # as it was


def test_settings_of_ours_hold_within():
    with own_settings({"font.size": 5, "svg.fonttype": "none"}):
        assert (mpl.rcParams["font.size"], mpl.rcParams["svg.fonttype"]) == (5, "none")


@pytest.mark.parametrize("backend", ["module://matplotlib_inline.backend_inline", "svg"])
def test_the_backend_of_a_notebook_does_not_matter(tmp_path, backend):
    (tmp_path / "matplotlibrc").write_text("axes.facecolor: red\nfigure.dpi: 7\n")
    code = (
        "import os\n"
        "from netsim.experiments.report.style import own_settings\n"
        "with own_settings():\n"
        "    import matplotlib as mpl\n"
        "    print(mpl.rcParams['axes.facecolor'])\n"
        "print(mpl.rcParams['axes.facecolor'], os.environ['MPLBACKEND'], dict.get(mpl.rcParams, 'backend') == 'svg')\n"
    )
    env = {**os.environ, "MPLBACKEND": backend, "PYTHONPATH": str(ROOT)}
    done = subprocess.run([sys.executable, "-c", code], env=env, cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.splitlines() == ["white", f"red {backend} {backend == 'svg'}"], done.stderr
