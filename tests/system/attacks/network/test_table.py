"""The table of limits in this folder's README names tests that exist, and every file of this folder."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[4]
ATTACKS = Path(__file__).parents[1]


def named_tests() -> list[list[str]]:
    """Return the names in the last cell of each row."""
    text = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
    limits = text.partition("\n## Limits\n")[2].partition("\n## ")[0]
    rows = [line for line in limits.splitlines() if line.startswith("| ")][1:]
    return [re.findall("`(.+?)`", row.split(" | ")[-1]) for row in rows]


def test_every_bound_in_the_table_has_a_test_that_exists() -> None:
    rows = named_tests()
    assert len(rows) >= 18
    assert all(rows)
    for name in set().union(*rows):
        assert (ROOT / name).is_file() or any(ATTACKS.rglob(f"test_{name}.py")), name


def test_every_file_of_this_folder_is_in_the_table() -> None:
    files = {path.stem.removeprefix("test_") for path in Path(__file__).parent.glob("test_*.py")}
    assert files - set().union(*named_tests()) == {"table"}
