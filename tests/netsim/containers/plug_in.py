"""A mixing rule from outside the project, installed for one test."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from aggregation.mixers import registry
from tests.third_party.test_package import PACKAGE, installed_in


@pytest.fixture
def halfway(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield the folder `site`, in which this process finds the rule `halfway`."""
    site = tmp_path / "site"
    site.mkdir()
    monkeypatch.syspath_prepend(installed_in(site, PACKAGE))
    yield site
    registry._loaded.pop("halfway", None)
    sys.modules.pop("halfway", None)
