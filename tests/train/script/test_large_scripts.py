"""A large script on a slow line: its checkpoints, its first weights, its squares and its groups."""

import errno
import os
import shutil
import threading
from functools import partial

import pytest
import torch
from torch import nn

from aggregation.algorithms.shared_squares import ADDED, SHARED, SQUARES
from aggregation.mixers.averaging import ExactMean
from aggregation.store import ITERATE
from peer.config.changes import changed
from peer.config.features import hops_of
from peer.errors import StoreError
from peer.script.files import ScriptFiles
from peer.script.moment import Moment
from peer.script.position.place import Place
from peer.script.script import Script
from peer.script.state import LoopState
from peer.script.threads import threads_to_mix
from peer.store.snapshots import SnapshotStore
from peer.system.atomic import Disk
from peer.train.client.notices import SMALL_DISK
from peer.train.client.requests import Mix, Train
from peer.train.client.script_socket import ALL_CORES_VARIABLE
from peer.train.client.settings import TrainConfig
from peer.train.client.version_requests import TakeHalfStart, WriteHalfStart
from peer.train.script_settings import with_hops_for
from peer.train.trainer import checkpoint
from tests.train.script.sites import Site, lower_thresholds, new_swarm, play
from tests.waiting import OTHERS_GUARD_S


@pytest.fixture(autouse=True)
def _all_are_large(monkeypatch):
    lower_thresholds(monkeypatch, changes_from=1000)
    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", 1000)


def network(seed, base_seed=None):
    torch.manual_seed(seed if base_seed is None else base_seed)
    base = nn.Linear(64, 64)
    torch.manual_seed(seed)
    return nn.Sequential(base, nn.Linear(64, 40))


def site(folder, swarm, model=None, *, scale=1.0, on_step=lambda: None, **options):
    model = model or network(0)
    optimizer, inputs = torch.optim.Adam(model.parameters(), lr=1e-4), scale * torch.randn(8, 64)

    def steps():
        while True:
            on_step()
            optimizer.zero_grad()
            loss = model(inputs).square().mean()
            loss.backward()
            optimizer.step()
            yield loss

    made = Site(folder, swarm, Script(model, 8), steps(), **options)
    made.optimizer = optimizer
    return made


# Checkpoints ----------------------------------------------------------------------------------------------------------


def test_the_steps_run_while_a_checkpoint_is_written_and_do_not_change_it(tmp_path, monkeypatch):
    swarm = new_swarm(local_steps=2, changes=False)  # so that checkpoints are whole
    has_stepped, commit, order = threading.Event(), SnapshotStore.commit, []

    def slow_commit(store, kind, *arguments, **named):
        if kind == "checkpoint":
            assert has_stepped.wait(OTHERS_GUARD_S)
            order.append("model")
        return commit(store, kind, *arguments, **named)

    one = site(tmp_path / "a", swarm, on_step=has_stepped.set, checkpoint_every_s=0.0)
    one.trainer._steps._on_checkpoint = lambda: lambda: order.append("script")
    play([one], swarm, 2)
    one.trainer.trainer.saver.writer.wait()
    order.clear()
    written = one.train(Train(2))
    has_stepped.clear()
    monkeypatch.setattr(SnapshotStore, "commit", slow_commit)
    play([one], swarm, 1)  # its steps are done, so this only mixes
    expected = one.trainer.learner.state.store.copied()
    assert order == []
    assert one.train(Train(3)).saved.round == 3
    assert order == ["model", "script"]
    resumed = site(tmp_path / "a", swarm).trainer.learner.state
    assert resumed.steps == written.steps
    torch.testing.assert_close(dict(resumed.store), dict(expected), rtol=0, atol=0)


