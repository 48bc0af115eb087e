"""The default model of tables, with the settings of a new swarm: ranks, dates, wrong cells and the best model."""

import datetime
import threading
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch

from aggregation.sites import SiteRule
from peer.config.peer_file import DataSettings
from peer.inference.audit import _NetworkParts
from peer.planning.fitting import draft_settings
from peer.planning.recipe_fits import needed_of_task
from peer.system.file_changes import stamps_of, version_of
from peer.tasks.table.alone import LocalBaselines
from peer.tasks.table.model import ColumnEncoder
from peer.tasks.table.network import Calendar
from peer.tasks.table.statistics import FilledCells, quantiles_of
from peer.tasks.table.task import TableTask
from peer.train.client.data_requests import Reload
from peer.train.client.version_requests import CompareWithAlone
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer
from tests.train.samples import slot_of
from tests.train.sites import site
from tests.waiting import GUARD_S
from topology.registry import ComponentSpec

GLUCOSE = {"target": "ill", "classes": ["no", "yes"], "numbers": ["glucose", "age"], "with_linear": True}


def written(path: Path, header: str, rows) -> Path:
    path.write_text("\n".join([header, *(",".join(map(str, row)) for row in rows), ""]))
    return path


def founded(params: dict, data: Path) -> ComponentSpec:
    return ComponentSpec("table", dict(TableTask.completed({**params, "embeds": True, "hidden": [16]}, str(data))))


def opened(task: ComponentSpec, data: Path, name: str = "") -> Trainer:
    method = draft_settings("d-psgd", task).method
    steps = {key: getattr(method, key) for key in ("step", "step_count", "local_steps", "batch_size")}
    config = site(task, data, data.with_name(name or data.stem) / "snapshots", node=data.stem, **steps)
    trainer = new_trainer(msgspec.structs.replace(config, data=DataSettings(path=data), checkpoint_every_rounds=1000))
    trainer.opened = trainer.open()
    return trainer


def run(trainers: list[Trainer], rounds: int):
    """Mix all with all by their rows, and return the first trainer's last answer."""
    rule = SiteRule("mix")
    sizes = rule.sizes(one.opened.samples for one in trainers)
    sites = [rule.weighting(one.opened.samples, sizes, is_complete=True) for one in trainers]
    for round in range(trainers[0].learner.state.gossip_step, trainers[0].learner.state.gossip_step + rounds):
        slots = [
            slot_of(
                one.opened, one.train(round, sites[place]), round, author=bytes([97 + place]), degree=len(sites) - 1
            )
            for place, one in enumerate(trainers)
        ]
        mixed = [
            one.mix(round, round + 1, len(slots) - 1, [slot for slot in slots if slot is not own], weighting)
            for one, own, weighting in zip(trainers, slots, sites, strict=True)
        ]
    return mixed[0]


def patients(count: int, seed: int = 0, ages=(30, 80)) -> list[tuple]:
    rng = np.random.default_rng(seed)
    rows = zip(rng.integers(70, 180, count), rng.integers(*ages, count), strict=True)
    return [(glucose, age, "yes" if glucose > 125 else "no") for glucose, age in rows]


def test_ranks_become_those_of_all_rows_although_the_founder_has_only_children(tmp_path: Path) -> None:
    rows = patients(200, 1, ages=(0, 18)), patients(800, 2, ages=(18, 90))
    files = [written(tmp_path / f"site{n}.csv", "glucose,age,ill", part) for n, part in enumerate(rows)]
    task = founded(GLUCOSE, files[0])
    assert max(task.params["quantiles"]["age"]) < 18
    trainers = [opened(task, file) for file in files]
    run(trainers, 12)
    ages, asked = np.array([age for part in rows for _, age, _ in part]), [5.0, 17.0, 30.0, 60.0]
    ranks = trainers[0].learner.model.ranks(torch.tensor([[100.0, age] for age in asked]))[:, 1]
    assert (ranks / 2 + 0.5).tolist() == pytest.approx([(ages < age).mean() for age in asked], abs=0.08)
    torch.testing.assert_close(trainers[0].learner.x, trainers[1].learner.x)


