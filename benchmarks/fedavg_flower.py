"""Flower's side of `benchmarks.fedavg`. It runs with an interpreter that has flwr and torch.

    python fedavg_flower.py server ADDRESS SITES ROUNDS       prints a JSON line with the accuracy after each round
    python fedavg_flower.py client ADDRESS SEED TRAIN TEST

The processes stay alive between rounds, which is Flower's cheapest way to run. Each client trains for one epoch with
Adam, and evaluates the mean on the test set. Rate and batch size are those of a new Murmuration swarm.
"""

import importlib
import json
import sys
from typing import Any

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

RATE, BATCH_SIZE = 0.001, 32


def serve(flwr: Any, address: str, num_sites: int, rounds: int) -> None:
    """Run FedAvg over all sites."""

    def report(results: list[tuple[int, dict[str, float]]]) -> dict[str, float]:
        figures = {"accuracy": sum(metrics["accuracy"] for _, metrics in results) / len(results)}
        print(json.dumps({"event": "round", **figures}), flush=True)
        return figures

    counts = dict.fromkeys(("min_fit_clients", "min_evaluate_clients", "min_available_clients"), num_sites)
    strategy = flwr.server.strategy.FedAvg(**counts, evaluate_metrics_aggregation_fn=report)
    flwr.server.start_server(server_address=address, config=flwr.server.ServerConfig(rounds), strategy=strategy)


def take_part(flwr: Any, address: str, seed: int, train_path: str, test_path: str) -> None:
    """Run one site."""
    task = importlib.import_module("fedavg_task")
    torch.manual_seed(seed)
    model, rows, (images, labels) = task.model(), task.data(train_path), task.data(test_path).tensors

    def load(parameters: list[Any]) -> None:
        model.load_state_dict(dict(zip(model.state_dict(), map(torch.tensor, parameters), strict=True)))

    class Site(flwr.client.NumPyClient):  # type: ignore[misc]  # flwr is not installed where types are checked
        def get_parameters(self, config: Any) -> list[Any]:  # noqa: ARG002  Flower's interface
            return [tensor.numpy() for tensor in model.state_dict().values()]

        def fit(self, parameters: list[Any], config: Any) -> tuple[list[Any], int, dict[str, float]]:
            load(parameters)
            optimizer = torch.optim.Adam(model.parameters(), lr=RATE)
            for inputs, targets in DataLoader(rows, batch_size=BATCH_SIZE, shuffle=True):
                optimizer.zero_grad()
                cross_entropy(model(inputs), targets).backward()  # type: ignore[no-untyped-call]  # untyped in torch
                optimizer.step()
            return self.get_parameters(config), len(rows), {}

        def evaluate(self, parameters: list[Any], config: Any) -> tuple[float, int, dict[str, float]]:  # noqa: ARG002
            load(parameters)
            with torch.no_grad():
                scores = model(images)
            accuracy = float((scores.argmax(dim=1) == labels).float().mean())
            return float(cross_entropy(scores, labels)), len(labels), {"accuracy": accuracy}

    flwr.client.start_client(server_address=address, client=Site().to_client(), insecure=True)


if __name__ == "__main__":
    role, address, number, *rest = sys.argv[1:]
    flower = importlib.import_module("flwr")
    if role == "server":
        serve(flower, address, int(number), int(rest[0]))
    else:
        take_part(flower, address, int(number), *rest)
