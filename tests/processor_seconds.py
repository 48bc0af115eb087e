"""`--processor-seconds N` lists the cost of each test folder, and of the N dearest tests.

A test's cost includes the processes that it has waited for, so the trainer of a killed daemon is missing.
"""

import os
from collections import Counter
from collections.abc import Generator
from pathlib import PurePosixPath

import pytest

BEGAN = pytest.StashKey[float]()


def used_s() -> float:
    return sum(os.times()[:4])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--processor-seconds", metavar="N", type=int, help="show them for each folder, and for N tests")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    item.stash[BEGAN] = used_s()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "teardown":
        report.processor_s = used_s() - item.stash[BEGAN]
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.option.processor_seconds is None:
        return
    tests, folders = Counter(), Counter()
    for reports in terminalreporter.stats.values():
        for report in (one for one in reports if hasattr(one, "processor_s")):
            parts = PurePosixPath(report.nodeid.partition("::")[0]).parent.parts
            folders["/".join(parts[: 3 if "system" in parts else 2])] += report.processor_s
            tests[report.nodeid] += report.processor_s
    terminalreporter.section("processor seconds")
    for name, seconds in (*folders.most_common(), *tests.most_common(config.option.processor_seconds)):
        terminalreporter.line(f"{seconds:7.1f}  {name}")
