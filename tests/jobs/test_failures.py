"""What other members learn of a failure, and what a job lacks at a site."""

import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from peer.config.peer_file import DataSettings, JobSettings, PeerFile
from peer.core.jobs.posts import JobFailure, Place
from peer.errors import ConfigError, TrainerError
from peer.installation import how_to_install_ours
from peer.jobs.code import CodeFile
from peer.jobs.failures import failure_of
from peer.jobs.readiness import obstacle_of
from peer.jobs.requirements import requirements_of
from peer.train.failures import LACKS_GUARD, NO_GUARD, script_error, summary_of
from tests.jobs.examples import CODE, job_of

FOLDER = Path("/site/jobs/wide/code")
HERE = (Place("train.py", 4),)
KILLED_RANK = ["Root Cause (first observed failure):", "[0]:", "  traceback : Signal 9 (SIGKILL) received by PID 77"]


def raised(error, line):
    try:
        exec(compile("\n" * (line - 1) + f"raise {error}", FOLDER / "train.py", "exec"))
    except Exception as caught:
        return summary_of(caught)


def traceback_ending(last_line, file=f"{FOLDER}/train.py", prefix=""):
    lines = [
        "Traceback (most recent call last):",
        f'  File "{file}", line 4, in <module>',
        '  File "/home/ann/patients/4711.py", line 9, in read',
        last_line,
    ]
    return [prefix + line for line in lines]


@pytest.mark.parametrize(
    ("error", "output", "expected"),
    [
        (TrainerError(), traceback_ending("ValueError: Smith has no date"), JobFailure("ValueError", HERE)),
        (TrainerError(), traceback_ending("KeyError: 'Smith'", prefix="[rank1]: "), JobFailure("KeyError", HERE)),
        (TrainerError(), traceback_ending("__main__.NoDate: Smith", file="train.py"), JobFailure("NoDate", HERE)),
        (TrainerError(), traceback_ending("Smith: 47 years"), JobFailure("", HERE)),
        (TrainerError(), traceback_ending("ValueError", file=f"{FOLDER}/Smith.py"), JobFailure("ValueError")),
        (raised("ValueError('Smith (train.py:2)')", 4), [], JobFailure("ValueError", HERE)),
        (raised("TypeError('Smith')", 4711), [], JobFailure("TypeError")),
        (raised("type('Smith', (Exception,), {})", 4), [], JobFailure("", HERE)),
        (raised("RuntimeError('CUDA out of memory')", 4), traceback_ending("OSError"), JobFailure("MemoryError", HERE)),
        (script_error(["train.py"], 2, ["SmithError: 1"]), ["SmithError: 1"], JobFailure("exit code 2")),
        (script_error(["train.py"], 0, []), [], JobFailure("no call of murmuration.join")),
        (
            ConfigError(NO_GUARD, LACKS_GUARD),
            traceback_ending("RuntimeError: "),
            JobFailure("no guard for __main__", HERE),
        ),
        (TrainerError("SmithError: killed by signal 9 (train.py:4)"), [], JobFailure()),
        (script_error(["train.py"], -9, []), [], JobFailure(signal=9)),
        (script_error(["run.sh"], 139, ["Smith"]), [], JobFailure("exit code 139", signal=11)),
        (script_error(["train.py"], 1, KILLED_RANK), [], JobFailure(signal=9)),
    ],
)
def test_only_the_type_the_lines_and_the_signal_leave(error, output, expected):
    assert failure_of(str(error), error.cause, output, CODE, FOLDER, shares=False) == expected
    assert failure_of(str(error), error.cause, output, CODE, FOLDER, shares=True) == replace(
        expected, message=str(error)
    )


LISTED = (
    "# pins\n-r base.txt\n--index-url x\nNumPy>=1 \\\n  --hash=sha256:00\nno_such-package[x]==1.0  # why\n./local\n"
)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_requirements_as_people_save_them(encoding, line_end):
    code = {**CODE, "requirements.txt": CodeFile(LISTED.replace("\n", line_end).encode(encoding))}
    assert list(map(str, requirements_of(job_of(code=code), code))) == ["NumPy>=1", "no_such-package[x]==1.0"]


@pytest.mark.processes
async def test_what_a_job_lacks(tmp_path):
    (tmp_path / "state").mkdir()
    site = PeerFile(data=DataSettings(path=tmp_path))
    listing = {**CODE, "requirements.txt": CodeFile(LISTED.encode() + b"old; python_version < '3'\nclick<1\n")}
    metadata = {**listing, "train.py": CodeFile(b'# /// script\n# dependencies = ["numpy", "Murmuration"]\n# ///\n')}

    async def lacking(job, code=CODE, site=site):
        obstacle = await obstacle_of(job, code, job.sites[0], site, tmp_path)
        return obstacle and obstacle.reason

    assert await lacking(job_of()) is None
    assert await lacking(job_of(), listing) == "the packages no_such-package[x]==1.0, click<1"
    assert await lacking(job_of(), metadata) is None
    assert await lacking(job_of(), site=PeerFile()) == "its data"
    assert await lacking(job_of("no-such-launcher train.py")) == "the program no-such-launcher"
    bare = tmp_path / "python"
    bare.write_text(f'#!/bin/sh\nexec {sys.executable} -I -S "$@"\n')
    bare.chmod(0o700)
    job, site = job_of(), replace(site, jobs=JobSettings(python=bare))
    obstacle = await obstacle_of(job, CODE, job.sites[0], site, tmp_path)
    assert obstacle == ("Murmuration in the Python of its jobs", how_to_install_ours(bare))
    bare.write_text("""#!/bin/sh\necho '{"python": "3.12.1"}'\n""")
    assert await lacking(job, site=site) == "Python 3.14 or newer"
    bare.write_text("#!/bin/sh\nexit 1\n")
    assert await lacking(job, site=site) == "a Python that works"
