"""Figures for a paper: panels, names, legends, fonts, distributions, user metrics, and the graph over time."""

import hashlib
import itertools
import shutil

import msgspec
import numpy as np
import pytest

from netsim.experiments.report.curves import curves_and_panels, named, pools_of
from netsim.experiments.report.graph_plots import graph_strip, write_animation
from netsim.experiments.report.measured import RunArrays, metric_series
from netsim.experiments.report.plots import pool_plots
from netsim.experiments.report.run_plots import run_plots, violin
from netsim.experiments.report.style import installed_font, new_figure, own_settings, parse_style, svg, using_style
from netsim.results.histories import GRAPHS, GraphHistory, changes_of, states_at, write_metrics
from netsim.results.run_folder import read_run
from peer.errors import ConfigError
from tests.netsim.experiments.synthetic import scenario, write_synthetic
from topology.graph import Graph

MIXERS = ("median", "linear", "trimmed-mean")
FAMILIES = (("ring", {}), ("regular", {"degree": 16}), ("regular", {"degree": 4}))
LEGEND, TITLES = sorted(MIXERS), ["regular, degree = 4", "regular, degree = 16", "ring"]


@pytest.fixture(scope="module")
def seeds(tmp_path_factory):
    """Two runs of 5 measurements whose hubs are gone from the third, with a history of the graph and two metrics."""
    runs = []
    for seed in (1, 2):
        folder = write_synthetic(tmp_path_factory.mktemp("runs") / "run", seed=seed, num_peers=20, num_instants=5)
        runs.append(run := read_run(folder))
        record, names = run.record, [f"{peer:02}" for peer in range(20)]
        history = GraphHistory(folder, names)
        for row in run.totals:
            online, edges = (
                (range(20), record.edges_before) if row.at_s < 2 else (record.alive_after, record.edges_after)
            )
            history.add(
                row.at_s, Graph.from_edges((names[n] for n in online), ((names[a], names[b]) for a, b in edges))
            )
            values = enumerate([row.at_s, row.at_s + 2 * seed, np.nan])
            write_metrics(folder, row.at_s, {peer: {"F1 / $x": value, "never": np.inf} for peer, value in values})
    return runs


def like(run, **changes):
    settings = scenario(**changes)
    digest = hashlib.sha256(str(settings).encode()).hexdigest()
    return msgspec.structs.replace(
        run, record=msgspec.structs.replace(run.record, scenario=settings, scenario_hash=digest)
    )


@pytest.fixture(scope="module")
def nine(seeds):
    return [
        like(run, method={"mixer": {"name": mixer, "params": {}}}, topology__family={"name": name, "params": params})
        for mixer in MIXERS
        for name, params in FAMILIES
        for run in seeds
    ]


def drawn(pools, name, style="88 mm, 8 pt"):
    with using_style(parse_style(style)):
        (plot,) = pool_plots(pools, only=name)
        plot.figure.draw_without_rendering()
    return plot.figure


def assert_readable(figure):
    """The legend is inside the figure and below all axes, which are at least 25 mm high."""
    box = figure.legends[0].get_window_extent()
    assert 0 <= box.x0 < box.x1 <= figure.bbox.x1
    for axes in figure.axes:
        assert box.y1 <= axes.get_tightbbox().y0
        assert axes.bbox.height / figure.dpi > 1.0


@pytest.mark.parametrize("style", ["88 mm, 8 pt", "180 mm, 8 pt"])
def test_three_methods_on_three_graphs_are_three_panels(nine, style):
    figure = drawn(pools_of(nine), "accuracy-rounds", style)
    assert [axes.get_title().replace("\n", " ") for axes in figure.axes] == TITLES
    assert [text.get_text() for text in figure.legends[0].get_texts()] == LEGEND
    assert [len(axes.collections) for axes in figure.axes] == [3, 3, 3], "each curve has a band"
    assert len({frozenset(line.get_color() for line in axes.lines[:9]) for axes in figure.axes}) == 1
    assert_readable(figure)


def test_a_long_legend_takes_no_room_from_the_curves(nine):
    assert_readable(drawn(pools_of(nine, panels="none"), "accuracy-rounds"))


def test_curves_are_named_by_what_differs(nine, seeds):
    def labels(*changes):
        return [pool.label for pool in pools_of([like(seeds[0], **change) for change in changes])]

    assert [pool.label for pool in pools_of(nine)][:2] == ["median, ring", "median, regular, degree = 16"]
    one, other = ({"step": {"name": "sgd", "params": {"lr": lr}}, "batch_size": size} for lr, size in ((1, 8), (2, 4)))
    assert labels({"method": one}, {"method": other}) == ["step.lr = 1, batch_size = 8", "step.lr = 2, batch_size = 4"]
    assert labels({"recipe": "a", "method": one}, {"recipe": "b", "method": other}) == ["a", "b"]
    assert labels({"method": {}}, {"method": {"codec": {"name": "top-k", "params": {"k": 1}}}}) == ["no codec", "top-k"]
    file = {"topology__family": {"name": "file", "params": {"path": "/home/me/roads.gml"}}}
    assert labels({}, file) == ["barabasi-albert", "roads.gml"]


def test_the_user_chooses_panels_and_names(nine):
    assert curves_and_panels(pools_of(nine, panels="method.mixer")) == (TITLES, LEGEND)
    pools = pools_of(nine)
    assert curves_and_panels(named(pools, "abc")) == (list("abc"), TITLES)
    assert named(pools, "abcxyz")[0].label == "b, z"
    assert curves_and_panels(named(pools, "123456789")) == (list("123456789"), [""])
    with pytest.raises(ConfigError, match=r"2 names for 3 curves: .* linear; median; trimmed-mean; .* panels: regular"):
        named(pools, "ab")
    with pytest.raises(ConfigError, match=r"choose one of method.mixer, topology.family, none"):
        pools_of(nine, panels="links.loss")