def test_a_slow_checkpoint_spans_rounds_and_has_the_state_of_its_start(tmp_path, monkeypatch):
    swarm, may_write, commit = new_swarm(local_steps=2), threading.Event(), SnapshotStore.commit

    def slow_commit(store, kind, *arguments, **named):
        assert kind != "checkpoint" or store.folder.name == "b" or may_write.wait(OTHERS_GUARD_S)
        return commit(store, kind, *arguments, **named)

    sites = trained_pair(tmp_path, swarm, 15, checkpoint_every_s=1e6)
    writer, store = sites[0].trainer.trainer.saver.writer, sites[0].trainer.learner.state.store
    monkeypatch.setattr(SnapshotStore, "commit", slow_commit)
    writer.wait()
    writer.every_s = 0.0
    play(sites, swarm, 1)
    expected = store.copied()
    play(sites, swarm, 3)  # with an exchange of the squares
    assert writer.is_busy
    may_write.set()
    writer.wait()
    assert torch.equal(*(one.trainer.learner.x for one in sites))
    resumed = site(tmp_path / "a", swarm).trainer.learner.state
    assert resumed.gossip_step == 16
    assert all(torch.equal(resumed.store[name], expected[name]) for name in ("x", ITERATE))
    torch.testing.assert_close(resumed.store[SHARED], expected[SHARED], rtol=0.42, atol=0)


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last])
def test_a_large_optimizer_is_copied_and_serialised_later(tmp_path, monkeypatch, memory_format):
    monkeypatch.setattr("peer.script.copies.MAX_COPIED", 10)
    model = nn.Conv2d(3, 4, 3).to(memory_format=memory_format)
    optimizer = torch.optim.Adam(model.parameters())
    state = LoopState([optimizer], model=model)
    model(torch.ones(1, 3, 5, 5)).sum().backward()
    optimizer.step()
    state.step()
    expected, later = Moment.loaded(state.dump(), "cpu"), state.dump_later()
    optimizer.step()
    files = ScriptFiles(tmp_path, bytes(32))
    files.write_states([later, b"another rank"])
    first, second = files.read_states()
    assert (callable(later), second) == (True, b"another rank")
    found = Moment.loaded(first, "cpu")
    torch.testing.assert_close(found.states[0]["state"], expected.states[0]["state"], rtol=0, atol=0, check_stride=True)
    assert found._replace(states=None) == expected._replace(states=None)


def test_a_large_state_that_learns_is_serialised_at_once(monkeypatch):
    monkeypatch.setattr("peer.script.copies.MAX_COPIED", 10)
    saved = Moment(Place(), [{"prompt": torch.ones(20, requires_grad=True)}]).for_later("cpu")
    assert Moment.loaded(saved, "cpu").states[0]["prompt"].requires_grad


def test_a_full_disk_is_named_while_torch_serialises(tmp_path, monkeypatch):
    def write(_disk, fd, data):
        if len(data) > 1000:
            raise OSError(errno.ENOSPC, "full")
        return os.write(fd, data)

    monkeypatch.setattr(Disk, "write", write)
    with pytest.raises(StoreError, match="disk is full"):
        ScriptFiles(tmp_path, bytes(32)).write_states([partial(torch.save, torch.ones(1000))])


def saved_rounds(folder, writing_s, every_s=60.0):
    """Rounds take 10 s."""
    swarm, saved = new_swarm(local_steps=1), []
    one = site(folder, swarm, checkpoint_every_s=every_s)
    writer = one.trainer.trainer.saver.writer
    writer.clock = lambda: 10.0 * len(saved)
    for _ in range(34):
        writer.duration_s = writing_s
        play([one], swarm, 1)
        writer.wait()
        saved.append(writer.saved.gossip_step)
    return sorted(set(saved))


def test_sites_save_in_the_same_rounds_and_in_a_twentieth_of_the_time(tmp_path):
    assert saved_rounds(tmp_path / "a", 4.5) == saved_rounds(tmp_path / "b", 7.5) == [1, 16, 32]
    assert saved_rounds(tmp_path / "c", 15.0) == [1, 32]


def test_an_own_time_between_checkpoints_holds(tmp_path):
    assert saved_rounds(tmp_path / "a", 15.0, every_s=100.0) == [1, 11, 21, 31]


