"""Lets a user without root make network namespaces, inside a user namespace.

The command runs again as root of that namespace. It gains no right over the machine, and its files belong to the user.
Its network and its mounts are private, so all of them vanish when its last process ends.
"""

import os
import shutil
import sys
from collections.abc import Sequence
from typing import NoReturn

from netsim.namespaces.spaces import LabError, call

UNSHARE = ("unshare", "--user", "--map-root-user", "--net", "--mount")
SYSTEM_TOOLS = ("/usr/sbin", "/sbin")  # Debian's users lack them in their PATH
SCRIPT = """
(
    cd /run && mount -n -t tmpfs -o mode=755 tmpfs /run || exit
    for folder in *; do
        [ -d "$folder" ] && [ "$folder" != netns ] || continue
        mkdir "/run/$folder" && mount -n --no-canonicalize --rbind "$folder" "/run/$folder" 2> /dev/null
    done
    exit 0
) && exec "$@"
"""
"""`ip netns` writes to /run, so a new one hides it. The old folders stay visible, because data may be there."""


def is_needed() -> bool:
    """Return whether this process lacks the rights for a lab, on a system that could have one."""
    return sys.platform == "linux" and os.geteuid() != 0


def why_not() -> str:
    """Return why this user cannot have a user namespace, in one line, or "" if it can."""
    if shutil.which(UNSHARE[0]) is None:
        return "it needs root, or `unshare` (Debian package util-linux)"
    try:
        call(*_inside(["true"]))
    except LabError as error:
        return f"it needs root, because this system allows no user namespaces ({str(error).rpartition(': ')[2]})"
    return ""


def search_path() -> str:
    """Return the user's PATH with the folders of the system's tools."""
    return os.pathsep.join([*os.get_exec_path(), *SYSTEM_TOOLS])


def run_again(command: Sequence[str]) -> NoReturn:
    """Replace this process by `command` in a new user namespace."""
    sys.stdout.flush()
    os.execvpe(UNSHARE[0], _inside(command), {**os.environ, "PATH": search_path()})  # noqa: S606  our own command


def _inside(command: Sequence[str]) -> list[str]:
    return [*UNSHARE, "/bin/sh", "-c", SCRIPT, "sh", *command]
