"""`make quick`: run the tests of what has changed since the branch `main`, for a minute at most.

Tests named like a changed file run first, then those of its folder: `peer/state/member_report.py` ->
`tests/**/test_facts.py`, `tests/state`.
"""

import shutil
import subprocess
import sys
import time
from pathlib import Path, PurePosixPath

import pytest

LIMIT_S = 50.0  # and a few seconds to start


def related_tests(changed, tests):
    """Return which of `tests`, paths of test files, belong to the `changed` files: the closest ones first."""
    named, beside = {}, {}
    for path in map(PurePosixPath, changed):
        inside = path.parts[1:-1] if path.parts[0] in ("peer", "tests") else path.parts[:-1]
        for test in map(PurePosixPath, tests):
            if test == path or test.name == f"test_{path.name}":
                named[str(test)] = None
            elif inside and test.parts[1 : 1 + len(inside)] == inside:
                beside[str(test)] = None
    return list(named | beside)


class Limit:
    """Ends the tests when their time is over. That is no failure."""

    is_over = False

    def pytest_sessionstart(self, session):
        self.session, self.end = session, time.monotonic() + LIMIT_S

    def pytest_runtest_logfinish(self):
        if time.monotonic() > self.end:
            self.is_over = True
            self.session.shouldstop = "the minute is over; `make test-all` runs all tests"


def _git(*words):
    return subprocess.run(["git", *words], capture_output=True, text=True, check=False).stdout.splitlines()


def changed_files():
    """Return the paths that are new or have changed since the branch `main`. Without git, there are none."""
    if not shutil.which("git"):
        return []
    base = (_git("merge-base", "HEAD", "main") or ["HEAD"])[0]
    return [*_git("diff", "--name-only", base), *_git("ls-files", "--others", "--exclude-standard", "--full-name")]


def main():
    """Run them. Returns the exit status."""
    tests = [str(path) for path in Path("tests").rglob("test_*.py")]
    found = related_tests([path for path in changed_files() if path.endswith(".py")], tests)
    if not found:
        sys.stdout.write("no Python file with tests has changed since `main`\n")
        return 0
    limit = Limit()
    status = pytest.main(["-q", "-m", "not slow and not processes", *found], plugins=[limit])
    is_only_late = limit.is_over and not limit.session.testsfailed
    return 0 if is_only_late else int(status)


if __name__ == "__main__":
    sys.exit(main())
