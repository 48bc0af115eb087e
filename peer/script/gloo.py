"""Makes gloo groups that reach all machines of a script. Imports torch.

gloo listens on the address of the host's name, which Debian and Ubuntu map to loopback.
"""

import contextlib
import os
import socket
from datetime import timedelta
from functools import cache
from typing import Any

import psutil
import torch.distributed as dist

INTERFACE = "GLOO_SOCKET_IFNAME"
KEY = "murmuration/master/"  # in the store of the script's ranks


def new_gloo_group(timeout: timedelta | None = None) -> Any:
    """Return a group of all ranks, which call this together."""
    with contextlib.ExitStack() as stack:
        if (interface := _needed_interface()) and INTERFACE not in os.environ:
            os.environ[INTERFACE] = interface
            stack.callback(os.environ.pop, INTERFACE)
        return dist.new_group(backend="gloo", timeout=timeout)


@cache
def _needed_interface() -> str:
    """Return the interface that leads to MASTER_ADDR, or "" if gloo's own choice works.

    The master's name may be loopback on its own machine, so the ranks share the addresses that they find.
    """
    assert dist.group.WORLD is not None
    if not hasattr(dist.group.WORLD, "get_group_store"):  # older releases of torch
        return ""
    store = dist.group.WORLD.get_group_store()
    store.set(f"{KEY}{dist.get_rank()}", _outside_address(os.environ.get("MASTER_ADDR", "localhost")))
    if _outside_address(socket.gethostname()):
        return ""
    found = (store.get(f"{KEY}{rank}").decode() for rank in range(dist.get_world_size()))
    return next((_interface_to(address) for address in found if address), "")


def _outside_address(host: str) -> str:
    with contextlib.suppress(OSError):
        address = socket.gethostbyname(host)
        return "" if address.startswith("127.") else address
    return ""


def _interface_to(address: str) -> str:
    with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((address, 9))  # this sends nothing
        names = {one.address: name for name, addresses in psutil.net_if_addrs().items() for one in addresses}
        return str(names.get(probe.getsockname()[0], ""))
    return ""
