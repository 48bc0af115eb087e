"""Writes the commands that install packages, and finds the source of this installation.

Murmuration is not on PyPI, and `murmuration` there is another project. So no advice may name it as a package.
"""

import importlib.machinery
import json
import re
import shlex
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import unquote, urlsplit

from peer.release import VERSION

DISTRIBUTION = "murmuration-swarm"
OLDEST_PYTHON = "3.14"
OTHER_PROJECT = "the name `murmuration` on PyPI belongs to another project"


def is_ours(package: str) -> bool:
    """Return whether a requirement's name means this program. People also write the name of its module."""
    return re.sub(r"[-_.]+", "-", package).lower() in ("murmuration", DISTRIBUTION)


def pip_install(packages: Iterable[str], python: Path | None = None) -> str:
    """Return the command that installs packages for `python`, by default this one, whichever `pip` the shell finds."""
    own = Path(sys.executable)
    python = python or own
    # `importlib.util.find_spec` would also ask a hook of setuptools, which then can no longer be imported.
    if importlib.machinery.PathFinder.find_spec("pip") is None:  # as in environments that uv makes
        command = ["uv", "pip", "install", "--python", str(python)]
    elif python != own:  # it may lack pip
        command = [str(own), "-m", "pip", "--python", str(python), "install"]
    elif (pip := shutil.which("pip")) and Path(pip).parent == own.parent:
        command = ["pip", "install"]
    else:
        command = [str(own), "-m", "pip", "install"]
    return shlex.join([*command, *packages])


def how_to_install_ours(python: Path) -> str:
    """Return the advice that installs this release for another Python."""
    if source := own_source():
        return f"Install Murmuration from the source of this installation: {pip_install(source, python)}"
    return f"Install Murmuration {VERSION} for {python} from its wheel or repository, because {OTHER_PROJECT}."


def own_source() -> list[str]:
    """Return pip's arguments for the source that the installer has recorded (PEP 610), or none if that is gone."""
    from importlib import metadata

    recorded = (one.read_text("direct_url.json") for one in metadata.distributions(name=DISTRIBUTION))
    origin = json.loads(next(recorded, None) or "{}")
    address = urlsplit(origin.get("url", ""))
    path = unquote(address.path)
    if not address.scheme or (address.scheme == "file" and not Path(path).exists()):
        return []
    folder = f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else ""
    if repository := origin.get("vcs_info"):
        return [f"{repository['vcs']}+{origin['url']}@{repository['commit_id']}{folder}"]
    if address.scheme != "file" or folder:
        return [origin["url"] + folder]
    return ["--editable", path] if origin.get("dir_info", {}).get("editable") else [path]
