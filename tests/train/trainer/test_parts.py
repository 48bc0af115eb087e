"""The parts that merge, mask and migrate models."""

import pytest
import torch

from aggregation.store import Store
from peer.config.peer_file import AttackerSettings
from peer.core.merge.secret_member import Masks
from peer.train.client.merge_requests import Mask, Unmask
from peer.train.client.version_requests import AdmitModel, MergeModels, WriteModel
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.migration import sort_inputs
from peer.train.trainer.snapshots import merged_model
from tests.train.samples import digits
from topology.registry import ComponentSpec


def site(folder, value, **changes):
    trainer = new_trainer(digits(folder / str(value), **changes))
    trainer.learner.x.fill_(value)
    return trainer


def values_in(file, trainer):
    return merged_model([file.path], trainer.learner.space.width)


@pytest.mark.parametrize(("is_robust", "expected"), [(False, 26), (True, 2)])
def test_merge_is_the_weighted_mean_or_ignores_an_outlier(tmp_path, is_robust, expected):
    offers = tuple(site(tmp_path, value).do(WriteModel()).path for value in (1, 2, 100))
    trainer = site(tmp_path, 0)
    merged = trainer.do(MergeModels(offers, (0.5, 0.25, 0.25), is_robust))
    assert values_in(merged, trainer).unique().tolist() == pytest.approx([expected])


def test_forged_offer_beyond_the_norm_cap_is_rejected(tmp_path):
    honest = site(tmp_path, 1)
    attacker = site(tmp_path, 2, attacker=AttackerSettings(attack=ComponentSpec("sign-flip", {"factor": 100.0})))
    assert honest.do(AdmitModel(honest.do(WriteModel()).path)).reason == ""
    assert honest.do(AdmitModel(attacker.do(WriteModel()).path)).reason == "norm_too_large"


def test_opposite_masks_hide_each_model_and_cancel_in_the_mean(tmp_path):
    first, second = site(tmp_path, 1), site(tmp_path, 4)
    keys = (bytes(32),)
    paths = (first.do(Mask(Masks(added=keys))).path, second.do(Mask(Masks(subtracted=keys))).path)
    assert values_in(first.do(Unmask(paths, Masks())), first).unique().tolist() == [2.5]
    assert values_in(first.do(Unmask(paths[:1], Masks())), first).abs().min() > 1000


@pytest.mark.parametrize("best", [[1.0, 2.0], [2.0, 1.0]])
def test_model_and_momentum_take_the_order_with_the_lower_loss(best):
    store = Store(x=torch.tensor([[1.0, 2.0]]), momentum=torch.tensor([[-1.0, -2.0]]))
    sort_inputs(store, torch.tensor([1, 0]), lambda models: (models - torch.tensor(best)).norm(dim=2))
    assert store["x"].tolist() == (-store["momentum"]).tolist() == [best]
