"""A team's model gives the same answers and figures, whichever conventions it follows."""

import msgspec
import pytest

from peer.config.peer_file import TrainSettings
from peer.errors import TrainerError
from peer.inference.model import StoredModel, evaluate_set
from peer.inference.predictions import answers_to
from peer.train.models.modes import in_evaluation
from peer.train.task import tasks
from peer.train.trainer.trial_worker import TrialTrainer
from tests.train.team import opened, team

PERFECT = """
import torch.nn.functional as F
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.line = nn.Linear(4, 1)
        nn.init.constant_(self.line.weight, 3.0), nn.init.zeros_(self.line.bias)
    def forward(self, x):
        z = self.line(x)
        both = torch.cat([-z, z], 1) / 2
        return OUTPUT
def model(): return Net()
def data(path): return pairs(200)
def inputs(path): return pairs(200)[0]
classes = ["no", "yes"]
"""
CLASSIFIERS = {
    "logit": ("z", "", "logits"),
    "sigmoid": ("z.sigmoid()", "F.binary_cross_entropy(out[:, 0], y.float())", "probabilities"),
    "sigmoid, default loss": ("z.sigmoid()[:, 0]", "", "probabilities"),
    "by hand": ("(1 + (z / 2).tanh()) / 2", "(out[:, 0] - y).square().mean()", "probabilities"),
    "log-sigmoid": ("F.logsigmoid(z)", "F.binary_cross_entropy(out[:, 0].exp(), y.float())", "log-probabilities"),
    "softmax": ("both.softmax(1)", "F.nll_loss(out.log(), y)", "probabilities"),
    "log-softmax": ("both.log_softmax(1)", "F.nll_loss(out, y)", "log-probabilities"),
    "with logits": ("z", "F.binary_cross_entropy_with_logits(out[:, 0], y.float())", "logits"),
}


def source(output, loss="", more=""):
    own = f"def loss(model, batch):\n    out, y = model(batch[0]), batch[1]\n    return {loss}\n" if loss else ""
    return PERFECT.replace("OUTPUT", output) + own + more


def stored_of(config):
    """Return the model as commands load it, in a swarm that has recorded nothing."""
    task = tasks.build("file", config.task.params)
    return StoredModel(task, in_evaluation(task.model()), None, 0, data_path=config.data.path)


def predicted(config):
    (cells,) = answers_to(stored_of(config), "", 1000, max_tokens=1, each_class=True)
    return cells


def tried(config):
    return TrialTrainer(msgspec.structs.replace(config, local_steps=2)).result()


@pytest.mark.parametrize(("output", "loss", "kind"), CLASSIFIERS.values(), ids=CLASSIFIERS)
def test_all_forms_of_one_classifier_give_its_probabilities(tmp_path, output, loss, kind):
    config = team(tmp_path, source(output, loss))
    learner = opened(config).learner
    assert (learner.task.outputs, learner.accuracy()) == (kind, 1.0)
    assert learner.model.line.weight.eq(3).all()
    right = (3 * learner.task.unlabelled("").sum(1)).sigmoid()
    assert list(predicted(config).values())[-1] == pytest.approx(right.tolist(), abs=1e-5)


@pytest.mark.parametrize(
    ("output", "loss", "more", "kind"),
    [
        ("0.5 + z / 9", "(out[:, 0] - y).square().mean()", "", "probabilities"),
        ("z", "(1 - y * out[:, 0]).relu().mean()", "def data(path): return pairs()[0], 2 * pairs()[1] - 1", "margins"),
    ],
)
def test_the_loss_shows_where_the_classes_meet(tmp_path, output, loss, more, kind):
    learner = opened(team(tmp_path, source(output, loss, more))).learner
    assert (learner.task.outputs, learner.accuracy()) == (kind, 1.0)
    assert learner.measured.own.sums.terms[1] == learner.measured.own.samples


