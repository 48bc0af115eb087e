"""A clock that only the rests of a paced trainer move."""

import pytest

from peer.train.trainer import pace


class RestingClock:
    """What `peer.train.trainer.pace` asks of the module `time`."""

    def __init__(self) -> None:
        self.now = 100.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def resting(monkeypatch: pytest.MonkeyPatch) -> RestingClock:
    made = RestingClock()
    monkeypatch.setattr(pace, "time", made)
    return made
