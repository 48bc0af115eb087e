"""Equal rows of different records are held out in proportion, and copies stay together."""

import numpy as np
import pytest
from msgspec.structs import replace

from peer.config.editions import EDITIONS
from peer.config.peer_file import DataSettings
from peer.train.data.leaks import leak_in
from peer.train.data.splits import split_data
from peer.train.task import tasks
from peer.train.trainer.kinds import new_trainer
from tests.train.sites import site
from topology.registry import ComponentSpec

PARAMS = {"target": "y", "numbers": list("abcdef"), "person": "id"}


def checklist(count=2000, seed=0, offset=1.5):
    rng = np.random.default_rng(seed)
    inputs = rng.random((count, 6)) < 0.2
    return np.column_stack([inputs, inputs.sum(axis=1) + rng.logistic(size=count) > offset]).astype(float)


def written(folder, rows):
    header = ",".join([*"abcdefy", "id"][: rows.shape[1]])
    np.savetxt(folder / "rows.csv", rows, "%g", ",", header=header, comments="")
    return folder / "rows.csv"


def held_out(folder, rows, *, saves=False, is_new=True):
    task = tasks.build("table", PARAMS)
    sets = split_data(task, DataSettings(path=written(folder, rows)), EDITIONS[is_new], folder)
    if saves:
        sets.split.write(folder)
    else:
        assert not leak_in(sets, reads_samples=True)
    return np.isin(np.arange(len(rows)), sets.held_out.indices)


def groups_of(rows):
    return np.unique(rows, axis=0, return_inverse=True)[1].ravel()


@pytest.mark.parametrize("kind", ["usual", "rare class", "few inputs", "costs"])
def test_records_are_held_out_in_proportion(tmp_path, kind):
    rows = checklist(offset=5.0 if kind == "rare class" else 1.5)
    if kind == "few inputs":
        rows[:, 2:] = rows[:, :1]
    if kind == "costs":
        rows[:, -1] *= np.arange(len(rows))
    groups = groups_of(rows)
    assert np.bincount(groups, held_out(tmp_path, rows)) == pytest.approx(0.1 * np.bincount(groups), abs=3)


@pytest.mark.parametrize("num_rare", [5, 60, 300])
@pytest.mark.parametrize("wrong", [0.0, 0.01])
def test_an_oversampled_table_keeps_its_copies_together(tmp_path, num_rare, wrong):
    rng = np.random.default_rng(0)
    origins = np.append(np.arange(1000), rng.integers(num_rare, size=1000))
    labels = (origins < num_rare) ^ (rng.random(2000) < wrong)
    mask = held_out(tmp_path, np.column_stack([rng.normal(size=(1000, 6))[origins], labels]))
    assert (mask == mask[origins]).all()


def test_a_table_that_was_exported_twice_keeps_its_pairs(tmp_path):
    rows = np.tile(checklist(), (2, 1))
    assert not (np.bincount(groups_of(rows), held_out(tmp_path, rows)) % 2).any()


def test_a_block_of_equal_records_does_not_separate_other_copies(tmp_path):
    copied = np.column_stack([np.random.default_rng(0).normal(size=(200, 6)), np.arange(200) % 2])
    block = np.column_stack([np.zeros((301, 6)), np.arange(301) % 2])
    mask = held_out(tmp_path, np.concatenate([copied, copied, block]))
    assert (mask[:200] == mask[200:400]).all()
    assert mask[400:].sum() == pytest.approx(30, abs=4)


def test_the_rows_of_a_person_stay_together(tmp_path):
    mask = held_out(tmp_path, np.column_stack([checklist(), np.arange(2000) % 1000]), saves=True)
    assert (mask[:1000] == mask[1000:]).all()


def test_sites_hold_out_different_rare_rows(tmp_path):
    first, second = ({*map(tuple, rows[held_out(tmp_path, rows)])} for rows in (checklist(), checklist()[::-1]))
    assert len(first ^ second) > 10


@pytest.mark.parametrize("news", ["records", "copies"])
def test_new_data_moves_no_old_row(tmp_path, news):
    old, new = checklist(300), checklist(seed=1)
    if news == "copies":  # they outweigh the evidence of records
        new = np.concatenate([old[:50], (new + np.outer(np.arange(2000), np.eye(7)[0])).repeat(2, axis=0)])
    before = held_out(tmp_path, old, saves=True)
    assert (held_out(tmp_path, np.concatenate([old, new]), saves=True)[:300] == before).all()


def test_different_rows_have_the_released_split(tmp_path):
    rows = np.random.default_rng(0).normal(size=(300, 7))
    assert (held_out(tmp_path, rows) == held_out(tmp_path, rows, is_new=False)).all()


@pytest.mark.parametrize(("edition", "topics"), [(0, ["equal rows"]), (1, [])])
def test_an_older_swarm_gets_a_notice(tmp_path, edition, topics):
    config = site(ComponentSpec("table", PARAMS), written(tmp_path, checklist()), tmp_path / "state", edition=edition)
    config = replace(config, data=DataSettings(path=config.data.path))
    assert [notice.topic for notice in new_trainer(config).open().data.notices] == topics
