"""Finds the installed versions of libraries, without importing them."""

import contextlib
import functools
import sys
from collections.abc import Iterable

DISTRIBUTIONS = {"sklearn": "scikit-learn", "skimage": "scikit-image", "PIL": "pillow", "cv2": "opencv-python"}
"""The names of the packages that are imported by another one."""


def versions_of(modules: Iterable[str]) -> dict[str, str]:
    """Return the version of each top-level module that an installed package of the same name provides."""
    names = sorted(DISTRIBUTIONS.get(name, name) for name in set(modules) - sys.stdlib_module_names if name)
    return {name: version for name in names if (version := _version_of(name))}


@functools.cache
def _version_of(name: str) -> str:
    from importlib import metadata

    with contextlib.suppress(metadata.PackageNotFoundError, OSError, ValueError, KeyError):
        return metadata.distribution(name).metadata["Version"]
    return ""