def test_quantiles_name_no_extreme_and_no_exact_measurement() -> None:
    values = np.random.default_rng(0).lognormal(size=100)
    quantiles = quantiles_of(cells(np.append(values, [np.nan, 9999999])))
    assert 10 < len(quantiles) <= 20
    assert np.sort(values)[2] < quantiles[0] < quantiles[-1] < np.sort(values)[-2]
    assert not set(quantiles) & set(values)
    assert quantiles_of(cells(np.arange(1000) % 3 / 2)) == [0, 0.5, 1]
    assert quantiles_of(cells(values[:14])) == []


def test_dates_give_month_weekday_and_hour() -> None:
    start = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
    times = [start + datetime.timedelta(hours=hours) for hours in range(-400_000, 700_000, 997)]
    days = torch.tensor([[(time - start) / datetime.timedelta(1)] for time in times] + [[torch.nan]])
    expected = [[time.month - 1, (time.weekday() - start.weekday()) % 7, time.hour] for time in times]
    assert Calendar()(days).tolist() == [*expected, [-1, -1, -1]]


def cells(values: np.ndarray) -> FilledCells:
    return FilledCells(values, np.arange(len(values), dtype=np.uint64))


def statistics(trainer: Trainer) -> tuple[float, float]:
    trainer.learner.accuracy()
    norm = next(layer for layer in trainer.learner.model.modules() if isinstance(layer, ColumnEncoder)).norm
    return float(norm.running_mean[0]), float(norm.running_var[0]) ** 0.5


@pytest.mark.parametrize("embeds", [False, True])
def test_wrong_cells_stay_out_of_the_statistics_and_their_reload_is_reported(tmp_path: Path, embeds: bool) -> None:
    data = written(tmp_path / "d.csv", "glucose,age,ill", patients(400))
    trainer = opened(founded(GLUCOSE, data) if embeds else ComponentSpec("table", GLUCOSE), data)
    run([trainer], 2)

    def reloaded(rows):
        written(data, "glucose,age,ill", rows)
        return trainer.do(Reload(version_of(stamps_of((data,), tmp_path)))).changes

    (change,) = reloaded([*patients(400), *((9999999, age, "yes") for age in (44, 52, 67))])
    assert change == "glucose from 70 to 9999999, from 70 to 179 before"
    assert run([trainer], 10).accuracy > 0.9
    assert statistics(trainer) == pytest.approx((125, 32), abs=5)
    assert len(reloaded(patients(400))) == 1
    assert reloaded(patients(500)) == ()
    assert "training samples" in reloaded(patients(100))[0]


def test_statistics_that_an_older_version_has_spoiled_recover(tmp_path: Path) -> None:
    trainer = opened(ComponentSpec("table", GLUCOSE), written(tmp_path / "d.csv", "glucose,age,ill", patients(200)))
    run([trainer], 3)
    trainer.learner.model.columns.norm.num_batches_tracked.fill_(1_000_000)
    views = trainer.learner.space.views(trainer.learner.x[None])
    views["columns.norm.running_mean"][0, 0], views["columns.norm.running_var"][0, 0] = 75_000, 7e11
    assert run([trainer], 60).accuracy > 0.9
    assert statistics(trainer) < (130, 4.1 * 32)


def test_wrong_amounts_spoil_neither_the_founders_scale_nor_training(tmp_path: Path) -> None:
    rows = [(glucose, age, 2 * glucose + age) for glucose, age, _ in patients(400)]
    data = written(tmp_path / "d.csv", "glucose,age,cost", [*rows, (100, 44, 9999999), (90, 52, 9999999)])
    params = {"target": "cost", "numbers": ["glucose", "age"], "with_linear": True, "mean": 0, "spread": 700_000}
    task = founded(params, data)
    assert (task.params["mean"], task.params["spread"]) == (310, 70)
    trainer = opened(task, data)
    run([trainer], 30)
    assert trainer.learner.model(torch.tensor([[150.0, 40.0]])).item() == pytest.approx(340, abs=15)


def test_a_restart_keeps_the_best_model_and_the_iterate_to_the_bit(tmp_path: Path) -> None:
    data = written(tmp_path / "d.csv", "glucose,age,ill", patients(100))
    task = founded(GLUCOSE, data)
    through, first = opened(task, data, "through"), opened(task, data, "stopped")
    run([through], 13)
    run([first], 7)
    first.close()
    second = opened(task, data, "stopped")
    assert run([second], 6).rounds_without_progress is not None
    assert all(
        torch.equal(tensor, through.learner.state.store[name]) for name, tensor in second.learner.state.store.items()
    )


