"""The version of Murmuration. The package metadata takes it from this file."""

import re

VERSION = "0.12.0"
PREVIOUS = "0.11.0"  # a device rejects members with an older release
AGENT = f"murmuration/{VERSION}"
"""How this software names itself to other peers (libp2p identify, `Hello`)."""


def version_in(agent: str) -> str:
    """Return the version in another peer's `AGENT`, or "" if the peer is not Murmuration."""
    found = re.fullmatch(r"murmuration/(\d{1,4}\.\d{1,4}\.\d{1,4})[\w.+-]{0,16}", agent, re.ASCII)
    return found[1] if found else ""


def numbers(version: str) -> tuple[int, ...]:
    """Return a version such as 0.10.1 as a tuple for comparisons."""
    return tuple(int(part) for part in re.findall(r"\d+", version)[:3])
