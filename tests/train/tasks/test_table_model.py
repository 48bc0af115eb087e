"""The model of a table: the same on all devices whatever their files look like, and suited to few and many rows."""

import random
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import safetensors.torch
import torch

from aggregation.param_space import ParamSpace
from peer.config.peer_file import DataSettings, PeerFile, StoreSettings
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.inference.model import load_model
from peer.monitoring.notice_texts import note_report
from peer.status.notices import Notices
from peer.tasks.table.model import MIN_SHARE, Blend
from peer.tasks.table.task import TableTask, columns_unlike
from peer.train.client.notices import other_unit
from peer.train.client.settings import TrainConfig
from peer.train.oracles.local import _from_line
from peer.train.task import tasks
from peer.train.trainer import checkpoint
from peer.train.trainer.rounds import Trainer
from tests.train.samples import slot_of, values
from tests.train.sites import site
from topology.registry import ComponentSpec

FRUIT = {
    "target": "ripe",
    "classes": ["no", "yes"],
    "categories": {"weather": ["rain", "sun"], "shape": ["flat", "long", "round"], "colour": ["green", "red"]},
}
SORTED = {**FRUIT, "categories": dict(sorted(FRUIT["categories"].items()))}  # type: ignore[attr-defined]


def fruit(folder: Path, name: str, seed: int) -> Path:
    """Fruit of which the red ones are ripe."""
    draw = np.random.default_rng(seed)
    rows = [[draw.choice(names) for names in FRUIT["categories"].values()] for _ in range(80)]  # type: ignore[attr-defined]
    lines = [",".join([*row, "yes" if row[2] == "red" else "no"]) for row in rows]
    (folder / name).write_text("\n".join(["weather,shape,colour,ripe", *lines]))
    return folder / name


def built(**changes: Any) -> TableTask:
    task = tasks.build("table", {"target": "y", "classes": ["a", "b"], "numbers": ["n", "m"], **changes})
    assert isinstance(task, TableTask)
    return task


def blend(**changes: Any) -> tuple[TableTask, Blend]:
    task = built(with_linear=True, **changes)
    torch.manual_seed(0)
    model = task.model()
    assert isinstance(model, Blend)
    return task, model


def test_a_released_swarm_keeps_its_model_to_the_bit() -> None:
    torch.manual_seed(0)
    model = built(numbers=["n"], categories={"c": ["u", "v"]}, hidden=[3]).model()
    assert [name for name, _ in model.named_parameters()] == ["1.weight", "1.bias", "3.weight", "3.bias"]
    assert model.state_dict()["1.weight"][0].tolist() == [
        -0.003348207799717784,
        0.23990486562252045,
        -0.36807698011398315,
        -0.3291219472885132,
        -0.17224626243114471,
    ]


def trainers(folder: Path, /, *settings: dict[str, Any], **changes: Any) -> list[Trainer]:
    """Return devices with their own fruit, whose swarm.toml lists the columns in these orders."""
    configs = [
        msgspec.structs.replace(
            site(ComponentSpec("table", params), fruit(folder, f"{n}.csv", n), folder / str(n)), **changes
        )
        for n, params in enumerate(settings)
    ]
    return [Trainer(config) for config in configs]


@pytest.mark.parametrize("with_linear", [False, True])
def test_all_devices_have_the_same_model_after_all_have_mixed(tmp_path: Path, with_linear: bool) -> None:
    """The founder's swarm.toml has the order of its table, that of others is sorted."""
    settings = [{**params, "with_linear": with_linear} for params in (FRUIT, SORTED, SORTED)]
    devices = trainers(tmp_path, *settings)
    opened = [device.open() for device in devices]
    for round in range(8):
        trained = [device.train(round) for device in devices]
        slots = [slot_of(opened[n], trained[n], round, author=bytes([97 + n]), degree=2) for n in range(3)]
        for device, own in zip(devices, slots, strict=True):
            device.mix(round, round + 1, 2, [slot for slot in slots if slot is not own])
    models = [values(device.snapshot().path) for device in devices]
    for model in models[1:]:
        np.testing.assert_allclose(model, models[0], rtol=1e-4, atol=1e-6)
    task = tasks.build("table", settings[0])
    assert isinstance(task, TableTask)
    rows, ripe = task.data(str(fruit(tmp_path, "test.csv", 9)))[:]
    model = task.model().eval()
    ParamSpace.from_module(model).unflatten_(model, torch.from_numpy(models[2]))
    assert (model(rows).argmax(1) == ripe).all()


