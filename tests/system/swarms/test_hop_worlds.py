"""Whole devices add up their models in hops while disks, links and processes fail."""

import pytest

from tests.node import hop_worlds, piece_worlds, worlds


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (0, 2, 3, 4, 5))])
def test_all_end_with_the_same_mean(seed):
    worlds.play_seed(seed, hop_worlds.HOPS)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
def test_all_end_with_the_same_model_from_pieces(seed):
    worlds.play_seed(seed, piece_worlds.PIECES)
