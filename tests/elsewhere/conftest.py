"""A system that is not Linux, as far as Python's modules tell."""

import pytest

from tests.elsewhere import missing_names


@pytest.fixture
def not_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in missing_names.found():
        monkeypatch.delattr(module, name)
