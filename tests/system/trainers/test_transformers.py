"""The Trainer of transformers keeps its own choice of model, and works on several GPUs of one process."""

import json

import pytest
import torch
import transformers
import trio
from torch import nn

import murmuration
from murmuration import callbacks
from peer.script.session import ScriptSession
from peer.script.state import LoopState
from peer.train.client.requests import Mix, Train
from tests.system.trainers.test_script import Device
from tests.train.forked import fork_trainers
from tests.train.samples import values
from tests.waiting import OTHERS_GUARD_S

pytestmark = pytest.mark.processes
BY_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
BY_STEP = {"eval_strategy": "steps", "eval_steps": 1, "save_steps": 5, "load_best_model_at_end": True}


@pytest.fixture
def device_with(tmp_path, monkeypatch):
    """Rounds have three steps, so the swarm's models are 0.3, 0.6, 0.9 and so on. The best one is 0.6."""
    import torch._dynamo  # noqa: F401  imported once, before anything is forked

    assert transformers.Trainer  # ditto
    fork_trainers(monkeypatch)
    monkeypatch.setenv("OUT", str(tmp_path / "out"))

    def device_with(arguments, patience=0, script_fit="automatic"):
        monkeypatch.setenv("ARGUMENTS", json.dumps(arguments))
        monkeypatch.setenv("PATIENCE", str(patience))
        return Device(tmp_path / "state", "best_checkpoint.py", local_steps=3, script_fit=script_fit)

    return device_with


async def play_to_end(device, first_round=0):
    """Return the swarm's last model, and the words that the script prints."""
    for number in range(first_round, 7):
        trained = await device.do(Train(number))
        last = float(values(trained.path)[0])
        await device.do(Mix(number, number + 1, 0))
    words = (await device.last_line()).split()
    await device.aclose()
    return last, [float(word) for word in words[1:]]


@pytest.mark.parametrize(
    ("arguments", "patience", "last_of_swarm"), [(BY_EPOCH, 0, 1.8), (BY_EPOCH, 1, 0.9), (BY_STEP, 2, 1.2)]
)
async def test_train_returns_the_best_checkpoint(device_with, arguments, patience, last_of_swarm):
    device = device_with(arguments, patience)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        last, end = await play_to_end(device)
    assert end == pytest.approx([0.6, 0.05, 6], abs=1e-5), "the weight, and the loss and step in `trainer.state`"
    assert last == pytest.approx(last_of_swarm), "the checkpoint does not reach the swarm"


@pytest.mark.parametrize(("loads_best", "script_fit"), [(False, "automatic"), (True, "off")])
async def test_otherwise_an_early_stop_returns_the_final_model(device_with, loads_best, script_fit):
    device = device_with(BY_EPOCH | {"load_best_model_at_end": loads_best}, 1, script_fit)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        last, (weight, *_) = await play_to_end(device)
    assert weight == last == pytest.approx(0.9)


async def test_the_best_checkpoint_from_before_a_restart_counts(device_with):
    device = device_with(BY_EPOCH)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        await device.rounds(0, 4)
        await device.aclose()
        assert (await device.open()).round == 4
        _, end = await play_to_end(device, 4)
    assert end == pytest.approx([0.6, 0.05, 6], abs=1e-5)


class OnCard(torch.Tensor):
    """Refuses arithmetic with a tensor of another `card`, as torch does for GPUs. `to` takes it from there."""

    card = 0

    @classmethod
    def __torch_function__(cls, function, types, arguments=(), named=None):
        cards = {one.card for one in torch.utils._pytree.tree_leaves(arguments) if isinstance(one, cls)}
        with torch._C.DisableTorchFunctionSubclass():
            if function is torch.Tensor.to:
                return arguments[0].as_subclass(torch.Tensor)
            (card,) = cards
            result = function(*arguments, **named or {})
        return on_card(result, card) if isinstance(result, torch.Tensor) else result


def on_card(tensor, card):
    tensor = tensor.as_subclass(OnCard)
    tensor.card = card
    return tensor


