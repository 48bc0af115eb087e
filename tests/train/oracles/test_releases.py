"""The sets of persons behind a site's figures, and the founder's facts that count persons."""

import itertools
from pathlib import Path

import numpy as np
import pytest

from peer.config.disclosure import MIN_GROUP
from peer.errors import StoreError
from peer.evaluation.histograms import Histogram
from peer.planning.chosen_task import chosen_task
from peer.store.state_files import HELD_OUT_RELEASES
from peer.tasks.table.statistics import FilledCells, masses_at, rounded_moments
from peer.train.oracles.releases import ReleaseHistory, Releases, merged_bins
from peer.train.trainer.kinds import new_trainer
from tests.train.team import team


def releases_of(tables: list[set[int]]) -> list[set[int]]:
    history, found = ReleaseHistory(), []
    for persons in tables:
        release = history.next_release(np.array(sorted(persons), dtype=np.uint64))
        history = history.extended(release)
        found.append(set(release.tolist()))
    return found


@pytest.mark.parametrize("seed", range(5))
def test_no_two_releases_differ_by_a_few_persons(seed: int) -> None:
    rng = np.random.default_rng(seed)
    tables = [set(range(50))]
    for _ in range(60):
        tables.append(tables[-1] ^ set(rng.integers(0, 70, rng.integers(1, 4)).tolist()))
    releases = releases_of(tables)
    assert all(release <= table for release, table in zip(releases, tables, strict=True))
    assert sum(map(len, releases)) > 0.8 * sum(map(len, tables))
    for one, other in itertools.combinations(releases, 2):
        assert one == other or max(len(one - other), len(other - one)) >= MIN_GROUP


def test_new_persons_wait_and_a_deleted_one_takes_others_along() -> None:
    sizes = [30, 31, 34, 35, 50, 49, 49, 60]
    assert list(map(len, releases_of([set(range(size)) for size in sizes]))) == [30, 30, 30, 35, 50, 45, 45, 60]


def test_merged_bins_keep_all_rows_and_show_no_single_score() -> None:
    merged = merged_bins(Histogram(10, (1, 0, 0, 2, 3, 0, 1), (0, 0, 4, 4, 2, 0, 0)), 5)
    assert merged == Histogram(12, (1, 2, 4), (4, 4, 2))


def test_statistics_do_not_show_how_extreme_a_person_with_many_rows_is() -> None:
    others = np.random.default_rng(0).normal(70, 8, 200)
    persons = np.arange(230, dtype=np.uint64).clip(max=200)
    old, older = (FilledCells(np.append(others, [age] * 30), persons) for age in (103, 119))
    knots = np.arange(0.0, 130.0, 2.0)
    assert rounded_moments(old) == rounded_moments(older)
    assert masses_at(knots, old).tolist() == masses_at(knots, older).tolist()
    assert not masses_at(knots, old)[knots > others.max()].any()


@pytest.mark.parametrize(("column", "given"), [("patient_id", {}), ("bed", {"person": "bed"})])
def test_visits_of_one_patient_put_no_fact_into_the_swarm_file(tmp_path: Path, column: str, given: dict) -> None:
    rows = [f"p{n},{60 + n % 29},{'gout' if n < 5 else 'asthma'},{900.5 + 7 * n}\n" for n in range(100)]
    (tmp_path / "d.csv").write_text(f"{column},age,diagnosis,cost\n" + "".join([*rows, "x,103,rare,9000\n"] * 6))
    asked = []

    def ask(question: str, proposed: str) -> str:
        asked.append(question)
        return proposed

    params = chosen_task("table", tmp_path / "d.csv", "", {**given, "target": "cost"}, ask).piece.params
    assert params["categories"] == {"diagnosis": ["asthma", "gout"]}
    assert max(params["quantiles"]["age"]) < 89
    assert (params["mean"], params["spread"]) == (1200, 200)
    assert "rare" not in "".join(asked)


@pytest.mark.parametrize("given", [{}, {"person": ""}])
def test_a_founder_with_few_persons_is_warned(tmp_path: Path, capsys: pytest.CaptureFixture, given: dict) -> None:
    (tmp_path / "d.csv").write_text("patient_id,age,ill\n" + "".join(f"p{n % 4},{n % 31},{n % 2}\n" for n in range(99)))
    params = chosen_task("table", tmp_path / "d.csv", "", given, lambda _, proposed: proposed).piece.params
    assert bool(params["quantiles"]["age"]) == bool(given)
    assert ("fewer than 15 persons" in capsys.readouterr().err) != bool(given)


def test_figures_are_withheld_and_reported_while_their_release_cannot_be_recorded(tmp_path, monkeypatch) -> None:
    def full(path, record):
        raise StoreError("the disk is full")

    notices = []
    with monkeypatch.context() as disk:
        disk.setattr("peer.train.oracles.releases.write_record", full)
        config = team(tmp_path, "def data(path): return pairs(200)")
        trainer = new_trainer(config, on_notice=lambda *notice: notices.append(notice))
        assert trainer.open().own_accuracy.num_persons == 0
        trainer.train(0)
        assert trainer.mix(0, 1, 0, []).own_accuracy.num_persons == 0
        with pytest.raises(StoreError):
            _ = Releases(trainer.learner.oracle.sets, 100).held_out  # as in a command
    assert notices == [("releases_not_saved", "the disk is full")]
    trainer.train(1)
    assert trainer.mix(1, 2, 0, []).own_accuracy.num_persons >= MIN_GROUP
    assert (config.folder / HELD_OUT_RELEASES).exists()
