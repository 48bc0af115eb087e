"""How fast decentralizepy learns the task of `benchmarks.simulation`.

    python -m benchmarks.simulation_decentralizepy --python PYTHON [--nodes 8] [--rounds 50]

PYTHON is an interpreter in whose environment decentralizepy is installed, from its repository: it is not on PyPI. It
runs this file alone, as a child.

Task: digits, perceptron 64-64-10, SGD, one local epoch of 10 batches of 8, random 4-regular graph, `DPSGDNode` with
`Sharing`: each node averages with all four neighbours, as ours do. decentralizepy simulates nothing: each node is a
process that speaks with the others over loopback. So what is compared is the CPU time of a node-round, not waiting.
Nothing is evaluated. It runs twice, with a tenth of the rounds and with all; the difference is without what it takes to
begin.

Each process has one thread. Prints one JSON line. Never fails on a slow machine: it only measures.
"""

import argparse
import importlib
import json
import resource
import sys
import tempfile
import types
from pathlib import Path
from typing import Any

SAMPLES_PER_NODE, BATCH, DEGREE, HIDDEN, LR = 80, 8, 4, 64, 0.1
FIRST_PORT = 21_000
TASK = "digits_of_nodes"
"""Name of the module in which decentralizepy looks for data and model."""


def measure_decentralizepy(python: str, *, nodes: int = 8, rounds: int = 50) -> dict[str, Any]:
    """Return what was measured with the interpreter `python`. Raises `SystemExit` when it cannot run decentralizepy."""
    from benchmarks.measuring import measure_elsewhere  # which the child has no use for, and cannot find

    return measure_elsewhere(python, __file__, "decentralizepy", nodes=nodes, rounds=rounds)


def run_decentralizepy(nodes: int, rounds: int) -> dict[str, Any]:
    """Run the task with the decentralizepy that this interpreter finds; return what was measured."""
    sys.modules[TASK] = _task(nodes)
    short = max(1, rounds // 10)
    cpu_s = [_run(nodes, number) for number in (short, rounds)]
    node_rounds = nodes * (rounds - short)
    return {
        "nodes": nodes,
        "rounds": rounds,
        "node_rounds_per_cpu_s": node_rounds / (cpu_s[1] - cpu_s[0]),
        "cpu_s": cpu_s[1],
        "torch": importlib.import_module("torch").__version__,
    }


def _run(nodes: int, rounds: int) -> float:
    """Let all nodes do their rounds, each in a process; return the seconds of CPU that they took."""
    processes = importlib.import_module("torch.multiprocessing").get_context("fork")
    node = importlib.import_module("decentralizepy.node.DPSGDNode").DPSGDNode
    mapping = importlib.import_module("decentralizepy.mappings.Linear").Linear(1, nodes)
    graph = importlib.import_module("decentralizepy.graphs.Graph").Graph(nodes)
    regular = importlib.import_module("networkx").random_regular_graph(DEGREE, nodes, seed=1)
    graph.adj_list = [set(regular[one]) for one in range(nodes)]
    before = _cpu_s()
    with tempfile.TemporaryDirectory() as folder:
        config = _config(Path(folder))
        error = importlib.import_module("logging").ERROR
        never = rounds + 1
        children = [
            processes.Process(
                target=node, args=(rank, 0, mapping, graph, config, rounds, folder, folder, error, never, never, 0)
            )
            for rank in range(nodes)
        ]
        for child in children:
            child.start()
        for child in children:
            child.join()
        assert not any(child.exitcode for child in children), "a node failed"
        assert len(list(Path(folder).glob("*_results.json"))) == nodes, "a node did no round"
    return _cpu_s() - before


def _cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def _config(folder: Path) -> dict[str, dict[str, Any]]:
    addresses = folder / "addresses.json"
    addresses.write_text('{"0": "127.0.0.1"}')
    return {
        "DATASET": {"dataset_package": TASK, "dataset_class": "Digits", "model_class": "Perceptron"},
        "OPTIMIZER_PARAMS": {"optimizer_package": "torch.optim", "optimizer_class": "SGD", "lr": LR},
        "TRAIN_PARAMS": {
            "training_package": "decentralizepy.training.Training",
            "training_class": "Training",
            "loss_package": "torch.nn",
            "loss_class": "CrossEntropyLoss",
            "rounds": 1,
            "full_epochs": True,
            "batch_size": BATCH,
            "shuffle": True,
        },
        "COMMUNICATION": {
            "comm_package": "decentralizepy.communication.TCP",
            "comm_class": "TCP",
            "addresses_filepath": str(addresses),
            "offset": FIRST_PORT,
        },
        "SHARING": {"sharing_package": "decentralizepy.sharing.Sharing", "sharing_class": "Sharing"},
    }


def _task(nodes: int) -> types.ModuleType:
    """Return a module with the data of each node and the model, as decentralizepy asks for them."""
    torch = importlib.import_module("torch")
    dataset: Any = importlib.import_module("decentralizepy.datasets.Dataset").Dataset
    model: Any = importlib.import_module("decentralizepy.models.Model").Model
    pixels, labels = importlib.import_module("sklearn.datasets").load_digits(return_X_y=True)
    chosen = torch.arange(nodes * SAMPLES_PER_NODE) % len(labels)
    inputs = torch.as_tensor(pixels, dtype=torch.float32)[chosen] / 16
    targets = torch.as_tensor(labels, dtype=torch.int64)[chosen]

    class Digits(dataset):  # type: ignore[misc]  # its type is known where decentralizepy is installed
        def get_trainset(self, batch_size: int = 1, shuffle: bool = False) -> Any:
            own = slice(self.uid * SAMPLES_PER_NODE, (self.uid + 1) * SAMPLES_PER_NODE)
            samples = torch.utils.data.TensorDataset(inputs[own], targets[own])
            return torch.utils.data.DataLoader(samples, batch_size=batch_size, shuffle=shuffle)

        def get_testset(self) -> None:
            """Return nothing: it would be evaluated on."""

    class Perceptron(model):  # type: ignore[misc]  # ditto
        def __init__(self) -> None:
            super().__init__()
            nn = torch.nn
            self.layers = nn.Sequential(nn.Linear(64, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 10))

        def forward(self, x: Any) -> Any:
            return self.layers(x)

    module = types.ModuleType(TASK)
    vars(module).update(Digits=Digits, Perceptron=Perceptron)
    return module


def main(arguments: list[str] | None = None) -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--python", default="", help="interpreter that can import decentralizepy")
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.child:
        figures = run_decentralizepy(options.nodes, options.rounds)
    elif options.python:
        figures = measure_decentralizepy(options.python, nodes=options.nodes, rounds=options.rounds)
    else:
        parser.error("--python: name an interpreter that can import decentralizepy")
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
