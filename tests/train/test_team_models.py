"""Models as teams write them: wrappers, frozen layers, odd buffers and master weights."""

import copy
import math
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from aggregation.param_space import ParamSpace
from peer.config.swarm_file import MethodSettings
from peer.core.layouts import difference
from peer.errors import ConfigError
from peer.script.master_weights import MasterWeights
from peer.script.observer.optimizers import ScriptOptimizers
from peer.script.script import Script
from peer.script.trainer import ScriptTrainer
from peer.train.client.notices import UNMIXED_STATISTICS
from peer.train.client.requests import Mix, Train
from peer.train.client.settings import TrainConfig
from peer.train.models.layout import described, space_of, unfreezable_parameters
from peer.train.models.watch import OverwriteMonitor
from tests.train.samples import SWARM
from topology.registry import ComponentSpec

CANONICAL = MethodSettings(layout="canonical", selector=ComponentSpec("trained"))


def net(outputs: int = 2) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, outputs))


def with_block(model: nn.Sequential, place: int, wrap) -> nn.Sequential:
    model[place] = wrap(model[place])
    return model


WRAPPERS = {
    "DataParallel": nn.DataParallel,
    "compiled block": lambda model: with_block(model, 0, lambda layer: torch.compile(layer, backend="eager")),
    "checkpointed block with buffers": lambda model: with_block(model, 1, checkpoint_wrapper),
    "nested": lambda model: nn.DataParallel(with_block(model, 2, lambda one: checkpoint_wrapper(nn.DataParallel(one)))),
}


@pytest.mark.parametrize("selector", [ComponentSpec("trained"), ComponentSpec("regex", {"exclude": r"2\..*"})])
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_wrappers_change_neither_the_hash_nor_the_vector(wrapper: str, selector: ComponentSpec) -> None:
    method = MethodSettings(layout="canonical", selector=selector)
    plain, inner = net(), net()
    for model in (plain, inner):
        model[0].requires_grad_(False)
    wrapped = WRAPPERS[wrapper](inner)
    expected, found = space_of(plain, method), space_of(wrapped, method)
    assert found.space_hash == expected.space_hash
    assert torch.equal(found.flatten(wrapped), expected.flatten(plain))


def test_a_released_swarm_keeps_the_hash_of_its_wrapped_model() -> None:
    model = nn.DataParallel(net())
    assert space_of(model, MethodSettings()).space_hash == ParamSpace.from_module(model).space_hash


def test_masks_stay_local_and_the_ranges_of_observers_are_exchanged() -> None:
    model = nn.ModuleDict({"masks": nn.Linear(1, 1), "observer": nn.Module()})
    model.masks.register_buffer("infinite", torch.tensor(-math.inf))
    model.masks.register_buffer("lowest", torch.tensor([0, torch.finfo(torch.float32).min]))
    model.observer.register_buffer("min_val", torch.tensor(math.inf))
    for method, buffers in (
        (CANONICAL, ["observer.min_val"]),
        (MethodSettings(), ["masks.lowest", "observer.min_val"]),
    ):
        assert [one.name for one in space_of(model, method).segments if one.kind == "buffer"] == buffers


def frozen_net(shift: float = 0.0, dtype: torch.dtype = torch.float32) -> nn.Module:
    model = net()
    model[0].requires_grad_(False).to(dtype).weight.add_(shift)
    return model


@pytest.mark.parametrize(
    ("own", "theirs", "said"),
    [
        (net, lambda: net(5), "2.weight has the shape [2, 4] here, and [5, 4] there"),
        (net, lambda: net().append(nn.Linear(2, 2)), "3.weight [2, 2] exists only there"),
        (net, frozen_net, "0.weight is exchanged as weight here, and frozen float32 there"),
        (frozen_net, lambda: frozen_net(dtype=torch.bfloat16), "frozen float32 here, and frozen bfloat16 there"),
        (frozen_net, lambda: frozen_net(1.0), "the frozen weights have other values"),
    ],
)
def test_the_difference_of_two_models_is_named(own, theirs, said: str) -> None:
    layouts = [described(model, space_of(model, CANONICAL)) for model in (own(), theirs())]
    assert layouts[0].space != layouts[1].space
    assert said in difference(*layouts)


