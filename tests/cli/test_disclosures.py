"""`swarm new` and `join` name what leaves a site besides its model."""

import pytest

from peer.cli.swarm.disclosures import show_disclosures
from peer.planning.fitting import draft_settings
from topology.registry import ComponentSpec

IMAGES = ComponentSpec("images", {"classes": ["a", "b"], "train": "all"})


@pytest.mark.parametrize(
    ("recipe", "task", "is_named"),
    [("hops", IMAGES, True), ("hops", ComponentSpec("script"), True), ("d-psgd", IMAGES, False)],
)
def test_shared_squares_are_named(recipe, task, is_named, capsys):
    show_disclosures(draft_settings(recipe, task))
    assert ("second moments" in capsys.readouterr().err) == is_named
