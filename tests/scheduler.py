"""A seed for the order in which trio runs its ready tasks. trio has no public way to set it."""

import contextlib
from collections.abc import Iterator
from unittest.mock import patch

import pytest
from trio._core import _run


@contextlib.contextmanager
def seeded_scheduler(seed: int) -> Iterator[None]:
    """Keep trio's generator object, because hypothesis seeds that one for each example."""
    _run._r.seed(seed)
    with patch.object(_run, "_ALLOW_DETERMINISTIC_SCHEDULING", True):
        yield


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--trio-seed", metavar="N", type=int, default=0, help="try another order of trio's tasks")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    with seeded_scheduler(item.config.option.trio_seed):
        return (yield)
