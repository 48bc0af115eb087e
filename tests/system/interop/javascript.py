"""A js-libp2p peer as a child process: orders in, answers out, one JSON line each (`peer.mjs`)."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import trio

from tests.waiting import OTHERS_GUARD_S

HERE = Path(__file__).parent


def why_not() -> str:
    """Say why there can be no js-libp2p peer here; empty when there can."""
    if shutil.which("node") is None:
        return "node is not installed"
    if not (HERE / "node_modules" / "libp2p").is_dir():
        return "tests/system/interop/node_modules is missing: run `npm ci` in tests/system/interop"
    version = subprocess.run(["node", "--version"], capture_output=True, text=True, check=False).stdout.strip()
    return "" if int(version.lstrip("v").partition(".")[0] or 0) >= 20 else f"node {version} is older than 20"


class Javascript:
    """One js-libp2p peer; `peer_id` and `addresses` are known once `run` has started."""

    def __init__(self, **config: Any) -> None:
        self._config = config
        self.peer_id = ""
        self.addresses: list[str] = []
        self._process: trio.Process | None = None
        self._buffer = b""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Be there until cancelled."""
        command = [
            "node",
            "--experimental-websocket",
            "--no-warnings",
            str(HERE / "peer.mjs"),
            json.dumps(self._config),
        ]
        self._process = await trio.lowlevel.open_process(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        try:
            with trio.fail_after(OTHERS_GUARD_S):
                hello = await self._line()
            self.peer_id, self.addresses = hello["ready"], hello["addresses"]
            task_status.started()
            await trio.sleep_forever()
        finally:
            self._process.kill()  # by its own handle: nobody else is hurt
            with trio.CancelScope(shield=True):
                await self._process.wait()
                await self._process.stdin.aclose()
                await self._process.stdout.aclose()

    async def __call__(self, verb: str, **order: Any) -> dict[str, Any]:
        """Have it do something; returns its answer. One order at a time."""
        assert self._process is not None
        assert self._process.stdin is not None
        with trio.fail_after(OTHERS_GUARD_S):
            await self._process.stdin.send_all(json.dumps({"do": verb, **order}).encode() + b"\n")
            answer = await self._line()
        assert answer.get("done") == verb, answer
        return answer

    async def _line(self) -> dict[str, Any]:
        assert self._process is not None
        assert self._process.stdout is not None
        while b"\n" not in self._buffer:
            data = await self._process.stdout.receive_some(65536)
            assert data, "the js-libp2p peer has ended"
            self._buffer += data
        line, _, self._buffer = self._buffer.partition(b"\n")
        found: dict[str, Any] = json.loads(line)
        return found
