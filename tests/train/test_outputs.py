"""Only operations, targets and `classes` decide what a model's outputs mean."""

import copy

import msgspec
import pytest
import torch

from peer.errors import TrainerError
from peer.inference.model import evaluate_set
from peer.monitoring.notice_texts import note_report
from peer.status.notices import Notices
from peer.train.client.notices import Topic
from peer.train.conventions.recognition import recognise
from peer.train.task import tasks
from peer.train.trainer.kinds import new_trainer
from tests.train.team import opened, team
from tests.train.test_conventions import predicted, stored_of, tried
from tests.wording import mentions
from topology.registry import ComponentSpec

TASK = """
import torch.nn.functional as F

class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 8), nn.BatchNorm1d(8))
    def forward(self, x):
        return (x + self.layers(x)).relu()

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 8), *(Block() for _ in range({blocks})))
        self.head = nn.Linear(8, {width})
        self.head.weight.data *= 0.05  # so the outputs of one logit often have one sign, and their values prove nothing
    def forward(self, x):
        z = self.head(self.body(x))
        return {output}

def model(): return Net()

def data(path):
    x = torch.randn(64, 4)
    y = torch.randint(max(2, {width}), (64,))
    return TensorDataset(x, {labels})

def mixup(model, x, y, loss):
    share, order = float(np.random.beta(1, 1)), torch.randperm(len(y))
    out = model(share * x + (1 - share) * x[order])
    return share * loss(out, y) + (1 - share) * loss(out, y[order])

def soft(y): return 0.4 * F.one_hot(y, 3) + 0.6 * F.one_hot(y.roll(1), 3)
ce, bce, with_logits = F.cross_entropy, F.binary_cross_entropy, F.binary_cross_entropy_with_logits
"""
LOSS = """
def loss(model, batch):
    x, y = batch
    out, t = model(x), y.float()
    return {}
"""


def source(width, output, loss="", labels="y", blocks=0):
    return TASK.format(blocks=blocks, width=width, output=output, labels=labels) + (loss and LOSS.format(loss))


def built(folder, text, seed=1, **recorded):
    task = tasks.build("file", {**team(folder, text).task.params, **recorded})
    torch.manual_seed(seed)
    return task, task.model()


def doubt_about(task, model):
    return str(recognise(task, model, task.data(""), task.collate) or "")


