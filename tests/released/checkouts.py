"""The code of earlier releases, from the git history."""

import subprocess
from pathlib import Path

import pytest

from tests.manual import ROOT

COMMITS = {"0.11.0": "a668b435"}
OLD_SERVER = '    wrapped = wrap_app(app, config.wsgi_max_body_size, "asgi")'
NEW_SERVER = """    from hypercorn.trio import serve
    config.create_sockets = lambda: Sockets([], [listener], [])
    return partial(serve, app, config, mode="asgi")"""


def checked_out(release: str, folder: Path) -> Path:
    """Write the release's files into the new `folder`, and return it. Without its commit, the test is skipped."""
    archive = subprocess.run(["git", "archive", COMMITS[release]], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout lacks the commit {COMMITS[release]} of the release {release}")
    folder.mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    server = folder / "peer/control/server.py"  # up to 0.11.0, it does not start with hypercorn 0.19
    server.write_text(server.read_text().replace(OLD_SERVER, NEW_SERVER))
    return folder
