"""The premises of the guarantee: bounded sums, noise of the right size, and steps that are paid first."""

import math
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from msgspec.structs import replace

from peer.errors import StoreError, TrainerError
from peer.store.privacy_ledger import LEDGER_FILE, NoisePlan, PrivacyLedger, open_ledger
from peer.system.file_changes import stamps_of, version_of
from peer.train.client.data_requests import Reload
from peer.train.client.settings import TrainConfig
from peer.train.client.version_requests import EvaluateModel, RestoreModel, WriteModel
from peer.train.private.budget import plan_noise
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer
from tests.cli.clinic import SOURCE, write_clinic
from tests.train.private.sites import HEART, found, seed_noise, site_config, switch_noise_off
from topology.registry import ComponentSpec

EVERYBODY = NoisePlan(count=100, count_epsilon=0.0, sample_rate=1.0, noise_multiplier=30.0, max_steps=300)


@pytest.fixture(autouse=True)
def _seeded(monkeypatch: pytest.MonkeyPatch) -> None:
    seed_noise(monkeypatch, 0)


@pytest.fixture(scope="module")
def founder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return found(tmp_path_factory.mktemp("heart"), HEART / "cleveland.csv", 3)


def with_plan(config: TrainConfig, plan: NoisePlan = EVERYBODY) -> Trainer:
    PrivacyLedger(plan).write(config.folder.parent)
    return new_trainer(config)


def sum_of(config: TrainConfig, plan: NoisePlan = EVERYBODY) -> torch.Tensor:
    trainer = with_plan(config, plan)
    x = torch.randn(trainer.learner.space.width, generator=torch.Generator().manual_seed(0))
    return trainer.learner.oracle._noisy_sum(x, plan)


def with_code(config: TrainConfig, folder: Path, code: str) -> TrainConfig:
    write_clinic(folder)
    (folder / "patients.py").write_text(SOURCE + code)
    task = ComponentSpec("file", {"file": str(folder / "patients.py")})
    return replace(config, task=task, data=replace(config.data, path=folder / "patients.csv"))


def test_one_more_record_moves_the_sum_by_at_most_the_clip(founder, tmp_path, monkeypatch) -> None:
    switch_noise_off(monkeypatch)
    rows = pd.read_csv(HEART / "cleveland.csv")
    moves = []
    for label in ("no", "yes"):
        pd.concat([rows[:1].assign(age=1e9, disease=label), rows]).to_csv(tmp_path / "more.csv", index=False)
        config = site_config(founder, tmp_path / label, tmp_path / "more.csv")
        moves.append(float((sum_of(config) - sum_of(site_config(founder, tmp_path / "same"))).norm()))
    assert max(moves) == pytest.approx(config.privacy.clip, rel=1e-4)


def test_all_rows_of_a_person_move_it_by_at_most_the_clip(founder, tmp_path, monkeypatch) -> None:
    switch_noise_off(monkeypatch)
    monkeypatch.setattr("peer.train.private.gradients.MAX_ENTRIES", 3000)  # a person's rows span several batches
    rows = pd.read_csv(HEART / "cleveland.csv")
    rows["patient"] = np.arange(len(rows)) % 50

    def summed(name: str, table: pd.DataFrame) -> torch.Tensor:
        table.to_csv(tmp_path / f"{name}.csv", index=False)
        config = site_config(founder, tmp_path / name, tmp_path / f"{name}.csv")
        task = ComponentSpec("table", {**config.task.params, "person": "patient"})
        return sum_of(replace(config, task=task, privacy=replace(config.privacy, unit="person", clip=0.1)))

    more = pd.concat([rows[:60].assign(patient=777), rows]).sample(frac=1, random_state=0)
    assert float((summed("more", more) - summed("same", rows)).norm()) == pytest.approx(0.1, rel=1e-3)
    with pytest.raises(TrainerError, match="each row needs a value in 'patient'"):
        summed("gap", pd.concat([rows[:1].assign(patient=None), rows]))


def test_opacus_gives_the_gradient_of_each_record_alone(founder, tmp_path) -> None:
    trainer = with_plan(site_config(founder, tmp_path))
    oracle, x = trainer.learner.oracle, torch.linspace(-1, 1, trainer.learner.space.width)
    oracle._gradients.load(x)
    together = oracle._gradients.of(oracle._batch_of([0, 1, 2]))
    assert together.abs().sum() > 0
    for place in range(3):
        trainer.learner.model.zero_grad()
        trainer.learner.task.loss(trainer.learner.model, oracle._batch_of([place])).backward()
        torch.testing.assert_close(together[place], trainer.learner.space.gradients(trainer.learner.model))


def test_the_noise_and_the_sample_follow_the_plan(founder, tmp_path, monkeypatch) -> None:
    config = site_config(founder, tmp_path)
    plan = replace(EVERYBODY, sample_rate=0.2)
    trainer, sizes = with_plan(config, plan), []
    monkeypatch.setattr(trainer.learner.oracle, "_unit_gradients", lambda places: sizes.append(len(places)) or ())
    noise = torch.stack([trainer.learner.oracle._noisy_sum(trainer.learner.x, plan) for _ in range(200)])
    assert float(noise.std(dim=0).mean()) == pytest.approx(plan.noise_multiplier * config.privacy.clip, rel=0.02)
    assert np.mean(sizes) == pytest.approx(0.2 * 199, rel=0.05)
    assert np.var(sizes) == pytest.approx(0.2 * 0.8 * 199, rel=0.3), "a batch of a fixed size has another ε"


