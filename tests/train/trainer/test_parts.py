"""The parts that merge, mask and migrate models work without a trainer."""

from dataclasses import replace

import pytest
import torch

from aggregation.param_space import ParamSpace
from aggregation.store import Store
from peer.core.merge.secret_member import Masks
from peer.train.oracles.base import ignore
from peer.train.trainer.merges.masking import MaskedFiles
from peer.train.trainer.merges.versions import VersionFiles
from peer.train.trainer.migration import sort_inputs
from peer.train.trainer.snapshots import merged_model, write_model

SPACE = ParamSpace.from_module(torch.nn.Linear(1, 1))


def site(folder, value):
    folder = folder / str(value)
    folder.mkdir()
    x = torch.full([2], float(value))
    return VersionFiles(folder=folder, space=SPACE, heartbeat=ignore, mixed=x, read_snapshot=None, norm_cap=lambda: 10)


def values_in(file):
    return merged_model([file.path], 2).tolist()


@pytest.mark.parametrize(("is_robust", "expected"), [(False, 26), (True, 2)])
def test_merge_is_the_weighted_mean_or_ignores_an_outlier(tmp_path, is_robust, expected):
    offers = [site(tmp_path, value).write(None).path for value in (1, 2, 100)]
    assert values_in(site(tmp_path, 0).merge(offers, [0.5, 0.25, 0.25], is_robust)) == pytest.approx([expected] * 2)


def test_forged_offer_beyond_the_norm_cap_is_rejected(tmp_path):
    honest = site(tmp_path, 1)
    forged = replace(site(tmp_path, 2), forge=lambda x: 100 * x).write(None)
    assert honest.admit(honest.write(None).path).reason == ""
    assert honest.admit(forged.path).reason == "norm_too_large"


def test_opposite_masks_hide_each_model_and_cancel_in_the_mean(tmp_path):
    first, second = (
        MaskedFiles(
            folder=one.folder,
            width=2,
            heartbeat=ignore,
            outgoing=one.mixed.clone,
            write_snapshot=lambda mean: write_model(tmp_path, mean),
        )
        for one in (site(tmp_path, 1), site(tmp_path, 4))
    )
    keys = (bytes(32),)
    paths = [first.mask(Masks(added=keys)).path, second.mask(Masks(subtracted=keys)).path]
    assert values_in(first.unmask(paths, Masks())) == [2.5, 2.5]
    assert min(map(abs, values_in(first.unmask(paths[:1], Masks())))) > 1000


@pytest.mark.parametrize("best", [[1.0, 2.0], [2.0, 1.0]])
def test_model_and_momentum_take_the_order_with_the_lower_loss(best):
    store = Store(x=torch.tensor([[1.0, 2.0]]), momentum=torch.tensor([[-1.0, -2.0]]))
    sort_inputs(store, torch.tensor([1, 0]), lambda models: (models - torch.tensor(best)).norm(dim=2))
    assert store["x"].tolist() == (-store["momentum"]).tolist() == [best]
