"""Shares of secrets, beside those of pycryptodome."""

import random

import pytest
from Crypto.Protocol.SecretSharing import Shamir

from peer.learning.protocols.masking import combine, split


@pytest.mark.parametrize(("least", "num"), [(1, 1), (2, 3), (5, 7), (20, 30)])
def test_shares_are_those_of_other_programs(least: int, num: int) -> None:
    rng = random.Random(num)
    secret = rng.randbytes(16)
    own = list(enumerate(split(least, num, secret), 1))
    others = Shamir.split(least, num, secret)
    for shares in (own, others):
        chosen = rng.sample(shares, least)
        assert combine(*zip(*chosen, strict=True)) == Shamir.combine(chosen) == secret


def test_any_of_the_holders_give_the_secret_and_fewer_do_not() -> None:
    secret = bytes(range(16))
    shares = split(171, 256, secret)
    assert combine(range(1, 172), shares[:171]) == secret
    assert combine(range(86, 257), shares[85:]) == secret
    assert combine(range(1, 171), shares[:170]) != secret


def test_another_split_gives_other_shares() -> None:
    one, other = (split(2, 3, bytes(16)) for _ in range(2))
    assert not set(one) & set(other)
