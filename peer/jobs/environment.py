"""The variables that give a job's script its own modules, and only the GPU that the site has chosen.

With a numbered GPU such as "cuda:1", the script sees only that GPU, as its first one. With "auto" or "cuda", it sees
all GPUs. The value "cpu" hides the GPUs of NVIDIA and AMD, but not those of Intel or Apple.
"""

import json
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath

from peer.jobs.code import Code
from peer.script.sent_modules import RESERVED, ROOTS_VARIABLE

CUDA, HIP, XPU = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"
SRC = PurePosixPath("src")
IMPORT_OF_SRC = re.compile(rb"^\s*(from|import)\s+src\b", re.MULTILINE)


def gpu_variables(device: str, present: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for a site's `train.device`. Its number counts the GPUs that `present` shows."""
    kind, _, number = device.partition(":")
    of_cuda = [CUDA, HIP] if HIP in present else [CUDA]
    hidden = {} if kind in ("auto", "cuda") else dict.fromkeys(of_cuda, "")
    if not number:
        return hidden
    names = of_cuda if kind == "cuda" else [XPU]
    visible = present.get(names[-1])
    chosen = number if visible is None else dict(enumerate(visible.split(","))).get(int(number), "")
    return hidden | dict.fromkeys(names, chosen.strip())


def import_variables(code: Code, folder: Path, present: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which Python prefers the `code` in `folder` to any installed copy.

    A root stays out of the path if it would hide Python's modules or ours. `join` still checks the imports from it.
    """
    roots = list(dict.fromkeys(_roots(code)))
    first = [str(folder.absolute() / root) for root in roots if not RESERVED & _modules_in(root, code)]
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, [*first, present.get("PYTHONPATH")])),
        ROOTS_VARIABLE: json.dumps([str(folder.absolute() / root) for root in roots]),
    }


def _roots(code: Code) -> Iterator[PurePosixPath]:
    """Yield the job's folder, `src` unless that is a package itself, and the folder with the project's package."""
    yield PurePosixPath()
    scripts = {PurePosixPath(name): file.content for name, file in code.items() if name.endswith(".py")}
    packages = {path.parent for path in scripts if path.name == "__init__.py"}
    if any(map(IMPORT_OF_SRC.search, scripts.values())):
        packages.add(SRC)
    sources = [SRC] if any(path.is_relative_to(SRC) for path in scripts) else []
    project = _project_name(code)
    of_project = sorted(package.parent for package in packages if package.name == project)
    yield from (root for root in (*sources, *of_project[:1]) if root not in packages)


def _project_name(code: Code) -> str | None:
    try:
        name = tomllib.loads(code["pyproject.toml"].content.decode())["project"]["name"]
    except KeyError, TypeError, ValueError:
        return None
    return re.sub(r"[-.]", "_", str(name).lower())


def _modules_in(root: PurePosixPath, code: Code) -> set[str]:
    """A folder without `__init__.py` hides no other module."""
    paths = (PurePosixPath(name.removesuffix("/__init__.py")) for name in code if name.endswith(".py"))
    return {path.stem for path in paths if path.parent == root}
