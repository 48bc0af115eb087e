"""No page has overflowing or squeezed text on a phone, a laptop or a wide screen."""

from pathlib import Path

import pytest
import trio

from netsim.experiments.report.page import write_report
from peer.cli.swarm.versions import write_version_report
from peer.control.page import Page
from peer.core.rounds.round_time import RoundTime
from peer.status.versions import SiteRow, VersionRow, VersionStatus
from tests.cli.model.test_versions import FOLDER, site_of
from tests.control.a_status import PEER
from tests.netsim.experiments.synthetic import scenario, write_synthetic
from tests.page.a_view import a_swarm, history
from tests.page.browser import BROKEN_TEXT, PROGRAM

pytestmark = [pytest.mark.processes, pytest.mark.skipif(PROGRAM is None, reason="there is no Chromium")]

WIDTHS = (390, 1100, 1600)
ROUND_TIME = RoundTime(12.0, 8.0, 1.5, "12D3KooWmember00000002", 7.0)
REPEATED = "Repeated epochs: 3 to 14 at budapest@lab, to include long-beach@pc7."
VERSION = VersionRow(
    number=1, hash="ab" * 32, cid="", round=412, made_s=0, reason="last round", members=4, metric="accuracy",
    value=0.833, rows=540, sites=(SiteRow(peer=PEER, name="", rows=100, share=0.37, value=0.61),),
)  # fmt: skip
SCRIPT = VersionStatus(
    state="ready", current=VERSION, missed_epochs=(("long-beach@pc7", 2.5),), repeat_notes=(REPEATED,)
)


def broken_text(browser, url, width, screenshot):
    browser.open(url, width=width)
    browser.wait_for("document.querySelector('#chart polyline, table.facts, figure')")
    browser.screenshot(screenshot)
    return browser.evaluate(BROKEN_TEXT)


@pytest.mark.parametrize("changes", [{}, {"version": SCRIPT, "gain": None}], ids=["table", "script"])
async def test_the_page_of_a_device(tmp_path, nursery, browser, changes):
    page = Page(lambda: a_swarm(7, round_time=ROUND_TIME, **changes), history)
    await nursery.start(page.run)
    for width in WIDTHS:
        url = (await page.open()).url
        assert await trio.to_thread.run_sync(broken_text, browser, url, width, tmp_path / f"{width}.png") == []
    text = browser.evaluate("document.body.innerText")
    assert "Last round: 12.0 s training" in text
    assert (f"Missed epochs: 2.5 at long-beach@pc7. {REPEATED}" in text) == bool(changes)
    assert browser.evaluate("document.querySelector('#chart .outage').textContent").startswith("Rounds 150 to 220")


def test_the_report_of_a_version(tmp_path, monkeypatch, browser):
    monkeypatch.chdir(tmp_path)
    site_of().add_version(("A", "B", "C"))
    write_version_report(FOLDER, None, Path("report.html"))
    for width in WIDTHS:
        assert broken_text(browser, (tmp_path / "report.html").as_uri(), width, tmp_path / f"{width}.png") == []


def test_the_report_of_a_study(tmp_path, browser):
    folders = [
        write_synthetic(
            tmp_path / f"{loss}-{seed}",
            seed=seed,
            num_peers=10,
            num_instants=4,
            settings=scenario(links__loss=loss / 10),
            hash_=f"{loss}" * 64,
        )
        for loss in (0, 1)
        for seed in (1, 2)
    ]
    write_report(folders, tmp_path / "report.html")
    for width in WIDTHS:
        assert broken_text(browser, (tmp_path / "report.html").as_uri(), width, tmp_path / f"{width}.png") == []


def test_the_check_finds_both_faults(tmp_path, browser):
    page = tmp_path / "bad.html"
    page.write_text('<figure><p style="width: 1em; overflow-wrap: anywhere">Sent<p><nobr>' + "wide " * 100)
    found = broken_text(browser, page.as_uri(), 1100, tmp_path / "bad.png")
    assert set(found) == {"is squeezed: Sent", "overflows: wide"}
