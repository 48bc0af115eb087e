"""Whole devices add up their models in hops while disks, links and processes fail."""

import pytest

from tests.node import hop_worlds, piece_worlds, worlds


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_all_end_with_the_same_mean(seed):
    worlds.play_seed(seed, hop_worlds.HOPS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_all_end_with_the_same_model_from_pieces(seed):
    worlds.play_seed(seed, piece_worlds.PIECES)
