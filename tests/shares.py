"""The rotation of slow tests.

`--share K/N` runs one of N shares of the selected tests. The shares 1 to N together have each test once.
The mark `quick_cases(N)` leaves N cases of a test in each run, and makes its other cases slow.
Names decide both, so a new test moves no other one.
"""

import argparse
import hashlib
import re
from collections import defaultdict
from typing import NamedTuple

import pytest


def _lot(test_name: str) -> int:
    return int.from_bytes(hashlib.sha256(test_name.encode()).digest())


class Share(NamedTuple):
    number: int  # from 1
    count: int

    def has(self, test_name: str) -> bool:
        return _lot(test_name) % self.count == self.number - 1


def share_in(text: str) -> Share:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is no share; write 3/20 for the third of twenty")
    return Share(int(found[1]), int(found[2]))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--share", metavar="K/N", type=share_in, help="run only the K-th of N shares of the tests")


def _mark_further_cases(items: list[pytest.Item]) -> None:
    cases = defaultdict(list)
    for item in items:
        if (mark := item.get_closest_marker("quick_cases")) and not item.get_closest_marker("slow"):
            cases[item.nodeid.partition("[")[0], *mark.args].append(item)
    for (_, count), of_one_test in cases.items():
        of_one_test.sort(key=lambda item: _lot(item.nodeid))
        for item in of_one_test[count:]:
            item.add_marker(pytest.mark.slow)


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    _mark_further_cases(items)
    if (share := config.option.share) is not None:
        config.hook.pytest_deselected(items=[item for item in items if not share.has(item.nodeid)])
        items[:] = [item for item in items if share.has(item.nodeid)]