def test_the_gain_is_measured_on_the_mixed_model_also_between_two_mixes(tmp_path: Path) -> None:
    data = written(tmp_path / "d.csv", "glucose,cost", [(glucose, glucose / 50) for glucose, *_ in patients(300)])
    trainer = opened(founded({"target": "cost", "numbers": ["glucose"], "with_linear": True}, data), data)
    mixed = run([trainer], 1)
    assert trainer.train(1).accuracy != mixed.accuracy
    gain = trainer.do(CompareWithAlone()).found
    assert (gain.together, gain.rows) == (pytest.approx(mixed.accuracy, rel=1e-4), mixed.own_accuracy.samples)
    assert gain.alone > 0.9


def test_rounds_continue_while_a_large_table_trains_alone(tmp_path, monkeypatch):
    may_end, sizes = threading.Event(), []

    def slow_baselines(train, *others):
        assert may_end.wait(GUARD_S)
        sizes.append(len(train.targets))
        return LocalBaselines(train, *others)

    def table(num_rows):
        return written(tmp_path / "d.csv", "glucose,cost", [(one, one / 50) for one, *_ in patients(num_rows)])

    monkeypatch.setattr("peer.train.oracles.gain.MAX_QUICK", 0)
    monkeypatch.setattr("peer.tasks.table.alone.LocalBaselines", slow_baselines)
    data = table(300)
    trainer = opened(founded({"target": "cost", "numbers": ["glucose"], "with_linear": True}, data), data)
    for num_rows in (400, 600):
        run([trainer], 1)
        assert trainer.do(CompareWithAlone(wait_s=0)).is_pending
        trainer.do(Reload(version_of(stamps_of([table(num_rows)]))))
    may_end.set()
    assert trainer.do(CompareWithAlone()).found.alone > 0.9
    first, last = sizes
    assert first <= 300
    assert last > 400


@pytest.mark.parametrize(
    "columns",
    [
        {"numbers": ["n"], "dates": ["d"], "categories": {"c": ["x", "y"]}, "quantiles": {"n": [0, 1], "d": []}},
        {"categories": {"c": ["x", "y"]}},
        {"numbers": ["n"], "quantiles": {"n": [3]}},
    ],
)
def test_an_audit_searches_the_same_function_as_the_model_computes(columns: dict) -> None:
    config = msgspec.convert({"target": "t", "with_linear": True, "embeds": True, **columns}, TableTask.Config)
    model = TableTask(config).model().eval()
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.3)
    rows = torch.tensor([[0.5, 3.25, 1.0], [torch.nan, torch.nan, -2.0], [-4.0, 0.0, 2.0]])
    rows = rows[:, [name in columns for name in ("numbers", "dates", "categories")]]
    parts = _NetworkParts(model)
    torch.testing.assert_close(parts(parts.columns(rows)), model.parts(rows))


@pytest.mark.parametrize("choice", [{"scales": "rounded"}, {"ridge": 0.1}, {"embeds": False}, {"with_linear": False}])
def test_a_founder_who_chooses_the_perceptron_shares_no_quantiles(tmp_path: Path, choice: dict) -> None:
    data = str(written(tmp_path / "d.csv", "glucose,age,ill", patients(100)))
    network = TableTask.completed({**GLUCOSE, "embeds": True}, data)
    for params in (network, {**GLUCOSE, "embeds": True}):
        config = msgspec.convert(TableTask.completed({**params, **choice}, data), TableTask.Config)
        assert (config.embeds, config.quantiles) == (False, {})
        assert config.hidden in ((), (64, 64))


def test_an_existing_swarm_and_recipes_with_their_own_steps_keep_the_perceptron(tmp_path: Path) -> None:
    assert TableTask.completed(GLUCOSE, str(tmp_path / "not read")) == GLUCOSE
    task = ComponentSpec("table", GLUCOSE)
    assert [needed_of_task(recipe, task, {}) for recipe in ("d-psgd", "dfedavgm")] == [{}, {"embeds": False}]