UNLABELLED = "y.masked_fill(torch.arange(64) % 3 == 0, {})"
PAIRS = {
    "one logit": ("logits", 1, "z"),
    "one logit, flat": ("logits", 1, "z.squeeze(1)", "with_logits(out, t)"),
    "one logit, float labels": ("logits", 1, "z[:, 0]", "with_logits(out, y)", "y.float()"),
    "weighted logit": ("logits", 1, "z[:, 0]", "with_logits(out, t, pos_weight=torch.tensor(50.0))"),
    "smoothed logit": ("logits", 1, "z[:, 0]", "with_logits(out, 0.8 * t + 0.1, pos_weight=torch.tensor(20.0))"),
    "mixed logit": ("logits", 1, "z[:, 0]", "mixup(model, x, t, with_logits)"),
    "focal logit": (
        "logits",
        1,
        "z[:, 0]",
        "((out.sigmoid() - t) ** 2 * with_logits(out, t, reduction='none')).mean()",
    ),
    "sigmoid in the loss": ("logits", 1, "z[:, 0]", "bce(out.sigmoid(), t)"),
    "logistic by hand": ("logits", 1, "z[:, 0]", "(F.softplus(out) - t * out).mean()"),
    "logistic with log1p": ("logits", 1, "z[:, 0]", "((1 - 2 * t) * out).exp().log1p().mean()"),
    "hinge": ("logits", 1, "z[:, 0]", "(1 - (2 * t - 1) * out).clamp(min=0).mean()"),
    "capped logit": ("logits", 1, "30 * (z[:, 0] / 30).tanh()", "with_logits(out, t)"),
    "error to the signs": ("logits", 1, "z[:, 0]", "F.mse_loss(out, 2 * t - 1)"),
    "margin": ("margins", 1, "z[:, 0]", "F.soft_margin_loss(out, t)", "2 * y - 1"),
    "sigmoid": ("probabilities", 1, "z.sigmoid()"),
    "weighted sigmoid": ("probabilities", 1, "z.sigmoid().view(-1)", "bce(out, t, weight=1 + 9 * t)"),
    "clamped sigmoid": ("probabilities", 1, "z.sigmoid().clamp(1e-6, 1 - 1e-6)"),
    "sigmoid by hand": ("probabilities", 1, "1 / (1 + (-z[:, 0]).exp())", "bce(out, t)"),
    "two sigmoids": ("probabilities", 1, "(z.sigmoid() + (2 * z).sigmoid()) / 2"),
    "error to the labels": ("probabilities", 1, "z[:, 0]", "F.mse_loss(out, t)"),
    "error by hand": ("probabilities", 1, "z[:, 0]", "(t - out).abs().mean()"),
    "log-sigmoid": ("log-probabilities", 1, "F.logsigmoid(z)"),
    "logits": ("logits", 3, "z"),
    "positive logits": ("logits", 3, "z.relu()", "ce(out, y)"),
    "weights": ("logits", 3, "z", "ce(out, y, weight=torch.tensor([0.01, 1, 100]))"),
    "smoothing": ("logits", 3, "z", "ce(out, y, label_smoothing=0.3, weight=torch.tensor([0.01, 1, 100]))"),
    "mixup": ("logits", 3, "z", "mixup(model, x, y, ce)"),
    "mixed targets": ("logits", 3, "z", "ce(out, soft(y))"),
    "soft labels": ("logits", 3, "z", "F.kl_div(out.log_softmax(1), y, reduction='batchmean')", "soft(y)"),
    "focal": ("logits", 3, "z", "(lambda e: ((1 - (-e).exp()) ** 2 * e).mean())(ce(out, y, reduction='none'))"),
    "ignored -100": ("logits", 3, "z", "ce(out, y)", UNLABELLED.format(-100)),
    "ignored 255": ("logits", 3, "z", "ce(out, y, ignore_index=255)", UNLABELLED.format(255)),
    "masked 255": ("logits", 3, "z", "ce(out[y < 255], y[y < 255])", UNLABELLED.format(255)),
    "ignored by weight": (
        "logits",
        3,
        "z",
        "(ce(out, y.clamp_min(0), reduction='none') * (y >= 0)).mean()",
        UNLABELLED.format(-1),
    ),
    "labels from 1": ("logits", 3, "z", "ce(out, y - 1)", "y + 1"),
    "one against the rest": ("logits", 3, "z", "with_logits(out, F.one_hot(y, 3).float())"),
    "margins of classes": ("logits", 3, "z", "F.multi_margin_loss(out, y)"),
    "error to one-hot": ("logits", 3, "z", "F.mse_loss(out, F.one_hot(y, 3).float())"),
    "softmax": ("probabilities", 3, "z.softmax(1)", "F.nll_loss((out + 1e-9).log(), y)"),
    "softmax twice": ("probabilities", 3, "z.softmax(1)", "ce(out, y)"),
    "softmax by hand": ("probabilities", 3, "z.exp() / z.exp().sum(1, keepdim=True)"),
    "both classes": ("probabilities", 2, "torch.stack([1 - z[:, 0].sigmoid(), z[:, 0].sigmoid()], 1)"),
    "log-softmax": ("log-probabilities", 3, "z.log_softmax(1)", "F.nll_loss(out, y)"),
    "amount": ("amounts", 1, "z", "", "x.sum(1)"),
    "share": ("amounts", 1, "z.sigmoid()[:, 0]", "F.l1_loss(out, y)", "x[:, 0].sigmoid()"),
    "counts": ("amounts", 1, "z[:, 0]", "F.poisson_nll_loss(out, y)", "torch.arange(64) % 7"),
    "several labels": ("amounts", 3, "z", "with_logits(out, t)", "(x[:, :3] > 0).long()"),
    "mixture": ("amounts", 4, "z", "(out[:, :2].softmax(1) * (out[:, 2:] - y[:, None]) ** 2).sum()", "9.0 * y"),
}
LABELS = {"ignored 255": "from 0", "masked 255": "from 0", "labels from 1": "from 1"}


