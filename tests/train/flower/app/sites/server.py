import os

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerAppComponents, ServerConfig
from flwr.server import strategy as legacy
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp, strategy

VARIANT = os.environ.get("VARIANT", "")
GOOD_LOSS = 5.0
OPTIONS = {"FedProx": {"proximal_mu": 2.0}, "FedAvgM": {"server_momentum": 0.5, "server_learning_rate": 0.8}}


class Logging(strategy.FedAvg):
    def aggregate_train(self, server_round, replies):
        self.newest = super().aggregate_train(server_round, replies)
        return self.newest


class Unweighted(strategy.FedAvg):
    def aggregate_train(self, server_round, replies):
        for reply in replies:
            reply.content["metrics"]["num-examples"] = 1
        return super().aggregate_train(server_round, replies)


class Choosy(strategy.FedAvg):
    def configure_train(self, *arguments):
        return super().configure_train(*arguments)[:1]


class Stopping(strategy.FedAvgM):
    """Trains no more once the worst site is good enough."""

    def __init__(self):
        super().__init__(**OPTIONS["FedAvgM"], evaluate_metrics_aggr_fn=self.worst)
        self.loss = np.inf

    def worst(self, replies, _):
        self.loss = max(reply["metrics"]["eval_loss"] for reply in replies)
        return MetricRecord({"worst": self.loss, "sites": len(replies)})

    def configure_train(self, round, *arguments):
        return [] if self.loss < GOOD_LOSS else super().configure_train(round, *arguments)


class Counting(legacy.FedAvg):
    def aggregate_evaluate(self, round, results, failures):
        loss, metrics = super().aggregate_evaluate(round, results, failures)
        np.save("metrics.npy", [loss, *sorted(result.num_examples for _, result in results)])
        return loss, metrics


def main(grid, context):
    name = context.run_config["strategy"]
    if name == "loop":
        grid.send_and_receive([Message(RecordDict(), node, "query") for node in grid.get_node_ids()])
    chosen = (globals().get(name) or getattr(strategy, name))(**OPTIONS.get(name, {}))
    weight = np.random.default_rng(int(os.environ.get("SEED", "0"))).normal(size=3)
    initial = ArrayRecord({"line.weight": Array(weight), "seen": Array(np.array(0))})

    def save(round, arrays):
        np.save(f"round-{round}.npy", arrays["line.weight"].numpy())

    result = chosen.start(grid, initial, context.run_config["rounds"], evaluate_fn=save)
    np.save("metrics.npy", [list(one.values()) for one in result.evaluate_metrics_clientapp.values()])


def components(context):
    name = context.run_config["strategy"]
    chosen = (globals().get(name) or getattr(legacy, name, legacy.FedAvg))(
        initial_parameters=ndarrays_to_parameters([np.ones(3)]) if name == "FedAvgM" else None,
        on_fit_config_fn=lambda round: {"round": round},
        evaluate_fn=lambda round, arrays, _: np.save(f"round-{round}.npy", arrays[0]),
        **OPTIONS.get(name, {}),
    )
    return ServerAppComponents(strategy=chosen, config=ServerConfig(context.run_config["rounds"]))


def workflow(grid, context):
    parts = components(context)
    fit = SecAggPlusWorkflow(3, 2) if context.run_config["strategy"] == "secure" else None
    DefaultWorkflow(fit)(grid, LegacyContext(context, parts.config, parts.strategy))


if VARIANT == "legacy":
    app = ServerApp(server_fn=components)
else:
    app = ServerApp()
    app.main()(workflow if VARIANT == "workflow" else main)
