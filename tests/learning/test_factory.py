"""The parts that a swarm's settings give its learning loop."""

import pytest

from peer.config.swarm_file import RoundSettings, SwarmFile
from peer.core.rounds.early_stopping import PlateauDetector
from peer.learning.factory import round_monitor
from topology.registry import ComponentSpec


@pytest.mark.parametrize(
    ("task", "rest_s", "hurries_alone"),
    [
        (ComponentSpec("script"), 0.0, True),
        (ComponentSpec("script", {"flower": "app"}), 0.0, True),
        (ComponentSpec("digits"), 600.0, False),
    ],
)
def test_a_flat_loss_never_slows_a_script(task: ComponentSpec, rest_s: float, hurries_alone: bool) -> None:
    swarm = SwarmFile(name="flat", task=task, rounds=RoundSettings(patience=5))
    monitor = round_monitor(swarm, PlateauDetector(5), is_secret=False)
    for _ in range(30):
        monitor.round_ended(0.9, 0.3, None)
        monitor.alone.round_ended(0.9)
    assert (monitor.rest_s, monitor.hurries_alone) == (rest_s, hurries_alone)
