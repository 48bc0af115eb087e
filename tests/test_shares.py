"""`pytest --share`."""

import argparse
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
