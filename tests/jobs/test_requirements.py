"""The packages that a site checks."""

import pytest

from peer.jobs.code import CodeFile
from peer.jobs.readiness import Environment
from peer.jobs.requirements import requirements_of
from tests.jobs.examples import CODE, job_of


def needed(files):
    code = CODE | {name: CodeFile(text.encode()) for name, text in files.items()}
    return list(requirements_of(job_of(code=code), code))


@pytest.mark.parametrize("option", ["-r ", "-r", "--requirement ", "--requirement=", "-r ./"])
def test_included_files_count_once_and_constraints_do_not(option):
    files = {
        "requirements.txt": f"{option}deps/base.in  # shared\n-c pins.txt\n-r missing.txt\nfirst",
        "deps/base.in": "second\n-r 'more.txt'",
        "deps/more.txt": "third\nfirst\n-r ../requirements.txt",
        "pins.txt": "unused==1",
    }
    assert list(map(str, needed(files))) == ["first", "second", "third"]


@pytest.mark.parametrize(("installed", "lacks"), [("2.16.0", False), ("2.16.0+cpu", False), ("2.15.0+cu128", True)])
def test_a_site_may_have_another_build_of_the_same_release(installed, lacks):
    (torch,) = needed({"requirements.txt": "torch==2.16.0+cu128,!=2.16.0+broken"})
    assert Environment("3.14.0", {"torch": installed}).lacks(torch) == lacks
