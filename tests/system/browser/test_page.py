"""The page in a real browser: phone and desk, light and dark, with members whose names are markup."""

from pathlib import Path

import pytest
import trio

from peer.config.peer_file import WhenSettings
from peer.config.swarm_file import SwarmFile
from peer.control.handlers import page_actions
from peer.control.page import Page
from peer.errors import StoreError
from peer.learning.pauses import TrainingPauses
from peer.status.versions import SiteRow, VersionRow, VersionStatus
from peer.store.pause import Pause, PauseFile
from tests.control.a_status import PEER
from tests.control.some_jobs import JOBS
from tests.page.a_view import GAIN, MARKUP, a_round, a_swarm, a_view, history
from tests.page.browser import BROKEN_TEXT, PROGRAM, Browser
from tests.waiting import until
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.processes, pytest.mark.skipif(PROGRAM is None, reason="there is no Chromium")]

TEXT = "document.body.innerText"
CUT_OFF = """[...document.querySelectorAll('#graph text, #graph .mark')].filter((part) => {
  const [box, frame] = [part, part.ownerSVGElement].map((one) => one.getBoundingClientRect());
  return box.left < frame.left || box.right > frame.right || box.top < frame.top || box.bottom > frame.bottom;
}).map((part) => part.outerHTML)"""


def contrast(one: str, other: str) -> float:
    """Return the contrast of two colours `rgb(r, g, b)` (WCAG 2.2)."""

    def light(colour: str) -> float:
        parts = [int(part) / 255 for part in colour.strip("rgb()").split(", ")]
        linear = [part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts]
        return sum(weight * part for weight, part in zip((0.2126, 0.7152, 0.0722), linear, strict=True))

    low, high = sorted((light(one), light(other)))
    return (high + 0.05) / (low + 0.05)


async def test_another_metric_than_accuracy_has_its_name(
    tmp_path: Path, nursery: trio.Nursery, browser: Browser
) -> None:
    page = Page(lambda: a_view(metric="R²", accuracy_mixed=-0.25), history)
    await nursery.start(page.run)

    def look(url: str) -> None:
        browser.open(url, width=1280, scheme="light")
        browser.wait_for("document.querySelector('#chart polyline') !== null")
        assert browser.evaluate("document.title") == "digits: Learning at R² -0.25"
        text = browser.evaluate(TEXT)
        assert "R² over rounds" in text
        assert "ccuracy" not in text
        assert browser.evaluate("document.querySelector('#chart svg').getAttribute('aria-label')").startswith("R² of")
        assert "%" not in browser.evaluate("document.querySelector('#chart svg').textContent")
        browser.screenshot(tmp_path / "r2.png")

    await trio.to_thread.run_sync(look, (await page.open()).url)


async def test_it_shows_all_and_fits(tmp_path: Path, nursery: trio.Nursery, browser: Browser) -> None:
    rounds = (a_round(411, mixed=("hall-pi", "kitchen"), dropped=(MARKUP,)),)
    page = Page(lambda: a_view(gain=GAIN, recent_rounds=rounds), history)
    await nursery.start(page.run)

    def look(url: str, width: int, scheme: str) -> None:
        browser.open(url, width=width, scheme=scheme)
        browser.wait_for("document.querySelector('#chart polyline') !== null")
        assert browser.evaluate("document.title") == "digits: Learning at 96.9 %"
        assert browser.evaluate("document.documentElement.scrollWidth") <= width
        assert browser.evaluate("location.href").endswith("/")  # the token does not stay in the address
        text = browser.evaluate(TEXT)
        for words in (
            MARKUP,
            "7 minutes behind",
            "timedatectl set-ntp true",
            "hall-pi",
            "96.9 %",
            "38.0 MB",
            "relayed",
            "Together\n90.5 %",
            "Alone\n76.2 %",
            "the same 1,042 held-out samples of 3 devices",
            "5 online, 1 not answering, 1 lost",
            f"411\thall-pi, kitchen\t{MARKUP}",
        ):
            assert words in text
        assert browser.evaluate("document.querySelectorAll('img, table script').length") == 0
        colours = (
            "['#explains', '#day dt', '#cares code'].map((at) => getComputedStyle(document.querySelector(at)).color)"
        )
        sheets = (
            "['body', 'section', '#cares'].map((at) => getComputedStyle(document.querySelector(at)).backgroundColor)"
        )
        for ink, sheet in zip(browser.evaluate(colours), browser.evaluate(sheets), strict=True):
            assert contrast(ink, sheet) >= 4.5
        browser.screenshot(tmp_path / f"{width}-{scheme}.png")

    for width in (390, 1280):
        for scheme in ("light", "dark"):
            await trio.to_thread.run_sync(look, (await page.open()).url, width, scheme)


