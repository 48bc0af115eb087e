"""The report's replay in a real browser."""

import pytest

import murmuration
from tests.netsim.experiments.inline import inline_executor, leave_out_plots
from tests.netsim.studies.test_twins import CRASH, SMALL, THREE
from tests.page.browser import PROGRAM

pytestmark = [pytest.mark.processes, pytest.mark.skipif(PROGRAM is None, reason="there is no Chromium")]

NAME = "</script><b>"
STATES = "[...document.querySelectorAll('#replay g')].map((peer) => peer.dataset.state).join('')"


def test_slider_and_button_move_through_a_run(tmp_path, monkeypatch, browser):
    monkeypatch.setattr("netsim.experiments.running._executor", inline_executor)
    leave_out_plots(monkeypatch)
    (tmp_path / "a.toml").write_text(f'name = "a{NAME}"\n{SMALL}{CRASH.format(who=THREE, for_s=6.0)}')
    runs = murmuration.simulate(tmp_path / "a.toml", out=tmp_path / "runs", progress=False)
    browser.open(runs.report(tmp_path / "a.html").as_uri(), width=1100)
    assert browser.evaluate(STATES) == "o" * 8
    assert NAME in browser.evaluate("document.querySelector('#replay option').textContent")
    browser.evaluate("slider = document.querySelector('#replay input'); slider.value = 10")
    browser.evaluate("slider.dispatchEvent(new Event('input'))")
    states = browser.evaluate(STATES)
    assert [peer for peer, state in enumerate(states) if state == "x"] == runs[0].record.events[0].peers
    assert browser.evaluate("document.querySelector('#replay output').textContent") == "10 s, 5 of 8 online, crash"
    browser.evaluate("document.querySelector('#replay button').click()")
    browser.wait_for("slider.value === slider.max")
    assert browser.evaluate(STATES) == "o" * 8
