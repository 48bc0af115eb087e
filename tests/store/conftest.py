import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from peer.store.content import ContentStore
from tests.store.content_files import GENEROUS
from tests.store.small_disk import small_disk

__all__ = ["small_disk"]


class Heard(list[tuple[str, str]]):
    """What was reported as damaged: CID and reason."""

    def __call__(self, cid: str, reason: str) -> None:
        self.append((cid, reason))


@pytest.fixture
def heard() -> Heard:
    return Heard()


@pytest.fixture
def store(tmp_path: Path, heard: Heard) -> Iterator[ContentStore]:
    ticks = itertools.count(1_000_000)
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS, on_damaged=heard, clock=lambda: float(next(ticks)))
    yield store
    store.close()
