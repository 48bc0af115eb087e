"""What Python's modules have on Linux and not on macOS, to be taken away.

`AF_PACKET` and `epoll` stay: psutil and trio choose their files for Linux by `sys.platform`, and those need them.
Run as a program's `sitecustomize`, this file takes the names away before anything else is imported.
"""

import fcntl
import mmap
import os
import resource
import signal
import socket
import time
from collections.abc import Iterator
from types import ModuleType

NAMES: dict[ModuleType, str] = {
    fcntl: "F_ADD_SEALS F_GET_SEALS F_GETPIPE_SZ F_SETPIPE_SZ F_NOTIFY F_OFD_SETLK F_OFD_SETLKW F_OFD_GETLK",
    mmap: "MAP_POPULATE MADV_HUGEPAGE MADV_NOHUGEPAGE MADV_REMOVE MADV_DONTFORK MADV_DONTDUMP MADV_MERGEABLE",
    os: "posix_fallocate posix_fadvise memfd_create sched_getaffinity sched_setaffinity copy_file_range splice eventfd"
    " pidfd_open getrandom setns unshare fdatasync getxattr setxattr listxattr removexattr pipe2 SEEK_DATA SEEK_HOLE"
    " O_DIRECT O_TMPFILE O_PATH O_NOATIME O_RSYNC",
    resource: "prlimit RUSAGE_THREAD RLIMIT_NICE RLIMIT_SIGPENDING RLIMIT_MSGQUEUE",
    signal: "SIGPWR SIGSTKFLT SIGPOLL SIGCLD SIGRTMIN SIGRTMAX sigtimedwait sigwaitinfo pidfd_send_signal",
    socket: "AF_NETLINK AF_VSOCK AF_ALG SO_PEERCRED SO_BINDTODEVICE SO_MARK SO_PROTOCOL SO_DOMAIN SO_PRIORITY TCP_INFO"
    " TCP_CORK TCP_QUICKACK TCP_USER_TIMEOUT TCP_DEFER_ACCEPT TCP_SYNCNT TCP_CONGESTION MSG_ERRQUEUE MSG_NOSIGNAL"
    " MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK",
    time: "CLOCK_BOOTTIME CLOCK_TAI",
}


def found() -> Iterator[tuple[ModuleType, str]]:
    """Yield the names that this Python has."""
    for module, names in NAMES.items():
        yield from ((module, name) for name in names.split() if hasattr(module, name))


if __name__ == "sitecustomize":
    for module, name in list(found()):
        delattr(module, name)
        if name in getattr(module, "__all__", ()):
            module.__all__.remove(name)
