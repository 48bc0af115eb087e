"""Running statistics that fit the data of a device, though devices average them."""

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from aggregation.param_space import ParamSpace
from peer.cli.terminal import peer_file_in
from peer.config.column_map import ColumnMap
from peer.config.reading import read_swarm_file
from peer.errors import TrainerError
from peer.inference.model import load_model
from peer.tasks.table.model import ColumnEncoder, perceptron
from peer.train.data.splits import StreamSplit
from peer.train.local_task import LocalTask
from peer.train.oracles.batch_norm import NUM_SAMPLES, averaged_layers, calibration_subset, fit_statistics
from peer.train.task import tasks
from tests.cli.trained_device import make_device, trained
from tests.train.team import opened, team
from topology.registry import ComponentSpec

Site = tuple[Tensor, Tensor]


def loss(model: nn.Module, batch: Site) -> Tensor:
    return functional.cross_entropy(model(batch[0]), batch[1])


def batches(site: Site, size: int = 32) -> list[Site]:
    return list(zip(site[0].split(size), site[1].split(size), strict=True))


@torch.no_grad()
def accuracy(model: nn.Module, site: Site) -> float:
    return float((model.eval()(site[0]).argmax(1) == site[1]).float().mean())


def layers_of(model: nn.Module) -> list[Any]:
    return averaged_layers(model, ParamSpace.from_module(model))


def averaged_after_rounds(sites: list[Site], *, rounds: int = 12) -> nn.Module:
    """Train a model on each site and average all after each round; return the average."""
    torch.manual_seed(1)
    mean = nn.Sequential(nn.Linear(8, 32, bias=False), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 2))
    models = [copy.deepcopy(mean) for _ in sites]
    steps = [torch.optim.Adam(model.parameters(), 0.01) for model in models]
    for _ in range(rounds):
        for model, step, site in zip(models, steps, sites, strict=True):
            model.load_state_dict(mean.state_dict())
            model.train()
            for batch in batches(site):
                step.zero_grad()
                loss(model, batch).backward()  # type: ignore[no-untyped-call]
                step.step()
        states = [model.state_dict() for model in models]
        mean.load_state_dict({name: sum(state[name] for state in states) / len(states) for name in states[0]})
    return mean


def site(seed: int, change: Callable[[Tensor], Tensor], label: Callable[[Tensor], Tensor]) -> Site:
    """Return samples, the same ones for the label as for `change`."""
    x = torch.randn(256, 8, generator=torch.Generator().manual_seed(seed))
    return change(x), label(x).long()


def test_a_mixed_model_fits_sites_with_opposite_contrast() -> None:
    sites = [site(seed, change, lambda x: x[:, 0] * x[:, 1] > 0) for seed, change in enumerate([_same, _reversed])]
    mean = averaged_after_rounds(sites)
    for its_data in sites:
        model = copy.deepcopy(mean)
        assert accuracy(model, its_data) < 0.6, "the averages fit neither"
        assert fit_statistics(model, layers_of(model), batches(its_data), loss)
        assert accuracy(model, its_data) > 0.9


def _same(x: Tensor) -> Tensor:
    return x


def _reversed(x: Tensor) -> Tensor:
    return 6 - 2 * x


def test_the_averages_stay_where_the_difference_between_sites_is_information() -> None:
    """One site has old patients, the other young ones, and the illness depends on the age."""
    ages = [lambda x: x + 1.5, lambda x: x - 1.5]
    sites = [(moved := age(site(seed, _same, _young)[0]), _young(moved).long()) for seed, age in enumerate(ages)]
    mean = averaged_after_rounds(sites)
    for its_data in sites:
        before = copy.deepcopy(mean.state_dict())
        assert not fit_statistics(mean, layers_of(mean), batches(its_data), loss)
        assert all(torch.equal(tensor, before[name]) for name, tensor in mean.state_dict().items())


def _young(x: Tensor) -> Tensor:
    return x[:, 0] < 0


