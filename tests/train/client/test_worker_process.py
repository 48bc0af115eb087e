"""Each command reaches the trainer, whole and in order."""

import socket
from pathlib import Path
from types import SimpleNamespace

import trio
import trio.testing

from peer.train.client import protocol
from peer.train.client.liveness import SilenceTimeout
from peer.train.client.requests import CheckSnapshot
from peer.train.client.worker_process import WorkerProcess


async def test_no_command_is_lost_behind_one_that_fills_the_socket_and_is_cancelled():
    ours, theirs = socket.socketpair()
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2048)
    worker = WorkerProcess(SimpleNamespace(pid=0), ours, output=None)
    sent = [protocol.RunRequest(1, CheckSnapshot(Path("a" * 50_000))), protocol.Hurry(0), protocol.Close(2)]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker._ask, sent[0], SilenceTimeout(3600.0))
        await trio.testing.wait_all_tasks_blocked()
        worker.send(sent[1])
        nursery.cancel_scope.cancel()
    frames, received = protocol.FrameDecoder(), []
    with ours, trio.socket.from_stdlib_socket(theirs) as trainer:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(worker._ask, sent[2], SilenceTimeout(3600.0))
            while sent[2] not in received:
                received += map(protocol.decode_command, frames.feed(await trainer.recv(4096)))
            nursery.cancel_scope.cancel()
    assert received == sent
