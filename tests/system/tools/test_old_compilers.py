"""The C code compiles with the oldest compilers that the manual names."""

import ctypes
import shutil
import sys
from pathlib import Path

import pytest

from netsim.virtual.native.plans import LIBRARY
from peer.system import native

GCC_8 = str(Path(sys.prefix, "gcc-8/bin/x86_64-conda-linux-gnu-gcc"))  # `make gcc-8` installs it


@pytest.mark.parametrize("compiler", [GCC_8, "clang-14"], ids=["gcc-8", "clang-14"])
def test_each_library_compiles_and_loads(compiler, tmp_path, monkeypatch):
    if shutil.which(compiler) is None:
        pytest.skip(f"{compiler} is not installed")
    monkeypatch.setenv("CC", compiler)
    monkeypatch.setattr(native, "FLAGS", (*native.FLAGS, "-O0"))  # only faster
    for library in (native.MIXING, LIBRARY):
        assert ctypes.CDLL(str(library.compiled(tmp_path))).runs_here() == (library.loaded() is not None)
