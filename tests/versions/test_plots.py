"""The report plots a model's answers only if the rows can show what the model does."""

import pytest

from peer.status.site_figures import AnswerGroup, SetFigures, SiteFigures, pooled
from peer.versions.report.plots import answer_plots


@pytest.mark.parametrize(
    ("num_sites", "ill_by_group", "is_drawn"),
    [(4, [5], False), (30, [2], False), (1, [0, 0, 0, 9], False), (1, [0, 0, 1, 9], True), (4, [1, 5, 9], True)],
)
def test_roc_needs_several_groups_at_a_site_and_ten_rows_of_each_class(num_sites, ill_by_group, is_drawn):
    groups = tuple(AnswerGroup(10, ill, ill, 1.0) for ill in ill_by_group)
    site = SiteFigures(SetFigures("accuracy", 0.8, 0.4, 10 * len(groups), num_classes=2, groups=groups))
    assert any("ROC" in plot for plot in answer_plots(pooled([site] * num_sites))) == is_drawn