@pytest.mark.quick_cases(12)
@pytest.mark.parametrize("blocks", [0, 15], ids=["shallow", "deep"])
@pytest.mark.parametrize("name", PAIRS)
def test_an_ordinary_pair_of_model_and_loss_is_right_without_a_notice(tmp_path, name, blocks):
    kind, *parts = PAIRS[name]
    for seed in range(5):
        task, model = built(tmp_path, source(*parts, blocks=blocks), seed)
        assert (doubt_about(task, model), task.outputs) == ("", kind)
        assert task.labels == LABELS.get(name, "")


@pytest.mark.parametrize(
    ("parts", "kind", "remedy"),
    [
        ((1, "1 / (1 + (-z).exp())"), "logits", 'outputs = "probabilities"'),
        ((1, "z.sigmoid() * z.tanh().sigmoid() + (1 - z.sigmoid()) * (-z).sigmoid()"), "logits", "probabilities"),
        ((1, "-F.softplus(-z)"), "logits", 'outputs = "log-probabilities"'),
        ((1, "z[:, 0]", "(out - t).cosh().log().mean()"), "logits", 'outputs = "probabilities"'),
        ((8, "z", "(torch.cdist(out, out) * (y[:, None] == y)).mean()", "y % 3"), "amounts", 'outputs = "logits"'),
        ((3, "z ** 2", "ce(-out / 0.1, y)"), "amounts", 'outputs = "logits"'),
        ((3, "z", "ce(out, y // 10)", "10 * y"), "logits", "define metric"),
        ((2, "z", "ce(out, (y + 1) // 2)", "2 * y - 1"), "logits", "define metric"),
    ],
)
def test_an_unusual_pair_gets_a_notice_with_the_remedy(tmp_path, parts, kind, remedy):
    for seed in range(5):
        task, model = built(tmp_path, source(*parts), seed)
        assert remedy in doubt_about(task, model)
        assert task.outputs == kind


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("wrapped", ["torch.jit.script({})", "torch.compile({}, backend='aot_eager')"])
@pytest.mark.parametrize(("last", "kind"), [("nn.Sigmoid()", "probabilities"), ("nn.ReLU()", "logits")])
def test_compiled_models_show_their_operations(tmp_path, wrapped, last, kind):
    if "jit" in wrapped and not hasattr(torch.jit, "script"):
        pytest.skip("this torch has no TorchScript")
    model = wrapped.format(f"nn.Sequential(nn.Linear(4, 1), nn.Tanh(), nn.Linear(1, 1), {last})")
    task, model = built(tmp_path, source(1, "z") + f"def model(): return {model}")
    assert (doubt_about(task, model), task.outputs) == ("", kind)


GRADES = """
def model():
    line = nn.Linear(3, 3)
    line.weight.data, line.bias.data = 9 * torch.eye(3), torch.zeros(3)
    return line
def data(path):
    y = torch.arange(60) % 3
    return TensorDataset(torch.eye(3)[y], {})
def loss(model, batch): return nn.functional.cross_entropy(model(batch[0]), {})
"""
FROM_ONE = GRADES.format("y + 1", "batch[1] - 1")


@pytest.mark.parametrize(
    ("text", "names", "labels"),
    [
        (FROM_ONE, ["1", "2", "3"], "from 1"),
        (FROM_ONE + "classes = 'abc'", ["a", "b", "c"], "from 1"),
        (FROM_ONE + "outputs = 'logits'", ["1", "2", "3"], "from 1"),
        (
            GRADES.format("y.masked_fill(torch.arange(60) > 40, 255)", "batch[1], ignore_index=255"),
            list("012"),
            "from 0",
        ),
    ],
)
def test_other_numbers_for_the_labels_keep_the_class_and_the_accuracy(tmp_path, text, names, labels):
    config = team(tmp_path, text)
    assert predicted(config)["label"][:3] == names
    assert opened(config).learner.accuracy() == 1
    stored = stored_of(config)
    found = evaluate_set(stored, stored.task.data(""), "all", 8)
    assert [(row.name, row.recall) for row in found.classes] == [(name, 1) for name in names]
    assert tried(config).conventions == {"outputs": "logits", "labels": labels}


def test_labels_that_only_the_loss_understands_give_a_class_and_no_accuracy(tmp_path):
    config = team(tmp_path, GRADES.format("2 - y", "2 - batch[1]") + "classes = 'abc'")
    assert predicted(config)["label"][:3] == ["a", "b", "c"]
    assert opened(config).learner.measured.own.metric == "exp(-loss)"


