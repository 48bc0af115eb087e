"""A job with noise shows a failure only if no record can have caused it."""

import subprocess
import sys

import pytest

from peer.core.jobs.posts import JobFailure, Place
from peer.jobs.code import CodeFile, write_code
from peer.jobs.failures import failure_of
from peer.jobs.opening import harmless_part
from peer.train.failures import script_error
from tests.jobs.examples import job_of

pytestmark = pytest.mark.processes
OTHERS = {"rows.py": "", "broken.py": "def (", "needy.py": "import troch", "nets/__init__.py": ""}


@pytest.mark.parametrize(
    ("script", "kind", "line"),
    [
        ("import custom_layers", "ModuleNotFoundError", 1),
        ('"""Trains."""\nimport os\nfrom json import lods\nimport rows', "ImportError", 3),
        ("import rows\nprint(\n\nx = 1", "SyntaxError", 2),
        ("if True:\nx = 1", "IndentationError", 2),
        ("x = 1\nreturn", "SyntaxError", 2),
        ("import rows\nimport troch", "", 0),
        ("import nets.missing", "", 0),
        ("import needy", "", 0),
        ("import os\nopen(__file__).read()\nimport troch", "", 0),
        ("import os; open(__file__).read(); import troch", "", 0),
        ("if open(__file__).read():\n    import broken", "", 0),
        ("eval(open(__file__).read() + '(')", "", 0),
        ("raise KeyError", "", 0),
    ],
)
def test_only_the_syntax_and_the_first_imports_are_shown(script, kind, line, tmp_path):
    code = {name: CodeFile(text.encode()) for name, text in {"train.py": script, **OTHERS}.items()}
    write_code(code, tmp_path)
    done = subprocess.run([sys.executable, "-S", "train.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    lines = done.stderr.splitlines()
    error = script_error(["train.py"], done.returncode, lines)
    failure = failure_of(str(error), error.cause, lines, code, tmp_path, shares=False)
    assert done.returncode == 1
    assert harmless_part(failure, job_of(), code) == JobFailure(kind, (Place("train.py", line),) * bool(line))
    assert harmless_part(failure, job_of("sh start.sh train.py"), code) == JobFailure()