@pytest.mark.parametrize("was_sorted", [False, True])
def test_a_founder_goes_on_from_a_released_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was_sorted: bool
) -> None:
    """Its model may follow swarm.toml, or the sorted order of all others by whom it was mixed."""
    swarm = SwarmFile(name="fruit", task=ComponentSpec("table", FRUIT), seed=7)
    told = {"swarm": swarm_id(swarm), "folder": tmp_path / "state" / "snapshots"}
    (device,) = trainers(tmp_path, SORTED if was_sorted else FRUIT, local_epochs=10, **told)
    monkeypatch.setattr(checkpoint, "SORTED", "trainer.unknown")
    if not was_sorted:
        monkeypatch.setattr("topology.registry._sorted", lambda params: params)
    device.open()
    accuracy = device.train(0).accuracy
    device.close()
    monkeypatch.undo()
    settings = PeerFile(store=StoreSettings(folder=tmp_path / "state"), data=DataSettings(path=tmp_path / "0.csv"))
    rows, ripe = tasks.build("table", FRUIT).data(str(tmp_path / "0.csv"))[:]  # type: ignore[union-attr]
    assert (load_model(settings, swarm).model(rows).argmax(1) == ripe).all(), "before the daemon has run"
    (again,) = trainers(tmp_path, FRUIT, **told)
    again.open()
    assert again.snapshot().accuracy == pytest.approx(accuracy, nan_ok=True)
    again.learner.space.unflatten_(again.learner.model, again.learner.x)
    assert (again.learner.model.eval()(rows).argmax(1) == ripe).all()


def test_each_part_learns_by_a_loss_of_its_own_and_the_answer_is_their_weighted_mean() -> None:
    task, model = blend(hidden=[4])
    rows, labels = torch.randn(6, 2), torch.tensor([0, 1, 0, 1, 1, 0])
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter)
    model.shares.copy_(torch.tensor([0.25, 0.75]))
    parts = model.eval().parts(rows).softmax(-1)
    torch.testing.assert_close(model(rows).exp(), 0.25 * parts[0] + 0.75 * parts[1])
    model.shares *= 3  # a codec or a robust mean may change their sum
    torch.testing.assert_close(model(rows).exp().sum(1), torch.ones(6))
    losses = [torch.nn.functional.nll_loss(part.log(), labels) for part in parts]
    model.train()
    model.columns.eval()
    torch.testing.assert_close(task.loss(model, (rows, labels)), sum(losses) + model.penalty())


def test_a_number_that_the_founder_rarely_lacks_does_not_decide_for_other_sites() -> None:
    """Both rows that lack `m` happen to have class 0. Without the penalty, the other site gets 55 % right."""
    task, model = blend(hidden=[4])
    rows = torch.randn(200, 2)
    labels = (rows[:, 0] + 0.5 * torch.randn(200) > 0).long()
    rows[:2], labels[:2] = torch.tensor([1.0, torch.nan]), 0
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    for _ in range(200):
        optimizer.zero_grad()
        task.loss(model.train(), (rows, labels)).backward()
        optimizer.step()
    other = torch.stack([torch.randn(200), torch.full((200,), torch.nan)], dim=1)
    linear, _ = model.eval().parts(other).argmax(-1)
    assert (linear == (other[:, 0] > 0)).float().mean() > 0.85


