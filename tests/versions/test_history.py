"""The history gets a model at growing distances, and a large one less often."""

from types import SimpleNamespace

import pytest
import trio

from peer.versions.best import BestModel
from tests.train.script.sites import new_swarm


@pytest.mark.parametrize(
    ("width", "num_pieces", "expected"),
    [(1000, 1, [1, 2, 3, 5, 8, 12, 18, 27]), (1000, 8, [8, 16, 24]), (24_000_000, 1, [10, 20, 30])],
)
async def test_the_rounds_in_the_history(autojump_clock, width, num_pieces, expected):
    """A round takes 10 s, and the large model has 96 MB."""
    rounds = []

    async def nothing(*_):
        return []

    async def add_model(_written, _name, round, *_):
        rounds.append(round)

    opened, mixed = SimpleNamespace(width=width, space=b""), SimpleNamespace(rounds_without_progress=0)
    learning = SimpleNamespace(
        round=0,
        progress=SimpleNamespace(opened=opened, mixed=mixed, num_pieces=num_pieces, model_file=None),
        monitor=SimpleNamespace(note_loss=lambda *_: None),
        supervisor=SimpleNamespace(call=nothing),
    )
    files = SimpleNamespace(max_bytes=10**12, history=nothing, thin_history=nothing, add_model=add_model)
    best = BestModel(learning, new_swarm(), files, None)
    for learning.round in range(1, 31):
        await trio.sleep(10)
        await best.look()
    assert rounds == expected