def test_the_count_has_laplace_noise(founder, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("peer.train.private.budget.get_noise_multiplier", lambda **_: 1.0)
    privacy = site_config(founder, tmp_path).privacy
    plans = [plan_noise(privacy, 1000, 32) for _ in range(2000)]
    assert np.mean([abs(plan.count - 1000) for plan in plans]) == pytest.approx(1 / plans[0].count_epsilon, rel=0.1)


def test_without_gradients_nothing_depends_on_the_records(founder, tmp_path, monkeypatch) -> None:
    """Two sites with the same noise and count give the same answers to the daemon."""
    monkeypatch.setattr("peer.train.private.oracle.clipped_sum", lambda *_: 0.0)
    answers = []
    for name in ("cleveland", "zurich"):
        seed_noise(monkeypatch, 0)
        trainer = with_plan(site_config(founder, tmp_path / name, HEART / f"{name}.csv"))
        opened, sent, mixed = trainer.open(), trainer.train(0), trainer.mix(0, 1, 0, [])
        figures = trainer.do(EvaluateModel(trainer.do(WriteModel(None)).path, False, None))
        opened = replace(opened, data=replace(opened.data, version="", since_s=0.0))
        sent = replace(sent, path=Path(), saved=None, steps_s=0.0, saving_s=0.0)  # the daemon sees durations anyway
        mixed = replace(mixed, saved=None, saving_s=0.0)
        answers.append(repr((opened, sent, mixed, figures, trainer.learner.oracle.label_counts())))
        assert math.isnan(sent.loss)
        trainer.close()
    assert answers[0] == answers[1]


def test_a_teams_loss_cannot_mix_records(founder, tmp_path, monkeypatch) -> None:
    switch_noise_off(monkeypatch)
    code = "\ndef loss(model, batch):\n    return (model(batch[0] + batch[0].max()) ** 2).sum()\n"
    config = with_code(site_config(founder, tmp_path / "state"), tmp_path, code)
    before = sum_of(config)
    with (tmp_path / "patients.csv").open("a") as file:
        file.write("\n-500,500,1\nnan,1,0")
    assert float((sum_of(config) - before).norm()) == pytest.approx(config.privacy.clip, rel=1e-4)


REMEMBERS = """
class Remembers(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("largest", torch.zeros(()))
    def forward(self, x):
        self.largest = torch.maximum(self.largest, x.max())
        return x
"""


@pytest.mark.parametrize(
    ("layer", "named"), [("nn.BatchNorm1d(2)", r"'0' \(BatchNorm1d\)"), ("Remembers()", "'0.largest'")]
)
def test_a_layer_that_learns_without_noise_is_named(founder, tmp_path, layer, named) -> None:
    code = f"{REMEMBERS}\ndef model():\n    return nn.Sequential({layer}, nn.Linear(2, 2))\n"
    with pytest.raises(TrainerError, match=named):
        with_plan(with_code(site_config(founder, tmp_path / "state"), tmp_path, code)).train(0)


def spent_steps(config: TrainConfig) -> int:
    return PrivacyLedger.read(config.folder.parent).steps


def test_the_ledger_survives_crashes_rollbacks_and_new_data(founder, tmp_path) -> None:
    data = Path(shutil.copy(HEART / "cleveland.csv", tmp_path))
    config = site_config(founder, tmp_path / "state", data)
    config = replace(config, privacy=replace(config.privacy, steps=18))

    def crash(stage: str, done: int, _total: int) -> None:
        if (stage, done) == ("training", 1):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        new_trainer(config, on_progress=crash).train(0)
    assert spent_steps(config) == 5
    shutil.rmtree(config.folder)
    trainer = new_trainer(config)
    count, first = trainer.open().samples, trainer.do(WriteModel(None)).path
    trainer.train(0)
    trainer.do(RestoreModel(first, 0))
    shutil.copy(HEART / "zurich.csv", data)
    assert trainer.do(Reload(version_of(stamps_of(config.data.files, config.folder.parent)))).data.samples == count
    for round in (1, 2):
        status = trainer.train(round).privacy
        trainer.mix(round, round + 1, 0, [])
    assert (spent_steps(config), status.is_spent) == (18, True)
    assert 2.98 < status.epsilon <= 3
    before = trainer.learner.x.clone()
    trainer.train(3)
    assert trainer.learner.x.equal(before)
    trainer.close()


@pytest.mark.parametrize("content", [None, b"", b"damaged" * 9])
def test_a_lost_ledger_counts_as_spent(founder, tmp_path, content) -> None:
    config = site_config(founder, tmp_path)
    with_plan(config).close()
    (tmp_path / LEDGER_FILE).unlink()
    if content is not None:
        (tmp_path / LEDGER_FILE).write_bytes(content)
    open_ledger(tmp_path)
    sent = new_trainer(config).train(0)
    assert (sent.steps, sent.privacy.is_spent, sent.privacy.epsilon) == (0, True, 3)


def test_no_step_runs_if_the_ledger_cannot_be_written(founder, tmp_path, monkeypatch) -> None:
    def fail(*_: object) -> None:
        raise StoreError("the disk is full")

    trainer = with_plan(site_config(founder, tmp_path))
    monkeypatch.setattr("peer.store.privacy_ledger.write_record", fail)
    with pytest.raises(StoreError):
        trainer.train(0)
    assert not trainer.learner.x.any()


def test_every_gradient_is_paid_and_a_lower_demand_ends_the_steps(founder, tmp_path) -> None:
    config = replace(site_config(founder, tmp_path), step=ComponentSpec("sam", {"lr": 0.1}))
    new_trainer(config).train(0)
    assert spent_steps(config) == 10
    sent = new_trainer(replace(config, privacy=config.privacy.at_most(0.2))).train(0)
    assert (spent_steps(config), sent.privacy.is_spent) == (10, True)
