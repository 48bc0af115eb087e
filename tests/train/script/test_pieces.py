"""Scripts that train while their model leaves in pieces."""

import threading

import pytest
import safetensors.torch
import torch
from torch import nn

from aggregation.algorithms.shared_squares import SHARED
from aggregation.sites import Weighting
from aggregation.stages.pieces import base
from peer.script.script import Script
from peer.store.snapshots import SnapshotStore
from peer.train.client.event_requests import BeginSteps, ContinueSteps
from peer.train.client.requests import CheckSnapshot, Mix, Slot, Train
from peer.train.tensors import tensor_file
from peer.train.trainer import checkpoint
from peer.train.trainer.mixing import Mixing
from peer.train.trainer.parts.compressed_squares import compressed
from tests.train.samples import manifest_of
from tests.train.script.sites import Site, lower_thresholds, new_swarm
from tests.waiting import OTHERS_GUARD_S

SITE = Weighting(has_one_mean=True)
PIECES, WIDTH = 4, 32
STEP = 2.0**-6  # so that all sums are exact


@pytest.fixture(autouse=True)
def _all_are_large(monkeypatch):
    lower_thresholds(monkeypatch, changes_from=1000)


def site(
    folder, speed, num_steps=10**6, *, evaluate=None, pieces=True, is_exact=False, rows=(WIDTH,) * PIECES, **options
):
    """Each step adds `speed` times `STEP` to all weights, which begin at 1."""
    model = nn.ParameterList(torch.ones(count, WIDTH) for count in rows)

    def steps():
        for _ in range(num_steps):
            for weight in model:
                weight.data += speed * STEP
            made.trainer._background.wait()  # so that each request in the second thread lasts one step
            yield 1.0

    swarm = new_swarm(local_steps=2 * PIECES, pieces=pieces, max_change=0.0, exact_tensors=is_exact)
    made = Site(folder, swarm, Script(model, 8, evaluate), steps(), **options)
    return made


def values(model):
    return [(float(weight.data.mean()) - 1) / STEP for weight in model]


def bases(one):
    return values(base(one.trainer.learner.state.store).view(PIECES, -1))


def play(sites, rounds, *, runs_ahead=True):
    """A turn's first step runs while the last snapshot is written. Unless it `runs_ahead`, its second has the mix."""
    for round in rounds:
        written = [one.train(Train(round, SITE)) for one in sites]
        for one in sites if runs_ahead else ():
            one.trainer.do(BeginSteps(round + 1, 0.0, SITE))
            one.train(ContinueSteps(3600.0))
        for own, one in enumerate(sites):
            slots = []
            for other in set(range(len(sites))) - {own}:
                change = written[other].change
                has_base = change is not None and change.base == one.trainer.learner.format.base
                manifest = manifest_of(one.opened, written[other], round, author=bytes([97 + other]), degree=1)
                slots.append(Slot(change.path if has_base else written[other].path, manifest, 0))
                assert not one.trainer.do(CheckSnapshot(slots[-1].path)).reason
            one.train(Mix(round, round + 1, len(slots), tuple(slots), SITE))


def pair(folder, *arguments, **options):
    return [site(folder / name, speed, *arguments, **options) for name, speed in (("a", 1), ("b", 3))]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("runs_ahead", "is_exact"), [(True, False), (False, False), (True, True)])
def test_each_piece_gets_the_mean_of_all_steps_up_to_its_turn(tmp_path, runs_ahead, is_exact):
    one, other = sites = pair(tmp_path, evaluate=lambda model: 1.0, is_exact=is_exact)
    play(sites, range(6), runs_ahead=runs_ahead)
    assert bases(one) == bases(other) == [2 * steps for steps in (10, 12, 6, 8)]
    one.train(Train(6, SITE))
    assert values(one.model) == [2 * steps + (15 - steps) for steps in (10, 12, 6, 8)]


