"""The commands that work on a machine that refuses a backend. Each one has a line of its own, for copying."""

import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

ALLOW_ON_UBUNTU = "sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0"


def program() -> list[str]:
    """Return the command `murmuration` for any PATH, because sudo has another one."""
    script = Path(sys.executable).with_name("murmuration")
    return [str(script)] if script.exists() else [sys.executable, "-P", "-m", "peer.cli.main"]


def with_rights(arguments: Sequence[str]) -> str:
    """Return the ways to run `emulate` with these arguments for a user who gets no user namespace."""
    return (
        f"Run it as root:\n  {shlex.join(['sudo', *program(), 'emulate', *arguments])}\n"
        f"On Ubuntu, you can instead allow user namespaces until the next boot:\n  {ALLOW_ON_UBUNTU}\n"
        "With Docker, --in compose has the same network."
    )


def as_simulation(source: str, seeds: Sequence[int], settings: Sequence[str]) -> str:
    """Return the command that runs a scenario without a script on every system."""
    command = ["murmuration", "sim", source, *_options(seeds, settings)]
    return f"A simulation needs no network:\n  {shlex.join(command)}"


def as_processes(
    source: str, sites: Sequence[str], seeds: Sequence[int], settings: Sequence[str], script: Sequence[str]
) -> str:
    """Return the command that rehearses a scenario without faults of the network on every system."""
    options = ["--in", "processes", *_options(seeds, settings), "--sites", ",".join(sites)]
    command = ["murmuration", "emulate", source, *options, "--", *script]
    return f"Plain processes need no rights, but have no latencies or partitions:\n  {shlex.join(command)}"


def _options(seeds: Sequence[int], settings: Sequence[str]) -> list[str]:
    pairs = [*(("--seed", str(seed)) for seed in seeds), *(("--set", setting) for setting in settings)]
    return [word for pair in pairs for word in pair]
