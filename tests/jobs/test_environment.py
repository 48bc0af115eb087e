"""A job's script gets its own modules, and the GPU that its site has chosen."""

import os
import subprocess
import sys

import pytest

from peer.jobs.code import CodeFile, write_code
from peer.jobs.environment import CUDA, HIP, XPU, gpu_variables, import_variables

REPORT = "from peer.script.sent_modules import check_imports\ncheck_imports()\nprint(ORIGIN)"
SENT, PROJECT = "ORIGIN = 'sent'", "[project]\nname = 'Clinic'"


@pytest.mark.parametrize(
    ("device", "present", "variables"),
    [
        ("auto", {CUDA: "2,3"}, {}),
        ("cuda", {}, {}),
        ("cpu", {CUDA: "0,1"}, {CUDA: ""}),
        ("cuda:1", {}, {CUDA: "1"}),
        ("cuda:1", {CUDA: "GPU-a, GPU-b"}, {CUDA: "GPU-b"}),
        ("cuda:2", {CUDA: "2,3"}, {CUDA: ""}),
        ("cuda:0", {HIP: "4,5"}, {CUDA: "4", HIP: "4"}),
        ("xpu:1", {}, {CUDA: "", XPU: "1"}),
    ],
)
def test_a_script_sees_only_the_chosen_gpu(device, present, variables):
    assert gpu_variables(device, present) == variables


def printed_by(tmp_path, files, imports):
    """Run a job's script at a site that has installed another `clinic`."""
    installed = dict.fromkeys(["clinic/__init__.py", "clinic/model.py"], CodeFile(b"ORIGIN = 'installed'"))
    code = {name: CodeFile(text.encode()) for name, text in {**files, "bin/train.py": f"{imports}\n{REPORT}"}.items()}
    write_code(installed, tmp_path / "installed")
    write_code(code, tmp_path / "code")
    present = {"PYTHONPATH": os.pathsep.join([str(tmp_path / "installed"), *sys.path])}
    variables = os.environ | import_variables(code, tmp_path / "code", present)
    command = [sys.executable, "bin/train.py"]
    done = subprocess.run(command, cwd=tmp_path / "code", env=variables, capture_output=True, text=True, check=False)
    return (done.stdout + done.stderr).splitlines()[-1]


@pytest.mark.parametrize(
    "files",
    [
        {"clinic/__init__.py": SENT},
        {"src/clinic/__init__.py": SENT},
        {"src/clinic.py": SENT},
        {"lib/clinic/__init__.py": SENT, "pyproject.toml": PROJECT},
    ],
)
def test_a_sent_module_comes_before_an_installed_copy(tmp_path, files):
    assert printed_by(tmp_path, files, "from clinic import ORIGIN") == "sent"


@pytest.mark.parametrize(
    "files",
    [
        {"src/clinic/model.py": SENT},
        {"src/clinic/__init__.py": SENT, "src/clinic/model.py": SENT, "src/json.py": "raise SystemExit"},
    ],
)
def test_a_copy_that_the_path_cannot_avoid_is_an_error(tmp_path, files):
    assert "the job has sent the module clinic" in printed_by(tmp_path, files, "from clinic.model import ORIGIN")


@pytest.mark.parametrize("files", [{"src/__init__.py": ""}, {"other.py": "from src.clinic import ORIGIN"}])
def test_the_modules_of_a_package_src_hide_no_library(tmp_path, files):
    assert printed_by(tmp_path, {"src/clinic/__init__.py": SENT, **files}, "from clinic import ORIGIN") == "installed"
