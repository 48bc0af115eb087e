"""Trainers that send changes in four bits, and keep their further copies in files."""

import shutil
from types import SimpleNamespace

import psutil
import pytest
import safetensors.torch
import torch

from aggregation import vector_pool
from aggregation.sites import Weighting
from aggregation.stages.bound import LARGEST
from aggregation.store import ITERATE
from peer.core.messages import Manifest
from peer.system import memory
from peer.train.client.requests import Slot
from peer.train.client.version_requests import RestoreModel, WriteModel
from peer.train.tensors import tensor_file
from peer.train.trainer import checkpoint
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.snapshots import snapshot_form
from tests.aggregation.stages import features
from tests.train.samples import digits
from topology.registry import ComponentSpec

SITE = Weighting(has_one_mean=True)
METHOD = {
    "step": ComponentSpec("adam"),
    "codec": ComponentSpec("half"),
    "squares_every": 2,
    "changes": True,
}


def trainer_in(folder, name, mean_rounds=4, **changes):
    (folder / name).mkdir(parents=True, exist_ok=True)
    in_effect = features(squares_every=2, changes=True, momentum=0.5, running_mean=mean_rounds * (mean_rounds > 1))
    return new_trainer(digits(folder / name / "snapshots", node=name, swarm_features=in_effect, **METHOD | changes))


def slot(written, number, *, is_change):
    blank = bytes(32)
    manifest = Manifest(blank, blank, bytes([number]) * 32, 0, 0, written.steps, 100, 1, written.size_bytes, blank)
    return Slot(written.change.path if is_change else written.path, manifest, 0)


def play(trainers, rounds, *, as_changes=True):
    for round in rounds:
        written = [trainer.train(round, SITE) for trainer in trainers]
        for own, trainer in enumerate(trainers):
            other = slot(written[1 - own], 1 - own, is_change=as_changes)
            assert not trainer.admit(other.path).reason
            mixed = trainer.mix(round, round + 1, 1, [other], SITE)
            assert mixed.num_mixed == 1
    return trainers[0].learner.state.store


def pair(folder, **changes):
    return [trainer_in(folder, name, **changes) for name in "ab"]


def assert_same(one, other):
    assert one.keys() == other.keys()
    assert [name for name in one if not torch.equal(one[name], other[name])] == []


@pytest.mark.parametrize("mean_rounds", [1, 4])
def test_changes_and_whole_snapshots_give_the_same_bits(tmp_path, mean_rounds):
    changing, whole = (pair(tmp_path / name, mean_rounds=mean_rounds) for name in ("changes", "whole"))
    assert_same(play(changing, range(3)), play(whole, range(3), as_changes=False))
    assert len({trainer.open().base for trainer in changing + whole}) == 1


def test_a_snapshot_has_the_layout_of_the_codec_half(tmp_path):
    trainers = pair(tmp_path)
    learner = trainers[0].learner
    released = snapshot_form(learner.model_codec(), learner.message)
    for round in range(2):
        path = trainers[0].train(round, SITE).path
        rows = [form.read([path], learner.x).models.slot(0, slice(None), "cpu") for form in (released, learner.format)]
        torch.testing.assert_close(*rows, rtol=0, atol=0, equal_nan=True)
        play(trainers, [round])


def test_a_change_whose_base_is_gone_is_left_out(tmp_path):
    one, other = pair(tmp_path)
    late = slot(other.train(0), 1, is_change=True)
    one.mix(0, 1, 1, [])
    assert not one.admit(late.path).reason
    assert one.mix(1, 2, 1, [late]).num_mixed == 0


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [("scale", torch.nan, "not_finite"), ("scale", 1e30, "norm_too_large"), ("s", 255, "not_finite")],
)
def test_a_bad_change_is_rejected(tmp_path, name, value, reason):
    one, other = trainers = pair(tmp_path)
    play(trainers, [0])
    tensors = safetensors.torch.load(other.train(1).change.path.read_bytes())
    tensors[name][0] = value
    (tmp_path / "bad").write_bytes(b"".join(tensor_file(tensors).pieces()))
    assert one.admit(tmp_path / "bad").reason == reason


