"""The report plots a model's answers only if the rows can show what the model does."""

import re

import pytest

from peer.status.site_figures import AnswerGroup, SetFigures, SiteFigures, pooled
from peer.versions.report.plots import answer_plots, learning_curve


@pytest.mark.parametrize(
    ("num_sites", "ill_by_group", "is_drawn"),
    [(4, [5], False), (30, [2], False), (1, [0, 0, 0, 9], False), (1, [0, 0, 1, 9], True), (4, [1, 5, 9], True)],
)
def test_roc_needs_several_groups_at_a_site_and_ten_rows_of_each_class(num_sites, ill_by_group, is_drawn):
    groups = tuple(AnswerGroup(10, ill, ill, 1.0) for ill in ill_by_group)
    site = SiteFigures(SetFigures("accuracy", 0.8, 0.4, 10 * len(groups), num_classes=2, groups=groups))
    assert any("ROC" in plot for plot in answer_plots(pooled([site] * num_sites))) == is_drawn


def test_names_stay_clear_of_the_bars():
    plot = learning_curve([], "", {50: "v1"}, [("north", [(0, 50)]), ("south", [(0, 18), (38, 50)])], "<n>")
    assert "in which &lt;n&gt; saw" in plot
    bars = [
        (float(y), float(y) + float(height)) for y, height in re.findall(r'<rect [^>]*y="(\d+)"[^>]*t="(\d+)"', plot)
    ]
    baselines = [float(y) for y in re.findall(r'y="([\d.]+)"[^>]*>(?:north|south)<', plot)]
    assert (len(bars), len(baselines)) == (3, 2)
    assert all(line + 3 <= top or bottom <= line - 12 for top, bottom in bars for line in baselines)
