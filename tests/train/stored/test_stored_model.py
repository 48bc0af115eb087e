"""Which of the files of a device is its newest model, and what is in it."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from aggregation.algorithms.shared_squares import SharedSquares
from peer.cli.terminal import peer_file_in
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import MethodSettings
from peer.errors import TrainerError
from peer.inference.loading import GivenSnapshot
from peer.inference.model import StoredModel, load_model
from peer.train.trainer.kinds import new_trainer
from tests.cli.trained_device import make_device, trained
from topology.registry import ComponentSpec

DIGITS = ComponentSpec("digits-mlp", {"hidden": 4})


def load(folder: Path, given: GivenSnapshot | None = None) -> StoredModel:
    peer = peer_file_in(folder)
    return load_model(peer, read_swarm_file(peer.swarm.file), given)


def vector(found: StoredModel) -> torch.Tensor:
    return found.space.flatten(found.model)


@pytest.mark.parametrize("every", [1, 100])
def test_the_mixed_model_comes_without_the_local_steps_after_it(every: int, tmp_path: Path) -> None:
    trainer = trained(make_device(tmp_path, DIGITS), rounds=2, checkpoint_every_rounds=every, keep=1)
    mixed = trainer.learner.x.clone()
    trainer.train(2)
    assert not torch.equal(trainer.learner.x, mixed)
    trainer.close()
    found = load(tmp_path)
    assert found.round == 2
    assert torch.equal(vector(found), mixed)

    again = new_trainer(trainer.learner.config)
    assert again.open().resumed
    assert torch.equal(again.learner.x, trainer.learner.x), "training goes on from the local steps"
    again.mix(2, 3, 0, [])
    again.close()
    assert torch.equal(vector(load(tmp_path)), again.learner.x)


def test_an_older_mixed_model_comes_before_newer_local_steps(tmp_path: Path) -> None:
    """A snapshot has them. Above 1 MiB it lies beside the checkpoints."""
    config = make_device(tmp_path, DIGITS)
    trainer = trained(config, rounds=2)
    mixed = trainer.learner.x.clone()
    trainer = trained(config, rounds=0, checkpoint_every_rounds=100)
    for number in (2, 3):
        trainer.train(number)
        trainer.mix(number, number + 1, 0, [])
    found = load(tmp_path)
    assert found.round == 2
    assert torch.equal(vector(found), mixed)


def test_before_the_first_mix_there_are_local_steps_alone(tmp_path: Path) -> None:
    trainer = trained(make_device(tmp_path, DIGITS), rounds=0)
    trainer.train(0)
    assert torch.equal(vector(load(tmp_path)), trainer.learner.x)
    trainer.close()
    assert torch.equal(vector(load(tmp_path)), trainer.learner.x), "nobody has mixed the model that all begin with"


def test_a_damaged_file_is_passed_over_and_left_alone(tmp_path: Path) -> None:
    trained(make_device(tmp_path, DIGITS), rounds=2)
    newest = max((tmp_path / "state" / "snapshots").glob("checkpoint-*.safetensors"))
    newest.write_bytes(newest.read_bytes()[:-1] + b"?")
    before = sorted((tmp_path / "state" / "snapshots").iterdir())
    assert load(tmp_path).round == 1
    assert sorted((tmp_path / "state" / "snapshots").iterdir()) == before


def test_rounds_are_those_of_the_method(tmp_path: Path) -> None:
    trained(make_device(tmp_path, DIGITS, method=MethodSettings(gossip_steps=2)), rounds=4)
    assert load(tmp_path).round == 2


def test_a_snapshot_of_somebody_else_is_completed_from_here(tmp_path: Path) -> None:
    """A layer that each device keeps to itself is this device's own."""
    method = MethodSettings(selector=ComponentSpec("head", {"layers": ["2"]}))
    other = trained(make_device(tmp_path / "other", DIGITS, method=method))
    given = GivenSnapshot(other.snapshot().path, 7)
    config = make_device(tmp_path / "own", DIGITS, method=method)
    with pytest.raises(TrainerError, match=r"without 0\.weight"):
        load(tmp_path / "own", given)
    own = trained(config)
    found = load(tmp_path / "own", given)
    assert found.round == 7
    assert torch.equal(vector(found), other.learner.x)
    assert torch.equal(found.model[0].weight, own.learner.state.local["0.weight"])


def test_a_snapshot_with_squares_in_four_bytes_opens_too(tmp_path: Path) -> None:
    config = make_device(tmp_path, DIGITS, method=MethodSettings(step=ComponentSpec("adam"), squares_every=1))
    model, squares = SharedSquares(1, None).channels
    with patch.object(SharedSquares, "channels", (model, replace(squares, dtype="f32"))):
        earlier = trained(config, folder=tmp_path / "earlier")
        of_earlier = earlier.snapshot()
    present = trained(config)
    assert present.snapshot().size_bytes != of_earlier.size_bytes
    for trainer, path in ((earlier, of_earlier.path), (present, present.snapshot().path)):
        assert torch.equal(vector(load(tmp_path, GivenSnapshot(path))), trainer.learner.x)


@pytest.mark.parametrize("name", ["pairs", "pushes"])
def test_devices_without_common_rounds(name: str, tmp_path: Path) -> None:
    algorithm = {"pairs": "ad-psgd", "pushes": "push-sum"}[name]
    method = MethodSettings(algorithm=ComponentSpec(algorithm))
    config = make_device(tmp_path, DIGITS, method=method, protocol=ComponentSpec(name))
    trainer = new_trainer(config)
    trainer.open()
    trainer.close()
    assert torch.equal(vector(load(tmp_path)), trainer.learner.x)


def test_no_model_and_another_one(tmp_path: Path) -> None:
    config = make_device(tmp_path, DIGITS)
    with pytest.raises(TrainerError, match="no model yet"):
        load(tmp_path)
    trained(config)
    swarm = tmp_path / "swarm.toml"
    swarm.write_text(swarm.read_text().replace("hidden = 4", "hidden = 5"))
    with pytest.raises(TrainerError, match="the model of another swarm"):
        load(tmp_path)
