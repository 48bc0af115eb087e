"""How fast a virtual world learns: node-rounds per second of CPU, against others on the same task in the same run.

    python -m benchmarks.simulation [--gossipy PYTHON] [--decentralizepy PYTHON] [--nodes 100 1000 10000]
                                    [--backends auto torch] [--recipes d-psgd sgp choco-sgd]

Task: digits, perceptron 64-64-10, one local epoch of 10 batches of 8, 4-regular graph, SGD. A node-round is one local
epoch and one mixing event of one node, with all messages of the exchange: offer, request, answer, on links with
latencies. Nothing is evaluated in the timed part, neither here nor there; a small run warms up both. Each size runs
three times: calm, with a partition, and with a tenth of the peers crashing for a while. Each run has a
process of its own, so that its peak memory is its own; memory is compared with the bytes that all peers must keep
(models, last snapshots, state of the method). Others are measured before and after ours, and the faster run counts.

`--recipes` runs these methods with the same local epoch, and compares each with the first. The name `swarm-new` stands
for the settings of `swarm new` for a Python file: Adam, hops, leaves, momentum, shared squares and a running mean.

`--gossipy` names an interpreter in whose environment gossipy-dfl is installed, `--decentralizepy` one with
decentralizepy: see `simulation_gossipy` and `simulation_decentralizepy`.
"""

import argparse
import json
import math
import multiprocessing
import time
from collections.abc import Callable
from typing import Any, cast

from rich.console import Console
from rich.table import Table

from benchmarks.simulation_decentralizepy import measure_decentralizepy
from benchmarks.simulation_gossipy import measure_gossipy
from netsim.scenario.reading import scenario_of
from netsim.scenario.scenario_file import Scenario
from peer.config.recipes import DEFAULT
from peer.config.toml_text import as_tables
from peer.planning.fitting import draft_settings
from peer.planning.site_fits import MIN_WAIT_S
from peer.system.platforms import peak_memory_bytes
from topology.registry import ComponentSpec

NEW = "swarm-new"
ROUNDS = {100: 400, 1_000: 40, 10_000: 20}
"""Rounds by number of nodes: some seconds each."""
OTHERS: dict[str, Callable[[str], dict[str, Any]]] = {
    "gossipy": measure_gossipy,
    "decentralizepy": measure_decentralizepy,
}
"""For each other library, the function that measures it in a given interpreter."""
CRASH = {"name": "crash", "who": {"name": "random", "share": 0.1}, "for_s": 5.0}
TIMELINES: dict[str, list[dict[str, Any]]] = {
    "calm": [],
    "disturbed": [{"at_round": 2, "event": CRASH}],
    "split": [{"at_round": 2, "event": {"name": "partition", "for_s": 10.0}}],
}


def scenario(nodes: int, rounds: int, *, backend: str = "auto", case: str = "calm", recipe: str = "d-psgd") -> Scenario:
    """Return the scenario for this number of nodes."""
    new = draft_settings(DEFAULT, ComponentSpec("file"))
    method = as_tables(new)["method"] if recipe == NEW else {}
    pace = {"max_wait_s": MIN_WAIT_S, "leaves": new.rounds.leaves} if recipe == NEW else {}
    return scenario_of(
        {
            "name": "benchmark",
            "recipe": DEFAULT if recipe == NEW else recipe,
            "peers": {"count": nodes},
            "data": {"samples_per_peer": 80},
            "topology": {} if recipe == NEW else {"family": {"name": "regular", "degree": 4}},
            "method": {**method, "batch_size": 8, "local_steps": 10},
            "rounds": {"total": rounds, "quorum": 1.0, **pace},
            "measure": {"every_s": 1e9},
            "world": {"backend": backend},
            "timeline": TIMELINES[case],
        },
        "benchmark",
    )