def test_frozen_layers_are_exchanged_only_if_they_are_few_and_have_no_adapters() -> None:
    assert len(unfreezable_parameters(frozen_net(), None)) == 2
    assert not unfreezable_parameters(frozen_net(), False)
    adapted = frozen_net()
    adapted.lora_A = nn.Linear(1, 1)
    large = nn.Sequential(nn.Linear(1000, 1001, device="meta").requires_grad_(False), nn.Linear(2, 2))
    for model in (adapted, large):
        assert not unfreezable_parameters(model, None)
        assert len(unfreezable_parameters(model, True)) == 2


class Site:
    """A script's trainer with one local step in each round."""

    def __init__(self, folder: Path, model: nn.Module, unfreezes: bool | None = False) -> None:
        self.model, self.notices = model, {}
        method = {
            "layout": "canonical",
            "selector": ComponentSpec("trained"),
            "local_steps": 1,
            "script_fit": "automatic",
        }
        config = TrainConfig(swarm=SWARM, seed=1, node="a", task=ComponentSpec("script"), folder=folder, **method)
        script = Script(model, 24, unfreezes=unfreezes)
        self.trainer = ScriptTrainer(config, script, on_progress=lambda *_: None, on_notice=self.notices.__setitem__)
        self.opened = self.trainer.open()
        self.trainer.show()

    def round(self, number: int, step) -> None:
        assert self.trainer.begin(Train(number))
        with torch.no_grad():
            step(self.model)
        self.trainer.count(1.0)
        self.trainer.do(Train(number))
        self.trainer.do(Mix(number, number + 1, 0))
        self.trainer.close()


class Odd(nn.Module):
    """Has every kind of state that is not exchanged."""

    def __init__(self) -> None:
        super().__init__()
        self.student, self.teacher = net(), net().requires_grad_(False)
        self.register_buffer("mask", torch.tensor([0.0, -math.inf]))
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("seen", torch.zeros(0, dtype=torch.int64))
        self.register_buffer("graph", torch.eye(2).to_sparse())
        self.register_buffer("phase", torch.tensor([1j]))
        self.epoch = 0

    def get_extra_state(self) -> dict[str, int]:
        return {"epoch": self.epoch}

    def set_extra_state(self, state: dict[str, int]) -> None:
        self.epoch = state["epoch"]

    def step(self) -> None:
        self.student[0].weight += 1
        self.teacher[0].weight.data += 0.5
        self.teacher(torch.rand(5, 3))  # moves the statistics of a frozen layer
        self.count, self.seen = self.count + 1, torch.cat([self.seen, self.count[None]])
        self.graph, self.phase = self.graph * 2, self.phase * 1j
        self.epoch += 1
        self.register_buffer("late", torch.rand(2))


def test_a_restart_restores_the_whole_model_also_with_another_wrapper(tmp_path: Path) -> None:
    before = Site(tmp_path, Odd())
    for number in range(2):
        before.round(number, Odd.step)
    assert "teacher.1.running_mean" in before.notices.pop(UNMIXED_STATISTICS)
    assert before.notices == {"frozen_weights_changed": "teacher.0.weight"}
    expected = copy.deepcopy(before.model.state_dict())
    assert expected["student.0.weight"].min() > 1, "the mask is no divergence"
    model = Odd()
    assert Site(tmp_path, nn.DataParallel(model)).opened.round == 2
    torch.testing.assert_close(dict(sorted(model.state_dict().items())), expected, rtol=0, atol=0)


def test_a_script_that_unfreezes_is_stopped_and_resumes_with_the_option(tmp_path: Path) -> None:
    site = Site(tmp_path, frozen_net())
    site.round(0, lambda model: model[2].bias.fill_(7))
    with pytest.raises(ConfigError, match=r"0.weight, 0.bias.*unfreezes=True"):
        site.round(1, lambda model: model.requires_grad_(True))
    again = Site(tmp_path, frozen_net(), unfreezes=True)
    assert (again.opened.round, again.model[2].bias.tolist()) == (1, [7, 7])
    again.round(1, lambda model: model.requires_grad_(True)[0].bias.fill_(3))
    assert Site(tmp_path, frozen_net(), unfreezes=True).model[0].bias.tolist() == [3] * 4