@pytest.mark.parametrize("level", [0x77, 0x88])
@pytest.mark.parametrize("scale", [-3.0, -0.1, 1e-3, 0.1, 0.3, 1.0, 3.0])
def test_a_change_is_judged_like_the_model_that_it_gives(tmp_path, scale, level):
    one, other = trainers = pair(tmp_path)
    learner, base = one.learner, play(trainers, [0])[ITERATE][0]
    tensors = safetensors.torch.load(other.train(1).change.path.read_bytes())
    tensors["scale"].fill_(scale)
    tensors["levels"].fill_(level)
    path = tmp_path / "change"
    path.write_bytes(b"".join(tensor_file(tensors).pieces()))
    size = learner.format.read([path], base).models.slot(0, slice(0, len(base)), base.device).norm()
    assert learner.format.look(path, learner.judged)[1] >= 0.9999 * size
    assert one.admit(path).reason == ("norm_too_large" if size > learner.norm_cap else "")


def test_a_restart_keeps_the_base_and_the_error(tmp_path):
    trainers = pair(tmp_path / "restarted")
    play(trainers, range(2))
    for trainer in trainers:
        trainer.close()
    assert_same(play(pair(tmp_path / "restarted"), range(2, 4)), play(pair(tmp_path / "steady"), range(4)))


def test_the_largest_local_change_outlasts_a_version_and_a_restart(tmp_path):
    one, _ = trainers = pair(tmp_path)
    largest = float(play(trainers, range(2))[LARGEST])
    one.do(RestoreModel(one.do(WriteModel(None)).path, 2))
    assert float(trainer_in(tmp_path, "a").learner.state.store[LARGEST]) == largest > 0


@pytest.mark.parametrize(("spare_bytes", "num_files"), [(0, 6), (1 << 28, 0)])
def test_resting_copies_change_no_bit(tmp_path, monkeypatch, spare_bytes, num_files):
    monkeypatch.setattr(memory, "spare_bytes", lambda: spare_bytes)
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_: [SimpleNamespace(mountpoint="/", fstype="ext4")])
    in_memory = play(pair(tmp_path / "memory"), range(4))
    monkeypatch.setattr(vector_pool, "LARGE_BYTES", 1000)
    monkeypatch.setattr(vector_pool, "PIECE_ENTRIES", 256)
    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", 1000)
    in_files = play(pair(tmp_path / "files", checkpoint_every_rounds=2), range(4))
    assert sum(map(vector_pool.is_in_file, in_files.values())) == num_files
    assert_same(in_files, in_memory)
    resumed = trainer_in(tmp_path / "files", "a").learner.state.store
    assert sum(map(vector_pool.is_in_file, resumed.values())) == num_files
    assert sum(map(vector_pool.is_resting, resumed.values())) == 6
    with resumed.within(slice(300, 900)) as part:
        assert part.resting(ITERATE).data_ptr() == resumed[ITERATE][:, 300:].data_ptr(), "a span is not copied"


def test_copies_stay_in_memory_where_each_write_needs_new_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "spare_bytes", lambda: 0)
    monkeypatch.setattr(vector_pool, "LARGE_BYTES", 1000)
    mounts = [
        SimpleNamespace(mountpoint=path, fstype=kind) for path, kind in ((tmp_path.resolve(), "btrfs"), ("/", "xfs"))
    ]
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_: mounts)
    assert not vector_pool.is_in_file(play(pair(tmp_path), range(2))[ITERATE])


def test_copies_stay_in_memory_if_the_disk_is_nearly_full(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "spare_bytes", lambda: 0)
    monkeypatch.setattr(vector_pool, "LARGE_BYTES", 1000)
    nearly_full = shutil.disk_usage(tmp_path)._replace(free=10_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: nearly_full)
    assert not vector_pool.is_in_file(play(pair(tmp_path), range(2))[ITERATE])
