"""Completes the commands in errors and notices with the device's folder, so that they work as printed.

The daemon does not know how its user names the folder, so it writes `murmuration doctor`. The command line adds it.
"""

import re
import shlex
from pathlib import Path

from peer.quoting import escape_unprintable

_WORD = r"(?:[^\s`']|'[^`']*')+"  # one argument, which may be quoted
ON_THIS_DEVICE = (
    "continue|doctor|export(?: -o model)?|models|open|peers|report|resume|status|kv list|job list",
    "swarm (?:finish|founders|members|tickets)",
    f"(?:fetch|kv delete|job (?:approve|remove|show|wait)|swarm (?:ban|promote|unban|withdraw)) {_WORD}",
    f"swarm ban --keep-model {_WORD}",
    f"swarm set {_WORD} {_WORD}",
)
"""Commands that lack only their folder. Advice for another device names a folder itself, such as FOUNDER_DIR."""

_COMMAND = re.compile(rf"(?:(?<=`)|(?<=; ))murmuration (?:{'|'.join(ON_THIS_DEVICE)})(?=`|; murmuration )")
_PLACEHOLDER = re.compile(r"(?<=--from )DIR\b|(?<=`murmuration export )DIR(?:/jobs/NAME)?(?= --cid | -o model`)")


def for_device(text: str, folder: Path) -> str:
    """Return `text` with `folder` in each command that is meant for this device."""
    name = escape_unprintable(shlex.quote(str(folder)))
    text = _PLACEHOLDER.sub(lambda _: name, text)
    if folder == Path():
        return text
    return _COMMAND.sub(lambda command: f"{command[0]} {name}", text)
