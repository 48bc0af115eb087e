"""Names the algorithm that a variant has run, and the differences in the local training of the variants."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec.structs import asdict

from aggregation.recipes import RECIPES
from aggregation.steps import registry as steps
from netsim.experiments.report.curves import TITLES, Pool, comparable, plain, shown_value

Table = Mapping[str, Any]


def method_of(pool: Pool) -> str:
    """Return the recipe of a pool, with the algorithm and the mixing rule that have replaced the recipe's."""
    scenario = pool.runs[0].record.scenario
    name, method = scenario.get("recipe", ""), scenario.get("method", {})
    if pool.is_baseline or not method:
        return ""
    usual = RECIPES.get(name, RECIPES["d-psgd"]).composition
    parts = {"algorithm": usual.algorithm.name, "mixer": usual.mixer.name}
    own = [method[part]["name"] for part, of_recipe in parts.items() if method[part]["name"] != of_recipe]
    return " with ".join([TITLES.get(name, name) or "gossip", *own])


def methods_column(pools: Sequence[Pool]) -> list[str]:
    """Return the method of each variant, or nothing if the variants' names already say it."""
    methods = [method_of(pool) if pool.variant else "" for pool in pools]
    pairs = zip(methods, pools, strict=True)
    is_news = any(method.casefold() not in pool.label.casefold() for method, pool in pairs)
    return methods if is_news and len(set(filter(None, methods))) > 1 else []


def unequal_training(pools: Sequence[Pool]) -> list[str]:
    """Return a sentence for each part of the local training that differs between the variants of a comparison."""
    found: dict[str, None] = {}
    for group in comparable(pools).values():
        scenarios = {pool.curve or pool.label: _settings(pool) for pool in _variants(group)}
        for part, describe in _PARTS.items():
            by_value: dict[str, list[str]] = {}
            for label, scenario in scenarios.items():
                by_value.setdefault(describe(scenario), []).append(label)
            if len(by_value) > 1:
                values = "; ".join(f"{value} for {', '.join(labels)}" for value, labels in by_value.items())
                found[f"The variants differ in {part}: {values}."] = None
    return list(found)


def _variants(pools: Sequence[Pool]) -> list[Pool]:
    """Return the first pool of each variant, without the baselines."""
    firsts = {pool.variant: pool for pool in reversed(pools) if pool.variant and not pool.is_baseline}
    return [pool for pool in pools if firsts.get(pool.variant) is pool]


def _settings(pool: Pool) -> Table:
    settings: Table = plain(pool.runs[0].record.scenario)
    return settings


def _optimizer(scenario: Table) -> str:
    step = scenario["method"]["step"]
    usual = _defaults(step["name"])
    return _named({key: value for key, value in step.items() if key != "lr" and value != usual.get(key)})


def _rate(scenario: Table) -> str:
    step = scenario["method"]["step"]
    return shown_value({**_defaults(step["name"]), **step}.get("lr", "the default"))


def _defaults(step: str) -> Table:
    """Return the defaults of a built-in step. A report must not need the packages of others."""
    return asdict(steps.config(step)()) if steps.is_builtin(step) else {}


def _round(scenario: Table) -> str:
    method = scenario["method"]
    length = f"{method['local_steps']} steps" if method["local_steps"] else f"{method['local_epochs']} epochs"
    return f"{length} in batches of {method['batch_size']}"


def _task(scenario: Table) -> str:
    return _named({key: scenario["task"][key] for key in MODEL_KEYS if key in scenario["task"]})


def _named(component: Table) -> str:
    given = ", ".join(f"{key} = {shown_value(value)}" for key, value in component.items() if key != "name")
    return f"{component['name']} ({given})" if given else str(component["name"])


MODEL_KEYS = ("name", "file", "model", "hidden", "ridge", "embeds", "with_linear")

_PARTS: Mapping[str, Callable[[Table], str]] = {
    "their optimizer": _optimizer,
    "their learning rate": _rate,
    "their rounds": _round,
    "their model": _task,
}
