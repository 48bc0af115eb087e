# ruff: noqa: T201  printing is what a team's code does
"""Scripts with the habits that a restart must keep. `CASE` names a function and its arguments.

Each step prints its number, its batch, its rates and the parameters that have a gradient. `FAULT` has the name of a
signal, "wait" or "stop", a place in the loop, and a step. `DEVICE` has the model. With `RESTARTS`, no loop goes back by
itself.
"""

import json
import logging
import os
import signal
import time
import zlib
from functools import partial

import torch
from torch import nn
from torch.optim import SGD, Adam, lr_scheduler, swa_utils
from torch.utils.data import DataLoader

import murmuration
from peer.script.position.cursor import Cursor

EPOCHS, BATCHES, BATCH_SIZE = 6, 6, 4
ROWS = BATCHES * BATCH_SIZE
torch.manual_seed(0)
DEVICE = os.environ.get("DEVICE", "cpu")
if "RESTARTS" in os.environ:
    Cursor.can_go_back = False
x = torch.randn(ROWS, 4).to(DEVICE)
y = x[:, :1] * x[:, 1:2]


def maybe_fail(swarm, place):
    kind, wanted, step = os.environ.get("FAULT", "none none -1").split()
    if place == wanted and swarm.steps >= int(step):
        del os.environ["FAULT"]
        print("fault", flush=True)
        if kind == "stop":
            while not swarm._channel.is_closing():
                time.sleep(0.01)
        elif kind == "wait":
            time.sleep(0.25)
        else:
            signal.raise_signal(signal.Signals[kind])


def new_model():
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1)).to(DEVICE)


def backward(model, rows):
    loss = (model(x[rows]) - y[rows]).square().mean()
    loss.backward()
    return loss.detach()


def update(swarm, model, optimizers, rows):
    maybe_fail(swarm, "step")
    for optimizer in optimizers:
        optimizer.step()
    rates = [float(group["lr"]) for optimizer in optimizers for group in optimizer.param_groups]
    trained = [name for name, one in model.named_parameters() if one.grad is not None]
    print("step", swarm.steps, json.dumps([rows.tolist(), rates, trained]), flush=True)
    model.zero_grad()


def join(model, keep, **options):
    return murmuration.join(model, ROWS, keep=keep, unfreezes=True, batch_size=BATCH_SIZE, **options)


def epochs_of(swarm, loop, loader):
    """Yield each epoch with its batches. The loop `steps` begins at `swarm.steps`, as in released scripts."""
    if loop == "steps":
        for epoch in range(swarm.steps // len(loader), EPOCHS):
            yield epoch, loader
    else:
        for epoch in swarm.epochs(EPOCHS):
            yield epoch, swarm.batches(loader) if loop == "batches" else loader


def all_schedulers(optimizers, total):
    """Return each scheduler of torch, for a loop that steps it `total` times."""
    kinds = {
        "LambdaLR": [lambda number: 1 / (1 + number)],
        "MultiplicativeLR": [lambda _: 0.9],
        "StepLR": [2, 0.9],
        "MultiStepLR": [[1, 3, 20], 0.5],
        "ConstantLR": [0.5, total // 2],
        "LinearLR": [0.2, 1.0, total],
        "ExponentialLR": [0.9],
        "PolynomialLR": [total, 2],
        "CosineAnnealingLR": [total],
        "CosineAnnealingWarmRestarts": [4],
        "CyclicLR": [0.01, 0.05, 4],
        "OneCycleLR": [0.05, total],
        "ReduceLROnPlateau": ["max", 0.9, 1],
    }
    found = [getattr(lr_scheduler, name)(next(optimizers), *arguments) for name, arguments in kinds.items()]
    for name, arguments in (("SequentialLR", {"milestones": [2]}), ("ChainedScheduler", {})):
        one = next(optimizers)
        parts = [lr_scheduler.LinearLR(one, 0.1, total_iters=2), lr_scheduler.ExponentialLR(one, 0.9)]
        found.append(getattr(lr_scheduler, name)(optimizer=one, schedulers=parts, **arguments))
    assert {type(one).__name__ for one in found} == set(lr_scheduler.__all__) - {"LRScheduler"}
    return [*found, swa_utils.SWALR(next(optimizers), 0.01, 4)]


def schedulers(loop, when):
    """Each scheduler has a layer of its own."""
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(15)), nn.Linear(4, 1)).to(DEVICE)
    optimizers = [SGD(layer.parameters(), 0.05, momentum=0.9) for layer in model]
    schedules = all_schedulers(iter(optimizers), EPOCHS * BATCHES if "step" in when else EPOCHS + 1)

    def step_if(*times):
        for one in schedules if when in times else ():
            one.step(*[-swarm.steps] * isinstance(one, lr_scheduler.ReduceLROnPlateau))

    with join(model, [*optimizers, *schedules]) as swarm:
        for epoch, batches in epochs_of(swarm, loop, DataLoader(range(ROWS), BATCH_SIZE)):
            step_if("before_epoch")
            for rows in batches:
                loss = backward(model, rows)
                update(swarm, model, optimizers, rows)
                step_if("step")
                swarm.step(loss)
                step_if("after_step")
            maybe_fail(swarm, "end")
            step_if("epoch", *["milestones"] * (epoch in (0, 2, 3)))
    return swarm, model, loss


