"""`pytest --share`, and the mark `quick_cases`."""

import argparse
import os
import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.shares import share_in

NAMES = [f"tests/test_a.py::test_b[{number}]" for number in range(300)]


def test_each_test_is_in_one_share_and_the_shares_have_similar_sizes():
    shares = [[name for name in NAMES if share_in(f"{number}/3").has(name)] for number in (1, 2, 3)]
    assert Counter(name for share in shares for name in share) == Counter(NAMES)
    assert min(map(len, shares)) > 70


@pytest.mark.parametrize("text", ["0/3", "4/3", "3", "1/0", "a/b"])
def test_a_wrong_share_is_rejected(text):
    with pytest.raises(argparse.ArgumentTypeError, match="is no share"):
        share_in(text)


CASES = """
import pytest

@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("number", [*range(5), pytest.param(5, marks=pytest.mark.slow)])
def test_many(number): ...

@pytest.mark.parametrize("number", range(3))
def test_few(number): ...
"""


def collected(folder, *options):
    command = [sys.executable, "-m", "pytest", "-p", "tests.shares", "--collect-only", "-q", folder, *options]
    plain = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.run(command, capture_output=True, text=True, check=True, env=plain).stdout
    return re.findall(r"::test_(\w+\[\d\])", output)


def test_each_case_is_either_quick_or_in_a_share_of_the_slow_ones(tmp_path):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_cases.py").write_text(CASES)
    quick = collected(tmp_path, "-m", "not slow")
    slow = collected(tmp_path, "-m", "slow", "--share", "1/1")
    assert Counter(name.partition("[")[0] for name in quick) == {"many": 2, "few": 3}
    assert sorted(quick + slow) == [*(f"few[{one}]" for one in range(3)), *(f"many[{one}]" for one in range(6))]
    assert "many[5]" in slow
