"""Each recipe, as `swarm new` fits it, helps the four hospitals."""

from pathlib import Path

import numpy as np
import pytest

from aggregation.recipes import RECIPES
from benchmarks.hospitals import alone, together

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> float:
    return alone(1, tmp_path_factory.mktemp("alone"))


@pytest.mark.parametrize("recipe", sorted(RECIPES))
def test_a_recipe_or_its_remedy_beats_the_sites_alone(recipe: str, baseline: float, tmp_path: Path) -> None:
    accuracies, _ = together(recipe, 1, tmp_path)
    assert np.mean(accuracies) > baseline
