import os
import time

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import fixedclipping_mod, message_size_mod

VARIANT = os.environ.get("VARIANT", "")
assert os.environ["FLWR_TELEMETRY_ENABLED"] == "0"


def data(context):
    rows = context.node_config["rows"]
    x = np.random.default_rng(rows).normal(size=(rows, 3))
    return x, x @ [1.0, -2.0, rows / 20]


def count(context):
    """Return the number of calls so far. The result of training depends on it."""
    calls = context.state.setdefault("calls", ConfigRecord({"count": 0}))
    calls["count"] += 1
    return calls["count"]


def fit(start, context, round, mu):
    assert isinstance(context.run_config["train.scale"], float)
    mishap = context.node_config.get(f"round-{round}")
    if mishap == "error":
        raise OSError("the file server did not answer")
    if mishap == "empty":
        return start, 0
    if mishap == "slow":
        time.sleep(30)  # three deadlines
    x, y = data(context)
    rate = 0.3 * context.run_config["train.scale"] / (count(context) + round)
    weight = start.copy()
    for _ in range(3):
        weight -= rate * (x.T @ (x @ weight - y) / len(y) + mu * (weight - start))
    return weight, len(y)


def loss_of(weight, context):
    count(context)
    x, y = data(context)
    return float(np.mean((x @ weight - y) ** 2)), len(y)


class Site(NumPyClient):
    def __init__(self, site):
        self.site = site

    def get_parameters(self, config):
        return [np.zeros(3)]

    def fit(self, parameters, config):
        weight, rows = fit(parameters[0], self.site, config["round"], config.get("proximal_mu", 0))
        return [weight], rows, {}

    def evaluate(self, parameters, config):
        return *loss_of(parameters[0], self.site), {}


def train(message, context):
    arrays, config = message.content["arrays"], message.content["config"]
    weight, rows = fit(arrays["line.weight"].numpy(), context, config["server-round"], config.get("proximal-mu", 0))
    seen = np.asarray(np.rint(arrays["seen"].numpy()) + 1, dtype=np.int64)
    trained = [("line.weight", Array(weight)), ("seen", Array(seen))]
    if context.run_config["strategy"] == "FedAvg":  # it matches arrays by name, and Flower's FedAvgM by position
        trained.reverse()
    metrics = MetricRecord({"num-examples": rows, "train_loss": 0.5})
    return Message(RecordDict({"arrays": ArrayRecord(dict(trained)), "metrics": metrics}), reply_to=message)


def evaluate(message, context):
    loss, rows = loss_of(message.content["arrays"]["line.weight"].numpy(), context)
    return Message(RecordDict({"metrics": MetricRecord({"num-examples": rows, "eval_loss": loss})}), reply_to=message)


if VARIANT in ("legacy", "workflow"):
    app = ClientApp(client_fn=lambda context: Site(context).to_client())
else:
    app = ClientApp(mods=[message_size_mod])
    app.train(mods=[fixedclipping_mod] if VARIANT == "clipping" else [])(train)
    if VARIANT != "no-evaluation":
        app.evaluate()(evaluate)
