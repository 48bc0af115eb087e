"""Serves the socket of `peer.train.client.pool_socket`."""

import contextlib
import shutil
from collections.abc import Awaitable, Callable

import msgspec
import trio

from peer.core.pooling.results import MAX_VALUE_BYTES
from peer.errors import MurmurationError, StoreError
from peer.train.client.pool_socket import LENGTH, POOL_VARIABLE, PoolAnswer, PoolRequest
from peer.train.client.script_executor import ScriptExecutor
from peer.train.client.script_socket import ScriptSocket

MAX_REQUEST_BYTES = MAX_VALUE_BYTES + 4096

Answer = Callable[[PoolRequest], Awaitable[bytes]]


async def serve_calls(
    script: ScriptExecutor, answer: Answer, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Answer the processes of `script` until cancelled. Raises `StoreError` if the socket cannot be made."""

    async def serve(stream: trio.SocketStream) -> None:
        with contextlib.suppress(trio.BrokenResourceError, msgspec.DecodeError):
            request = await _read_request(stream)
            with script.waiting():
                await _reply(stream, request, answer)

    shutil.rmtree(script.socket_folder, ignore_errors=True)  # a killed daemon leaves its sockets
    try:
        listening = ScriptSocket(*script.socket_places)
    except OSError as error:
        raise StoreError(f"cannot make a socket for the script: {error}") from error
    with contextlib.closing(listening):
        listening.listener.listen()  # all ranks may call at once
        script.environment[POOL_VARIABLE] = str(listening.path)
        task_status.started()
        await trio.serve_listeners(serve, [trio.SocketListener(trio.socket.from_stdlib_socket(listening.listener))])


async def _read_request(stream: trio.SocketStream) -> PoolRequest:
    received = bytearray()
    while len(received) < LENGTH.size or len(received) < LENGTH.size + LENGTH.unpack_from(received)[0]:
        part = await stream.receive_some()
        if not part or len(received) > MAX_REQUEST_BYTES:
            raise trio.BrokenResourceError
        received += part
    return msgspec.msgpack.decode(received[LENGTH.size :], type=PoolRequest)


async def _reply(stream: trio.SocketStream, request: PoolRequest, answer: Answer) -> None:
    """Send the answer, unless the process ends first."""

    async def cancel_at_end() -> None:
        with contextlib.suppress(trio.BrokenResourceError):
            await stream.receive_some(1)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cancel_at_end)
        try:
            reply = PoolAnswer(await answer(request))
        except (MurmurationError, msgspec.DecodeError) as error:
            reply = PoolAnswer(error=str(error))
        with contextlib.suppress(trio.BrokenResourceError):
            await stream.send_all(msgspec.msgpack.encode(reply))
        nursery.cancel_scope.cancel()
