"""The trainer behind a script of the team's own, without its process (that is `test_script.py`)."""

from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import nn

from aggregation.sites import Weighting
from peer.script.script import Script
from peer.script.trainer import ScriptTrainer
from peer.store.snapshots import SnapshotStore
from peer.train.client.requests import AnyRequest, Mix, SavedCheckpoint, Train
from peer.train.client.settings import TrainConfig
from tests.train.samples import SWARM, without_age
from topology.registry import ComponentSpec


class Loop:
    """A script with its trainer: each local step adds 1 to all parameters."""

    def __init__(self, folder: Path, *, by_epochs: bool = False, **settings: object) -> None:
        torch.manual_seed(1)
        self.model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 2))
        settings = {"local_steps": 2, **settings}
        config = TrainConfig(swarm=SWARM, seed=1, node="a", task=ComponentSpec("script"), folder=folder, **settings)
        self.trainer = ScriptTrainer(
            config, Script(self.model, 24, by_epochs=by_epochs), on_progress=_ignore, on_notice=_ignore
        )
        self.trainer.open()

    def do(self, request: AnyRequest) -> bool:
        """Do the local steps that `request` asks for; say whether it asks for some."""
        if not self.trainer.begin(request):
            return False
        while True:
            with torch.no_grad():
                for parameter in self.model.parameters():
                    parameter += 1.0
            if self.trainer.count(1.0):
                self.trainer.keep()
                return True


def _ignore(*_: object) -> None:
    pass


@pytest.mark.parametrize(("by_epochs", "steps"), [(False, 30), (True, 3)])
def test_a_small_site_does_the_common_steps_unless_it_counts_epochs(tmp_path: Path, by_epochs, steps) -> None:
    loop = Loop(tmp_path, by_epochs=by_epochs, local_steps=0, batch_size=8)
    before = loop.model[0].bias[0].item()
    loop.do(Train(0, Weighting(typical=240)))
    assert loop.model[0].bias[0].item() - before == pytest.approx(steps)


def test_who_is_asked_again_for_a_mixing_that_is_done_needs_no_local_steps(tmp_path: Path) -> None:
    before = Loop(tmp_path)
    mixing = Mix(0, 1, 0)
    assert before.do(mixing)
    before.trainer.trainer.mix(0, 1, 0, [])
    before.trainer.close()
    after = Loop(tmp_path)
    assert not after.do(mixing)
    assert after.trainer.trainer.mix(0, 1, 0, []).round == 1
    assert torch.equal(after.trainer.learner.x, before.trainer.learner.x)


def test_a_scripts_own_layers_are_saved_before_it_moves_them(tmp_path: Path) -> None:
    """Written while they move, they would not have the hash that is written with them."""
    loop = Loop(tmp_path, selector=ComponentSpec("head", {"layers": ["1"]}))
    assert loop.do(Train(0))
    loop.trainer.trainer.train(0)
    assert without_age(loop.trainer.trainer.mix(0, 1, 0, []).saved) == SavedCheckpoint(1)
    checkpoint = SnapshotStore(tmp_path, max_bytes=1 << 30).newest_intact("checkpoint")
    assert checkpoint is not None
    written = safetensors.torch.load_file(checkpoint.path)
    assert torch.equal(written["local.0.weight"], loop.model[0].weight)


def test_a_scripts_model_is_written_beside_its_next_steps_where_others_have_all_of_it(tmp_path: Path) -> None:
    """From the one copy that the steps need anyway."""
    loop = Loop(tmp_path)
    assert loop.do(Train(0))
    loop.trainer.trainer.train(0)
    assert loop.trainer.trainer.mix(0, 1, 0, []).saved is None
    copy = loop.trainer.trainer.saver._copy
    assert copy is not None
    assert loop.do(Train(1))
    assert loop.trainer.trainer._before is copy
    assert without_age(loop.trainer.trainer.train(1).saved) == SavedCheckpoint(1)
    assert loop.trainer.trainer.saver._copy is None


def test_a_script_whose_steps_are_dropped_stands_where_they_began(tmp_path: Path) -> None:
    loop = Loop(tmp_path)
    for number in range(2):
        assert loop.do(Train(number))
        loop.trainer.trainer.train(number)
        loop.trainer.trainer.mix(number, number + 1, 0, [])
    expected = loop.trainer.learner.x.clone()
    assert loop.do(Train(2))
    loop.trainer.drop()
    assert torch.equal(loop.trainer.learner.x, expected)
    assert loop.trainer.begin(Train(2))
    assert torch.equal(loop.model[1].bias, expected[-2:])