def trained_pair(folder, swarm, rounds, **options):
    torch.manual_seed(1)
    sites = [site(folder / name, swarm, scale=scale, **options) for name, scale in (("a", 1.0), ("b", 3.0))]
    play(sites, swarm, rounds)
    return sites


def checkpoints_in(folder):
    return sorted(folder.glob("checkpoint-*.safetensors"))


@pytest.mark.parametrize(
    ("settings", "keep", "models", "count"),
    [
        ({}, 3, 2.25, 2),
        ({}, 2, 2.25, 2),
        ({"squares_every": 4}, 3, 2.25, 2),
        ({"edition": 0, "held_squares_every": 0}, 3, 2.25, 2),
        ({"changes": False}, 3, 5.0, 3),
    ],
)
def test_checkpoints_of_a_new_swarm_are_lean(tmp_path, monkeypatch, settings, keep, models, count):
    monkeypatch.setattr("tests.train.script.sites.TrainConfig", partial(TrainConfig, keep=keep))
    commit, counts = SnapshotStore.commit, []

    def counted_commit(store, kind, *arguments, **named):
        counts.append(len(checkpoints_in(store.folder)) + 1 if kind == "checkpoint" else 0)
        return commit(store, kind, *arguments, **named)

    monkeypatch.setattr(SnapshotStore, "commit", counted_commit)
    one, _ = trained_pair(tmp_path, new_swarm(local_steps=2, **settings), 5, checkpoint_every_s=0.0)
    one.trainer.close()
    sizes = [path.stat().st_size / (4 * one.opened.width) for path in checkpoints_in(tmp_path / "a")]
    assert len(sizes) == count
    assert sizes[-1] == pytest.approx(models, abs=0.1)
    assert max(counts) == (2 if count == 2 else 4)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("restarted", ["a", "ab"])
@pytest.mark.parametrize(
    "settings", [{}, {"mean_rounds": 8}, {"squares_every": 4}], ids=["mean of two", "running mean", "own period"]
)
def test_a_swarm_continues_from_lean_checkpoints_with_one_model_and_its_squares(tmp_path, restarted, settings):
    swarm = new_swarm(local_steps=2, **settings)
    sites = trained_pair(tmp_path, swarm, 12)
    for number, name in enumerate(restarted):
        sites[number].trainer.close()
        before = sites[number].trainer.learner.state.store
        sites[number] = site(tmp_path / name, swarm, scale=1.0 + 2 * number)
        after = sites[number].trainer.learner.state.store
        assert torch.equal(after["x"], before["x"])
        assert torch.equal(after[ITERATE], before[ITERATE])
        assert before[SHARED].sum() > 0
        torch.testing.assert_close(after[SHARED], before[SHARED], rtol=0.42, atol=0)
    play(sites, swarm, 1)
    assert (sites[0].trainer.learner.x - before["x"][0]).abs().max() < 0.002, "a few steps of Adam"
    play(sites, swarm, 1)
    assert torch.equal(*(one.trainer.learner.x for one in sites))


def test_a_restart_before_the_last_round_ends_with_the_model_of_the_others(tmp_path):
    swarm = changed(new_swarm(local_steps=2), {"rounds.total": 6})
    one, other = trained_pair(tmp_path, swarm, 5)
    one.trainer.close()
    sites = [site(tmp_path / "a", swarm), other]
    play(sites, swarm, 1)
    assert torch.equal(*(one.trainer.learner.x for one in sites))


def test_pieces_continue_from_a_lean_checkpoint_with_momentum_and_squares(tmp_path):
    swarm = new_swarm(local_steps=4, pieces=True)
    one, other = trained_pair(tmp_path, swarm, 10)
    assert one.opened.num_pieces == 2
    one.trainer.close()
    sites, before = [site(tmp_path / "a", swarm), other], other.trainer.learner.x.clone()
    play(sites, swarm, 4)
    assert 0 < (sites[0].trainer.learner.x - before).abs().max() < 0.005, "a few steps of Adam"
    assert torch.equal(*(one.trainer.learner.x for one in sites))