def normalising() -> nn.Sequential:
    return nn.Sequential(nn.BatchNorm1d(8, affine=False), nn.Linear(8, 2))


def test_statistics_are_the_mean_of_those_of_the_batches() -> None:
    model, data = normalising(), site(1, _reversed, _young)
    layer: Any = model[0]
    layer.num_batches_tracked += 7
    assert fit_statistics(model, layers_of(model), batches(data, 64), loss, "local")
    torch.testing.assert_close(layer.running_mean, data[0].mean(0))
    torch.testing.assert_close(layer.running_var, torch.stack([x.var(0) for x, _ in batches(data, 64)]).mean(0))
    assert (layer.momentum, int(layer.num_batches_tracked), layer.training) == (0.1, 7, False)


@pytest.mark.parametrize(("count", "num_used"), [(33, 32), (1, 0), (0, 0)])
def test_a_batch_of_one_sample_has_no_statistics(count: int, num_used: int) -> None:
    model, data = normalising(), site(1, _reversed, _young)
    few = [batch for batch in batches((data[0][:count], data[1][:count])) if len(batch[0])]
    assert fit_statistics(model, layers_of(model), few, loss, "local") == (num_used > 0)
    expected = data[0][:num_used].mean(0) if num_used else torch.zeros(8)
    torch.testing.assert_close(model[0].running_mean, expected)


def test_the_averages_are_back_when_the_loss_fails() -> None:
    model, data = normalising(), site(1, _reversed, _young)

    def failing(model: nn.Module, batch: Site) -> Tensor:
        if model[0].training:  # type: ignore[index]
            model(batch[0])
            raise TrainerError("no loss")
        return loss(model, batch)

    with pytest.raises(TrainerError, match="no loss"):
        fit_statistics(model, layers_of(model), batches(data), failing)
    assert torch.equal(model[0].running_mean, torch.zeros(8))  # type: ignore[arg-type]
    assert not model[0].training


def test_which_layers_have_averaged_statistics() -> None:
    frozen = nn.BatchNorm1d(8).requires_grad_(requires_grad=False)
    model = nn.Sequential(frozen, nn.BatchNorm1d(8), nn.BatchNorm1d(8, track_running_stats=False), nn.InstanceNorm1d(8))
    assert layers_of(model) == [model[1]]
    space = ParamSpace.from_module(model, lambda name, _, kind: None if name.startswith("1.running") else kind)
    assert not averaged_layers(model, space), "each device keeps its own already"
    assert not layers_of(perceptron(ColumnEncoder(3, []), [4], 2)), (
        "a table's columns are learned from by their averages"
    )


def test_samples_to_recalibrate_on() -> None:
    chosen = [int(number) for number in calibration_subset(range(1000))]
    assert len(set(chosen)) == NUM_SAMPLES
    assert max(chosen) > 900, "from all over the set"
    assert chosen == list(calibration_subset(range(1000)))
    assert len(calibration_subset(range(5))) == 5
    stream = StreamSplit(samples=range(9), share=0.0, held_out=False)
    assert calibration_subset(stream) is stream


@pytest.mark.parametrize("choice", ["auto", "shared", "local"])
def test_measuring_changes_no_bit_of_what_devices_exchange(choice: str, tmp_path: Path) -> None:
    """The running statistics that suit this device stay in the module."""
    source = """
    def model():
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))

    def data(path):
        x, y = pairs()
        return TensorDataset(5 + 3 * x, y)
    """
    trainer = opened(team(tmp_path, source, statistics=choice))
    trainer.train(0)
    before = trainer.learner.x.clone()
    trainer.learner.accuracy()
    assert torch.equal(trainer.learner.x, before)
    averages = trainer.learner.space.flatten(trainer.learner.model)
    assert torch.equal(averages, before) == (choice == "shared")
    assert int(trainer.learner.state.local["1.num_batches_tracked"]) == 8


# Tables and texts of sites that write the same things otherwise, or have categories that others lack.


def built(name: str, columns: ColumnMap, **params: object) -> LocalTask:
    task = tasks.build(name, params)
    assert isinstance(task, LocalTask)
    task.own_columns = columns
    return task


