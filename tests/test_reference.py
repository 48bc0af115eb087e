"""The committed pages are what the code says now."""

import re
from pathlib import Path

import pytest

from docs.tools.reference import PAGES as PEER_PAGES
from docs.tools.reference import write_pages
from docs.tools.scenarios import PAGES as WORLD_PAGES
from peer.cli.main import exit_code_of

PAGES = {**PEER_PAGES, **WORLD_PAGES}

DOCS = Path(__file__).parent.parent / "docs" / "reference"


@pytest.mark.parametrize("name", PAGES)
def test_page_is_not_stale(name: str) -> None:
    assert (DOCS / name).read_text(encoding="utf-8") == PAGES[name](), (
        f"docs/reference/{name} is stale: run `make reference`"
    )


def test_the_generator_writes_all_pages(tmp_path: Path) -> None:
    write_pages(PAGES, tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == set(PAGES)


@pytest.mark.parametrize("name", PAGES)
def test_each_row_has_as_many_cells_as_its_head(name: str) -> None:
    for table in re.findall(r"(?:^\|.*\n)+", (DOCS / name).read_text(encoding="utf-8"), re.MULTILINE):
        assert len({len(re.findall(r"(?<!\\)\|", row)) for row in table.splitlines()}) == 1, table


@pytest.mark.parametrize("name", PAGES)
def test_links_lead_to_a_file_and_a_heading(name: str) -> None:
    for target, anchor in re.findall(r"\]\(([\w./]*)#?([\w-]*)\)", (DOCS / name).read_text(encoding="utf-8")):
        headings = re.findall(r"^#+ (.*)", (DOCS / (target or name)).read_text(encoding="utf-8"), re.MULTILINE)
        slugs = {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
        assert not anchor or anchor in slugs, f"{target}#{anchor}"


def test_the_command_methods_knows_each_listed_component(capsys: pytest.CaptureFixture[str]) -> None:
    """The page has only their names, and refers to the command for the rest."""
    assert exit_code_of(["methods"]) == 0
    known = set(re.findall(r"^(\S+)  ", capsys.readouterr().out, re.MULTILINE))
    listed = set(re.findall(r"[|,] `([\w-]+)`", (DOCS / "components.md").read_text(encoding="utf-8"), re.MULTILINE))
    assert {"gossip", "krum", "table", "graph-matching", "pushes"} <= listed <= known