class Mean(nn.Module):
    card = 0

    def __init__(self, accepts_loss_kwargs):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(()))
        self.accepts_loss_kwargs = accepts_loss_kwargs

    def forward(self, labels, **more):
        count = more.get("num_items_in_batch")
        loss = 0 * self.weight + labels.sum() / (len(labels) if count is None else count.sum())
        return {"loss": on_card(loss, self.card)}


def on_two_cards(wrapper, **inputs):
    """Stand in for `DataParallel.forward`, which needs real GPUs."""
    losses = []
    for card in range(2):
        replica = wrapper.module._replicate_for_data_parallel()
        replica.weight, replica.card = wrapper.module.weight, card
        losses.append(replica(**{name: one.chunk(2)[card] for name, one in inputs.items()})["loss"].to("cpu"))
    return {"loss": torch.stack(losses)}


@pytest.mark.parametrize(("is_scaled", "averages_tokens"), [(False, True), (True, True), (True, False)])
def test_the_loss_of_two_gpus_is_the_one_that_the_trainer_logs(tmp_path, monkeypatch, is_scaled, averages_tokens):
    reported = []
    swarm = ScriptSession(LoopState())
    swarm.step = lambda loss: reported.append(float(loss))
    monkeypatch.setattr(callbacks, "join_swarm", lambda *_, **__: swarm)
    monkeypatch.setattr(nn.DataParallel, "forward", on_two_cards)
    settings = transformers.TrainingArguments(
        tmp_path,
        num_train_epochs=1,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        average_tokens_across_devices=averages_tokens,
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    samples = [{"labels": float(label)} for label in range(12)]  # the last step has only one batch
    trainer = transformers.Trainer(Mean(is_scaled), settings, train_dataset=samples, callbacks=[murmuration.callback()])
    settings._n_gpu = 2
    trainer.train()
    assert isinstance(trainer.model_wrapped, nn.DataParallel)
    assert reported == pytest.approx([entry["loss"] for entry in trainer.state.log_history if "loss" in entry])
    assert len(reported) == 2


class ScalingTrainer(transformers.Trainer):
    """Changes the model's output in place, as the Trainer does with several processes."""

    def compute_loss(self, *arguments, **named):
        return super().compute_loss(*arguments, **named).mul_(2)


class Square(nn.Linear):
    def forward(self, labels):
        return {"loss": (super().forward(labels[:, None]) - 1).square().mean()}


def overwriting(graph):
    """Run `graph` as a CUDA graph does, which overwrites its outputs in the next call."""
    outputs = []

    def run(*inputs):
        for one in outputs:
            one.data.fill_(torch.nan)
        outputs[:] = graph(*inputs)
        return tuple(outputs)

    return run


def compiled_run(folder, how, fullgraph):
    """Return the number of graphs, and the logged losses without the Trainer's factor."""
    torch.compiler.reset()
    torch.manual_seed(0)
    graphs, model = [], Square(1, 1)
    options = {"backend": lambda graph, _: graphs.append(graph) or overwriting(graph), "fullgraph": fullgraph}
    settings = transformers.TrainingArguments(
        folder,
        max_steps=2,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=3,
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    kind, factor = (transformers.Trainer, 1) if how == "in place" else (ScalingTrainer, 2)
    samples = [{"labels": float(label)} for label in range(12)]
    trainer = kind(model, settings, train_dataset=samples, callbacks=[murmuration.callback()])
    if how == "in place":
        model.compile(**options)
    else:  # as `torch_compile=True` does
        trainer.accelerator.prepare_model = lambda model, **_: torch.compile(model, **options)
    trainer.train()
    return len(graphs), [entry["loss"] / factor for entry in trainer.state.log_history if "loss" in entry]


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # the compiler hides it, unless warnings are errors
@pytest.mark.parametrize("fullgraph", [False, True])
@pytest.mark.parametrize("how", ["wrapped", "in place"])
def test_the_callback_adds_no_compiled_graph_and_keeps_no_output(tmp_path, monkeypatch, how, fullgraph):
    reported = []
    swarm = ScriptSession(LoopState())
    swarm.step = lambda loss: reported.append(float(loss))
    monkeypatch.setattr(callbacks, "join_swarm", lambda *_, **__: swarm)
    num_graphs, logged = compiled_run(tmp_path, how, fullgraph)
    assert num_graphs == 1
    assert reported == pytest.approx(logged)
