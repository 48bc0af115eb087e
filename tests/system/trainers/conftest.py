from tests.cli.conftest import clinic, says
from tests.train.conftest import checkpoints_are_whole, resting, small_disk

__all__ = ["checkpoints_are_whole", "clinic", "resting", "says", "small_disk"]
