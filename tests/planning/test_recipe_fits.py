"""`swarm new` fits a recipe to the task and the swarm, or rejects it with a remedy."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.func import functional_call

from aggregation.recipes import RECIPES
from benchmarks.hospitals import created, remedy_in
from peer.config.reading import settings_of
from peer.config.sites import site_rule
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.planning.checks import check_algorithm
from peer.planning.fitting import draft_settings
from peer.train.task import tasks
from topology.errors import BadParameterError
from topology.registry import ComponentSpec

AMOUNT = ("--param", "target=max_heart_rate")
LINEAR = {"target": "y", "numbers": ["n", "m"], "categories": {"c": ["u", "v"]}, "hidden": [], "ridge": 0.1}
LINEAR |= {"scales": {"n": [5, 2], "m": [0, 1]}, "sends_scales": False}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("recipe", ["bristle", "knfu", "pbt"])
def test_the_remedy_of_a_rejection_works_as_printed(recipe: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as rejection:
        created(["--method", recipe], tmp_path)
    assert created(["--method", recipe, *remedy_in(str(rejection.value))], tmp_path).task.name == "table"


def test_modest_does_not_train_alone() -> None:
    assert draft_settings("modest", ComponentSpec("digits-mlp")).rounds.start_members == 2


def test_a_classifier_is_rejected_for_an_amount(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="predicts classes"):
        created(["--method", "prototypes", *AMOUNT], tmp_path)


def test_only_new_swarms_get_the_f_that_follows_their_members() -> None:
    assert draft_settings("monna", ComponentSpec("digits-mlp")).method.mixer == ComponentSpec(
        "nna", {"f": 0, "neighbours_per_f": 3}
    )
    released = settings_of({"name": "x", "task": {"name": "digits-mlp"}, "recipe": "monna"}, SwarmFile, "file")
    assert released.method.mixer == RECIPES["monna"].composition.mixer == ComponentSpec("nna", {"f": 5})


@pytest.mark.parametrize("recipe", ["balance", "dadao", "dgc", "monna"])
def test_the_statistics_of_columns_are_not_in_the_models_that_such_rules_mix(recipe: str, tmp_path: Path) -> None:
    task = created(["--method", recipe], tmp_path).task
    assert not [name for name in tasks.build(task.name, task.params).model().state_dict() if "running" in name]


@pytest.mark.parametrize("given", ["ridge=0", "hidden=[8]"])
def test_a_founder_can_have_monna_with_a_perceptron(given: str, tmp_path: Path) -> None:
    params = created(["--method", "monna", "--param", given], tmp_path).task.params
    assert params["with_linear"]
    assert not params.get("ridge")


@pytest.mark.parametrize("given", ["hidden=[8]", "ridge=0", "embeds=true"])
def test_dadao_becomes_a2cid2_for_a_table_that_is_not_linear(given: str, tmp_path: Path) -> None:
    swarm = created(["--method", "dadao", "--param", given], tmp_path)
    assert (swarm.recipe, swarm.method.algorithm.name) == ("a2cid2", "acid")


@pytest.mark.parametrize("options", [(), AMOUNT, ("--param", "ridge=0.02")])
def test_mu_and_l_bound_the_curvature_on_rows_unlike_the_founders(options: tuple[str, ...], tmp_path: Path) -> None:
    swarm = created(["--method", "dadao", *options], tmp_path)
    task: Any = tasks.build("table", swarm.task.params)
    model, config = task.model(), task.config
    rows = torch.zeros(4, len(config.numbers) + len(config.categories))
    rows[:, : len(config.numbers)] = 1e6  # another unit
    targets = torch.tensor([0, 1, 0, 1]) if config.classes else torch.full((4,), 150.0)
    shapes = {name: one.shape for name, one in model.named_parameters()}

    class Loss(torch.nn.Module):
        def forward(self) -> torch.Tensor:
            return task.loss(model, (rows, targets))

    loss = Loss()
    loss.model = model

    def at(x: torch.Tensor) -> torch.Tensor:
        parts = zip(shapes.items(), x.split([shape.numel() for shape in shapes.values()]), strict=True)
        return functional_call(loss, {f"model.{name}": part.view(shape) for (name, shape), part in parts})

    start = torch.zeros(sum(shape.numel() for shape in shapes.values()))
    curvatures = torch.linalg.eigvalsh(torch.autograd.functional.hessian(at, start).double())
    constants = swarm.method.algorithm.params
    assert float(curvatures[0]) == pytest.approx(constants["mu"], abs=1e-4)
    assert 0.85 * constants["smoothness"] < float(curvatures[-1]) <= constants["smoothness"]


def test_a_smaller_ridge_needs_a_smaller_mu(tmp_path: Path) -> None:
    swarm = created(["--method", "dadao"], tmp_path)
    with pytest.raises(BadParameterError, match=r"mu must be at most 0\.001"):
        check_algorithm(swarm.method, ComponentSpec("table", {**swarm.task.params, "ridge": 0.001}))


def test_dadao_scales_no_gradients_because_that_would_lower_mu(tmp_path: Path) -> None:
    swarm = created(["--method", "dadao"], tmp_path)
    rule = site_rule(swarm)
    assert rule is not None
    assert rule.way == "equal"


@pytest.mark.parametrize(
    ("changes", "message"),
    [({"hidden": [4]}, "must be linear"), ({"sends_scales": True}, "sends_scales"), ({"scales": {}}, "scales: give")],
)
def test_a_ridge_needs_a_convex_loss(changes: dict[str, Any], message: str) -> None:
    tasks.check("table", LINEAR)
    with pytest.raises(BadParameterError, match=message):
        tasks.check("table", LINEAR | changes)
