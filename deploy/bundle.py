"""The build hook that puts py-libp2p's released package, unchanged and with its licences, into our wheel.

libp2p 0.8.1 requires coincurve 21, which cannot be built for Python 3.14 or later, and pip cannot leave a requirement
out. libp2p 0.8.3 no longer requires it. When we require that release, delete this file and `use_bundled`.

The copy has a folder of its own, so it never replaces a libp2p that the environment has for another purpose.
"""

import hashlib
import subprocess
import sys
import tempfile
import zipfile
from functools import cached_property
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

FOLDER = "murmuration_bundled"
RELEASE = "0.8.1"  # peer/net subclasses its internals, so each release is tried first
SHA256 = "3d53daa20a6a78984c9b4ed1654d771757b187282f90376d7156c2b67828b308"
ABOUT = f"libp2p-{RELEASE}.dist-info"
KEPT = ("libp2p/", f"{ABOUT}/METADATA", f"{ABOUT}/licenses/")  # without its top-level `examples` and `docs`


class Bundle(BuildHookInterface):
    """Takes libp2p's wheel from the sources that pip's files and variables name."""

    @cached_property
    def _temporary(self) -> tempfile.TemporaryDirectory[str]:
        return tempfile.TemporaryDirectory()

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        folder = Path(self._temporary.name)
        with zipfile.ZipFile(download(folder)) as wheel:
            wheel.extractall(folder / FOLDER, [name for name in wheel.namelist() if name.startswith(KEPT)])
        if version == "editable":  # mypy and editors find the copy by a path file
            (folder / f"{FOLDER}.pth").write_text(f"{FOLDER}\n")
        included = build_data["force_include_editable" if version == "editable" else "force_include"]
        included.update({str(path): path.name for path in folder.glob(f"{FOLDER}*")})

    def finalize(self, *_: Any) -> None:
        self._temporary.cleanup()


def download(folder: Path) -> Path:
    """Return libp2p's wheel. Raises `RuntimeError` if pip does not find the released file."""
    options = ["--quiet", "--disable-pip-version-check", "--no-deps", "--only-binary", ":all:", "--dest", str(folder)]
    if subprocess.call([sys.executable, "-m", "pip", "download", *options, f"libp2p=={RELEASE}"]):  # noqa: S603
        raise RuntimeError(
            f"pip cannot download libp2p {RELEASE}. Name its source in PIP_INDEX_URL or PIP_FIND_LINKS,"
            " because this step reads neither the installer's options nor the settings of uv."
        )
    (wheel,) = folder.glob("*.whl")
    if hashlib.sha256(wheel.read_bytes()).hexdigest() != SHA256:
        raise RuntimeError(f"{wheel.name} from pip's source is not the released file, whose SHA-256 is {SHA256}")
    return wheel
