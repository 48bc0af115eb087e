from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from netsim.containers import engine, temporary_engine
from netsim.namespaces.spaces import LabError


@pytest.fixture
def docker(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    if reason := engine.why_not() or temporary_engine.why_not():
        pytest.skip(reason)
    with ExitStack() as stack:
        try:
            monkeypatch.setenv("DOCKER_HOST", stack.enter_context(temporary_engine.started()))
        except LabError as error:
            pytest.skip(str(error))
        yield