def test_a_missing_font_is_reported_and_replaced(capsys):
    with using_style(parse_style("Times of Nowhere")):
        _, (axes,) = new_figure("")
        used = axes.set_xlabel("x").get_fontname()
    assert used.startswith(("Times", "Liberation Serif", "Nimbus Roman", "TeX Gyre Termes", "STIX"))
    assert capsys.readouterr().err == f"The font 'Times of Nowhere' is not installed, so the figures use {used}.\n"
    assert [installed_font(font) for font in ("dejavu serif", "DejaVu Serrif", "sans-serif", "?")] == [
        "DejaVu Serif", "DejaVu Serif", "sans-serif", "DejaVu Sans",
    ]  # fmt: skip


def test_a_violin_shows_median_and_quantiles_of_any_values():
    _, (axes,) = new_figure("")
    violin(axes, np.append(np.arange(101.0), np.nan), 3, "red")
    violin(axes, np.array([5.0, 5.0]), 4, "red")
    violin(axes, np.array([np.nan]), 5, "red")
    assert [line.get_xydata().tolist() for line in axes.lines] == [
        [[3, 10], [3, 90]],
        [[3, 50]],
        [[4, 5]] * 2,
        [[4, 5]],
    ]
    assert len(axes.collections) == 1


def test_a_user_metric_is_averaged_over_peers_and_seeds(seeds):
    assert list(metric_series(seeds[0])) == ["F1 / $x"]
    curve = drawn(pools_of(seeds), "metric-f1-x-time").axes[0].lines[0]
    assert curve.get_xydata().tolist() == [[at_s, at_s + 1.5] for at_s in range(5)]


def test_the_history_gives_the_graph_at_any_time(seeds):
    record, changes = seeds[0].record, changes_of(seeds[0])
    assert [change.at_s for change in changes] == [0, 2]
    before, after = states_at(changes, [1.9, 2.0])
    assert (len(before.online), sorted(map(list, before.edges))) == (20, record.edges_before)
    assert (sorted(after.online), sorted(map(list, after.edges))) == (record.alive_after, record.edges_after)


def test_the_strip_shows_the_graph_before_and_after_the_disaster(seeds):
    with using_style(parse_style("180 mm")):
        (plot,) = graph_strip(RunArrays(seeds[0]))
    pictures, record = plot.figure.axes[:4], seeds[0].record
    assert [axes.get_title().split("\n")[0] for axes in pictures] == ["1 s", "2 s, after hub-loss", "3 s", "4 s"]
    num_edges = [sum(map(len, axes.collections[0].get_segments())) / 2 for axes in pictures]
    assert num_edges == [len(record.edges_before), *[len(record.edges_after)] * 3]


def test_labels_on_the_page_stay_inside_their_figures_and_apart(seeds):
    with own_settings():
        wide, (axes,) = new_figure("A title that is too long for one line, so that it needs a second one")
        axes.plot([0, 100_000], [0, 5e7])
        axes.set(xlim=(0, 100_000), xlabel="x", ylabel="two\nlines")
        plots = {plot.name: plot.figure for plot in run_plots(seeds[0])}
        named_rows = pool_plots(pools_of(seeds), only="final-peers")[0].figure
        for figure in (wide, plots["accuracy-time"], plots["alive-time"], named_rows):
            svg(figure)
            figure.draw_without_rendering()
            parts = [one.get_tightbbox() for one in (*figure.texts, *figure.axes, *figure.legends)]
            assert all(figure.bbox.padded(1).contains(*corner) for part in parts for corner in part.corners())
            assert not any(one.overlaps(other) for one, other in itertools.combinations(parts, 2))
            assert sum(axes.bbox.width * axes.bbox.height for axes in figure.axes) > 0.25 * np.prod(figure.bbox.size)
            for axis in (axis for axes in figure.axes for axis in (axes.xaxis, axes.yaxis) if axis.label.get_text()):
                label = axis.label.get_window_extent()
                assert not any(label.overlaps(tick.get_window_extent()) for tick in axis.get_ticklabels()[1:-1])


def test_the_animation_has_a_frame_for_each_measurement(seeds, tmp_path):
    from PIL import Image

    write_animation(seeds[0], tmp_path / "new" / "a.gif")
    with Image.open(tmp_path / "new" / "a.gif") as gif:
        assert gif.n_frames == 5


@pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="ffmpeg is not installed")
def test_the_animation_as_mp4(seeds, tmp_path):
    write_animation(seeds[0], tmp_path / "a.mp4")
    assert (tmp_path / "a.mp4").read_bytes()[4:8] == b"ftyp"


def test_an_animation_that_cannot_be_made_is_one_line(seeds, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    old = msgspec.structs.replace(seeds[0], folder=tmp_path)
    for name, message in (("a.avi", r"\.gif or \.mp4"), ("a.mp4", "needs the program ffmpeg"), ("a.gif", "older")):
        with pytest.raises(ConfigError, match=message):
            write_animation(old, tmp_path / name)
    for line, message in (('{"at_s": 0, "joined": [20]}', "names peer 20"), ('{"at_s', "is not what a run leaves")):
        (tmp_path / GRAPHS).write_text(line)
        with pytest.raises(ConfigError, match=message):
            write_animation(old, tmp_path / "a.gif")
