"""Adds the pretend GPU to every process that imports torch, if this folder is on its PYTHONPATH."""

import ctypes
import importlib
import importlib.machinery
import os
import sys
from pathlib import Path


class Finder:
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        spec = importlib.machinery.PathFinder.find_spec(name) if name == "torch" else None
        if spec is not None:
            run = spec.loader.exec_module

            def run_with_card(module):
                ctypes.CDLL(Path(spec.origin).with_name("lib") / "libtorch.so")  # first, so that ours replaces CUDA
                ctypes.CDLL(os.environ["PRETEND_GPU_LIBRARY"])  # before torch looks for its hooks
                run(module)
                sys.path.append(str(Path(__file__).parent))  # multiprocessing replaces the path
                importlib.import_module("pretend_gpu")

            spec.loader.exec_module = run_with_card
        return spec


if os.environ.get("PRETEND_GPU"):
    sys.meta_path.insert(0, Finder)
