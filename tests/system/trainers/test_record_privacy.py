"""`--epsilon` for the last layer of pretrained models."""

from pathlib import Path

import pytest
import torch
from msgspec.structs import replace

from peer.store.privacy_ledger import NoisePlan, PrivacyLedger
from peer.train.trainer.rounds import Trainer
from tests.train.pretrained import KINDS, image_model, text_model, write_digits, write_sentences
from tests.train.private.sites import found, seed_noise, site_config, switch_noise_off

EVERYBODY = NoisePlan(count=40, count_epsilon=0.0, sample_rate=1.0, noise_multiplier=30.0, max_steps=300)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("part", ["images", "sentence", "head"])
def test_a_sum_is_that_of_each_record_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str) -> None:
    seed_noise(monkeypatch, 0)
    if part == "images":
        data = write_digits(tmp_path / "data", range(40))
        options = ("--task", "images", "--param", f"model={image_model(tmp_path / 'model')}")
    else:
        data = write_sentences(tmp_path / "data.csv", KINDS, count=40)
        options = ("--task", "text", "--param", f"model={text_model(tmp_path / 'model')}", "--param", f"train={part}")
    config = site_config(found(tmp_path / "founder", data, 3, *options), tmp_path / "state")
    switch_noise_off(monkeypatch)
    sums = []
    for at_once in (32, 1):
        monkeypatch.setattr("peer.train.private.oracle.MAX_READ", at_once)
        PrivacyLedger(EVERYBODY).write(tmp_path / "state")
        trainer = Trainer(replace(config, privacy=replace(config.privacy, clip=0.01)))
        sums.append(trainer.learner.oracle._noisy_sum(trainer.learner.x, EVERYBODY))
    assert 0 < sums[0].norm() <= 40 * 0.01
    torch.testing.assert_close(sums[0], sums[1], atol=1e-6, rtol=1e-3)
