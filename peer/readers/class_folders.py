"""Finds the classes of images in the names of their folders, and the parts `train`, `val` and `test` of a data set."""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

from peer.config.column_map import category_key
from peer.readers.media import ImageFile

Part = Literal["train", "val", "test"]

_PART = re.compile(
    r"(?:.*[_ -])?(?:(?P<train>train(?:ing)?)|(?P<val>val(?:id(?:ation)?)?|dev|eval)|(?P<test>test(?:ing)?))"
    r"[_ -]?(?:set|data|images|imgs|\d*)",
    re.IGNORECASE,
)


class SplitImage(NamedTuple):
    """An image, and the part of the data set that its folders name. `file.folders` lacks that folder."""

    file: ImageFile
    part: Part = "train"


def part_of(name: str) -> Part | None:
    """Return the part of a data set that a folder's name means, or None."""
    found = _PART.fullmatch(name)
    return None if found is None else next(part for part in ("train", "val", "test") if found[part])


def assign_splits(files: Sequence[ImageFile], classes: Collection[str] = ()) -> list[SplitImage]:
    """Return the part of each image. A folder `val` or `test` counts only beside a folder `train`.

    Folders that are among the swarm's `classes` are no parts, so a swarm that learns these names keeps working.
    """
    children: dict[tuple[str, ...], set[str]] = defaultdict(set)
    for folders in {file.folders for file in files}:
        for depth, name in enumerate(folders):
            children[folders[:depth]].add(name)
    known = set(map(category_key, classes))
    divided = {parent for parent in children if _is_divided(parent, children, known)}
    found = []
    for file in files:
        depths = (depth for depth, name in enumerate(file.folders) if file.folders[:depth] in divided and part_of(name))
        if (at := next(depths, None)) is None:
            found.append(SplitImage(file))
        else:
            rest = file.folders[:at] + file.folders[at + 1 :]
            found.append(SplitImage(file._replace(folders=rest), part_of(file.folders[at]) or "train"))
    return found


def _is_divided(parent: tuple[str, ...], children: dict[tuple[str, ...], set[str]], known: set[str]) -> bool:
    """Return whether the folder `parent` has the parts of a data set, and not classes such as "train" and "bus"."""
    parts = {name: part for name in children[parent] if (part := part_of(name))}
    others = [name for name, part in parts.items() if part != "train"]
    if not others or len(others) == len(parts) or any(category_key(name) in known for name in others):
        return False
    inner = Counter(name for folder in parts for name in children.get((*parent, folder), ()))
    return parts.keys() == children[parent] or max(inner.values(), default=0) > 1


def below_common_parent(folders: Sequence[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Remove the outer folders that all images share."""
    found = list(folders)
    while found and all(len(parts) > 1 and parts[0] == found[0][0] for parts in found):
        found = [parts[1:] for parts in found]
    return found


def repeated_inside(folders: Collection[tuple[str, ...]]) -> set[str]:
    """Return the inner folders of a layout such as SITE/CLASS, where they may be the classes. Otherwise it is empty."""
    pairs = {parts[:2] for parts in folders}
    if any(len(pair) < 2 for pair in pairs):
        return set()
    inner = Counter(name for _, name in pairs)
    names = [name for name in inner if not re.fullmatch(r"(?:19|20)\d\d(?:[\d_.-]*)", name)]  # dates are no classes
    return set(inner) if len(names) > 1 and 2 * sum(inner[name] > 1 for name in names) >= len(inner) else set()
