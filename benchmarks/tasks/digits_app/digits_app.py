"""A Flower app in the form of Flower's `quickstart-pytorch`. The node config `data` names a site's file."""

import torch
from digits_task import accuracy, epoch, network, read
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

SITES = 3

client = ClientApp()
server = ServerApp()


def received(message: Message, context: Context) -> torch.nn.Module:
    """Return the model in a message."""
    model = network(context.run_config["width"])
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return model


@client.train()
def train(message: Message, context: Context) -> Message:
    """Train for one epoch."""
    model, rows = received(message, context), read(context.node_config["data"])
    losses = torch.stack(list(epoch(model, rows, context.run_config["rate"])))
    metrics = MetricRecord({"num-examples": len(rows[1]), "train_loss": float(losses.mean())})
    return Message(RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}), reply_to=message)


@client.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    """Score the mean on the site's rows."""
    model, rows = received(message, context), read(context.node_config["data"])
    metrics = MetricRecord({"num-examples": len(rows[1]), "accuracy": accuracy(model, rows)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Run FedAvg over all sites, and save the final model."""
    config = context.run_config
    strategy = FedAvg(min_train_nodes=SITES, min_evaluate_nodes=SITES, min_available_nodes=SITES)
    result = strategy.start(grid, ArrayRecord(network(config["width"]).state_dict()), config["rounds"])
    torch.save(result.arrays.to_torch_state_dict(), config["output"])