@pytest.mark.parametrize(("dtype", "steps"), [(torch.float32, [1, 1, 1, 0, 1, 1]), (torch.float64, [0] * 6)])
def test_the_script_trains_during_each_mix_that_does_not_evaluate(tmp_path, dtype, steps):
    threads = set()

    def evaluate(model):
        threads.add(threading.current_thread())
        return 1.0

    one, other = sites = pair(tmp_path, evaluate=evaluate)
    torch.set_default_dtype(dtype)  # a second thread would change it under the script
    try:
        play(sites, range(6), runs_ahead=False)
    finally:
        torch.set_default_dtype(torch.float32)
    assert one.steps_by_round[1::2] == steps
    assert threads == {threading.main_thread()}
    assert bases(one) == bases(other) == [2 * steps for steps in (10, 12, 6, 8)]


@pytest.mark.parametrize("largest", [64, 96])
def test_the_script_takes_up_to_twice_the_steps_while_a_larger_piece_is_sent(tmp_path, largest):
    one, totals = site(tmp_path / "a", 1, rows=(largest, 32, 32)), []
    for round in range(6):
        play([one], [round])
        totals.append(one.trainer.learner.state.steps)
    assert totals == [2, 6, 8, 10, 14, 16]


def test_an_error_of_a_mix_reaches_the_daemon_from_the_second_thread(tmp_path, monkeypatch):
    monkeypatch.setattr(Mixing, "apply", lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        play(pair(tmp_path), range(1), runs_ahead=False)


def test_rounds_go_on_while_a_large_checkpoint_is_hashed(tmp_path, monkeypatch):
    may_end, commit = threading.Event(), SnapshotStore._commit_draft

    def slow_commit(*arguments):
        assert may_end.wait(OTHERS_GUARD_S)
        return commit(*arguments)

    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", 1000)
    monkeypatch.setattr(SnapshotStore, "_commit_draft", slow_commit)
    one = site(tmp_path / "a", 1, checkpoint_every_s=0.0)
    play([one], range(2 * PIECES + 1))
    may_end.set()
    one.trainer.trainer.saver.writer.wait()
    play([one], [2 * PIECES + 1])
    resumed = site(tmp_path / "a", 1)
    assert resumed.trainer.learner.round == PIECES
    assert bases(resumed) == [2, 4, 6, 8]


def test_the_shared_model_has_no_local_steps_during_an_exchange(tmp_path):
    sites = pair(tmp_path)
    play(sites, range(5))
    for one in sites:
        one.train(Train(5, SITE))
        one.trainer.show()
    assert values(sites[0].model) == values(sites[1].model)


@pytest.mark.parametrize("runs_ahead", [True, False])  # otherwise the loop ends during a mix
def test_the_last_steps_reach_all_pieces_after_the_end_of_the_loop(tmp_path, runs_ahead):
    sites = pair(tmp_path, 11)
    play(sites, range(6 + 2 * PIECES), runs_ahead=runs_ahead)
    for one in sites:
        one.trainer.show()
        assert values(one.model) == [22.0] * PIECES


def test_a_late_site_takes_the_pieces_of_the_others_and_spoils_none(tmp_path):
    one, late = sites = pair(tmp_path)
    play([one], range(9))
    late.train(Train(0, SITE))
    written = one.train(Train(9, SITE))
    ahead = Slot(written.path, manifest_of(one.opened, written, 9, author=b"a", degree=1), 0)
    late.trainer.do(Mix(0, 10, 1, (ahead,), SITE))
    one.trainer.do(Mix(9, 10, 1, (), SITE))
    play(sites, range(10, 10 + PIECES))
    assert bases(late) == bases(one) == [26, 28, 22, 24]
    play(sites, range(14, 14 + 2 * PIECES))
    assert bases(late) == bases(one)
    assert bases(one)[1] == 28 + (8 + 3 * 6) / 2 + 2 * 8  # the late site's first steps follow its last outdated piece


@pytest.mark.parametrize("large_bytes", [checkpoint.LARGE_STATE_BYTES, 1000], ids=["whole", "lean"])
def test_a_restart_during_an_exchange_undoes_no_progress_of_the_others(tmp_path, monkeypatch, large_bytes):
    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", large_bytes)
    one, other = sites = pair(tmp_path)
    play(sites, range(4))
    one.train(Train(4, SITE))
    one.trainer.close()
    sites = [site(tmp_path / "a", 1), other]
    play(sites, range(4, 9))
    assert bases(sites[0])[0] == bases(other)[0] == 2 * 18


def test_steps_that_diverge_are_dropped(tmp_path):
    sites = [site(tmp_path / "a", 2), site(tmp_path / "b", torch.nan)]
    play(sites, range(PIECES))
    assert bases(sites[0]) == bases(sites[1]) == [2, 4, 6, 8]
    assert "training_diverged" in dict(sites[1].notices)


def with_adam(folder, longest):
    """Each row gets its only gradient in another step. `longest` gets the largest change of each step."""
    model = nn.ParameterList(torch.ones(WIDTH, WIDTH) for _ in range(PIECES))
    optimizer = torch.optim.Adam(model.parameters(), lr=STEP)

    def steps():
        for step in range(10**6):
            before = nn.utils.parameters_to_vector(model.parameters()).detach()
            for weight in model:
                weight.grad = (torch.arange(WIDTH) == step).float().repeat(WIDTH, 1).T
            optimizer.step()
            longest.append(float((nn.utils.parameters_to_vector(model.parameters()).detach() - before).abs().max()))
            made.trainer._background.wait()
            yield 1.0

    made = Site(folder, new_swarm(local_steps=2 * PIECES, pieces=True), Script(model, 8), steps())
    return made


def test_shared_squares_keep_the_gradients_of_the_steps_during_their_exchange(tmp_path):
    """Without the square of a row's gradient, Adam would divide by almost 0."""
    longest = []
    sites = [with_adam(tmp_path / name, longest) for name in "ab"]
    play(sites, range(4 * PIECES))
    assert sites[0].trainer.learner.state.store[SHARED].any()
    assert max(longest) < 10 * STEP  # see `MIN_KEPT`


def test_a_change_has_the_squares_of_its_snapshot_in_fewer_bytes(tmp_path):
    one = with_adam(tmp_path / "a", [])
    play([one], range(PIECES))
    written = one.train(Train(PIECES, SITE))
    assert len(safetensors.torch.load_file(written.change.path)["s.zstd"]) < WIDTH**2 / 4
    both = one.trainer.learner.format.read([written.path, written.change.path], torch.empty(WIDTH**2)).models
    whole, changed = (both.slot(k, slice(None), torch.device("cpu")) for k in range(2))
    assert whole[0, WIDTH**2 :].any()
    assert torch.equal(whole, changed)


def test_bad_compressed_squares_are_rejected(tmp_path):
    one = with_adam(tmp_path / "a", [])
    play([one], range(PIECES))
    tensors = safetensors.torch.load(one.train(Train(PIECES, SITE)).change.path.read_bytes())

    def reason_with(frame):
        (tmp_path / "file").write_bytes(b"".join(tensor_file(tensors | {"s.zstd": frame}).pieces()))
        return one.trainer.do(CheckSnapshot(tmp_path / "file")).reason

    frame, infinite = tensors["s.zstd"], torch.full((WIDTH**2,), 255, dtype=torch.uint8)
    assert reason_with(frame) == ""
    assert reason_with(compressed(infinite)) == "not_finite"
    for bad in frame[:0], frame[1:], frame[:-1], frame.repeat(2), compressed(infinite.repeat(2)):
        assert reason_with(bad) == "bad_file"


def test_the_setting_changes_in_a_running_swarm(tmp_path):
    sites = pair(tmp_path, pieces=False)
    play(sites, range(1), runs_ahead=False)
    stages = (True, range(1, 5), [16, 10, 12, 14], 2), (False, range(5, 6), [24, 18, 20, 22], 3)
    for pieces, rounds, steps, cycles in stages:
        for one in sites:
            one.trainer.close()
        sites = pair(tmp_path, pieces=pieces)
        play(sites, rounds, runs_ahead=pieces)
        assert bases(sites[0]) == bases(sites[1]) == [2 * one for one in steps]
        assert sites[0].trainer.learner.cycle == cycles  # a script's `swarm.round`


def test_a_model_of_one_tensor_is_reported_without_pieces(tmp_path):
    script = Script(nn.Linear(WIDTH * PIECES, WIDTH), 8)
    opened = Site(tmp_path / "a", new_swarm(pieces=True), script, ()).opened
    assert (opened.num_pieces, opened.features.pieces.why_off) == (1, "nearly all weights are in one tensor")
    assert site(tmp_path / "b", 1).opened.features.pieces
