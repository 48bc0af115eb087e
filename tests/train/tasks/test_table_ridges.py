"""A table with strongly correlated columns gets the fit of a ridge regression."""

import numpy as np
import pytest
import safetensors.torch
import torch
from torch.nn import functional

from peer.cli.model.audit_view import records_meaning
from peer.inference.dry_rounds import search_messages
from peer.planning.plan import SwarmRequest, plan_swarm
from peer.tasks.prompts import for_other_classes
from peer.tasks.table.ridge import Ridges
from peer.tasks.table.ridge_step import RidgeStep
from peer.train.trainer.kinds import new_trainer
from tests.train.sites import site
from tests.wording import mentions
from topology.registry import ComponentSpec

WIDTH = 12


def spectra(count, seed=0, own=0.003):
    """Return columns that are nearly equal. The target is in their differences."""
    noise = torch.randn(count, WIDTH + 2, generator=torch.Generator().manual_seed(seed))
    return noise[:, -1:] + own * noise[:, :WIDTH], 0.7 * (noise[:, 0] - noise[:, 1]) + 0.1 * noise[:, -2]


def mixed(batches, num_classes=0, sizes=(), persons=None):
    ridges = Ridges([(0.0, 1.0)] * WIDTH, sizes, num_classes, (0.0, 1.0))
    steps = [RidgeStep(ridges, [batch], persons) for batch in batches]
    for _ in range(40):
        start, total = ridges.weights.clone(), 0
        for step in steps:
            ridges.weights.copy_(start)
            step.apply()
            total += ridges.weights
        ridges.weights.copy_(total / len(steps))
    ridges.shares[-1] = 1.0
    return ridges


def error_of(ridges):
    rows, targets = spectra(300, seed=99)
    return functional.mse_loss(ridges(rows, torch.zeros(300)), targets)


def test_small_sites_reach_the_fit_of_all_rows():
    assert error_of(mixed([spectra(12, seed) for seed in range(8)])) < 0.05


def test_classes():
    *sites, (rows, labels) = (
        (rows, (amounts > 0).long()) for rows, amounts in map(spectra, [100] * 3, range(3), strict=False)
    )
    assert (mixed(sites, 2)(rows, torch.zeros(100, 2)).argmax(1) == labels).float().mean() > 0.9


def test_wrong_and_missing_cells_spoil_neither_the_fit_nor_their_answers():
    rows, targets = spectra(100)
    rows[0, 0], rows[1, 1], targets[2] = 9999999, torch.nan, 9999999
    ridges = mixed([(rows, targets)])
    assert error_of(ridges) < 0.05
    assert ridges(rows[:2], torch.ones(2)).tolist() == [1.0, 1.0]


def test_bfloat16_changes_nothing():
    ridges = mixed([spectra(100)])
    with torch.autocast("cpu", torch.bfloat16):
        error = error_of(ridges)
    assert error == error_of(ridges)


def test_better_parts_take_the_shares():
    ridges, (rows, targets) = mixed([spectra(100)]), spectra(50, seed=1)
    for _ in range(10):
        ridges.fit_shares(rows, -0.9 * targets, lambda output: functional.mse_loss(output, -targets))
    assert ridges(rows, targets).equal(targets)


def test_few_persons_change_no_weight():
    rows, targets = spectra(90)
    assert not mixed([(rows, targets)], persons=np.arange(90, dtype=np.uint64) % 9).weights.any()
    assert not mixed([(rows + 1000, targets)]).weights.any()
    codes = torch.tensor([2.0] * 4 + [0.0, 1.0] * 43)
    weights = mixed([(torch.column_stack([rows, codes]), targets)], sizes=[2]).weights
    assert weights[0, :, 2 * WIDTH : -1].any(dim=0).tolist() == [True, True, False]


def planned(folder, own=0.003, count=80, **wishes):
    header = ",".join([*(f"x{place}" for place in range(WIDTH)), "y"])
    np.savetxt(folder / "rows.csv", np.column_stack(spectra(count, own=own)), "%.6f", ",", header=header, comments="")
    return plan_swarm(SwarmRequest(data=folder / "rows.csv", **wishes), tries=False).swarm


@pytest.mark.parametrize(
    "wishes",
    [{"own": 3.0}, {"params": {"embeds": False}}, {"params": {"correlated": {}}}, {"method": "monna"}, {"epsilon": 3}],
)
def test_other_swarms_get_none(tmp_path, wishes):
    assert not planned(tmp_path, **wishes).task.params.get("correlated")


@pytest.mark.parametrize(("edition", "topics"), [(0, ["correlated columns"]), (1, [])])
def test_an_older_swarm_gets_a_notice_instead(tmp_path, edition, topics):
    task = planned(tmp_path).task
    params = {name: value for name, value in task.params.items() if edition or name != "correlated"}
    task = ComponentSpec(task.name, params)
    trainer = new_trainer(site(task, tmp_path / "rows.csv", tmp_path / "state", edition=edition))
    assert [notice.topic for notice in trainer.open().data.notices] == topics


def test_the_shares_of_slightly_useful_regressions_do_not_overshoot():
    ridges, (rows, amounts) = mixed([spectra(100, own=1.0)]), spectra(500, seed=1, own=1.0)
    others, targets = torch.zeros(500), 0.02 * amounts + 0.2 * rows[:, -1].roll(1)
    ridges.shares.zero_()
    for _ in range(6):
        ridges.fit_shares(rows, others, lambda output: functional.mse_loss(output, targets))
        assert functional.mse_loss(ridges(rows, others), targets) <= targets.square().mean()


@pytest.mark.parametrize(("count", "copies", "revealed"), [(9, 1, 0), (12, 1, 12), (12, 2, 24), (100, 1, 0)])
def test_few_rows_for_the_columns_reveal_their_targets(count, copies, revealed):
    rows, targets = spectra(count, own=0.1)
    batch = rows.repeat(copies, 1), targets.repeat(copies)
    ridges = mixed([batch])
    assert RidgeStep(ridges, [batch], None).num_revealed() == revealed
    assert ridges(rows, torch.zeros(count)).allclose(targets, atol=0.01) == bool(revealed)


def test_the_audit_gives_no_all_clear_for_revealed_targets(tmp_path):
    task = planned(tmp_path, own=0.1, count=12).task
    found = search_messages(site(task, tmp_path / "rows.csv", tmp_path / "state"), None, 0.0, lambda _: None)
    assert mentions(records_meaning(found), "targets of 12 … correlated={}")
    assert "no record" not in records_meaning(found)


def test_sites_with_low_and_high_targets_reach_the_fit_of_all_rows():
    rows, targets = spectra(60)
    assert error_of(mixed([(rows[half], targets[half]) for half in targets.argsort().chunk(2)])) < 0.05


def test_an_added_class_keeps_the_regressions_of_the_others():
    rows, amounts = spectra(100)
    old, new = mixed([(rows, (amounts > 0).long())], 2), Ridges([(0.0, 1.0)] * WIDTH, (), 3, (0.0, 1.0))
    content = for_other_classes(safetensors.torch.save(old.state_dict()), "ac", "abc", new)
    new.load_state_dict(safetensors.torch.load(content))
    assert new(rows, torch.zeros(100, 3)).argmax(1).equal(2 * old(rows, torch.zeros(100, 2)).argmax(1))