SCHEMA: dict[str, Any] = {
    "target": "cost",
    "numbers": ["weight"],
    "dates": ["seen"],
    "categories": {"smoker": ["0", "1"]},
}
OWN = ColumnMap({"weight": "kg * 2", "seen": "", "cost": "euros * 1.5 + 1"}, {"smoker": {"no": "0", "yes": "1"}})


def test_a_table_is_read_in_the_units_and_words_of_the_swarm(tmp_path: Path) -> None:
    (tmp_path / "own.csv").write_text("kg,smoker,euros\n50,yes,10\n60,no,20\n")
    inputs, targets = built("table", OWN, **SCHEMA).data(str(tmp_path / "own.csv"))[:]
    np.testing.assert_array_equal(inputs, [[100, np.nan, 1], [120, np.nan, 0]])
    assert targets.tolist() == [16, 31]


def test_the_common_test_set_has_the_columns_of_the_swarm(tmp_path: Path) -> None:
    test = tmp_path / "test.csv"
    test.write_text("weight,seen,smoker,cost,kg,euros\n50,1970-01-02,1,10,0,0\n")
    task = built("table", OWN, **SCHEMA, test=str(test))
    samples = task.common_test()
    assert samples is not None
    assert [part.tolist() for part in samples[:]] == [[[50, 1, 1]], [10]]
    assert task.own_columns == OWN


def test_a_trained_model_reads_new_rows_by_their_own_names(tmp_path: Path) -> None:
    (tmp_path / "own.csv").write_text("kg,smoker,euros\n50,yes,10\n60,no,20\n70,yes,30\n")
    config = make_device(tmp_path, ComponentSpec("table", SCHEMA), data=tmp_path / "own.csv")
    data = msgspec.structs.replace(config.data, columns=OWN.columns, values=OWN.values)
    trained(config, data=data)
    peer = msgspec.structs.replace(peer_file_in(tmp_path), data=data)
    stored = load_model(peer, read_swarm_file(peer.swarm.file))
    np.testing.assert_array_equal(
        stored.task.unlabelled(str(tmp_path / "own.csv"))[:2], [[100, np.nan, 1], [120, np.nan, 0]]
    )


def test_texts_have_their_own_columns_and_classes(tmp_path: Path) -> None:
    (tmp_path / "own.csv").write_text("Nachricht,Art\nrain,Wetter\ngoal,Sport\n")
    own = ColumnMap({"text": "Nachricht", "label": "Art"}, {"label": {"Wetter": "weather"}})
    samples = built("text", own, classes=["sport", "weather"]).data(str(tmp_path / "own.csv"))
    assert [samples[place] for place in range(2)] == [{"text": "rain", "labels": 1}, {"text": "goal", "labels": 0}]


def test_a_category_that_is_not_named_has_the_same_spare_input_everywhere(tmp_path: Path) -> None:
    schema = {"target": "cost", "categories": {"town": ["Rome", "Oslo"]}}
    found = {}
    for spares in (0, 8):
        task = built("table", ColumnMap(), **schema, spares=spares)
        for name, towns in (("a", ["Bonn", "Rome", "Graz", ""]), ("b", ["GRAZ", "Oslo", "Bonn"])):
            (tmp_path / f"{name}.csv").write_text("cost,town\n" + "".join(f"1,{town}\n" for town in towns))
            found[name, spares] = task.data(str(tmp_path / f"{name}.csv"))[:][0][:, 0].tolist()
        shown = task.model()[0](torch.tensor([[float(2 + spares)]]))  # type: ignore[index]
        assert shown.tolist() == [[0.0] * (2 + spares) + [1.0]]
    assert (found["a", 0], found["b", 0]) == ([2, 0, 2, -2], [2, 1, 2])
    bonn, _, graz, none = found["a", 8]
    assert found["b", 8] == [graz, 1, bonn]
    assert none == -2
    assert {bonn, graz} <= set(range(2, 11))
    assert bonn != graz
