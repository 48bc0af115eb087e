"""The names of export formats and of their files, and the check for the packages that a format needs."""

import importlib.util

from peer.errors import PACKAGES, ConfigError, TrainerError
from peer.installation import pip_install
from peer.quoting import escape_unprintable

HUGGINGFACE = "huggingface"  # the folder format of transformers or peft
ONNX = "onnx"
FILES = {"safetensors": "model.safetensors", "state-dict": "model.pt", ONNX: "model.onnx"}
"""Single-file formats, and the name of the file inside an export folder."""

FORMS = (HUGGINGFACE, *FILES)

SUFFIXES = {
    ".safetensors": "safetensors",
    ".pt": "state-dict",
    ".pth": "state-dict",
    ".bin": "state-dict",
    ".onnx": ONNX,
}
"""The format for each file suffix."""

PROGRAM = "predict.py"
"""The program in the export of a table model."""

EXPORT_MARK = "murmuration-export"
"""A key in the metadata of a model file. A later export may replace a file with this key."""

PROVENANCE_FILE = "murmuration.json"
"""The model's origin in machine-readable form. This file also marks a folder as an export."""


def need_only(purpose: str, *modules: str) -> None:
    """Raise `ConfigError` if modules are missing. Unlike `need`, it names no packages that only training uses."""
    if missing := [PACKAGES[name] for name in modules if importlib.util.find_spec(name) is None]:
        raise ConfigError(f"{purpose} needs {' and '.join(missing)}; run: {pip_install(missing)}")


def not_rebuilt(cause: str) -> TrainerError:
    """Return the error for a script's model that cannot be written as `HUGGINGFACE`."""
    return TrainerError(escape_unprintable(f"{cause}; use --as safetensors, and load that into the script's model"))
