"""The `figures` fixture, and the page that is written of them with `--figures`."""

from collections.abc import Generator, Iterator

import pytest

from tests.acceptance.recorder import Figures, write


@pytest.fixture
def figures(request: pytest.FixtureRequest) -> Iterator[Figures]:
    """Give a recorder that is named after the file: `test_epidemic.py` is "epidemic"."""
    recorder = Figures(request.path.stem.removeprefix("test_"))
    yield recorder
    request.node.user_properties.append(("figures", recorder.rows))  # a worker sends it with its report


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Fail a test at its end for all figures that lie outside of what is accepted."""
    result = yield
    recorder = pyfuncitem.funcargs.get("figures")
    if recorder is not None and recorder.failures:
        pytest.fail("\n".join(recorder.failures), pytrace=False)
    return result


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if (page := config.getoption("--figures", None)) is None:
        return
    reports = [report for reports in terminalreporter.stats.values() for report in reports]
    last_reports = [report for report in reports if getattr(report, "when", None) == "teardown"]
    last_reports.sort(key=lambda report: report.location[:2])
    write(page, [row for report in last_reports for row in dict(report.user_properties).get("figures", [])])