def test_amounts_are_a_weighted_mean_in_their_own_unit() -> None:
    _, model = blend(classes=[], mean=50.0, spread=10.0)
    assert model.eval()(torch.zeros(3, 2)).tolist() == [50.0] * 3
    torch.nn.init.ones_(model.linear.bias)
    assert model(torch.zeros(3, 2)).tolist() == [55.0] * 3


def test_the_shares_follow_the_present_parts_and_forget_a_slow_start() -> None:
    _, model = blend(classes=[], mean=0.0, spread=1.0)
    first, second, noise = torch.randn(3, 4000, generator=torch.Generator().manual_seed(0))

    def fit(errors: list[torch.Tensor], rounds: int) -> float:
        for _ in range(rounds):
            model.fit_shares(noise + torch.stack(errors), lambda blended: blended.square().mean())
        return float(model.shares[1])

    assert fit([first, 3 * first], 100) == pytest.approx(MIN_SHARE)
    assert fit([first, 0.5 * second], 10) == pytest.approx(0.8, abs=0.03), "independent errors count by 1 / variance"
    assert fit([first, torch.nan * second], 1) == pytest.approx(0.8, abs=0.03)


def new_swarm(task: ComponentSpec, data: Path, folder: Path) -> TrainConfig:
    """Return a device with the settings that new swarms have for tables."""
    bounds = ComponentSpec("between", {"least": 10, "most": 200})
    config = site(task, data, folder, step=TableTask.step_for(task.params), step_count=bounds, batch_size=32)
    return msgspec.structs.replace(config, data=DataSettings(path=data))


def test_a_product_of_columns_is_for_the_perceptron(tmp_path: Path) -> None:
    draw = np.random.default_rng(0)
    x = draw.normal(size=(3000, 2))
    lines = [f"{a:.3f},{b:.3f},{a * b:.3f}" for a, b in x]
    (tmp_path / "rows.csv").write_text("\n".join(["a,b,y", *lines]))
    params = {"target": "y", "numbers": ["a", "b"], "with_linear": True}
    device = Trainer(new_swarm(ComponentSpec("table", params), tmp_path / "rows.csv", tmp_path / "state"))
    device.open()
    for round in range(6):
        accuracy = device.train(round).accuracy
        device.mix(round, round + 1, 0, [])
    assert accuracy > 0.9, "a linear model has 0"
    assert device.learner.model.shares[1] > 0.9  # type: ignore[union-attr]


def test_a_device_without_held_out_rows_passes_on_the_shares_that_it_received(tmp_path: Path) -> None:
    (tmp_path / "row.csv").write_text("n,m,y\n1,2,a\n")
    params = {"target": "y", "classes": ["a", "b"], "numbers": ["n", "m"], "with_linear": True}
    device = Trainer(new_swarm(ComponentSpec("table", params), tmp_path / "row.csv", tmp_path / "state"))
    device.open()
    shares = next(segment for segment in device.learner.space.segments if segment.name == "shares")
    device.learner.x[shares.span] = torch.tensor([0.3, 0.7])
    model = torch.from_numpy(values(device.train(0).path))
    torch.testing.assert_close(model[shares.span], torch.tensor([0.3, 0.7]))
    assert safetensors.torch.load_file(device.snapshot().path)


def test_shares_stay_as_they_are_where_only_the_model_may_depend_on_data(tmp_path: Path) -> None:
    data = fruit(tmp_path, "rows.csv", 1)
    config = new_swarm(ComponentSpec("table", {**FRUIT, "with_linear": True}), data, tmp_path / "state")
    device = Trainer(msgspec.structs.replace(config, has_secret_merge=True))
    device.open()
    device.train(0)
    assert device.learner.model.shares.tolist() == [0.5, 0.5]  # type: ignore[union-attr]


# Which columns are far from those of the swarm, and how their owner learns of them.


