"""The names of export formats and of their files."""

from __future__ import annotations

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
