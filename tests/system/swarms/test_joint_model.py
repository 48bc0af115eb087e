"""The last joint model, by the steps that the model of `script_worlds.py` counts."""

import random
from unittest.mock import patch

import pytest
import trio
from safetensors.torch import load_file

from peer.core.scores import SwarmScore
from peer.store.content_folder import object_file
from peer.store.dag import root_cid
from peer.versions.posts import JOINT, PostBoard
from tests.doubles.thread_script import ThreadProcess
from tests.node import script_worlds, worlds
from tests.node.script_worlds import EPOCHS, FAST_S, LOST, Event, plan_of, until
from tests.wording import mentions


def last_epochs(site, model):
    """Return the last epoch of each site that a stored model has."""
    (counts,) = load_file(object_file(site.state / "content", model)).values()
    return [int(row.nonzero().max()) for row in counts.reshape(-1, EPOCHS)]


def played(plan, during=None):
    """Return the result of a world, and the last epochs of each joint model that a site has posted."""
    posted, publish = [], PostBoard.publish

    async def note(board, posts):
        if posts.get(JOINT) is not None:
            posted.append(last_epochs(worlds.running.get(), posts[JOINT].model))
        await publish(board, posts)

    family = worlds.Family("", None, lambda plan, folder: script_worlds.run(plan, folder, during))
    with patch.object(PostBoard, "publish", note):
        return worlds.played(plan, family), posted


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", range(16))
def test_the_joint_model_is_the_last_one_of_all_sites_whenever_a_cut_comes(seed):
    rng = random.Random(f"joint/{seed}")
    epoch, epoch_s = rng.randint(3, 8), rng.choice((FAST_S, 1.0, 3.0))
    rows = rng.choice([(20, 20, 20), (20, 20, 20), (40, 20, 20, 20)])
    settings = {"topology": {"name": "hops", "complete_up_to": 3, "group": 2}} if len(rows) > 3 else {}
    cut_at = []

    async def cut(sites):
        *others, alone = sites
        await until(lambda: alone.epoch >= epoch, sites)
        await trio.sleep(rng.uniform(0, FAST_S + 0.05))  # a whole round
        cut_at.append(alone.epoch)
        for other in others:
            other.epoch_s = epoch_s
            sites[0].network.cut(alone.name, other.name)
        await until(lambda: alone.epoch == EPOCHS and others[0].epoch >= EPOCHS - 6, sites)
        for other in others:
            sites[0].network.mend(alone.name, other.name)

    plan = plan_of(seed, rows, [], has_scores=True, rounds__repeats=0.0, rounds__last_wait_s=20.0, **settings)
    _, posted = played(plan, cut)
    assert posted
    for epochs in posted:
        assert set(epochs) in ({cut_at[0] - 1}, {cut_at[0]}), f"the cut came in epoch {cut_at[0]}"


def test_the_remark_on_a_lost_site_names_the_joint_model_and_its_scores():
    plan = plan_of(1, (20, 20, 20), [Event("kill", (2,), 12, LOST)], has_scores=True, rounds__last_wait_s=5.0)
    stored = []

    async def look(sites):
        await until(lambda: (status := sites[0].versions.status()) and status.resting, sites)
        joint = sites[0].versions._files.ledger.joint.model
        stored.append((root_cid(joint), last_epochs(sites[0], joint)))

    result, _ = played(plan, look)
    ((cid, epochs),) = stored
    assert epochs == [11, 11, 11]
    assert mentions(result.status, f"lacked device-2 … 0.333 at device-0 … device-1 … export DIR --cid {cid}")


def test_the_remark_names_a_cut_between_all_sites():
    async def cut(sites):
        pairs = [(one.name, other.name) for one in sites for other in sites[: one.index]]
        await until(lambda: sites[0].epoch >= 4, sites)
        for pair in pairs:
            sites[0].network.cut(*pair)
        await until(lambda: sites[0].epoch >= EPOCHS - 2, sites)
        for site in sites:
            site.is_held = True
        for pair in pairs:
            sites[0].network.mend(*pair)
        await trio.sleep(20)
        for site in sites:
            site.is_held = False

    result, _ = played(plan_of(1, (20, 20, 20), [], rounds__repeats=0.0), cut)
    assert mentions(result.status, "training has lacked device-0, device-1, device-2 in the epochs 3 to 18")


def scores_in(plan, during=None):
    """Return the scores that the daemons of a world have given their scripts."""
    scores, send = [], ThreadProcess.send

    def note(process, command):
        scores.append(getattr(command, "score", SwarmScore()))
        send(process, command)

    with patch.object(ThreadProcess, "send", note):
        played(plan, during)
    return scores


def test_a_score_is_marked_unless_all_sites_have_given_it_to_one_model():
    """Each site's score is its share of the model, so the mean of both for one model is a half."""

    async def cut(sites):
        await until(lambda: sites[0].epoch >= 2, sites)
        sites[0].script.on_score_question(None)
        await until(lambda: sites[0].epoch >= 6, sites)
        sites[0].network.cut(sites[0].name, sites[1].name)
        await until(lambda: sites[0].epoch >= 12, sites)
        sites[0].network.mend(sites[0].name, sites[1].name)

    scores = scores_in(plan_of(1, (20, 20), [], has_scores=True, rounds__repeats=0.0, rounds__max_wait_s=0.0), cut)
    marked, others = ([one.value for one in scores if one.value and one.lacks_site is mark] for mark in (True, False))
    assert max(marked) > 0.55
    assert others == pytest.approx([0.5] * len(others), abs=1e-4)
    assert others


@pytest.mark.parametrize(("kind", "first", "numbers"), [("late", 0, {1, 2}), ("stop", 3, {2})])
def test_a_late_site_raises_the_number_of_sites_and_a_return_does_not(kind, first, numbers):
    scores = scores_in(plan_of(1, (20, 20), [Event(kind, (1,), first, 8)], has_scores=True, rounds__repeats=0.0))
    assert {one.num_sites for one in scores if one.num_sites and not one.lacks_site} == numbers
