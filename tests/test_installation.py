"""Advice installs packages for the right Python, and Murmuration from the source of this installation."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from peer.installation import how_to_install_ours, is_ours, pip_install
from peer.monitoring.diagnostics import _help_for_trainer
from peer.status.device import TrainerStatus
from tests.wording import mentions

OTHER = Path("/site/python")


def test_the_command_is_for_the_python_that_runs(tmp_path, monkeypatch):
    python = tmp_path / "my env" / "python"
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr(shutil, "which", lambda _: str(python.with_name("pip")))
    assert pip_install(["torch"]) == "pip install torch"
    assert pip_install(["torch"], OTHER) == f"'{python}' -m pip --python /site/python install torch"
    monkeypatch.setattr(shutil, "which", lambda _: "/usr/bin/pip")
    assert pip_install(["torch", "pyarrow"]) == f"'{python}' -m pip install torch pyarrow"
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    assert pip_install(["torch"]) == f"uv pip install --python '{python}' torch"
    assert pip_install(["torch"], OTHER) == "uv pip install --python /site/python torch"


def test_setuptools_can_be_imported_after_the_search_for_pip():
    """torch imports it to build extensions."""
    pytest.importorskip("setuptools")
    code = "from peer.installation import pip_install; pip_install([]); import setuptools"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(
    ("origin", "arguments"),
    [
        ({"url": "file://HERE/my%20code", "dir_info": {"editable": True}}, "--editable 'HERE/my code'"),
        ({"url": "file://HERE/my%20code", "dir_info": {}}, "'HERE/my code'"),
        ({"url": "https://example.org/a.whl", "archive_info": {}}, "https://example.org/a.whl"),
        (
            {"url": "https://example.org/a", "vcs_info": {"vcs": "git", "commit_id": "ab12"}, "subdirectory": "b"},
            "'git+https://example.org/a@ab12#subdirectory=b'",
        ),
        ({"url": "file://HERE/deleted.whl", "archive_info": {}}, None),
        (None, None),
    ],
)
def test_the_advice_names_the_recorded_source_if_it_exists(origin, arguments, tmp_path, monkeypatch):
    (tmp_path / "my code").mkdir()
    about = tmp_path / "murmuration_swarm-1.dist-info"
    about.mkdir()
    if origin:
        (about / "direct_url.json").write_text(json.dumps(origin).replace("HERE", str(tmp_path)))
    monkeypatch.syspath_prepend(tmp_path)
    advice = how_to_install_ours(OTHER)
    if arguments:
        assert advice.endswith(" " + arguments.replace("HERE", str(tmp_path)))
    else:
        assert "pip install" not in advice
        assert mentions(advice, "/site/python … wheel or repository … another project")


def test_each_spelling_of_our_name_is_known():
    assert all(map(is_ours, ["murmuration", "Murmuration", "murmuration_swarm", "Murmuration.Swarm"]))
    assert not is_ours("murmuration-rules")


def test_doctor_names_the_source_for_a_script_whose_python_lacks_murmuration():
    advice = _help_for_trainer(TrainerStatus(last_error="ModuleNotFoundError: No module named 'murmuration'"))
    assert mentions(advice, "3.14 or newer")
    assert advice.endswith(how_to_install_ours(Path("PYTHON")))
