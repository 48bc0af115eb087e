"""What is averaged rarely, or late: the memories of Adam, and progress that travels while others train on."""

import pytest

from netsim.results.influence import warnings
from netsim.results.run_folder import read_run
from tests.acceptance.test_few_bytes import SEEDS, run

pytestmark = pytest.mark.slow
ADAM = {"local_steps": 10, "step": {"name": "adam", "lr": 0.001}}


def test_memories_of_adam_may_be_averaged_rarely(figures, tmp_path):
    """30 rounds of 10 steps, all with all."""
    own, least, _ = run(tmp_path, ADAM, 30)
    always = {"name": "des-loc", "mean_every": 1, "squares_every": 1}
    common, most, _ = run(tmp_path, {**ADAM, "algorithm": always}, 30)
    rare, few, _ = run(tmp_path, {**ADAM, "algorithm": {"name": "des-loc"}}, 30)
    known = {"seeds": SEEDS, "source": "Iacob et al. 2025, DES-LOC"}
    figures.check("Adam, models averaged, accuracy", own, **known)
    figures.check("its memories in each exchange, too, accuracy", common, low=own + 0.03, **known)
    figures.check("its memories in one of 3 and of 6 exchanges (DES-LOC), accuracy", rare, low=common - 0.04, **known)
    figures.check("DES-LOC, bytes by those of models alone", few / least, high=1.6, **known)
    figures.check("DES-LOC, bytes by those of all in each exchange", few / most, high=0.6, **known)


def test_progress_that_comes_a_round_late(figures, tmp_path):
    """Half a minute of virtual time. As in the paper, peers are equally fast, and an exchange fits into one round."""
    diloco = {**ADAM, "outer": {"name": "diloco", "lr": 0.3, "momentum": 0.8}}
    latency = {"latency_s": {"name": "constant", "value": 0.25}}
    slow = {"links": latency, "stop": {"time_s": 30.0}, "world": {"spread": 0.0}}
    at_once = {**slow, "rounds": {"quorum": 0.0}}
    waited, _, _ = run(tmp_path, diloco, 0, **slow)
    late, _, _ = run(tmp_path, diloco, 0, **at_once)
    eager, _, _ = run(tmp_path, {**diloco, "algorithm": {"name": "eager"}}, 0, **at_once)
    assert [line for folder in tmp_path.iterdir() for line in warnings(read_run(folder).record)] == [], "all mix"
    known = {"seeds": SEEDS, "source": "Kale et al. 2025, Eager Updates"}
    figures.check("DiLoCo that waits, accuracy", waited, **known)
    figures.check("DiLoCo that mixes a round late, accuracy", late, **known)
    figures.check("eager updates less DiLoCo that mixes late", eager - late, low=0.0, **known)
    cause = "the peers have different classes"
    figures.check("eager updates less DiLoCo that waits", eager - waited, low=0.0, not_reproduced=cause, **known)
