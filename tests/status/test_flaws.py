"""A bad version is never presented as a success."""

import pytest
from msgspec.structs import replace

from peer.evaluation.metrics import COMMON, HELD_OUT
from peer.status.device import GainStatus
from peer.status.site_figures import SetFigures, SiteFigures, flaw_of, is_far_worse
from peer.status.versions import SiteRow, VersionRow, VersionStatus

SITES = (SiteRow(peer="a", name="north", rows=9, share=1.0), SiteRow(peer="b", name="west", rows=9, share=0.0))
ROW = VersionRow(number=1, hash="ab" * 32, cid="", round=9, made_s=0.0, reason="finish", members=2, sites=SITES)


@pytest.mark.parametrize(
    ("metric", "value", "num_classes", "flaw"),
    [
        ("accuracy", 0.087, 10, "near chance"),
        ("accuracy", 0.53, 2, "near chance"),
        ("accuracy", 0.04, 1000, ""),
        ("accuracy", 0.6, 2, ""),
        ("R²", -0.2, 0, "near chance"),
        ("R²", 0.1, 0, ""),
        ("dice", 0.0, 0, ""),
    ],
)
def test_near_chance(metric, value, num_classes, flaw):
    assert flaw_of(SetFigures(metric, value, 1.0, 400, num_classes=num_classes), []) == flaw


def test_far_worse_needs_enough_rows_and_half_of_the_sites():
    figures = SetFigures("accuracy", 0.6, 1.0, 400, num_classes=10)
    assert is_far_worse(figures, 0.9)
    assert not is_far_worse(figures, 0.8)
    assert not is_far_worse(replace(figures, rows=20), 0.9)
    worse, fine = SiteFigures(figures, is_far_worse=True), SiteFigures(figures)
    assert [flaw_of(figures, [worse, fine, *more]) for more in ([], [fine])] == ["far worse", ""]


def test_status_names_the_flaw_and_advises_no_export():
    words = VersionStatus(state="ready", current=replace(ROW, flaw="near chance")).in_words()
    assert "Version 1 is hardly better than guessing" in words
    assert "ready" not in words
    assert "export" not in words


def test_status_names_a_site_without_a_share():
    assert "It has not learned from west." in VersionStatus(state="ready", current=ROW).in_words()


@pytest.mark.parametrize(
    ("second", "flaw"),
    [({}, "worse than alone"), ({"margin": 0.2}, ""), ({"alone": 0.62, "margin": 0.001}, ""), ({"data": HELD_OUT}, "")],
)
def test_worse_than_alone_needs_clear_proof_from_every_site(second, flaw):
    gain = GainStatus(together=0.615, alone=0.78, margin=0.04, data=COMMON)
    sites = [SiteFigures(gain=gain), SiteFigures(gain=replace(gain, **second))]
    assert flaw_of(None, sites) == flaw
    assert not flaw_of(None, [*sites, SiteFigures()])