def test_a_softmax_that_only_evaluation_has_leaves_the_training_as_it_is(tmp_path):
    trainers = {}
    for name, output in {"plain": "z", "switched": "z if self.training else z.softmax(1)"}.items():
        trainers[name] = opened(team(tmp_path / name, source(3, output)))
        trainers[name].train(0)
    assert trainers["switched"].learner.task.outputs == "probabilities"
    assert torch.equal(trainers["switched"].learner.x, trainers["plain"].learner.x)


def test_the_trial_leaves_buffers_as_they_are(tmp_path):
    normed = "def model(): return nn.Sequential(nn.utils.spectral_norm(nn.Linear(4, 3)), nn.Softmax(1))"
    task, model = built(tmp_path, source(3, "z") + normed)
    before = copy.deepcopy(model.state_dict())
    assert (doubt_about(task, model), task.outputs) == ("", "probabilities")
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_the_check_of_a_recorded_kind_takes_no_samples_from_a_stream(tmp_path):
    once = """
class Once(IterableDataset):
    rows = iter(torch.eye(3))
    def __iter__(self): return self.rows
def inputs(path): return Once()
"""
    assert predicted(with_record(team(tmp_path, GRADES.format("y", "batch[1]") + once), "logits"))["label"] == [*"012"]


def test_a_site_names_other_labels_that_the_swarm_has_not_recorded(tmp_path):
    task, model = built(tmp_path, source(3, "z", "ce(out, y // 10)", "10 * y"), outputs="logits")
    assert mentions(doubt_about(task, model), "exp(-loss) … define metric")


def test_an_unknown_label_in_an_evaluated_file_is_still_an_error(tmp_path):
    stored = stored_of(with_record(team(tmp_path, GRADES.format("y + 5", "batch[1]") + "classes = 'abc'"), "logits"))
    with pytest.raises(TrainerError, match="label 7"):
        evaluate_set(stored, stored.task.data(""), "all", 8)


def with_record(config, outputs):
    return msgspec.structs.replace(config, task=ComponentSpec("file", {**config.task.params, "outputs": outputs}))


@pytest.mark.parametrize(
    ("text", "recorded", "is_wrong"),
    [
        (source(1, "z", blocks=15), "probabilities", True),
        (source(1, "z", blocks=15), "log-probabilities", True),
        (source(1, "z.sigmoid()"), "logits", True),
        (FROM_ONE, "amounts", True),
        (source(1, "z", blocks=15), "logits", False),
        (source(1, "z") + "outputs = 'probabilities'", "probabilities", False),
        (source(1, "z[:, 0]", "F.mse_loss(out, t)"), "probabilities", False),
        (source(1, "z[:, 0]", "F.mse_loss(out, t)"), "amounts", False),  # a site whose counts are all 0 or 1
        (source(1, "z[:, 0]", "F.poisson_nll_loss(F.softplus(out), y, log_input=False)"), "amounts", False),
        (source(1, "z[:, 0]", "F.soft_margin_loss(out, t)", "y * 0 + 1"), "margins", False),  # a site with one class
    ],
)
def test_a_recorded_kind_stays_and_gets_a_notice_if_it_is_wrong(tmp_path, capsys, text, recorded, is_wrong):
    config, notices = with_record(team(tmp_path, text), recorded), Notices()

    def on_notice(event, detail):
        if isinstance(event, Topic) and event.name == "outputs":
            note_report(notices, event, detail)

    assert new_trainer(config, on_notice=on_notice).learner.task.outputs == recorded
    assert len(notices.all()) == is_wrong
    for notice in notices.all():
        assert mentions(notice.says, recorded)
        assert mentions(notice.do, "swarm new … --from")
    capsys.readouterr()
    predicted(config)
    assert ("--from" in capsys.readouterr().err) == is_wrong


SELECTIONS = {
    "hardest": "out.detach().view(len(y), -1)[:, 0].argsort()",
    "sorted": "y.argsort()",
    "reversed": "torch.arange(len(y)).flip(0)",
    "half": "torch.randperm(len(y))[:4]",
    "repeated": "torch.arange(len(y)).repeat(2)",
    "one class": "y == y.min()",
}


