"""What a command writes into a page, and what it leaves alone."""

from pathlib import Path

import pytest

from benchmarks.page_parts import markers, write_part
from peer.errors import ConfigError


def test_only_what_is_between_the_markers_is_written(tmp_path: Path) -> None:
    page, (begin, end) = tmp_path / "page.md", markers("make it")
    page.write_text(f"before\n{begin}\nold\n{end}\nafter\n")
    write_part(page, "make it", "new")
    assert page.read_text() == f"before\n{begin}\nnew\n{end}\nafter\n"


def test_a_page_without_a_place_for_it_stays_as_it_is(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("\n".join(markers("make another")))
    with pytest.raises(ConfigError, match="has no lines"):
        write_part(page, "make it", "new")
    assert page.read_text() == "\n".join(markers("make another"))
