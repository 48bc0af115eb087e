"""After a restart or a late start, the trainers of transformers and Lightning log and shuffle as without a break."""

import pytest
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import murmuration
from murmuration import callbacks
from peer.script.session import ScriptSession
from peer.script.state import LoopState


@pytest.fixture
def move_to(monkeypatch):
    def move_to(steps):
        swarm = ScriptSession(LoopState())
        swarm.skip_missed = lambda *_, resumed_steps=0, **__: steps or resumed_steps
        monkeypatch.setattr(callbacks, "join_swarm", lambda *_, **__: swarm)

    return move_to


class Constant(nn.Linear):
    def forward(self, x):
        self.seen.append(x.item())
        return {"loss": 0 * super().forward(x).sum() + 2}


class Tracker(transformers.TrainerCallback):
    """It precedes our callback, as the Trainer's own trackers do."""

    def __init__(self):
        self.epochs, self.ends, self.logs = {}, [], []

    def on_step_end(self, args, state, control, **_):
        self.epochs[state.global_step] = state.epoch

    def on_epoch_end(self, args, state, control, **_):
        self.ends.append(state.global_step)

    def on_log(self, args, state, control, logs, **_):
        self.logs.append(dict(logs))


class Stream(IterableDataset):
    def __iter__(self):
        return ({"x": torch.ones(1)} for _ in range(100))


def train(folder, *, data=None, checkpoint=None, **options):
    """An epoch has 8 batches. Return the tracker, the samples in their order, and the Trainer's mean loss."""
    model, tracker = Constant(1, 1), Tracker()
    model.seen = []
    usual = {"num_train_epochs": 3, "per_device_train_batch_size": 1, "logging_steps": 2, "save_strategy": "no"}
    settings = transformers.TrainingArguments(folder, report_to=[], use_cpu=True, disable_tqdm=True, **usual | options)
    data = data or [{"x": torch.tensor([float(number)])} for number in range(8)]
    trainer = transformers.Trainer(
        model, settings, train_dataset=data, callbacks=[tracker, murmuration.callback(samples=8)]
    )
    return tracker, model.seen, trainer.train(checkpoint).training_loss


def assert_same_logs(moved, whole, steps):
    assert moved.epochs == {step: pytest.approx(epoch) for step, epoch in whole.epochs.items() if step > steps}
    assert moved.logs[-1]["epoch"] == pytest.approx(whole.logs[-1]["epoch"])
    assert [one.get("loss", one.get("train_loss")) for one in moved.logs] == pytest.approx([2] * len(moved.logs))


@pytest.mark.parametrize(
    ("steps", "options"),
    [(8, {}), (11, {}), (3, {"max_steps": 19}), (5, {"gradient_accumulation_steps": 2})],
)
def test_a_moved_trainer_continues_the_undisturbed_run(tmp_path, move_to, steps, options):
    move_to(0)
    whole, samples, _ = train(tmp_path, **options)
    move_to(steps)
    moved, rest, loss = train(tmp_path, **options)
    assert_same_logs(moved, whole, steps)
    assert moved.ends == [end for end in whole.ends if end > steps]
    assert rest == samples[steps * options.get("gradient_accumulation_steps", 1) :]
    assert loss == pytest.approx(2)


@pytest.mark.parametrize(
    "options", [{"gradient_accumulation_steps": 3}, {"ignore_data_skip": True}, {"data": Stream(), "max_steps": 9}]
)
def test_the_logs_are_right_if_the_batches_differ(tmp_path, move_to, options):
    move_to(0)
    whole, *_ = train(tmp_path, **options)
    move_to(4)
    moved, *_ = train(tmp_path, **options)
    assert_same_logs(moved, whole, 4)
    assert moved.ends == [end for end in whole.ends if end > 4]


@pytest.mark.parametrize("steps", [7, 9, 15])
def test_a_trainer_moves_on_from_its_own_checkpoint(tmp_path, move_to, steps):
    move_to(0)
    whole, samples, _ = train(tmp_path, save_strategy="steps", save_steps=6)
    move_to(steps)
    moved, rest, _ = train(tmp_path, checkpoint=str(tmp_path / "checkpoint-6"))
    assert_same_logs(moved, whole, steps)
    assert rest[-8:] == samples[-8:]


def fit():
    import lightning  # here: it imports pyplot, which the tests of the report must not find

    class Logged(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(1, 1)

        def training_step(self, batch):
            self.log("sample", batch.sum())
            return self.layer(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    class Logger(lightning.pytorch.loggers.logger.DummyLogger):
        def __init__(self):
            super().__init__()
            self.rows = []

        def log_metrics(self, metrics, step):
            self.rows.append((step, metrics["epoch"], metrics["sample"]))

    data, logger = torch.arange(4.0)[:, None], Logger()
    quiet = {"enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(
        max_epochs=3,
        accelerator="cpu",
        logger=logger,
        log_every_n_steps=1,
        callbacks=[murmuration.lightning_callback()],
        **quiet,
    )
    trainer.fit(Logged(), DataLoader(data, sampler=DistributedSampler(data, 1, 0)))
    return logger.rows


@pytest.mark.filterwarnings("ignore")  # Lightning's advice
def test_a_moved_fit_continues_the_undisturbed_run(move_to):
    move_to(0)
    whole = fit()
    move_to(4)
    assert fit() == whole[4:]
