"""A backup contains the files that the table in docs/reference/files.md lists, and no others."""

import re
from pathlib import Path

import pytest

from tests.cli.conftest import Says
from tests.cli.model.test_versions import site_of
from tests.manual import text_of


@pytest.mark.parametrize("options", [(), ("--with-model",)])
def test_restored_device_has_the_listed_files(says: Says, options: tuple[str, ...]) -> None:
    site_of().add_version()
    rows = re.findall(r"^\| `(state/.+?)`.*\| (.+) \|$", text_of("docs/reference/files.md"), re.MULTILINE)
    assert len(rows) > 10
    for pattern, _ in rows:
        if not any(Path("north").glob(pattern)):
            Path("north", pattern).touch()
    says("backup", "north", "file", *options)
    says("restore", "file", "new")
    listed = {pattern: bool(options) if "--with-model" in answer else answer != "no" for pattern, answer in rows}
    assert {pattern: any(Path("new").glob(pattern)) for pattern in listed} == listed
