"""A site that only measures, beside scripts in virtual time."""

import pytest

from tests.node import measuring_worlds, worlds


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", range(1, 25))
def test_a_measuring_site_changes_no_bit_and_delays_no_round(seed):
    worlds.play_seed(seed, measuring_worlds.WITH_MEASURING)