def test_a_column_in_another_unit_is_found() -> None:
    kilos, ages = torch.linspace(50.0, 100.0, 30), torch.linspace(30.0, 60.0, 30)
    rows = torch.stack([2.2 * kilos, ages, ages, torch.full((30,), torch.nan), ages], dim=1)
    rows[5, 0] = torch.nan
    rows[15:, 2] = torch.nan
    mean, variance = torch.tensor([120.0, 55.0, 500.0, 1.0, 0.0]), torch.tensor([660.0, 100.0, 1.0, 1.0, 1.0])
    found = list(columns_unlike(["weight", "age", "few", "none", "new"], rows, mean, variance))
    assert found == [(other_unit("weight"), "mean 166.2 here, 120 in the swarm so far; other units?")]


def test_older_patients_are_not_taken_for_another_unit() -> None:
    ages = torch.linspace(46.0, 72.0, 30).unsqueeze(1)
    assert not list(columns_unlike(["age"], ages, torch.tensor([47.7]), torch.tensor([60.0])))


def test_a_constant_for_missing_values_is_found() -> None:
    (found,) = columns_unlike(["cholesterol"], torch.zeros(30, 1), torch.tensor([169.0]), torch.tensor([5000.0]))
    notices = Notices()
    note_report(notices, *found)
    (notice,) = notices.all()
    assert notice.says == "always 0 here, but the swarm's mean is 169; not measured?"
    assert 'columns = { cholesterol = "" }' in notice.do


def test_a_correct_site_is_not_blamed_for_the_zeros_of_another() -> None:
    mean, variance = torch.tensor([150.0]), torch.tensor([5000.0])
    assert not list(columns_unlike(["cholesterol"], torch.linspace(160.0, 340.0, 30).unsqueeze(1), mean, variance))
    kelvin = torch.linspace(309.0, 312.0, 30).unsqueeze(1)  # an offset leaves the spread as it is
    assert list(columns_unlike(["temperature"], kelvin, torch.tensor([105.0]), torch.tensor([1.0])))


def test_two_sites_with_other_units_hear_of_it_once(tmp_path: Path) -> None:
    draw = random.Random(1)
    task = ComponentSpec(
        "table", {"target": "ill", "classes": ["no", "yes"], "numbers": ["weight", "age"], "hidden": []}
    )
    said: dict[str, list[tuple[str, str]]] = {}
    trainers = []
    for name, factor in (("kilograms", 1.0), ("pounds", 2.2)):
        rows = [f"{factor * draw.gauss(75, 12)},{draw.gauss(50, 9)},{draw.choice(['no', 'yes'])}" for _ in range(100)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["weight,age,ill", *rows]))
        said[name] = []
        config = site(task, tmp_path / f"{name}.csv", tmp_path / name)
        trainers.append(Trainer(config, on_notice=lambda *notice, name=name: said[name].append(notice)))
    opened = [trainer.open() for trainer in trainers]
    for round in range(3):
        trained = [trainer.train(round) for trainer in trainers]
        slots = [slot_of(opened[i], trained[i], round, author=bytes([97 + i]), degree=1) for i in range(2)]
        for trainer, slot in zip(trainers, reversed(slots), strict=True):
            trainer.mix(round, round + 1, 1, [slot])
    for notices in said.values():
        ((event, line),) = (notice for notice in notices if notice[0] != "mixing_is_slower")  # without a compiler
        assert event == other_unit("weight")
        assert line.startswith("mean ")


def test_the_owner_sees_it_until_the_next_start(capsys: pytest.CaptureFixture[str]) -> None:
    notices = Notices()
    note_report(notices, "memory_short", "8 samples are computed at once")
    note_report(notices, other_unit("weight"), "mean 165 here, 120 in the swarm so far; other units?")
    (notice,) = notices.all()
    assert (notice.topic, notice.says) == ("weight", "mean 165 here, 120 in the swarm so far; other units?")
    assert "columns = { weight" in notice.do
    assert "memory_short" in capsys.readouterr().out


def test_the_line_of_a_plug_in_names_its_column():
    topic, says = _from_line("age: the mean is 600: far above 50")
    assert (topic.name, says) == ("age", "the mean is 600: far above 50")