def measure(nodes: int, rounds: int, backend: str, case: str, recipe: str = "d-psgd") -> dict[str, Any]:
    """Run it once; returns what was measured."""
    import torch

    from netsim.virtual.models.work import Evaluation
    from netsim.virtual.native.models import NativeModels
    from netsim.virtual.protocols import build_fast_protocol, why_slow
    from netsim.virtual.run import learning_of
    from netsim.virtual.world import World

    def made(nodes: int, rounds: int) -> World:
        one = scenario(nodes, rounds, backend=backend, case=case, recipe=recipe)
        return World(one, 1, lambda world: learning_of(world, 1), make_exchange=build_fast_protocol)

    torch.set_num_threads(1)
    warm = made(16, 2)  # imports, and what is found out once
    warm.play()
    warm.learning.mean_loss([0])
    before = peak_memory_bytes()
    world = made(nodes, rounds)
    assert isinstance(world.learning, Evaluation)
    began, cpu = time.perf_counter(), time.process_time()
    world.play()
    world.learning.compute()
    wall_s, cpu_s = time.perf_counter() - began, time.process_time() - cpu
    peak = peak_memory_bytes()
    node_rounds, kept_bytes = world.counters["node_rounds"], getattr(world.learning, "state_bytes", math.nan)
    return {
        "recipe": recipe,
        "backend": backend,
        "nodes": nodes,
        "rounds": rounds,
        "models": "native" if isinstance(cast("object", world.learning), NativeModels) else "torch",
        "exchange": "cores" if why_slow(world.scenario.protocol, world) else "native",
        "case": case,
        "node_rounds_per_s": node_rounds / wall_s,
        "node_rounds_per_cpu_s": node_rounds / cpu_s,
        "cpu_us_per_node_round": 1e6 * cpu_s / node_rounds,
        "events_per_s": world.queue.num_played / wall_s,
        "peak_bytes": peak,
        "libraries_bytes": before,
        "kept_bytes": kept_bytes,
        "memory_ratio": (peak - before) / kept_bytes,
        "memory_ratio_with_libraries": peak / kept_bytes,
    }


def _child(queue: Any, *arguments: Any) -> None:
    queue.put(measure(*arguments))


def measure_apart(nodes: int, rounds: int, backend: str, case: str, recipe: str) -> dict[str, Any]:
    """Measure in a fresh process."""
    context = multiprocessing.get_context("spawn")
    queue = context.Queue()
    process = context.Process(target=_child, args=(queue, nodes, rounds, backend, case, recipe))
    process.start()
    row: dict[str, Any] = queue.get()
    process.join()
    return row


def main(arguments: list[str] | None = None) -> None:
    """Measure and print a table and a JSON line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=list(ROUNDS))
    parser.add_argument("--backends", nargs="+", default=["auto"], help="of the models: auto, native, torch")
    parser.add_argument("--recipes", nargs="+", default=["d-psgd"], help="methods; each is compared with the first")
    parser.add_argument("--rounds", type=int, default=0, help="default: by the number of nodes")
    for library in OTHERS:
        parser.add_argument(f"--{library}", default="", help=f"Python interpreter that can import {library}")
    options = parser.parse_args(arguments)
    pythons = {library: python for library in OTHERS if (python := getattr(options, library))}
    theirs = {library: [OTHERS[library](python)] for library, python in pythons.items()}
    rows = [
        measure_apart(nodes, options.rounds or ROUNDS.get(nodes, 10), backend, case, recipe)
        for backend in options.backends
        for case in TIMELINES
        for nodes in options.nodes
        for recipe in options.recipes
    ]
    for place, row in enumerate(rows):
        first = rows[place - place % len(options.recipes)]
        calm = next(one for one in rows if all(one[key] == row[key] for key in ("backend", "nodes", "recipe")))
        row["time_of_calm"] = row["cpu_us_per_node_round"] / calm["cpu_us_per_node_round"]
        row["time_of_first"] = row["cpu_us_per_node_round"] / first["cpu_us_per_node_round"]
    for library, python in pythons.items():
        theirs[library].append(OTHERS[library](python))
        fastest = max(run["node_rounds_per_cpu_s"] for run in theirs[library])
        for row in rows:
            row[f"times_{library}"] = row["node_rounds_per_cpu_s"] / fastest
    show(rows, theirs, Console())
    print(json.dumps({"ours": rows, **theirs}))


def show(rows: list[dict[str, Any]], theirs: dict[str, list[dict[str, Any]]], console: Console) -> None:
    """Print the table."""
    table = Table(title="Virtual world: digits, 64-64-10, 10 batches of 8, 4 neighbours")
    others = [f"times {library}" for library in theirs]
    times = "CPU µs each", "of first", "of calm"
    for heading in ("recipe", "nodes", "", "exchange", "models", *times, "memory / kept", *others):
        table.add_column(heading, justify="right")
    for row in rows:
        table.add_row(
            row["recipe"],
            str(row["nodes"]),
            row["case"],
            row["exchange"],
            row["models"],
            f"{row['cpu_us_per_node_round']:.0f}",
            f"{row.get('time_of_first', 1.0):.1f}",
            f"{row.get('time_of_calm', 1.0):.1f}",
            f"{row['memory_ratio']:.2f}",
            *(f"{row[f'times_{library}']:.1f}" for library in theirs),
        )
    console.print(table)
    for library, runs in theirs.items():
        for run in runs:
            speed = f"{run['node_rounds_per_cpu_s']:.0f} node-rounds per CPU second, {run['nodes']} nodes"
            console.print(f"{library}: {speed}")


if __name__ == "__main__":
    main()