@pytest.mark.parametrize("selection", SELECTIONS)
@pytest.mark.parametrize(
    ("width", "loss", "given", "expected"),
    [
        (2, "ce(out[i], y[i])", "y", ("logits", "")),
        (3, "ce(model(x[i]), y[i])", "y", ("logits", "")),
        (3, "mixup(model, x[i], y[i], ce)", "y", ("logits", "")),
        (3, "ce(out[i], y[i] - 1)", "y + 1", ("logits", "from 1")),
        (3, "ce(out[i], y[i], ignore_index=255)", UNLABELLED.format(255), ("logits", "from 0")),
        (3, "ce(out[i], 2 - y[i])", "y", ("logits", "other")),
        (1, "with_logits(out[i, 0], t[i])", "y", ("logits", "")),
        (1, "F.mse_loss(out[i, 0], t[i])", "y", ("probabilities", "")),
    ],
)
def test_the_order_and_choice_of_samples_do_not_matter(tmp_path, selection, width, loss, given, expected):
    task, model = built(tmp_path, source(width, "z", f"(lambda i: {loss})({SELECTIONS[selection]})", given))
    assert bool(doubt_about(task, model)) == ("other" in expected)
    assert (task.outputs, task.labels) == expected


@pytest.mark.parametrize(
    ("loss", "labels"),
    [
        ("ce(out[y == 0], y[y == 0]) + ce(out[y == 1], y[y == 1])", ""),
        ("ce(out, out.argmax(1)) - out.log_softmax(1).gather(1, y[:, None]).mean()", ""),
        ("ce(out[y.argsort()], y[y.argsort()]) * (1 / (len(y.unique()) - 1))", ""),  # fails for a single label
        ("ce(out, 1 - y) * (1 / (len(y.unique()) - 1))", "other"),
        ("ce(out, y) + (out[y > 5] * x[y > 5, :2]).relu().sum()", ""),  # an empty factor
    ],
)
def test_labels_change_their_meaning_only_on_proof(tmp_path, loss, labels):
    task, model = built(tmp_path, source(2, "z", loss))
    assert bool(doubt_about(task, model)) == bool(labels)
    assert (task.outputs, task.labels) == ("logits", labels)


@pytest.mark.parametrize("steps", [30, 1100])
@pytest.mark.parametrize(("output", "loss"), [("loop({})", "bce(out, t)"), ("{}", "bce(loop(out), t)")])
def test_a_loop_is_not_followed_path_by_path(tmp_path, output, loss, steps):
    loop = f"def loop(p):\n    for _ in range({steps}): p = torch.stack([p, p, p, p]).mean(0)\n    return p"
    task, model = built(tmp_path, source(1, output.format("z[:, 0].sigmoid()"), loss) + loop)
    assert (doubt_about(task, model), task.outputs) == ("", "probabilities")


@pytest.mark.parametrize("function", ["outputs.bounds_of", "losses.signs_in"])
def test_an_error_of_the_analysis_is_reported(tmp_path, monkeypatch, function):
    monkeypatch.setattr(f"peer.train.conventions.{function}", lambda *_: 1 / 0)
    doubt = doubt_about(*built(tmp_path, source(1, "z.sigmoid()[:, 0]", "bce(out, t)")))
    assert mentions(doubt, "ZeroDivisionError … outputs")


@pytest.mark.parametrize("output", ["z, z", "dict(scores=z)", "self.memory"])
def test_a_model_that_only_its_loss_can_use_gets_no_notice(tmp_path, output):
    task, model = built(tmp_path, source(3, output) + "def loss(model, batch): return model.head.weight.sum()")
    assert (doubt_about(task, model), task.outputs) == ("", "")


@pytest.mark.parametrize("labels", ["other", "from 1"])
def test_wrongly_recorded_labels_get_a_notice(tmp_path, labels):
    task, model = built(tmp_path, source(2, "z", "ce(out.flip(0), y.flip(0))"), outputs="logits", labels=labels)
    assert mentions(doubt_about(task, model), f"{labels} … from 0 … --from")


def test_a_task_predicts_after_the_models_own_eval(tmp_path):
    own = """
class Reversing(nn.Sequential):
    sign = -1
    def forward(self, x): return self.sign * super().forward(x)
    def eval(self): self.sign = 1
def model(inner=model): return Reversing(inner())
"""
    assert predicted(team(tmp_path, FROM_ONE + own))["label"][:3] == ["1", "2", "3"]
