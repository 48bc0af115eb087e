"""The figures that the daemon reports in its status."""

from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from peer.core.hybrid_clock import ClockReport, HybridClock
from peer.core.messages import PeerId
from peer.learning.protocols.pairs import PairLearning
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.trainer_supervisor import LearningProgress
from peer.monitoring.device_status import StatusReporter
from peer.train.client.requests import Mixed, SnapshotWritten, TrainerOpened

OPENED = TrainerOpened(b"", 1, 4, 10, round=0, steps=0, device="cpu", resumed=False, accuracy=0.1)
RESUMED = msgspec.structs.replace(OPENED, round=7, accuracy=0.8)
TRAINED = SnapshotWritten(Path(), b"", 4, 1, loss=0.0, accuracy=0.7)
MIXED = Mixed(1, 2, accuracy=0.9, disagreement=0.1)


@pytest.mark.parametrize(
    ("learning", "progress", "expected"),
    [
        (RoundLearning, LearningProgress(opened=OPENED, trained=TRAINED, accuracy=0.7), None),
        (RoundLearning, LearningProgress(opened=OPENED, trained=TRAINED, accuracy=0.7, mixed=MIXED), 0.9),
        (RoundLearning, LearningProgress(opened=RESUMED, trained=TRAINED, accuracy=0.7), 0.8),
        (PairLearning, LearningProgress(opened=OPENED, accuracy=0.6), 0.6),
    ],
)
def test_the_mixed_model_is_the_one_that_an_exchange_left(
    learning: type, progress: LearningProgress, expected: float | None
) -> None:
    reporting = SimpleNamespace(_learning=object.__new__(learning))
    assert StatusReporter._accuracy_mixed(reporting, progress) == expected  # type: ignore[arg-type]  # all that it reads


TRUE_MS = 1_700_000_000_000


def behind_s(*others_ms: int) -> float | None:
    """Linked peers, by how much their clocks are ahead of ours."""
    clock = HybridClock(lambda: TRUE_MS)
    peers = [PeerId(str(number)) for number in range(len(others_ms))]
    for peer, ahead_ms in zip(peers, others_ms, strict=True):
        clock.compare(peer, ClockReport(TRUE_MS + ahead_ms, time_ms=TRUE_MS + ahead_ms, num_clocks=1))
    node = SimpleNamespace(links=SimpleNamespace(peers=lambda: peers), state=SimpleNamespace(clock=clock))
    return StatusReporter._clock_behind_s(SimpleNamespace(_node=node))  # type: ignore[arg-type]  # all that it reads


def test_nothing_is_known_without_links() -> None:
    assert behind_s() is None


@pytest.mark.parametrize(
    ("others_ms", "expected"),
    [([100, -200], 0.0), ([3_600_000], 3600.0), ([-3_600_000] * 2, -3600.0), ([3_600_000, 0, 0], 0.0)],
)
def test_what_most_clocks_say_counts(others_ms: list[int], expected: float) -> None:
    assert behind_s(*others_ms) == expected