def test_steps_that_diverge_leave_no_squares(tmp_path):
    swarm = new_swarm(local_steps=2)
    sites = trained_pair(tmp_path, swarm, 3)
    sites[0].optimizer.state[sites[0].model[0].weight]["exp_avg"].fill_(torch.nan)
    play(sites, swarm, 16)  # with an exchange of the squares
    assert "training_diverged" in dict(sites[0].notices)
    for one in sites:
        kept = [one.trainer.learner.state.store[name] for name in (SHARED, ADDED)]
        kept += [state["exp_avg_sq"] for state in one.optimizer.state.values()]
        assert all(squares.isfinite().all() and squares.any() for squares in kept)


def test_adam_takes_the_squares_from_a_checkpoint_of_0_11_0(tmp_path):
    swarm = new_swarm(local_steps=2)
    one, _ = trained_pair(tmp_path, swarm, 3)
    store = one.trainer.learner.state.store
    store[SQUARES] = torch.full_like(store["x"], 0.25)
    one.trainer.begin(Train(3))
    assert all((state["exp_avg_sq"] == 0.25).all() for state in one.optimizer.state.values())
    assert SQUARES not in store


@pytest.mark.parametrize(
    ("changes", "free_models", "warns"), [(True, 14, True), (True, 16, False), (False, 40, True), (False, 48, False)]
)
def test_a_small_disk_is_named_before_the_first_step(tmp_path, monkeypatch, changes, free_models, warns):
    usage = shutil.disk_usage(tmp_path)._replace(free=free_models * 4 * 6760)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert (SMALL_DISK in dict(site(tmp_path / "a", new_swarm(changes=changes)).notices)) == warns


# Threads --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("variables", "setting", "expected"),
    [
        ({}, 1, 1),
        ({}, 3, 3),
        ({ALL_CORES_VARIABLE: "1"}, 1, 1),  # the script has chosen its one thread
        ({"LOCAL_WORLD_SIZE": "2"}, 1, 2),
        ({"LOCAL_WORLD_SIZE": "1", ALL_CORES_VARIABLE: "1"}, 1, 8),
    ],
)
def test_a_mix_gets_the_cores_of_all_ranks(monkeypatch, variables, setting, expected):
    monkeypatch.setattr(os, "environ", variables)
    monkeypatch.setattr(os, "process_cpu_count", lambda: 8)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    assert threads_to_mix(setting, torch.empty(10**7, device="meta")) == expected


def test_only_the_mix_has_further_threads_and_they_change_no_bit(tmp_path, monkeypatch):
    swarm, seen, before = new_swarm(local_steps=2), set(), torch.get_num_threads()
    plain, _ = trained_pair(tmp_path / "plain", swarm, 1)
    monkeypatch.setattr("peer.script.trainer.threads_to_mix", lambda *_: before + 1)
    mean = ExactMean.__call__
    monkeypatch.setattr(
        ExactMean, "__call__", lambda *given: seen.add(("mix", torch.get_num_threads())) or mean(*given)
    )
    one, _ = trained_pair(tmp_path, swarm, 1, on_step=lambda: seen.add(("step", torch.get_num_threads())))
    assert seen == {("mix", before + 1), ("step", before)}
    assert torch.equal(one.trainer.learner.x, plain.trainer.learner.x)


# First weights --------------------------------------------------------------------------------------------------------


def started(tmp_path, *models):
    """Return the founder and a member, after they have taken the start."""
    founder, member = (site(tmp_path / name, new_swarm(), model) for name, model in zip("ab", models, strict=True))
    file = founder.trainer.do(WriteHalfStart())
    assert file.size_bytes < 2.2 * founder.opened.width
    member.taken = member.trainer.do(TakeHalfStart(file.path))
    founder.taken = founder.trainer.do(TakeHalfStart(file.path, (b"", member.taken.rounded)))
    founder.trainer.show()
    member.trainer.show()
    return founder, member


