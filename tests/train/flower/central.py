"""Runs the test app with Flower's own strategy and one node for each site, without any code of Murmuration."""

from __future__ import annotations

import contextlib
import copy
import runpy
import tempfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np

APP = Path(__file__).parent / "app"
ROWS = (10, 30, 80)
ROUNDS = 4


def central_result(strategy: str, rows: tuple[int, ...] = ROWS) -> np.ndarray:
    from flwr.app import Context, Error, Message, RecordDict
    from flwr.supercore.task_identity import TaskIdentity

    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
    client, server = (runpy.run_path(str(APP / "sites" / name))["app"] for name in ("client.py", "server.py"))
    config = {"strategy": strategy, "rounds": ROUNDS, "train.scale": 1.0}
    nodes = {size: Context(1, size, {"rows": size}, RecordDict(), config) for size in rows}

    def reply_to(message: Message) -> Message:
        try:
            return client(copy.deepcopy(message), nodes[message.metadata.dst_node_id])
        except ValueError as error:  # it has no evaluation
            return Message(Error(0, str(error)), reply_to=message)

    grid = SimpleNamespace(
        run=SimpleNamespace(run_id=1),
        get_node_ids=lambda: list(nodes),
        send_and_receive=lambda messages, timeout=None: list(map(reply_to, messages)),
    )
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        server(grid, Context(1, 1, {}, RecordDict(), config))
        return np.load(f"round-{ROUNDS}.npy")
