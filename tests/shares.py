"""`--share K/N` runs one of N shares of the selected tests. The shares 1 to N together have each test once.

A test's name decides its share, so a new test moves no other one.
"""

from __future__ import annotations

import argparse
import hashlib
import re
from typing import NamedTuple

import pytest


class Share(NamedTuple):
    number: int  # from 1
    count: int

    def has(self, test_name: str) -> bool:
        digest = hashlib.sha256(test_name.encode()).digest()
        return int.from_bytes(digest) % self.count == self.number - 1


def share_in(text: str) -> Share:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is no share; write 3/20 for the third of twenty")
    return Share(int(found[1]), int(found[2]))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--share", metavar="K/N", type=share_in, help="run only the K-th of N shares of the tests")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (share := config.option.share) is not None:
        config.hook.pytest_deselected(items=[item for item in items if not share.has(item.nodeid)])
        items[:] = [item for item in items if share.has(item.nodeid)]
