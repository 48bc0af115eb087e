"""The fixtures `gpu` and `add_gpu`. `tests/gpu/__init__.py` describes their use."""

import inspect
import multiprocessing
import os
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any
from unittest import mock

import pytest

from peer.system.platforms import die_with_parent
from tests.gpu import NoGpuError, environment

_processes: dict[str, ProcessPoolExecutor] = {}


@pytest.fixture(params=["cuda", "mps"])
def gpu(request: pytest.FixtureRequest) -> str:
    """The name of a GPU. The test runs in a process that has it."""
    return str(request.param)


@pytest.fixture
def add_gpu(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """A function that gives the card to all new processes. It takes the arguments of `environment`."""

    def add(device: str, **options: Any) -> None:
        for name, value in _environment(device, **options).items():
            monkeypatch.setenv(name, value)

    return add


@pytest.fixture(autouse=True, scope="session")
def _gpu_processes_end() -> Iterator[None]:
    yield
    while _processes:
        _processes.popitem()[1].shutdown()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test with the argument `gpu` in that card's process, which all such tests share."""
    names = inspect.signature(pyfuncitem.obj).parameters
    if "gpu" not in names:
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in names if name != "monkeypatch"}
    _process_with(arguments["gpu"]).submit(_call, pyfuncitem.obj, arguments).result()
    return True


def _environment(device: str, **options: Any) -> dict[str, str]:
    try:
        return environment(device, **options)
    except NoGpuError as error:
        pytest.skip(str(error))


def _process_with(device: str) -> ProcessPoolExecutor:
    if device not in _processes:
        with mock.patch.dict(os.environ, _environment(device)):
            _processes[device] = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
            _processes[device].submit(die_with_parent).result()  # starts the process
    return _processes[device]


def _call(test: Callable[..., None], arguments: dict[str, Any]) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch, warnings.catch_warnings(action="error"):
        if "monkeypatch" in inspect.signature(test).parameters:
            arguments["monkeypatch"] = monkeypatch
        try:
            test(**arguments)
        except pytest.fail.Exception as failure:  # it cannot be pickled
            raise AssertionError(str(failure)) from failure
