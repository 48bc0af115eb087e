"""Loads a Flower app and runs its ServerApp. `peer.flower.process` starts this."""

from __future__ import annotations

import contextlib
import os
import pkgutil
import signal
import socket
import sys
import threading
import time
from typing import Any

from flwr.app import Context, RecordDict
from flwr.common.logger import update_console_handler

from peer.flower import wire
from peer.flower.host.client import RUN_ID, LocalClient
from peer.flower.host.failures import reporting
from peer.flower.host.grid import SwarmGrid
from peer.flower.host.support import check_mods

SERVER_NODE = 1


def main(descriptor: int, parent: int) -> None:
    """Run the app that the process `parent` names on the socket `descriptor`."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent decides when to stop
    threading.Thread(target=_end_with, args=(parent,), daemon=True).start()
    os.set_inheritable(descriptor, False)
    stream: Any = socket.socket(fileno=descriptor).makefile("rwb")
    launch: wire.Launch = wire.receive(stream)
    with reporting(stream, launch.folder):
        _set_identity()
        update_console_handler(colored=False)  # the lines go to the daemon's log
        sys.path.insert(0, launch.folder)
        client = pkgutil.resolve_name(launch.client)
        check_mods(client)
        server = pkgutil.resolve_name(launch.server)
        grid = SwarmGrid(LocalClient(client, launch), stream, launch.folder)
        try:
            server(grid, Context(RUN_ID, SERVER_NODE, {}, RecordDict(), dict(launch.run_config)))
        except SystemExit as end:
            if end.code:
                raise
        grid.serve_after_end()


def _set_identity() -> None:
    """Set the sender of new messages, as Flower's runtime does. Older versions of Flower need none."""
    with contextlib.suppress(ImportError):
        from flwr.supercore.task_identity import TaskIdentity

        TaskIdentity.run_id = RUN_ID
        TaskIdentity.task_id = RUN_ID
        TaskIdentity.node_id = SERVER_NODE


def _end_with(parent: int) -> None:
    """Exit when the parent is gone, even during a long round."""
    while os.getppid() == parent:
        time.sleep(1)
    os._exit(0)