AMOUNTS = {
    "forecast": ("both", "", "def data(path): return pairs()[0], pairs()[0][:, :2]"),
    "counts": ("z", "F.poisson_nll_loss(out[:, 0], y)", "def data(path): return pairs()[0], torch.arange(64) % 5"),
    "labels": (
        "both",
        "F.binary_cross_entropy_with_logits(out, y.float())",
        "def data(path): return pairs()[0], (pairs()[0][:, :2] > 0).long()",
    ),
    "distances": ("-both", "F.cross_entropy(-out, y)", ""),
}


@pytest.mark.parametrize("name", AMOUNTS)
def test_other_outputs_are_no_classes(tmp_path, name):
    config = team(tmp_path, source(*AMOUNTS[name]))
    assert all(column.startswith("value") for column in predicted(config))
    assert opened(config).learner.measured.own.metric == "exp(-loss)"
    trial = tried(config)
    assert trial.outputs == "amounts"
    assert any('outputs = "logits"' in line for line in trial.warnings) == (name == "distances")


def test_the_file_decides(tmp_path):
    assert list(predicted(team(tmp_path, source("both", more='outputs = "amounts"')))) == ["value 1", "value 2"]


@pytest.mark.parametrize(
    ("loss", "more", "words"),
    [
        ("F.cross_entropy(out, y, reduction='sum')", "", "sum over the batch"),
        (
            "",
            "def metric(model, batch): return F.cross_entropy(model(batch[0]), batch[1])\nmetric_name = 'MAE'",
            "an error",
        ),
        (
            "",
            "def metric(model, batch): return (model(batch[0])[:, 1] - 1.4 * batch[0].sum(1)).abs().mean()",
            "an error",
        ),
        ("", "classes = ['a', 'b', 'c']", "3 names"),
        (
            "F.cross_entropy(out, y)",
            "def metric(model, batch): return 100.0 * (model(batch[0]).argmax(1) == batch[1]).float().mean()",
            "",
        ),
    ],
)
def test_a_trial_names_broken_conventions(tmp_path, loss, more, words):
    warnings = tried(team(tmp_path, source("both", loss, more))).warnings
    assert [words in line for line in warnings] == [True] * bool(words)


SUMS = """
class Sums(nn.Linear):
    def forward(self, steps):
        return steps.cumsum(0) * (1 + 0 * self.weight.sum())
def model(): return Sums(1, 1)
ROWS = torch.rand(COUNT, 20, generator=torch.Generator().manual_seed(0))
def data(path): return [(row, row.cumsum(0)) for row in ROWS]
def loss(model, batch): return (model(TURN(batch[0])) - TURN(batch[1])).square().mean()
def metric(model, batch): return 1 - loss(model, batch)
"""
TIME_FIRST = "def collate(samples): return [torch.stack(part, 1) for part in zip(*samples)]\ndef TURN(x): return x"


@pytest.mark.parametrize("count", [20, 200])
@pytest.mark.parametrize("more", [TIME_FIRST, "def TURN(x): return x.T"], ids=["by collate", "by the loss"])
def test_sequences_are_never_cut_in_time(tmp_path, more, count):
    config = team(tmp_path, SUMS.replace("COUNT", str(count)) + more)
    learner, stored = opened(config).learner, stored_of(config)
    assert learner.accuracy() == pytest.approx(1)
    assert learner.measured.own.samples == len(learner.oracle.sets.held_out)
    found = evaluate_set(stored, stored.task.data(""), "all", 8)
    assert (found.value, found.samples) == (pytest.approx(1), count)


def test_time_first_refuses_micro_batches_and_default_predictions(tmp_path):
    config = team(tmp_path, SUMS.replace("COUNT", "30") + TIME_FIRST)
    with pytest.raises(TrainerError, match="cannot be cut"):
        opened(msgspec.structs.replace(config, train=TrainSettings(device="cpu", micro_batch=2)))
    with pytest.raises(TrainerError, match=r"\(20, 30\) for 30 samples; define predict"):
        predicted(config)
