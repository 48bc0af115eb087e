"""Describes the errors of an app in one line, and reports those that end its process."""

from __future__ import annotations

import contextlib
import os
import sys
import traceback
from collections.abc import Iterator
from typing import IO, NoReturn

from peer.flower import wire
from peer.flower.host.support import UnsupportedError


def describe(error: BaseException, folder: str) -> str:
    """Return an error with its place in the app's `folder`."""
    frames = traceback.extract_tb(error.__traceback__)
    own = [one for one in frames if one.filename.startswith(folder) and "site-packages" not in one.filename]
    reason = f"{type(error).__name__}: {error}".splitlines()[0]
    return f"{reason} ({os.path.relpath(own[-1].filename, folder)}, line {own[-1].lineno})" if own else reason


def setup_advice(error: BaseException, folder: str) -> str:
    """Return the remedy if this site's setup is incomplete, or else ""."""
    if isinstance(error, ModuleNotFoundError):
        return f"install the app's packages: {sys.executable} -m pip install {folder}"
    line = traceback.extract_tb(error.__traceback__)[-1].line or ""
    if isinstance(error, KeyError) and "node_config" in line:
        return "add it to flower.node_config in peer.toml, or give --node-config"
    return ""


@contextlib.contextmanager
def reporting(stream: IO[bytes], folder: str) -> Iterator[None]:
    """End the process if the block fails. Flower would take an exception for one node's failure, and continue."""
    try:
        yield
    except UnsupportedError as error:
        fail(stream, str(error))
    except Exception as error:
        reason = describe(error, folder)
        if advice := setup_advice(error, folder):
            reason += f"; {advice}"
        else:  # `status` would show a traceback in place of the advice
            traceback.print_exc()
        fail(stream, reason, is_lasting=False)


def fail(stream: IO[bytes], reason: str, *, is_lasting: bool = True) -> NoReturn:
    """Report a failure to the trainer, and end the process from any thread."""
    with contextlib.suppress(OSError):
        wire.send(stream, wire.Failure(reason, is_lasting))
    os._exit(1)
