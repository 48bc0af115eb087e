"""The messages by which a script's processes get pooled results from their daemon. Imports no torch.

A connection carries one request after its length, and then one answer. The trainer's socket cannot do that, because it
belongs to one process. Child processes keep `POOL_VARIABLE`, so a loader's worker that imports the script again gets
the same results.
"""

import struct

import msgspec

from peer.core.pooling.posts import PoolCall
from peer.errors import TrainerError
from peer.train.client.script_socket import connect_to_daemon

POOL_VARIABLE = "MURMURATION_POOL"
LENGTH = struct.Struct(">I")
REUSED = "the script has used this name for other data, and a swarm has one result for a name; choose another name"


class PoolRequest(msgspec.Struct, frozen=True):
    """A call with the local value. `content` describes that value for the log."""

    call: PoolCall
    value: bytes
    content: str
    rank: str = "0"
    is_reused: bool = False  # its process has used the name for other data


class PoolAnswer(msgspec.Struct, frozen=True):
    """The result, or the message of an error."""

    value: bytes = b""
    error: str = ""


def request_result(path: str, request: PoolRequest) -> PoolAnswer:
    """Wait for the answer of the daemon at `path`."""
    body = msgspec.msgpack.encode(request)
    try:
        with connect_to_daemon(path) as connection, connection.makefile("rb") as answer:
            connection.settimeout(None)  # the script may have set a default
            connection.sendall(LENGTH.pack(len(body)) + body)
            return msgspec.msgpack.decode(answer.read(), type=PoolAnswer)
    except TrainerError:
        return PoolAnswer(error="no daemon answers; on several machines, call torch's init_process_group first")
    except OSError, msgspec.DecodeError:
        return PoolAnswer(error="the daemon has stopped")
