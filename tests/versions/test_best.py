"""A model that has lacked a fifth of the rows is no candidate after their return."""

from types import SimpleNamespace

import pytest

from peer.core.run.roll import RELEARNING, MixSites, Roll
from peer.versions.best import BestModel
from tests.train.script.sites import new_swarm


async def best_after(*rounds):
    """Return the round of the stored model. Each of `rounds` has the lacking sites and the model's accuracy."""

    async def nothing(*_, **__):
        return []

    async def add_model(_written, _name, round, *_):
        return SimpleNamespace(root=SimpleNamespace(round=round, size_bytes=0), digest=b"", volatile=False)

    opened = SimpleNamespace(width=1000, space=b"", has_common_test=True)
    progress = SimpleNamespace(
        opened=opened, num_pieces=1, model_file=None, trained=None, own_accuracy=None, accuracy=0
    )
    monitor, supervisor = SimpleNamespace(note_loss=lambda *_: None), SimpleNamespace(call=nothing)
    roll, shares = Roll(), {site: share for lacking, _ in rounds for site, share in lacking.items()}
    roll.note_mix(MixSites("a", range(1), {"a", *shares}, {"a", *shares}))
    learning = SimpleNamespace(
        round=1, sites=SimpleNamespace(roll=roll), progress=progress, monitor=monitor, supervisor=supervisor
    )
    best = BestModel(learning, new_swarm(), SimpleNamespace(max_bytes=0, add_model=add_model, release=nothing), None)
    for learning.round, (lacking, accuracy) in enumerate(rounds, 2):
        progress.mixed = SimpleNamespace(rounds_without_progress=None, accuracy=accuracy)
        mixed = {"a", *shares} - lacking.keys()
        roll.note_mix(MixSites("a", range(learning.round - 1, learning.round), mixed, mixed))
        await best.follow_roll(shares)
        await best.look()
    return best.stored.root.round - 1


@pytest.mark.parametrize(
    ("before", "after", "round"),
    [
        ({"b": 0.2}, {}, 3),
        ({"b": 0.1, "c": 0.1}, {}, 3),
        ({"b": 0.19}, {}, 1),
        ({"b": 0.2}, {"b": 0.2}, 1),
        ({"b": 0.1, "c": 0.1}, {"c": 0.1}, 1),
    ],
)
async def test_a_better_model_is_dropped_when_a_fifth_returns(before, after, round):
    assert await best_after((before, 0.9), (after, 0.8), (after, 0.7)) == round


async def test_a_model_from_before_the_outage_stays():
    assert await best_after(({}, 0.9), ({"b": 0.5}, 0.8), ({}, 0.8)) == 1


@pytest.mark.parametrize(("missed", "skipped"), [(3, 3), (40, RELEARNING)])
async def test_no_model_is_kept_while_a_returned_site_is_relearned(missed, skipped):
    falling = [({}, 0.8 - number / 100) for number in range(30)]
    assert await best_after(*[({"b": 0.3}, 0.9)] * missed, *falling) == missed + skipped + 1
