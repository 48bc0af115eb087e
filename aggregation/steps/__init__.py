"""Local steps: how a peer trains on its local data between two exchanges."""

from aggregation.steps.gradient_step import Direction, LocalStep, Oracle
from aggregation.steps.schedule import RateConfig
from topology.registry import ComponentSpec, Registry
from topology.traits import Trait, Traits, declared_traits

__all__ = ["Direction", "LocalStep", "Oracle", "check_schedule", "registry", "scheduled", "step_traits"]

registry: Registry[LocalStep] = Registry(
    "local step",
    "murmuration.steps",
    {
        "adam": "aggregation.steps.optimizers:Adam",
        "apfl": "aggregation.steps.variants:APFL",
        "fedspeed": "aggregation.steps.variants:FedSpeed",
        "growing-batches": "aggregation.steps.optimizers:GrowingBatches",
        "lion": "aggregation.steps.optimizers:Lion",
        "momentum": "aggregation.steps.optimizers:Momentum",
        "qh-adam": "aggregation.steps.optimizers:QuasiHyperbolicAdam",
        "sam": "aggregation.steps.sam:SAM",
        "sgd": "aggregation.steps.optimizers:SGD",
        "zeroth-order": "aggregation.steps.variants:ZerothOrder",
    },
)


def scheduled(step: ComponentSpec, total_rounds: int) -> ComponentSpec:
    """Return `step` with the length of its schedule, which is `total_rounds` by default. Raises `ComponentError`."""
    config = registry.check(step.name, step.params)
    if isinstance(config, RateConfig) and config.schedule != "constant":
        return ComponentSpec(step.name, {**step.params, "rounds": config.length(total_rounds)})
    if (inner := _inner_of(step)) is not None:
        return ComponentSpec(
            step.name, {**step.params, "step": {"name": inner.name, **scheduled(inner, total_rounds).params}}
        )
    return step


def check_schedule(step: ComponentSpec, total_rounds: int) -> None:
    """Raise `ComponentError` if the schedule of a built-in step does not fit `total_rounds`. Loads no torch."""
    if registry.is_builtin(step.name) and registry.is_builtin((_inner_of(step) or step).name):
        scheduled(step, total_rounds)


def step_traits(step: ComponentSpec, recorded: Traits | None = None) -> Traits:
    """Return the `recorded` traits of a step, or else import its class and return those that it declares."""
    return declared_traits(registry.piece(step.name)) if recorded is None else recorded


def _inner_of(step: ComponentSpec) -> ComponentSpec | None:
    table = step.params.get("step") if Trait.WRAPS_STEP in step_traits(step) else None
    return (
        None
        if table is None
        else ComponentSpec(table["name"], {key: one for key, one in table.items() if key != "name"})
    )
