"""The list of messages finds each kind of text and skips those that users never see. Each log event has a sentence."""

import re
from pathlib import Path

import pytest

from peer.monitoring.log_events import SENTENCES
from tests.messages import ROOT, main, messages_in

SOURCE = '''\
"""A docstring for contributors."""
size: Annotated[int, setting("Size of a batch.", larger="more memory")]
QUERY = "SELECT name FROM members"
PATTERN = re.compile("line (.*) of the file")

@click.command()
@click.option("--all", help="Show all rows.")
def show(path):
    """Show the rows
    of a file."""
    log.warning("file_missing", path=path)
    click.echo(f"{path} has {'no rows' if is_empty else 'rows'}")
    raise ConfigError(f"{path}: no such " "file")

class Median:
    """Takes the median."""
    class Config(Section):
        """Its parameters."""
    def mix(self, *, event="mix_failed"):
        assert self.is_open, "a remark for contributors"
        log.debug("mix_began")
        self._log.info("link_up" if is_new else "link_replaced")
        self._on_notice("memory_short", detail)
'''
PAGE = """\
<style> p { font: 16px sans-serif } </style>
<h1 id="headline">Gain of this device</h1>
<script>
// A comment with "quoted words".
byId("pause").textContent = isPaused ? "Resume" : `Saved round ${number(round)}`;
</script>
"""


def listed(tmp_path: Path, capsys: pytest.CaptureFixture[str], *options: str) -> list[str]:
    (tmp_path / "show.py").write_text(SOURCE, encoding="utf-8")
    main([str(tmp_path), *options])
    return [line.partition("show.py:")[2] for line in capsys.readouterr().out.splitlines()]


def test_each_kind_is_listed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert listed(tmp_path, capsys) == [
        "2: setting: Size of a batch.",
        "2: setting: more memory",
        "7: help: Show all rows.",
        "8: help: Show the rows of a file.",
        "11: log: file_missing(path)",
        "12: text: no rows",
        "12: text: {} has {}",
        "13: error: {}: no such file",
        "15: method: Takes the median.",
        "17: setting: Its parameters.",
        "19: log: mix_failed()",
        "21: debug: mix_began()",
        "22: log: link_replaced()",
        "22: log: link_up()",
        "23: log: memory_short()",
    ]


def test_web_pages_and_scenarios_are_listed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "a.html").write_text(PAGE, encoding="utf-8")
    (tmp_path / "b.toml").write_text('name = "b"\nabout = "Hubs crash."\n', encoding="utf-8")
    main([str(tmp_path)])
    assert capsys.readouterr().out.replace(f"{tmp_path}/", "").splitlines() == [
        "a.html:2: page: Gain of this device",
        "a.html:5: page: Resume",
        "a.html:5: page: Saved round {}",
        "b.toml:2: method: Hubs crash.",
    ]


def test_each_log_event_has_a_sentence() -> None:
    sources = (file.read_text(encoding="utf-8") for file in (ROOT / "peer").rglob("*.py"))
    logging = (
        source for source in sources if re.search(r"log\.|notice\(|FaultLog\(|stalled=|event: str|event=", source)
    )
    events = {one.text.partition("(")[0] for source in logging for one in messages_in(source) if one.kind == "log"}
    assert events - {"notice"} == set(SENTENCES), "update peer/monitoring/log_events.py"
    assert [says for says in SENTENCES.values() if not re.fullmatch(r"[A-Z].*\.", says)] == []


def test_one_kind(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert listed(tmp_path, capsys, "--kind", "error") == ["13: error: {}: no such file"]