@pytest.mark.parametrize(("size", "num_links", "own_share"), [(4, 6, "10 %"), (50, 100, "0.1 %")])
async def test_it_leads_with_the_swarm_and_draws_it(
    tmp_path: Path, nursery: trio.Nursery, browser: Browser, size: int, num_links: int, own_share: str
) -> None:
    page = Page(lambda: a_swarm(size), history)
    await nursery.start(page.run)

    def count(selector: str) -> int:
        return browser.evaluate(f"document.querySelectorAll('#graph {selector}').length")

    def look(url: str, width: int, scheme: str) -> None:
        browser.open(url, width=width, scheme=scheme)
        browser.wait_for("document.querySelector('#chart polyline') !== null")
        assert browser.evaluate("document.querySelector('h1').innerText") == "Learning at 84.2 %"  # locally 93.8 %
        assert f"{19 * size} held-out samples of {size} members" in browser.evaluate(TEXT)
        assert (count(".mark"), count(".link"), count("rect.mark"), count(".relayed")) == (size, num_links, 1, 1)
        assert count(".exchange") == count(".near") - 1  # one neighbour has been silent for a minute
        assert own_share in browser.evaluate("document.querySelector('#graph .here title').textContent")
        assert browser.evaluate("document.querySelectorAll('img').length") == 0
        assert browser.evaluate("document.documentElement.scrollWidth") <= width
        assert browser.evaluate(CUT_OFF) == []
        browser.screenshot(tmp_path / f"{width}-{scheme}.png")

    for width, scheme in ((390, "light"), (390, "dark"), (1280, "light"), (1280, "dark")):
        await trio.to_thread.run_sync(look, (await page.open()).url, width, scheme)


async def test_it_leads_with_a_version_that_is_ready(nursery: trio.Nursery, browser: Browser) -> None:
    sites = (SiteRow(peer=PEER, name="", rows=100, share=0.37, value=0.61),)
    row = VersionRow(
        number=2, hash="ab" * 32, cid="", round=9, made_s=0, reason="finish", members=4, sites=sites,
        metric="accuracy", value=0.833, rows=54,
    )  # fmt: skip
    states = [VersionStatus(state="waiting", missing=(MARKUP,)), VersionStatus(state="ready", current=row)]
    page = Page(lambda: a_swarm(4, version=states[0]), history)
    await nursery.start(page.run)

    def look(url: str) -> None:
        browser.open(url, width=390, scheme="light")
        browser.wait_for(f"{TEXT}.includes('waiting for a majority')")
        assert browser.evaluate("document.querySelectorAll('img').length") == 0
        del states[0]
        browser.evaluate("look(), 0")
        browser.wait_for("document.querySelector('h1').innerText === 'Version 2 is ready at 83.3 %'")
        assert browser.evaluate("document.querySelector('#members .here').innerText").endswith("37 %\t61.0 %")

    await trio.to_thread.run_sync(look, (await page.open()).url)


