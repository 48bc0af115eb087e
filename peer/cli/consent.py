"""Asks the operator before a swarm's Python code runs on this device."""

from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from peer.cli.terminal import PEER_FILE, is_terminal
from peer.config.peer_file import PeerFile
from peer.errors import ConfigError
from peer.quoting import escape_unprintable

if TYPE_CHECKING:
    from peer.config.swarm_file import SwarmFile


def with_consent(peer: PeerFile, swarm: SwarmFile, folder: Path, given: str = "") -> PeerFile:
    """Get the owner's consent to run the swarm's Python file, and return the settings with that consent saved.

    `given` is the hash from `--trust`. Without it, the owner is asked on a terminal. No code of the swarm runs here.
    Raises `ConfigError` if `given` is another hash.
    """
    from peer.config.template import change_setting
    from peer.train.team.task_files import (
        check_file,
        file_without_consent,
        matches_hash_prefix,
        task_files,
        untrusted_file,
    )

    file = untrusted_file(peer, swarm) if given else file_without_consent(peer, swarm)  # `export` also runs it
    if file is None:
        return peer
    files = [one for one in task_files(swarm.task) if one.is_code]
    for one in files:
        check_file(one, peer.swarm.file)
    if given and not matches_hash_prefix(file, given):
        what = f"{file.name} with its modules" if len(files) > 1 else file.name
        raise ConfigError(f"--trust {given}: {what} has the SHA-256 {file.sha256}; the file was not run")
    sources = {one.name: one.path_in(peer.swarm.file.parent).read_bytes() for one in files}
    if not given and not (is_terminal() and _agrees(sources, file.sha256, swarm.membership.founder)):
        return peer
    trusts = (*peer.train.trusts, file.sha256)
    change_setting(folder / PEER_FILE, "train", "trusts", list(trusts))
    train = msgspec.structs.replace(peer.train, trusts=trusts)
    return msgspec.structs.replace(peer, train=train)


def _agrees(sources: dict[str, bytes], sha256: str, founder: str) -> bool:
    click.echo("\n".join(_facts(sources, sha256, founder)))
    while True:
        answer = click.prompt("Run it on this device? yes, no, or s to see it", default="no").strip().lower()
        if answer in ("s", "show", "see"):
            for name, source in sources.items():
                click.echo(f"{escape_unprintable(name)}:\n{_listing(source)}" if len(sources) > 1 else _listing(source))
        elif answer in ("yes", "no", "n"):
            return bool(answer == "yes")


def _facts(sources: dict[str, bytes], sha256: str, founder: str) -> list[str]:
    from peer.train.team.task_files import imports_of

    try:
        imports = ", ".join(sorted({name for source in sources.values() for name in imports_of(source)})) or "nothing"
    except ValueError as error:
        imports = f"unknown: {error}"
    return [
        f"The swarm trains with Python code from {founder or 'its founder'}:",
        *(
            f"  file     {escape_unprintable(name)}, {len(one.splitlines())} lines, {len(one)} bytes"
            for name, one in sources.items()
        ),
        f"  SHA-256  {sha256}",
        f"  imports  {escape_unprintable(imports)}",
        "It would run with your rights: it can read, change and send everything that you can on this device.",
    ]


def _listing(source: bytes) -> str:
    """Return the file with line numbers. Invisible characters are escaped, because they could hide code."""
    lines = source.decode("utf-8", "backslashreplace").splitlines()
    return "\n".join(f"{number:>4}  {escape_unprintable(line.expandtabs(4))}" for number, line in enumerate(lines, 1))
