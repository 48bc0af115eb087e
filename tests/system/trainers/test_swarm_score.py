"""`swarm.score` in real processes: the first read, several ranks, the callbacks, and the errors."""

import json
import math

import pytest
import torch
import trio

from peer.core.messages import Plateau
from peer.core.scores import SwarmScore
from peer.errors import TrainerError
from peer.train.client.requests import Train
from tests.system.trainers.test_script import Device
from tests.train.forked import fork_trainers
from tests.waiting import OTHERS_GUARD_S

pytestmark = pytest.mark.processes


@pytest.fixture(autouse=True)
def _fork(tmp_path, monkeypatch):
    import torch._dynamo  # noqa: F401  imported once, before anything is forked

    fork_trainers(monkeypatch)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("MEETING", str(tmp_path / "meeting"))
    monkeypatch.setenv("OUT", str(tmp_path / "out"))


@pytest.mark.parametrize("readers", ["01", "0"])
async def test_all_ranks_get_the_score_and_the_plateau(tmp_path, monkeypatch, readers):
    monkeypatch.setenv("READERS", readers)
    device, questions = Device(tmp_path / "a", "plateau_ranks.py"), []
    device.on_score_question = lambda round: questions.append(round) or device.answer_score(0.3)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        await device.rounds(0, 1)
        device.score = lambda: SwarmScore(0, 0.2, (Plateau(9, (0.01,), 0.2, 0, 0, 0, 0, in_epochs=True),))
        await device.rounds(1, 2)
        await device.aclose()
    assert questions == [None]
    for rank in "01":
        lines = [line.split()[2:] for line in device.lines if line.startswith(f"rank {rank}")]
        first, second = ("0.3", "0.2") if rank in readers else ("None", "None")
        assert lines[:9] == [[first, "0.1"]] * 4 + [[second, "0.01"]] * 5


USUAL = [SwarmScore(0, score) for score in (0.0, 0.25, 0.5, 0.5, 0.5, 0.5)]
OUTAGE = [
    *USUAL[:2],
    *[SwarmScore(0, 0.9, lacks_site=True)] * 2,
    *(SwarmScore(0, score, relearns_site=True) for score in (0.125, 0.125, 0.5)),
    *[SwarmScore(0, 0.25)] * 3,
]
LATE_SITE = [
    *[SwarmScore(0, 0.9, num_sites=1)] * 2,
    *[SwarmScore(0, 0.125, lacks_site=True, num_sites=2)] * 2,
    *(SwarmScore(0, score, num_sites=2) for score in (0.25, 0.5, 0.25, 0.25, 0.25)),
]


@pytest.mark.parametrize("library", ["transformers", pytest.param("lightning", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("scores", "steps"), [(USUAL, 20), (OUTAGE, 40), (LATE_SITE, 35)], ids=["usual", "outage", "late"]
)
async def test_a_trainer_stops_early_by_the_score_of_all_sites(tmp_path, monkeypatch, library, scores, steps):
    monkeypatch.setenv("LIBRARY", library)
    device = Device(tmp_path / "a", "monitoring.py")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        for number, score in enumerate(scores):
            device.score = lambda score=score: score
            await device.rounds(number, number + 1)
        assert await device.last_line() == f"final {steps} 0.5"
        await device.aclose()


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{}, {"save_weights_only": True}, {"every_n_train_steps": 2}], ids=["epochs", "weights", "steps"]
)
async def test_lightning_replaces_the_checkpoints_of_an_early_outage(tmp_path, monkeypatch, options):
    monkeypatch.setenv("LIBRARY", "lightning")
    monkeypatch.setenv("CHECKPOINTS", json.dumps(options))
    device, outage = Device(tmp_path / "a", "monitoring.py"), [SwarmScore(0, 0.9, lacks_site=True)] * 3
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        for number, score in enumerate([*outage, SwarmScore(0, 0.5), *[SwarmScore(0, 0.25)] * 3]):
            device.score = lambda score=score: score
            await device.rounds(number, number + 1)
            if number == len(outage) - 1 and not options:  # a script that resumes from this file gets its scores
                (file,) = (tmp_path / "out").iterdir()
                states = torch.load(file)["callbacks"].values()
                assert [one["kth_value"] for one in states if "kth_value" in one] == [-math.inf]
        assert await device.last_line() == "final 25 0.5"
        await device.aclose()
    assert len(list((tmp_path / "out").iterdir())) == 1


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"has_secret_merge": True}, "because the merge is secret"),
        ({"protocol": "modest"}, "needs the protocol 'rounds'"),
    ],
)
async def test_a_swarm_without_scores_raises_an_error(tmp_path, monkeypatch, settings, words):
    monkeypatch.setenv("READERS", "0")
    device = Device(tmp_path / "a", "plateau_ranks.py", **settings)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        with pytest.raises(TrainerError):
            await device.do(Train(0))
        await device.aclose()
    assert any(words in line for line in device.lines)
