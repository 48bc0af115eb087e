"""The tags and fields of all messages. A class's name is its tag, so a renamed class needs `tag="OldName"`.

Most messages are arrays on the wire, so the order of their fields counts too. Add a new message or field to
`wire_tags.txt`, and never change what stands there.
"""

import importlib
import pkgutil
from pathlib import Path

import msgspec

import peer.core

LISTED_AS = {"version/JointModel": "version/WholeModel", "generation": "epoch"}  # an array without a tag has no names


def messages():
    """Yield the name and the fields of each tagged struct, and of each one that members share about versions."""
    for found in pkgutil.walk_packages(peer.core.__path__, "peer.core."):
        for thing in vars(importlib.import_module(found.name)).values():
            is_struct = isinstance(thing, type) and issubclass(thing, msgspec.Struct)
            if not is_struct or thing.__module__ != found.name:
                continue
            if tag := thing.__struct_config__.tag:
                yield tag, *thing.__struct_encode_fields__
            elif found.name.startswith(
                (
                    "peer.core.versions.",
                    "peer.core.run.course",
                    "peer.core.run.position",
                    "peer.core.progress",
                    "peer.core.pooling.",
                )
            ):
                names = (f"version/{thing.__name__}", *thing.__struct_encode_fields__)
                yield tuple(LISTED_AS.get(one, one) for one in names) if thing.__struct_config__.array_like else names


def test_tags_and_fields_are_those_that_other_versions_expect():
    today = [" ".join(message) for message in messages()]
    assert sorted(today) == sorted(Path(__file__).with_name("wire_tags.txt").read_text().splitlines())