def unfreezing(loop, when):
    """It unfreezes a layer of its optimizer, adds a group, and lowers the rates by hand."""
    model = new_model()
    optimizer = Adam([*model[2].parameters(), *model[4].parameters()], 0.01)

    def change(epoch):
        if epoch == 1:
            model[2].requires_grad_(True)
        if epoch == 2:
            model[0].requires_grad_(True)
            optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.002})
        for group in optimizer.param_groups if epoch in (3, 4) else ():
            group["lr"] *= 0.5

    with join(model, [optimizer]) as swarm:
        model[:4].requires_grad_(False)
        for epoch, batches in epochs_of(swarm, loop, DataLoader(range(ROWS), BATCH_SIZE)):
            change(epoch if when == "before" else None)
            for rows in batches:
                loss = backward(model, rows)
                update(swarm, model, [optimizer], rows)
                swarm.step(loss)
            maybe_fail(swarm, "end")
            change(epoch if when == "after" else None)
    return swarm, model, loss


def phases(loop):
    model, loader = new_model(), DataLoader(range(ROWS), BATCH_SIZE)
    optimizers, lengths = [Adam(model[4].parameters()), Adam(model.parameters())], (2, EPOCHS - 2)
    schedules = [lr_scheduler.OneCycleLR(one, 0.02, n * BATCHES) for one, n in zip(optimizers, lengths, strict=True)]

    def batches_of(epochs):
        if loop == "range":
            yield from (list(loader)[step % BATCHES] for step in swarm.range(epochs * BATCHES))
        else:
            yield from (rows for _ in swarm.epochs(epochs) for rows in swarm.batches(loader))

    with join(model, [*optimizers, *schedules]) as swarm:
        for phase, (optimizer, schedule) in enumerate(zip(optimizers, schedules, strict=True)):
            model[:4].requires_grad_(phase == 1)
            for rows in batches_of(lengths[phase]):
                loss = backward(model, rows)
                update(swarm, model, [optimizer], rows)
                swarm.step(loss)
                schedule.step()
                maybe_fail(swarm, "end")
    return swarm, model, loss


def accumulation(loop):
    """An epoch has one batch more than its steps use."""
    model, loader = new_model(), DataLoader([*range(ROWS), 0, 1], BATCH_SIZE // 2)
    optimizer = Adam(model.parameters(), 0.01)
    schedule = lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * BATCHES)

    def train(numbered):
        for number, rows in numbered:
            loss = backward(model, rows)
            if number % 2:
                update(swarm, model, [optimizer], rows)
                schedule.step()
                swarm.step(loss)
                maybe_fail(swarm, "end")
        return loss

    with join(model, [optimizer, schedule]) as swarm:
        if loop == "range":
            loss = train((number, list(loader)[number % len(loader)]) for number in swarm.range(2 * EPOCHS * BATCHES))
        for _ in swarm.epochs(EPOCHS) if loop == "batches" else ():
            loss = train(enumerate(swarm.batches(loader)))
            model.zero_grad()
    return swarm, model, loss


