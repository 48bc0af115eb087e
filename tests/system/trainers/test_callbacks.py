"""The callbacks for the trainers of transformers and Lightning. `test_scripts.py` runs the examples."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
import trio

import murmuration
from peer.errors import TrainerError
from peer.train.client.requests import Mix, Train
from peer.train.models.frozen_statistics import FREE_ROUNDS
from tests.system.trainers.test_script import Device
from tests.train.forked import fork_trainers
from tests.train.samples import slot_of, values
from tests.waiting import OTHERS_GUARD_S

pytestmark = pytest.mark.processes

TWO_FITS = """
import lightning, murmuration, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        print(self.current_epoch)
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

model, loader = Model(), torch.utils.data.DataLoader(torch.ones(2, 2), batch_size=2)
trainer = lightning.Trainer(max_epochs=2, barebones=True, callbacks=[murmuration.lightning_callback()])
trainer.fit(model, loader)
trainer.fit_loop.max_epochs = 4
trainer.fit(model, loader)
"""


@pytest.fixture(params=["transformers", pytest.param("lightning", marks=pytest.mark.slow)])
def script(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    import torch._dynamo  # noqa: F401  optimizers need it: imported once, before anything is forked

    fork_trainers(monkeypatch)
    monkeypatch.setenv("OUT", str(tmp_path / "out"))
    monkeypatch.setenv("SITE", "0")
    return f"{request.param}_trainer.py"


async def test_two_sites_end_with_one_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    """Each site's data move only one of the two weights."""
    sites = [Device(tmp_path / name, script, local_steps=1, node=name) for name in "ab"]
    with trio.fail_after(OTHERS_GUARD_S):
        for index, site in enumerate(sites):
            monkeypatch.setenv("SITE", str(index))
            opened = await site.open()
        assert opened.samples == 24
        for number in range(14):
            trained = [await site.do(Train(number)) for site in sites]
            for site, other in zip(sites, reversed(trained), strict=True):
                await site.do(Mix(number, number + 1, 1, (slot_of(opened, other, number),)))
            if number == 0:
                first_loss = trained[0].loss
        assert [one.steps for one in trained] == [12, 12]
        assert all(site.end.has_loop_ended for site in sites)
        ends = [(await site.last_line()).split() for site in sites]
        for site in sites:
            await site.aclose()
    assert first_loss == pytest.approx(next(float(line[5:]) for line in sites[0].lines if line.startswith("loss ")))
    assert ends[0][:4] == ends[1][:4] == ["final", "12", "12", "12"]
    weights = [[float(word) for word in end[4:]] for end in ends]
    assert weights[0] == pytest.approx(weights[1], abs=1e-6)
    with torch.random.fork_rng():
        torch.manual_seed(3)
        first_weights = torch.nn.Linear(2, 1).weight[0].tolist()
    assert all(weight > first + 0.2 for weight, first in zip(weights[0], first_weights, strict=True))


async def test_rounds_are_epochs_and_validation_sees_the_shared_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    """The shared model changes only with a mix, and early stopping must not take that for a plateau."""
    monkeypatch.setenv("VALIDATES", "1")
    device = Device(tmp_path, script, local_steps=0, script_fit="automatic", script_rounds="counted")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        rounds = []
        for number in range(3):
            (trained,) = await device.rounds(number, number + 1)
            rounds.append((trained.steps, values(trained.path)[:2].sum()))
        await device.do(Train(3))
        await device.aclose()
    assert [steps for steps, _ in rounds] == [3, 6, 9]
    validated = dict.fromkeys(float(line.split()[1]) for line in device.lines if line.startswith("validated"))
    assert list(validated)[1:4] == pytest.approx([weights for _, weights in rounds])  # the stop may add a validation


async def test_frozen_statistics_change_only_in_the_first_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    monkeypatch.setenv("STATISTICS", "frozen")
    device = Device(tmp_path, script, local_steps=2)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        models = []
        for number in range(FREE_ROUNDS + 2):
            (trained,) = await device.rounds(number, number + 1)
            models.append(values(trained.path).copy())
        await device.aclose()
    num_parameters = 7  # the statistics follow them
    assert len({tuple(model[num_parameters:]) for model in models}) == FREE_ROUNDS
    assert len({tuple(model[:num_parameters]) for model in models}) == len(models)


@pytest.mark.slow
async def test_a_killed_trainer_resumes_its_optimizer_and_schedule(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    device = Device(tmp_path, script)
    with trio.fail_after(OTHERS_GUARD_S):
        monkeypatch.setenv("KILL", "7")
        await device.open()
        with pytest.raises(TrainerError, match="killed by signal 9"):
            await device.rounds(0, 2)
        monkeypatch.delenv("KILL")
        assert (await device.open()).round == 1
        assert [trained.steps for trained in await device.rounds(1, 4)] == [10, 12, 12]
        assert (await device.last_line()).startswith("final 12 12 12 ")
        await device.aclose()


@pytest.mark.slow
async def test_the_last_round_stops_a_trainer(tmp_path: Path, script: str) -> None:
    device = Device(tmp_path, script, total_rounds=1)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        await device.rounds(0, 1)
        assert (await device.last_line()).startswith("final 5 5 5 ")
        await device.aclose()


def test_the_callback_for_lightning_needs_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("lightning.pytorch", "pytorch_lightning"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises(TrainerError, match="import lightning or pytorch_lightning first"):
        murmuration.lightning_callback()


@pytest.mark.slow
def test_a_second_fit_of_lightning_skips_no_epoch(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(TWO_FITS)
    done = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["0", "1", "2", "3"]