def test_parameters_that_are_added_later_are_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"new parameters.*3.weight"):
        Site(tmp_path, net()).round(0, lambda model: model.append(nn.Linear(2, 2)))


def copies_of(model: nn.Module) -> list[torch.Tensor]:
    return [one.detach().float().clone() for one in model.parameters()]


def flat(tensors) -> torch.Tensor:
    return torch.cat([one.detach().float().reshape(-1) for one in tensors])


@pytest.mark.parametrize("kind", ["parameters", "flat", "state"])
def test_master_weights_get_the_mix_and_keep_their_low_bits(kind: str) -> None:
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3)).bfloat16()
    for parameter in model.parameters():
        parameter.data.uniform_(1, 2)
    masters = [one + 2**-12 for one in copies_of(model)]
    masters = [flat(masters)] if kind == "flat" else masters
    optimizer = torch.optim.SGD(model.parameters() if kind == "state" else masters, 0.1)
    if kind == "state":
        for parameter, master in zip(model.parameters(), masters, strict=True):
            optimizer.state[parameter] = {"master": master, "momentum": torch.zeros_like(master)}
    ScriptOptimizers(model)  # as `join` does
    found = MasterWeights(model)
    for parameter in model.parameters():
        parameter.data.uniform_(1, 2)
    found.follow()
    assert torch.equal(flat(masters), flat(model.parameters()) + 2**-12)


def test_a_personal_twin_is_no_master() -> None:
    model, twin = net(), net()
    optimizer = torch.optim.SGD(twin.parameters(), 0.1)
    ScriptOptimizers(model)  # as `join` does
    found = MasterWeights(model)
    found.follow()
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.data += 1
    expected = flat(twin.parameters())
    found.note_trained()
    found.follow()
    assert torch.equal(flat(twin.parameters()), expected)


@pytest.mark.parametrize("num_steps", [1, 2])
@pytest.mark.parametrize(("kind", "rate"), [(torch.optim.SGD, 0.1), (torch.optim.Adam, 0.05)])
def test_short_rounds_at_the_common_optimum_differ_from_undone_mixes(kind, rate, num_steps) -> None:
    def train(*, undoes):
        goals = torch.tensor([[3.0, 1.0, -2.0], [-1.0, 2.0, 2.0]])
        models = [nn.ParameterList([torch.zeros(3)]) for _ in goals]
        optimizers = [kind(model.parameters(), rate) for model in models]
        watches = list(map(OverwriteMonitor, models))
        for _ in range(150):
            mean = (models[0][0].data + models[1][0].data) / 2
            for (weight,), goal, optimizer, watch in zip(models, goals, optimizers, watches, strict=True):
                master, weight.data = weight.data, mean.clone()
                watch.note_mixed()
                weight.data = master if undoes else weight.data
                for _ in range(num_steps):
                    weight.grad = weight.data - goal
                    optimizer.step()
                    watch.check()
                watch.note_trained()

    train(undoes=False)
    with pytest.raises(ConfigError, match="undoes each mix"):
        train(undoes=True)


@pytest.mark.parametrize("undoes", [False, True])
def test_a_copy_that_undoes_each_mix_stops_the_script(undoes: bool) -> None:
    model = nn.Linear(3, 2, bias=False)
    watch = OverwriteMonitor(model)

    def rounds() -> None:
        for _ in range(4):
            watch.note_trained()
            own = model.weight.detach().clone()
            model.weight.data += 1
            watch.note_mixed()
            model.weight.data = (own if undoes else model.weight.data) - 0.1
            watch.check()

    if undoes:
        with pytest.raises(ConfigError, match=r"undoes each mix of weight.*master weights"):
            rounds()
    else:
        rounds()


def test_a_mix_that_only_changes_the_last_bit_is_never_undone() -> None:
    model = nn.ParameterList([torch.ones(3)])
    watch = OverwriteMonitor(model)

    def rounds(change) -> None:
        for _ in range(4):
            watch.note_trained()
            model[0].data += change
            watch.note_mixed()
            model[0].data.fill_(1.0)
            watch.check()

    rounds(2.0**-23)
    with pytest.raises(ConfigError, match="undoes each mix"):
        rounds(1e-5)