def stateful(loop, rows_in_loader):
    """The loader shuffles. If it has more rows than an epoch uses, the script leaves each pass early."""
    from torchdata.stateful_dataloader import StatefulDataLoader

    model = new_model()
    loader = StatefulDataLoader([row % ROWS for row in range(int(rows_in_loader))], BATCH_SIZE, shuffle=True)
    optimizer = Adam(model.parameters(), 0.01)
    with join(model, [optimizer, loader]) as swarm:
        for _, batches in epochs_of(swarm, loop, loader):
            for rows in batches:
                loss = backward(model, rows)
                update(swarm, model, [optimizer], rows)
                swarm.step(loss)
                if len(loader) > BATCHES and swarm.steps % BATCHES == 0:
                    break
            maybe_fail(swarm, "end")
    return swarm, model, loss


def tensor_rate():
    """The script keeps the tensors of its rate and its moments, as a CUDA graph does, and also its group."""
    model, rate = new_model(), torch.tensor(0.01, device=DEVICE)
    optimizer = Adam(model.parameters(), rate, fused=True)
    schedule = lr_scheduler.ExponentialLR(optimizer, 0.9)
    backward(model, torch.arange(BATCH_SIZE))
    optimizer.step()  # the warm-up of a graph
    model.zero_grad()
    (group,), moments = optimizer.param_groups, [list(one.values()) for one in optimizer.state.values()]
    with join(model, [optimizer, schedule]) as swarm:
        for epoch, batches in epochs_of(swarm, "batches", DataLoader(range(ROWS), BATCH_SIZE)):
            for rows in batches:
                loss = backward(model, rows)
                update(swarm, model, [optimizer], rows)
                swarm.step(loss)
            maybe_fail(swarm, "end")
            schedule.step()
            rate.mul_(0.5 if epoch == 2 else 1.0)
            assert optimizer.param_groups[0] is group
            assert group["lr"] is rate
            for first, state in zip(moments, optimizer.state.values(), strict=True):
                assert set(map(id, first)) == set(map(id, state.values()))
    return swarm, model, loss


def unkept(lacking):
    """`keep` lacks an object that changes the rate, or only two constant "groups"."""
    model = new_model()
    optimizer = SGD([{"params": model[0].parameters()}, {"params": model[1:].parameters(), "lr": 0.02}], 0.01)
    kinds = {"scheduler": partial(lr_scheduler.ExponentialLR, gamma=0.9), "plateau": lr_scheduler.ReduceLROnPlateau}
    schedule = kinds[lacking](optimizer) if lacking in kinds else None
    with join(model, [optimizer] if schedule else []) as swarm:
        for step in swarm.range(EPOCHS * BATCHES):
            rows = torch.tensor([step % ROWS])
            loss = backward(model, rows)
            update(swarm, model, [optimizer], rows)
            swarm.step(loss)
            if schedule:
                schedule.step(*[1.0] * (lacking == "plateau"))
            elif lacking == "rate":
                optimizer.param_groups[0]["lr"] = 0.01 / (step + 2)
            elif lacking == "optimizer" and step == 8:
                optimizer = SGD(model.parameters(), 0.001)
    return swarm, model, loss


def limited(limit):
    """An "iterator" has one batch for each step, or a "counter" ends the loop after 30 steps of this process."""
    model = new_model()
    optimizer = SGD(model.parameters(), 0.01)
    items = range(EPOCHS * BATCHES if limit == "iterator" else 30)
    with join(model, [optimizer]) as swarm:
        for step, _ in zip(swarm.range(EPOCHS * BATCHES), items, strict=False):
            rows = torch.tensor([step % ROWS])
            loss = backward(model, rows)
            update(swarm, model, [optimizer], rows)
            swarm.step(loss)
    return swarm, model, loss


def listed():
    """Its last lines need exactly one result for each step."""
    model, losses = new_model(), []
    optimizer = SGD(model.parameters(), 0.01)
    with join(model, [optimizer]) as swarm:
        for step in swarm.range(EPOCHS * BATCHES):
            rows = torch.tensor([step % ROWS])
            losses.append(backward(model, rows))
            update(swarm, model, [optimizer], rows)
            swarm.step(losses[-1])
    return swarm, model, dict(zip(range(EPOCHS * BATCHES), losses, strict=True))[0]


def leaving():
    """The script leaves its loop just when it should go back."""
    model = new_model()
    optimizer = SGD(model.parameters(), 0.01)
    with join(model, [optimizer]) as swarm:
        for step in swarm.range(EPOCHS * BATCHES):
            rows = torch.tensor([step % ROWS])
            loss = backward(model, rows)
            update(swarm, model, [optimizer], rows)
            swarm.step(loss)
            if step == 23:
                break
    return swarm, model, loss


