"""Names with control codes or tags reach neither a terminal, nor a model card, nor the file of a service."""

import sys
from pathlib import Path

import pytest

from peer.cli.main import EXIT_CONFIG
from peer.config.reading import read_swarm_file
from tests.cli.clinic import LISTEN
from tests.cli.conftest import Says
from tests.cli.trained_device import make_device, trained

MARK = "\x1b[2J<script>\x07"


def test_names_from_a_table_are_shown_escaped(clinic: Says, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    rows = (f"{number / 7},{'ab'[number % 3 > 0]}{MARK},{('no', 'yes')[number % 2]}{MARK}" for number in range(40))
    Path("rows.csv").write_text("\n".join([f"size,ward{MARK},ill{MARK}", *rows]))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    said = [clinic("swarm", "new", "clinic", "--data", "rows.csv", "-y", *LISTEN)]
    trained(
        make_device(tmp_path / "<script>", read_swarm_file(Path("clinic/swarm.toml")).task, data=tmp_path / "rows.csv")
    )
    said.append(clinic("predict", "<script>", "rows.csv"))
    said.append(clinic("swarm", "new", "other", "--data", f"no{MARK}.csv", "-y", code=EXIT_CONFIG))
    for text in said:
        assert r"\x1b[2J" in text
        assert not set(text) & {"\x1b", "\x07"}
    clinic("export", "<script>", "-o", "out")
    card = Path("out/README.md").read_text()
    assert card.startswith("# &lt;script&gt;")
    assert not set(card) & {"\x1b", "<"}
    monkeypatch.setattr(sys.stdout, "isatty", lambda: False)
    assert MARK in clinic("predict", "<script>", "rows.csv"), "a pipe gets the classes as they are"


@pytest.mark.parametrize("platform", ["linux", "darwin"])
@pytest.mark.parametrize("name", ["site\nNice=7", "site\rx", "site\x1b", "site\udcff"])
def test_a_service_rejects_a_folder_that_its_file_cannot_name(says: Says, monkeypatch, platform, name: str) -> None:
    says("swarm", "new", "site", "--no-train", "-y", *LISTEN)
    Path("site").rename(name)
    monkeypatch.setattr(sys, "platform", platform)
    assert "rename" in says("service", "install", "--print", name, code=EXIT_CONFIG)
