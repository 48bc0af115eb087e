"""Finds an app's strategy, workflow and mods, and rejects those that need a server.

A `Grid` gets only messages, which do not show how the replies will be aggregated. So the strategy is looked up among
the callers of the grid.
"""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import inspect
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from flwr.app import RecordDict
from flwr.server import LegacyContext, Server
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp.strategy import Strategy

from peer.flower.wire import StrategyFacts

SUPPORTED = ("FedAvg", "FedProx", "FedAvgM")
SERVER_MODS = ("secagg_mod", "secaggplus_mod", "fixedclipping_mod", "adaptiveclipping_mod")
PARAMETERS = ("proximal_mu", "server_learning_rate", "server_momentum")
ADVICE = "use FedAvg, FedProx or FedAvgM"


class UnsupportedError(Exception):
    """The app needs something that a swarm cannot do."""


class AppStrategy:
    """Takes over a strategy: it then selects all nodes, and leaves the server's optimizer to the trainer.

    `driver` calls the strategy. That is the strategy itself, or a server or context of the older API.
    """

    def __init__(self, driver: Any) -> None:
        self.driver = driver
        self.is_legacy = not isinstance(driver, Strategy)
        strategy = self._strategy = driver.strategy if self.is_legacy else driver
        self.title = type(strategy).__name__
        base = next(filter(_is_of_flower, type(strategy).__mro__), object).__name__
        if base not in SUPPORTED:
            derived = "" if base == self.title else f", a {base},"
            raise UnsupportedError(f"the strategy {self.title}{derived} needs a server; {ADVICE}")
        classes = dict.fromkeys([*type(strategy).__mro__, *type(driver).__mro__])
        own = [one for one in classes if not _is_of_flower(one) and one.__module__ not in sys.stdlib_module_names]
        replaced = [value for name, value in vars(strategy).items() if callable(getattr(type(strategy), name, None))]
        self._code = "".join(_source_of(one) for one in (*own, *replaced) if not isinstance(one, partial))
        self.weight_key: str = "num_examples" if self.is_legacy else strategy.weighted_by_key
        self.min_nodes: int = max(
            value
            for name, value in vars(strategy).items()
            if name[:4] == "min_" and name.endswith(("nodes", "clients")) and value is not None
        )
        fraction = "fraction_fit" if self.is_legacy else "fraction_train"
        self._fraction: float = getattr(strategy, fraction)
        if self._fraction or self.is_legacy:
            setattr(strategy, fraction, 1.0)
        self.has_optimizer: bool = base == "FedAvgM" and strategy.server_opt
        if self.has_optimizer:
            strategy.server_opt = False
        self.site_replies: dict[int, RecordDict] = {}  # to the newest instruction, by node
        if self.is_legacy:  # its server takes exactly one reply from each node
            strategy.aggregate_fit = partial(self._aggregate_sites, strategy.aggregate_fit)
            strategy.aggregate_evaluate = partial(self._aggregate_sites, strategy.aggregate_evaluate)

    def _aggregate_sites(self, aggregate: Callable[..., Any], round: int, results: list[Any], failures: Any) -> Any:
        if results and self.site_replies:
            results = [_legacy_result(results[0], node, reply) for node, reply in self.site_replies.items()]
        return aggregate(round, results, failures)

    def facts(self) -> StrategyFacts:
        strategy = self._strategy
        terms = [f"{name}={getattr(strategy, name)}" for name in PARAMETERS if hasattr(strategy, name)]
        if self._code:
            terms.append(f"code {hashlib.sha256(self._code.encode()).hexdigest()[:8]}")
        return StrategyFacts(
            name=f"{self.title}({', '.join(terms)})" if terms else self.title,
            is_custom=bool(self._code),
            min_nodes=self.min_nodes,
            fraction=self._fraction,
            learning_rate=float(strategy.server_learning_rate) if self.has_optimizer else 1.0,
            momentum=float(strategy.server_momentum) if self.has_optimizer else 0.0,
        )


def _source_of(definition: Any) -> str:
    """Return the source of a class or function, or else its name."""
    named = definition if hasattr(definition, "__qualname__") else type(definition)
    try:
        return inspect.getsource(named)
    except (OSError, TypeError):  # it is compiled or generated
        return str(named.__qualname__)


def _legacy_result(like: tuple[Any, Any], node: int, reply: RecordDict) -> tuple[Any, Any]:
    """Return a copy of a proxy and its `FitRes` or `EvaluateRes`, with the figures of another site."""
    proxy = copy.copy(like[0])
    proxy.node_id = node
    proxy.cid = str(node)
    figures = {key: value for record in reply.metric_records.values() for key, value in record.items()}
    metrics = next(record for name, record in reply.config_records.items() if name.endswith("res.metrics"))
    return proxy, dataclasses.replace(like[1], metrics=dict(metrics), **figures)


def running_driver() -> Any:
    """Return the strategy or server whose loop the main thread runs, or None. Raises `UnsupportedError`."""
    # Python documents it, and has no other way to another thread's stack.
    innermost = sys._current_frames()[threading.main_thread().ident or 0]  # noqa: SLF001
    for frame, _ in reversed(list(traceback.walk_stack(innermost))):
        owner = frame.f_locals.get("self")
        if isinstance(owner, DefaultWorkflow):
            _check_workflow(owner)
            return next((one for one in frame.f_locals.values() if isinstance(one, LegacyContext)), None)
        if isinstance(owner, Server) or (isinstance(owner, Strategy) and frame.f_code.co_name == "start"):
            return owner
    return None


def _check_workflow(workflow: Any) -> None:
    usual = DefaultWorkflow()
    parts = zip(
        (type(workflow), workflow.fit_workflow, workflow.evaluate_workflow),
        (DefaultWorkflow, usual.fit_workflow, usual.evaluate_workflow),
        strict=True,
    )
    for part, default in parts:
        if part is not default:
            name = getattr(part, "__name__", type(part).__name__)
            raise UnsupportedError(f"the workflow {name} needs a server; use DefaultWorkflow() without arguments")


def check_mods(client: object) -> None:
    """Raise `UnsupportedError` if the ClientApp has a mod that works together with a server."""
    functions = filter(_is_of_flower, _functions_in(vars(client), set()))
    if names := sorted({one.__name__ for one in functions}.intersection(SERVER_MODS)):
        raise UnsupportedError(f"the mod {' with '.join(names)} needs a server, so a swarm cannot give its protection")


def _functions_in(value: Any, seen: set[int]) -> Iterator[Any]:
    """Yield the functions in containers and closures. A ClientApp wraps each of its functions in its mods."""
    if id(value) in seen:
        return
    seen.add(id(value))
    parts: Any = ()
    if inspect.isfunction(value):
        yield value
        parts = inspect.getclosurevars(value).nonlocals.values() if _is_of_flower(value) else ()
    elif isinstance(value, dict | list):
        parts = value.values() if isinstance(value, dict) else value
    for part in parts:
        yield from _functions_in(part, seen)


def _is_of_flower(definition: Any) -> bool:
    return str(definition.__module__).startswith("flwr.")