class Shadow:
    """Keeps the tensors that it loads, as diffusers' moving average does."""

    def __init__(self, model):
        self.shadow_params = [one.detach().clone() for one in model.parameters()]

    def state_dict(self):
        return {"shadow_params": self.shadow_params}

    def load_state_dict(self, state):
        self.shadow_params = state["shadow_params"]


class Meter:
    """It has no state before the first step."""

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]


def averages():
    model, meter = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)).to(DEVICE), Meter()
    ema = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
    of_epochs, shadow = swa_utils.AveragedModel(model), Shadow(model)
    optimizer = Adam(model.parameters(), 0.01)
    with join(model, [optimizer, meter], average=[ema, of_epochs, shadow]) as swarm:
        for _, batches in epochs_of(swarm, "batches", DataLoader(range(ROWS), BATCH_SIZE)):
            for rows in batches:
                loss = backward(model, rows)
                update(swarm, model, [optimizer], rows)
                swarm.step(loss)
                ema.update_parameters(model)
                for averaged, parameter in zip(shadow.shadow_params, model.parameters(), strict=True):
                    averaged.lerp_(parameter.detach(), 0.1)
                meter.total = getattr(meter, "total", 0) + loss
            maybe_fail(swarm, "end")
            of_epochs.update_parameters(model)
    return swarm, nn.ModuleList([model, ema, of_epochs]), meter.total


class Checkpoint:
    """The wrapper from the tutorial of torch.distributed.checkpoint. It steps an optimizer that has no state."""

    def __init__(self, model, optimizer):
        from torch.distributed.checkpoint import state_dict

        self.get = partial(state_dict.get_optimizer_state_dict, model, optimizer)
        self.load_state_dict = partial(state_dict.set_optimizer_state_dict, model, optimizer)

    def state_dict(self):
        return self.get()


def wrapped():
    model = new_model()
    optimizer = Adam(model.parameters(), 0.01)
    with join(model, [Checkpoint(model, optimizer)]) as swarm:
        for _, batches in epochs_of(swarm, "batches", DataLoader(range(ROWS), BATCH_SIZE)):
            for rows in batches:
                loss = backward(model, rows)
                update(swarm, model, [optimizer], rows)
                swarm.step(loss)
    return swarm, model, loss


def with_lightning():
    """Lightning's own callback unfreezes a layer, and adds its group."""
    import lightning

    logging.disable()  # its handler may have a closed stream of pytest, and the daemon drops a flood of errors

    class Finetuning(lightning.pytorch.callbacks.BaseFinetuning):
        def freeze_before_training(self, module):
            self.freeze(module.model[:4])

        def finetune_function(self, module, epoch, optimizer):
            if epoch in (1, 3):
                self.unfreeze_and_add_param_group(module.model[3 - epoch], optimizer)

    class Module(lightning.LightningModule):
        steps = property(lambda self: self.global_step)

        def training_step(self, rows, _):
            maybe_fail(self, "step")
            rates = [group["lr"] for group in self.trainer.optimizers[0].param_groups]
            print("step", self.steps, rows.tolist(), rates, [one.requires_grad for one in self.parameters()])
            return (self.model(x[rows]) - y[rows]).square().mean()

        def on_train_epoch_end(self):
            maybe_fail(self, "end")

        def configure_optimizers(self):
            optimizer = Adam(self.model[4].parameters(), 0.01)
            return [optimizer], [lr_scheduler.MultiStepLR(optimizer, [2, 4], 0.5)]

    module = Module()
    module.model = new_model()
    callbacks = [Finetuning(), murmuration.lightning_callback(unfreezes=True)]
    trainer = lightning.Trainer(max_epochs=EPOCHS, callbacks=callbacks, barebones=True, accelerator=DEVICE)
    trainer.fit(module, DataLoader(range(ROWS), BATCH_SIZE))
    return module, module, None


name, *arguments = os.environ["CASE"].split()
swarm, model, figure = globals()[name](*arguments)
weights = torch.cat([one.flatten().float().cpu() for one in model.state_dict().values()])
print("final", swarm.steps, zlib.crc32(weights.numpy().tobytes()), figure.item() if name == "averages" else "")