async def test_it_invites_pauses_and_downloads(tmp_path: Path, nursery: trio.Nursery, browser: Browser) -> None:
    pauses = TrainingPauses(tmp_path, WhenSettings())
    folders: list[Path] = []

    async def export(folder: Path) -> Path:
        folders.append(folder)
        await trio.Path(folder / "model.zip").write_bytes(b"weights")
        if len(folders) == 1:
            raise StoreError("no model yet")
        return folder / "model.zip"

    swarm = SwarmFile(name="heart", task=ComponentSpec("table"))
    actions = page_actions(tmp_path, swarm, lambda terms: f"murmur1for{terms.uses}", pauses)._replace(export=export)
    page = Page(lambda: a_view(waiting_for=pauses.reason, wait_reason=pauses.wait.reason), history, actions)
    await nursery.start(page.run)

    def click(button: str, until: str) -> None:
        browser.wait_for(f"document.querySelector('#actions:not([hidden]) #{button}:enabled')")
        browser.evaluate(f"document.getElementById('{button}').click()")
        browser.wait_for(f"{TEXT}.includes({until!r})")

    def look(url: str) -> None:
        browser.open(url, width=390, downloads=tmp_path)
        click("invite", until="murmuration join murmur1for1 my-device")
        assert "Gain" not in browser.evaluate(TEXT)
        click("pause", until="Resume")
        assert PauseFile(tmp_path).read() == Pause(until_s=None)
        click("pause", until="Learning at")
        assert PauseFile(tmp_path).read() is None
        click("download", until="Download model failed. no model yet")
        click("download", until="The model is in digits-model.zip")

    await trio.to_thread.run_sync(look, (await page.open()).url)
    await until((tmp_path / "digits-model.zip").exists)
    assert (tmp_path / "digits-model.zip").read_bytes() == b"weights"
    await until(lambda: not any(folder.exists() for folder in folders))  # removed after the last byte is sent


async def test_a_site_lists_its_jobs_as_text(tmp_path: Path, nursery: trio.Nursery, browser: Browser) -> None:
    page = Page(lambda: a_swarm(3, jobs=JOBS, gain=None, neighbours=()), list)
    await nursery.start(page.run)

    def look(url: str, width: int) -> None:
        browser.open(url, width=width)
        browser.wait_for("!document.getElementById('figures').hidden")
        text = browser.evaluate(TEXT)
        for words in (
            "This site runs job wide",
            "91.2",
            "5 min",
            "--width 13",
            "for an approval at south",
            "<img",
            "Invite",
        ):
            assert words in text
        for words in ("Download", "rounds", "Share", "does not train"):
            assert words not in text
        assert browser.evaluate("document.querySelectorAll('img, #jobs b').length") == 0
        assert browser.evaluate(BROKEN_TEXT) == []
        browser.screenshot(tmp_path / f"{width}.png")

    for width in (390, 700, 1000, 1280):
        await trio.to_thread.run_sync(look, (await page.open()).url, width)


async def test_a_job_invites_no_device(tmp_path: Path, nursery: trio.Nursery, browser: Browser) -> None:
    actions = page_actions(tmp_path, SwarmFile(name="wide", task=ComponentSpec("table")), lambda _: "ticket", None)
    page = Page(lambda: a_swarm(3, is_job=True), history, actions)
    await nursery.start(page.run)

    def look(url: str) -> None:
        browser.open(url, width=1280)
        browser.wait_for(f"{TEXT}.includes('Download model')")
        assert "Invite" not in browser.evaluate(TEXT)
        assert "site's page" in browser.evaluate("post('/invite').catch((error) => error.message)")

    await trio.to_thread.run_sync(look, (await page.open()).url)


async def test_a_used_address_says_so_and_a_new_one_helps(nursery: trio.Nursery, browser: Browser) -> None:
    page = Page(a_view, history)
    await nursery.start(page.run)
    url = (await page.open()).url

    def look(new: str) -> None:
        browser.open(url, width=1280)
        browser.wait_for("document.title.startsWith('digits')")
        browser.open(url, width=1280)  # another browser
        browser.wait_for("document.title === 'This link works once'")
        assert "murmuration open" in browser.evaluate(TEXT)
        browser.evaluate(f"location.href = {new!r}")
        browser.wait_for("document.title.startsWith('digits')")

    await trio.to_thread.run_sync(look, (await page.open()).url)