def test_random_tensors_are_rounded_at_all_sites_and_loaded_ones_stay_exact(tmp_path):
    founder, member = started(tmp_path, network(1, base_seed=7), network(2, base_seed=7))
    expected = network(1, base_seed=7)
    expected[1].weight.data = expected[1].weight.data.half().float()
    for one in (founder, member):
        torch.testing.assert_close(one.model.state_dict(), expected.state_dict(), rtol=0, atol=0)
    assert founder.taken.base == member.taken.base != founder.opened.base


def test_other_trained_weights_are_kept(tmp_path):
    trained = network(1)
    trained[0].weight.data += 0.01 * torch.randn(64, 64)
    own = trained[0].weight.clone()
    founder, member = started(tmp_path, network(1), trained)
    assert torch.equal(member.model[0].weight, own)
    assert torch.equal(founder.model[0].weight, network(1)[0].weight)
    assert "start_kept" in dict(member.notices)


# Squares and groups ---------------------------------------------------------------------------------------------------


def test_squares_are_sent_in_the_second_round_and_held_for_sixteen(tmp_path):
    """The gradients of one site are far smaller, and its Adam forgets within a round."""
    swarm = new_swarm(local_steps=5)
    small, large = sites = [site(tmp_path / name, swarm, scale=scale) for name, scale in (("a", 1.0), ("b", 3.0))]
    for one in sites:
        one.optimizer.param_groups[0]["betas"] = (0.9, 0.2)
    shared, changes = None, []
    for number in range(19):
        play(sites, swarm, 1)
        now = small.trainer.learner.state.store.get(SHARED, torch.zeros(1)).sum().item()
        changes += [number] * (now != (shared or 0.0))
        shared = now
        if number == 10:
            small.trainer.begin(Train(number + 1))
            own, other = (one.optimizer.state[one.model[0].weight]["exp_avg_sq"].mean() for one in sites)
            assert own > other / 10
    assert changes == [1, 17]
    assert large.trainer.learner.method.features.squares.value == 16


def test_a_chosen_period_of_the_squares_holds(tmp_path):
    algorithm = site(tmp_path / "a", new_swarm(squares_every=2)).trainer.learner.method.algorithm
    assert (algorithm.every, algorithm.holds) == (2, False)


@pytest.mark.parametrize("members", range(2, 40))
def test_groups_of_two_need_only_the_links_of_the_graph(members):
    swarm = new_swarm()
    usual, pairs = hops_of(swarm), hops_of(with_hops_for(swarm, swarm.method.pairs_from))
    for own in range(members):
        plan = pairs.plan(range(members), 1, own)
        assert set(plan.neighbours) <= set(usual.plan(range(members), 1, own).neighbours)
        assert members < 4 or max(map(len, plan.hops)) == 1


@pytest.mark.parametrize(("width", "settings"), [(2_000_000, {}), (10**8, {"rounds.quorum": 0.5})])
def test_a_smaller_script_or_a_quorum_keeps_its_groups(width, settings):
    swarm = changed(new_swarm(), settings)
    assert with_hops_for(swarm, width) == swarm


def test_a_site_that_has_missed_rounds_sends_its_squares_out_of_turn(tmp_path):
    swarm = new_swarm(local_steps=2, held_squares_every=16)
    sites = [site(tmp_path / name, swarm) for name in "ab"]
    play(sites, swarm, 3)
    play(sites[:1], swarm, 4)
    sites[1].train(Train(3))
    sites[1].trainer.do(Mix(3, 7, 1))
    store, are_new = sites[0].trainer.learner.state.store, []
    for _ in range(5):
        before = store[SHARED].clone()
        play(sites, swarm, 1)
        are_new.append(not torch.equal(before, store[SHARED]))
    assert are_new == [True] * 4 + [False]
