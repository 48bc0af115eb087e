"""A new export keeps each sample on its side, or the site reports that it cannot tell."""

import shutil
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch

from peer.config.editions import Edition
from peer.config.peer_file import DataSettings
from peer.readers.media import ImageFile
from peer.store.record import write_record
from peer.store.state_files import SKETCHES_FILE, SPLIT_FILE
from peer.system.file_changes import stamps_of, version_of
from peer.tasks.pretrained.sets import ImageSet, TextSet
from peer.tasks.table.model import RowSet
from peer.tasks.table.rows import RowChunk, TextChunk
from peer.train.client.data_requests import DigestData, Reload
from peer.train.client.version_requests import EvaluateModel
from peer.train.data.splits import split_data
from tests.train.data.test_splits import Given
from tests.train.team import opened, team

N = 400


def patients(count=N, seed=0):
    """Return a table with an age, four measurements, six flags and a label."""
    rng = np.random.default_rng(seed)
    measured = rng.normal(100, 15, (count, 4)).round(1)
    return np.column_stack([rng.integers(20, 80, count), measured, rng.integers(0, 2, (count, 7))])


def as_table(rows, ids=None):
    persons = None if ids is None else np.asarray(ids, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    return RowSet([RowChunk(rows[:, :-1].astype(np.float32), rows[:, -1].astype(np.int64), persons)])


def as_arrays(rows):
    return rows[:, :-1].copy(), rows[:, -1].astype(np.int64)


def as_list(rows):
    return [{"x": torch.tensor(row[:-1]), "y": int(row[-1])} for row in rows]


def load(folder, samples, **settings):
    """Load and save as a trainer does. Return the held-out places, and whether the site reports unmatched samples."""
    sets = split_data(Given(samples), DataSettings(path=Path("here"), **settings), Edition(), folder)
    sets.split.of_version("a version").write(folder)
    return set(sets.held_out.indices), sets.has_unmatched_samples


def changed(rows, columns, change):
    rows = rows.copy()
    rows[:, columns] = change(rows[:, columns])
    return rows


EDITS = {
    "a year older": lambda rows: changed(rows, [0], lambda age: age + 1),
    "labels corrected": lambda rows: changed(rows, [-1], lambda label: 1 - label),
    "age, label and a unit": lambda rows: changed(rows, [0, 2, -1], lambda cells: 2 * cells + 1),
    "one cell of each row": lambda rows: rows + (np.arange(N)[:, None] % 12 == np.arange(12)),
    "single precision": lambda rows: rows.astype(np.float32),
}


@pytest.mark.parametrize("form", [as_table, as_arrays, as_list])
@pytest.mark.parametrize("edit", EDITS)
def test_edited_rows_keep_their_side_among_new_ones_and_in_another_order(tmp_path, form, edit):
    before, _ = load(tmp_path, form(patients()))
    order = np.random.default_rng(1).permutation(N + 100)
    edited = EDITS[edit](patients())
    after, is_reported = load(tmp_path, form(np.vstack([edited, patients(100, seed=1).astype(edited.dtype)])[order]))
    held_out = set(order[list(after)].tolist())
    assert {place for place in held_out if place < N} == before
    assert 3 <= len(held_out - before) <= 20
    assert not is_reported


@pytest.mark.parametrize("rows", [patients()[100:], patients(2 * N, seed=1)])
def test_only_removing_or_only_adding_is_not_reported(tmp_path, rows):
    load(tmp_path, as_table(patients()))
    grown = len(rows) > N
    assert not load(tmp_path, as_table(np.vstack([patients(), rows]) if grown else rows))[1]
    assert not load(tmp_path, as_table(patients()))[1], "removed rows may return"


@pytest.mark.parametrize("is_cut_first", [False, True])
def test_rows_that_cannot_be_matched_are_reported_for_good(tmp_path, is_cut_first):
    load(tmp_path, as_table(patients()))
    if is_cut_first:
        load(tmp_path, as_table(patients()[:20]))
    scaled = changed(patients(), range(5), lambda cells: cells / 7)
    held_out, is_reported = load(tmp_path, as_table(scaled))
    assert is_reported
    assert load(tmp_path, as_table(scaled)) == (held_out, True)
    assert load(tmp_path, as_table(changed(scaled, [0], lambda age: age + 1))) == (held_out, True)


def test_a_larger_held_out_share_is_reported(tmp_path):
    load(tmp_path, as_table(patients()))
    assert not load(tmp_path, as_table(patients()), holdout=0.05)[1]
    assert load(tmp_path, as_table(patients()), holdout=0.2)[1]


def test_persons_keep_their_side_with_other_ids_and_further_visits(tmp_path):
    ids = 1 + np.arange(N) // 2
    before, _ = load(tmp_path, as_table(patients(), ids))
    renumbered = np.random.default_rng(0).permutation(N)[ids] + 1
    visits = np.vstack([patients(), patients(seed=1)])
    after = load(tmp_path, as_table(visits, np.tile(renumbered, 2)))
    assert after == (before | {N + place for place in before}, False)


def test_with_ids_all_cells_may_change_and_persons_may_be_replaced(tmp_path):
    before, _ = load(tmp_path, as_table(patients(), 1 + np.arange(N)))
    after, is_reported = load(tmp_path, as_table(patients(seed=1), 101 + np.arange(N)))
    assert {place + 100 for place in after if place < N - 100} == {place for place in before if place >= 100}
    assert not is_reported


def test_a_split_of_release_0_5_0_stays_and_gains_sketches(tmp_path):
    class Released(msgspec.Struct, array_like=True):
        version: str
        since_s: float
        share: float
        keys: bytes
        is_held_out: bytes

    keys = split_data(Given(as_table(patients())), DataSettings(path=Path("here")), Edition(), tmp_path).split.keys
    removed = np.arange(200, dtype="<u8").tobytes()
    write_record(tmp_path / SPLIT_FILE, Released("v", 1.0, 0.1, keys + removed, (np.arange(N + 200) < 40).tobytes()))
    for rows in (patients(), EDITS["a year older"](patients())):
        assert load(tmp_path, as_table(rows)) == (set(range(40)), False)
    assert not load(tmp_path, as_table(np.vstack([rows, patients(seed=1)])))[1]


def test_the_split_of_a_backup_needs_no_sketches_for_the_same_rows(tmp_path):
    older = EDITS["a year older"](patients())
    before = load(tmp_path, as_table(patients()))
    load(tmp_path, as_table(older))
    (tmp_path / SKETCHES_FILE).unlink()
    assert load(tmp_path, as_table(older)) == before
    (tmp_path / SKETCHES_FILE).unlink()
    assert load(tmp_path, as_table(EDITS["a year older"](older)))[1]


@pytest.mark.extra
def test_texts_keep_their_side_after_corrections(tmp_path):
    import pyarrow

    def texts(lines):
        return TextSet([TextChunk(pyarrow.array(lines, pyarrow.large_string()), np.zeros(N, dtype=np.int64))])

    words = np.random.default_rng(0).zipf(1.2, (N, 20))
    lines = [" ".join(f"word{number}" for number in line) for line in words]
    before = load(tmp_path, texts(lines))
    assert load(tmp_path, texts([f"{line.upper()}, thanks!" for line in lines])) == before


@pytest.mark.parametrize(
    ("name", "encoding", "is_matched"),
    [("{place}.jpg", 1, True), ("{other}.png", 0, True), ("scan-{place}.png", 0, True), ("scan-{place}.jpg", 1, False)],
)
def test_images_keep_their_side_with_another_name_or_encoding(tmp_path, name, encoding, is_matched):
    def images(name, encoding):
        paths = [tmp_path / name.format(place=place, other=99 - place) for place in range(100)]
        for place, path in enumerate(paths):
            path.write_bytes(np.random.default_rng([place, encoding]).bytes(50))
        return ImageSet([ImageFile(path, ()) for path in paths], None, dict, None, stretches=False)

    before, _ = load(tmp_path, images("{place}.png", 0))
    after, is_reported = load(tmp_path, images(name, encoding))
    assert (after == before, is_reported) == (is_matched, not is_matched)


NPZ = "def data(path): return tuple(torch.tensor(part) for part in np.load(path).values())"


def test_a_trainer_hashes_only_the_content_and_reports_unmatched_rows_with_its_figures(tmp_path):
    x = np.random.default_rng(0).normal(size=(N, 4)).astype(np.float32)
    y = np.arange(N) % 2
    file, copy = tmp_path / "a.npz", tmp_path / "b.npz"
    np.savez(file, x, y)
    np.savez_compressed(copy, x[::-1], y[::-1])
    trainer = opened(team(tmp_path / "a", NPZ, data=DataSettings(path=file)))
    restored = team(tmp_path / "b", NPZ, data=DataSettings(path=copy))
    restored.folder.mkdir()
    shutil.copy(tmp_path / "a/state" / SPLIT_FILE, restored.folder)
    other = opened(restored)
    first = trainer.do(DigestData()).digest
    assert (other.do(DigestData()).digest, other.open().samples) == (first, trainer.open().samples)

    model = trainer.train(0).path
    for parts, is_reported in [((x, 1 - y), False), ((x / 3, y), True)]:
        np.savez(file, *parts)
        trainer.do(Reload(version_of(stamps_of([file]))))
        assert trainer.do(DigestData()).digest != first
        assert trainer.do(EvaluateModel(model, is_brief=True)).figures.has_unmatched_rows == is_reported


@pytest.mark.parametrize("settings", [{}, {"holdout": 0.0}], ids=str)
def test_a_deleted_record_leaves_the_sketches(tmp_path, settings):
    rows = patients()
    first = as_table(rows).sample_sketches()[0].astype("<u2").tobytes()
    load(tmp_path, as_table(rows))
    assert first in (tmp_path / SKETCHES_FILE).read_bytes()
    split_data(Given(as_table(rows[1:])), DataSettings(path=Path("here"), **settings), Edition(), tmp_path).split.write(
        tmp_path
    )
    assert first not in (tmp_path / SKETCHES_FILE).read_bytes()
