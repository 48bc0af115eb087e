"""A pickled model names the modules that its layers had in its release."""

import pickle

import pytest


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("table.network", "NetworkBlend"),
        ("table.model", "ColumnEncoder"),
        ("table.ridge", "Ridges"),
        ("dataset_sets", "Pixels"),
    ],
)
def test_a_layer_of_release_0_9_opens(module, name):
    assert pickle.loads(f"cpeer.train.tasks.{module}\n{name}\n.".encode()).__name__ == name
