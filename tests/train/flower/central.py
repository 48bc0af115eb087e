"""Runs the test app with Flower's own strategy and one node for each site, without any code of Murmuration."""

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
    return central_files(strategy, [{"rows": size} for size in rows])[f"round-{ROUNDS}"]


def saved_files(folder: Path) -> dict[str, np.ndarray]:
    return {path.stem: np.load(path) for path in folder.glob("*.npy")}


def assert_same_files(folder: Path, expected: dict[str, np.ndarray]) -> None:
    """The ServerApp in `folder` has saved Flower's models and metrics."""
    found = saved_files(folder)
    assert found.keys() == expected.keys()
    for name, values in expected.items():
        np.testing.assert_allclose(found[name], values, atol=1e-5, rtol=1e-5, err_msg=name)


def central_files(strategy: str, sites: list[dict[str, object]], rounds: int = ROUNDS) -> dict[str, np.ndarray]:
    from flwr.app import Context, Error, Message, RecordDict
    from flwr.supercore.task_identity import TaskIdentity

    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
    client, server = (runpy.run_path(str(APP / "sites" / name))["app"] for name in ("client.py", "server.py"))
    config = {"strategy": strategy, "rounds": rounds, "train.scale": 1.0}
    nodes = {node: Context(1, node, site, RecordDict(), config) for node, site in enumerate(sites, 2)}

    def reply_to(message: Message) -> Message:
        try:
            return client(copy.deepcopy(message), nodes[message.metadata.dst_node_id])
        except (ValueError, OSError) as error:  # it has no evaluation, or fails
            return Message(Error(0, str(error)), reply_to=message)

    replies: dict[str, Message] = {}

    def push(messages: list[Message]) -> list[str]:
        for message in messages:
            number = vars(message.metadata)["_message_id"] = str(len(replies))
            replies[number] = reply_to(message)
        return [message.metadata.message_id for message in messages]

    grid = SimpleNamespace(
        run=SimpleNamespace(run_id=1),
        get_node_ids=lambda: list(nodes),
        send_and_receive=lambda messages, timeout=None: list(map(reply_to, messages)),
        push_messages=push,
        pull_messages=lambda numbers: [replies[number] for number in numbers],
    )
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        server(grid, Context(1, 1, {}, RecordDict(), config))
        return saved_files(Path())
