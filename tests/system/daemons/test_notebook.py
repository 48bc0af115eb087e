"""The example notebook in a real Jupyter kernel: three hospitals, from data frames to one model."""

from pathlib import Path

import psutil
import pytest

from tests.manual import ROOT
from tests.waiting import OTHERS_GUARD_S

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CHECKS = """
import torch
assert accuracy > 0.75, accuracy  # the larger class has 55 %
assert isinstance(model, torch.nn.Module)
assert len(north.history()) > 1 and version.hash in set(south.versions()["hash"])
try:
    north.wait()
except murmuration.MurmurationError as error:
    assert "north is not running" in str(error), error
else:
    raise AssertionError("a stopped device cannot wait")
"""


def test_the_notebook_ends_with_one_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import nbclient
    import nbformat

    for variable in ("TMPDIR", "IPYTHONDIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(variable, str(tmp_path))
    path = ROOT / "examples" / "notebook" / "hospitals.ipynb"
    notebook = nbformat.read(path, as_version=4)
    notebook.cells.append(nbformat.v4.new_code_cell(CHECKS))
    nbclient.execute(notebook, cwd=path.parent, timeout=int(3 * OTHERS_GUARD_S))

    shown = [output.get("data", {}) for cell in notebook.cells for output in cell.get("outputs", ())]
    bars = [data["text/html"] for data in shown if "<progress" in data.get("text/html", "")]
    assert len(bars) == 2
    assert all('value="1.000"' in bar and "is ready" in bar for bar in bars)
    commands = (" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))
    assert [command for command in commands if str(tmp_path) in command] == []
