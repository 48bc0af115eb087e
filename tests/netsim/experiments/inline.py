"""Runs of campaigns in the test's own process: no spawning, no second import of torch."""

import contextlib
from collections.abc import Iterator
from concurrent.futures import Executor, Future
from typing import Any

import pytest


class Inline(Executor):
    """Does at once what is submitted."""

    def submit(self, fn: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


@contextlib.contextmanager
def inline_executor(workers: int, dask: str, *, is_command: bool = True) -> Iterator[Executor]:
    """Stand in for `running._executor`."""
    del workers, dask
    yield Inline()


def leave_out_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have reports draw no plots, which take seconds. test_report.py tests them."""
    for name in ("plots_of_one", "pool_plots"):
        monkeypatch.setattr(f"netsim.experiments.report.page.{name}", lambda _, only="": [])
