"""Metrics of whole sets, and micro-batches."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import torch
from torch import nn

from peer.errors import TrainerError
from peer.evaluation.metrics import EvaluationResult, Sums, name_of, total
from peer.tasks.table.task import TableTask
from peer.train.batches import sums_of
from peer.train.evaluation import measuring
from peer.train.evaluation.measuring import auc_of
from peer.train.evaluation.micro_batches import micro_batches, micro_batching, terms_of
from peer.train.trainer.rounds import Trainer
from tests.train.team import opened, team

RANKS = """
    def model():
        line = nn.Linear(1, 1)
        nn.init.ones_(line.weight)
        return line
    def data(path): return [(torch.tensor([i % 7 + i / 100]), torch.tensor([float(i % 20 == 19)])) for i in range(200)]
    def loss(model, batch): return nn.functional.binary_cross_entropy_with_logits(model(batch[0]), batch[1])
    seen = []
    def metric(model, batch):
        score, ill = model(batch[0])[:, 0], batch[1][:, 0] > 0
        seen.append(len(score))
        if not ill.any(): raise ValueError("only one class")
        return (score[ill][:, None] > score[~ill][None, :]).float().mean()
"""


def measured(folder: Path, source: str, **changes: object) -> EvaluationResult:
    """Return what the held-out data of a device says of the initial model."""
    trainer = opened(team(folder, source, **changes))
    found = trainer.learner.oracle.accuracy(trainer.learner.x).own
    assert found is not None
    return found


def test_an_own_metric_sees_the_whole_set_at_once(tmp_path: Path) -> None:
    config = team(tmp_path, RANKS)
    trainer = opened(config)
    module = trainer.learner.task._module  # type: ignore[union-attr]
    samples = list(trainer.learner.oracle._sets.held_out)  # type: ignore[attr-defined]
    x, y = (torch.stack(part) for part in zip(*samples, strict=True))
    found = trainer.learner.oracle.accuracy(trainer.learner.x).own
    assert found is not None
    assert module.seen[-1] == len(samples) > config.batch_size
    assert found.value == pytest.approx(float(module.metric(trainer.learner.model, (x, y))))
    assert (found.metric, found.parts) == ("metric", 1)


def test_a_set_that_is_too_large_for_a_metric_is_measured_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each part is from all over the set, and the operator hears of it once."""
    monkeypatch.setattr(measuring, "MAX_SAMPLES", 5)
    trainer = opened(team(tmp_path, RANKS.replace("if not ill.any()", "if False")))
    told: list[tuple[str, str]] = []
    oracle = trainer.learner.oracle
    oracle._on_notice, oracle._has_reported_parts = lambda *line: told.append(line), False  # type: ignore[attr-defined]
    found = [oracle.accuracy(trainer.learner.x).own for _ in range(2)]
    count = len(oracle._sets.held_out)  # type: ignore[attr-defined]
    assert found[0] is not None
    assert found[0].parts == -(-count // 5) > 1
    assert "parts" in found[0].in_words()
    assert [event for event, _ in told] == ["measured_in_parts"]
    numbers = [pick.numbers for pick in measuring.mixed_picks(10, 10, 4)]
    assert numbers == [[0, 3, 6, 9], [1, 4, 7], [2, 5, 8]]


def test_a_metric_that_adds_up_batches_itself(tmp_path: Path) -> None:
    """As those of torchmetrics: outputs and targets [N] of each batch, one value at the end, anew in each round."""
    source = """
        class WorstError:
            def __init__(self): self.reset()
            def reset(self): self.errors, self.batches = [], 0
            def update(self, outputs, targets):
                assert outputs.shape == targets.shape == (len(targets),)
                self.errors += (outputs - targets).abs().tolist()
                self.batches += 1
            def compute(self): return torch.tensor(-max(self.errors))
        metric = WorstError()
        def model(): return nn.Linear(4, 1)
        def data(path): return [(x, x.sum()) for x in pairs()[0]]
    """
    trainer = opened(team(tmp_path, source, batch_size=2))
    found = {trainer.learner.oracle.accuracy(trainer.learner.x).own for _ in range(2)}
    (one,) = found
    assert one is not None
    samples = list(trainer.learner.oracle._sets.held_out)  # type: ignore[attr-defined]
    errors = [abs(float(trainer.learner.model(x)[0].detach() - y)) for x, y in samples]
    assert one.value == pytest.approx(-max(errors))
    assert (one.metric, one.samples) == ("WorstError", len(samples))
    assert trainer.learner.task._module.metric.batches == -(-len(samples) // 2) > 1  # type: ignore[union-attr]


def test_a_metric_that_wants_other_outputs_says_which_it_got(tmp_path: Path) -> None:
    source = """
        class ForTwoClasses:
            def reset(self): pass
            def update(self, outputs, targets): outputs[targets.numel() + 1]
            def compute(self): return 0.0
        metric = ForTwoClasses()
        def data(path): return TensorDataset(*pairs())
    """
    with pytest.raises(TrainerError, match=r"ForTwoClasses .*outputs \(\d, 2\).*targets \(\d,\): IndexError"):
        opened(team(tmp_path, source))


def test_a_metric_has_the_name_that_its_team_gives_it(tmp_path: Path) -> None:
    assert measured(tmp_path, RANKS + "    metric_name = 'AUC'").metric == "AUC"


def test_a_metric_without_a_name_is_called_metric() -> None:
    def concordance() -> None:
        pass

    functions = (concordance, lambda: None, partial(concordance), Sums("mean", (1.0, 1.0)))
    assert [name_of(function) for function in functions] == ["concordance", "metric", "metric", "Sums"]


def test_an_empty_common_test_set_is_refused(tmp_path: Path) -> None:
    source = "def data(path): return [] if path.endswith('.csv') else list(zip(*pairs()))"
    config = team(tmp_path, source)
    (tmp_path / "test.csv").touch()
    config.task.params["test"] = str(tmp_path / "test.csv")
    with pytest.raises(TrainerError, match=r"test\.csv: .*no samples"):
        opened(config)


def test_sums_of_devices_are_those_of_all_samples() -> None:
    """R² around the mean of all targets, not around that of each device."""
    targets = [torch.tensor([1.0, 2.0, 3.0]), torch.tensor([11.0, 13.0])]
    answers = [torch.tensor([1.5, 2.0, 2.0]), torch.tensor([10.0, 13.0])]
    parts = [
        Sums("r2", (float((y - p).square().sum()), float(y.sum()), float(y.square().sum()), len(y)))
        for y, p in zip(targets, answers, strict=True)
    ]
    y, p = torch.cat(targets), torch.cat(answers)
    added = total(parts)
    assert added is not None
    assert added.value == pytest.approx(float(1 - (y - p).square().sum() / (y - y.mean()).square().sum()))
    assert Sums("r2", (1.0, 4.0, 16.0, 1.0)).value is None, "one target has no variance"
    right = total([Sums("mean", (3.0, 4.0)), Sums("mean", (1.0, 6.0))])
    assert right == Sums("mean", (4.0, 10.0))
    assert right.value == 0.4


def test_auc_of_each_class_against_the_others() -> None:
    labels = torch.tensor([0, 0, 1, 1, 1, -100])
    log_odds = torch.tensor([0.1, 0.4, 0.4, 0.3, 50.0, 9.0])
    scores = torch.stack([torch.zeros(6), log_odds], dim=1)
    assert auc_of(scores, labels) == pytest.approx((1 + 0.5 + 1 + 0 + 1 + 1) / 6)  # of 2 x 3 pairs, one is equal
    assert auc_of(scores[:2], labels[:2]) is None
    three = torch.tensor([[3.0, 0.0, 0.0], [0.0, 3.0, 0.0], [2.0, 0.0, 1.0], [0.0, 1.0, 3.0]]).log_softmax(1)
    assert auc_of(three, torch.tensor([0, 1, 2, 2])) == pytest.approx((1 + 1 + 1) / 3)


def test_a_model_in_pieces_gives_what_it_gives_at_once() -> None:
    class Scorer(nn.Module):
        def forward(self, x: torch.Tensor, labels: torch.Tensor | None = None) -> SimpleNamespace:
            calls.append(len(x))
            loss = None if labels is None else nn.functional.cross_entropy(x, labels)
            return SimpleNamespace(logits=x * 2, loss=loss, more=(x[:, 0], {"x": x}))

    calls: list[int] = []
    model, x = Scorer(), torch.randn(7, 3, generator=torch.Generator().manual_seed(1))
    labels = torch.tensor([0, 1, -100, -100, -100, 2, 1])
    whole = model(x=x, labels=labels)
    with micro_batching(model, 2):
        found = model(x=x, labels=labels)
    assert calls == [7, 2, 2, 2, 1]
    assert torch.equal(found.logits, whole.logits)
    assert torch.equal(found.more[1]["x"], x)
    assert float(found.loss) == pytest.approx(float(whole.loss))
    assert "forward" not in vars(model)


def test_r2_is_around_the_mean_of_the_measured_rows(tmp_path: Path) -> None:
    """The agreed mean is that of the founder's rows, and here it is far off."""
    rows = [(n % 7, 100 + n % 7 + n % 3) for n in range(40)]
    (tmp_path / "rows.csv").write_text("size,price\n" + "".join(f"{size},{price}\n" for size, price in rows))
    task = TableTask(TableTask.Config(target="price", numbers=("size",), hidden=(), mean=5.0, spread=2.0))
    model = task.model().eval()
    parts = []
    with torch.no_grad():
        for batch in torch.utils.data.DataLoader(task.data(str(tmp_path / "rows.csv")), 16, collate_fn=task.collate):
            parts.append((batch[1], model(batch[0]), sums_of(task.metric(model, batch))))
    y, p = (torch.cat([part[place].double() for part in parts]) for place in (0, 1))
    added = total(part[2] for part in parts)
    assert added is not None
    assert added.value == pytest.approx(float(1 - (y - p).square().sum() / (y - y.mean()).square().sum()))
    assert added.value < -100, "a model that is useless here"


# Batches in pieces: the same gradient, in less memory.


class Pair(NamedTuple):
    inputs: Any
    names: list[str]


def test_pieces_of_any_nesting() -> None:
    batch = {"x": torch.arange(5), "more": Pair((torch.zeros(5, 3), torch.ones(1, 7)), list("abcde")), "scale": 2.0}
    pieces = list(micro_batches(batch, 2))
    assert [piece["x"].tolist() for piece in pieces] == [[0, 1], [2, 3], [4]]
    assert [piece["more"].names for piece in pieces] == [["a", "b"], ["c", "d"], ["e"]]
    assert [piece["more"].inputs[0].shape for piece in pieces] == [(2, 3), (2, 3), (1, 3)]
    assert all(piece["more"].inputs[1].shape == (1, 7) and piece["scale"] == 2.0 for piece in pieces)
    assert list(micro_batches(batch, 5)) == [batch]


def test_two_samples_are_no_pair() -> None:
    pieces = list(micro_batches([torch.zeros(2, 4), torch.ones(2)], 1))
    assert [[part.shape for part in piece] for piece in pieces] == [[(1, 4), (1,)]] * 2


def test_a_batch_that_cannot_be_cut() -> None:
    """Texts laid end to end, and where each begins."""
    with pytest.raises(TrainerError, match=r"3 samples cannot be cut.*\(12,\)"):
        list(micro_batches([torch.zeros(3), torch.zeros(12)], 2))


def test_what_a_mean_loss_is_over() -> None:
    model, ignored = nn.Linear(1, 1), -100
    labels = torch.tensor([[1, 2, 3], [4, 5, ignored], [6, ignored, ignored]])
    assert terms_of([torch.zeros(3, 1), torch.zeros(3)], model) == 3
    assert terms_of([torch.zeros(3, 1), torch.tensor([1, 0, ignored])], model) == 2
    assert terms_of({"input_ids": labels, "labels": labels}, model) == 3
    model.config = SimpleNamespace(is_encoder_decoder=True)  # type: ignore[assignment]
    assert terms_of({"input_ids": labels, "labels": labels}, model) == 6


TEXTS = """
    class Language(nn.Module):
        def __init__(self):
            super().__init__()
            self.table = nn.Embedding(5, 5)
        def forward(self, ids, labels=None):
            from types import SimpleNamespace
            scores = self.table(ids)
            if labels is None:
                return SimpleNamespace(logits=scores)
            foretold, right = scores[:, :-1].flatten(0, 1), labels[:, 1:].flatten()
            return SimpleNamespace(logits=scores, loss=nn.functional.cross_entropy(foretold, right))
    def model(): return Language()
    def data(path):
        ids = torch.randint(5, (40, 6), generator=torch.Generator().manual_seed(1))
        ends = 1 + torch.arange(40) % 6
        labels = ids.masked_fill(torch.arange(6) >= ends[:, None], -100)
        return [{"ids": row, "labels": right} for row, right in zip(ids, labels)]
"""


@pytest.mark.parametrize("source", ["    def data(path): return TensorDataset(*pairs())", TEXTS])
def test_pieces_add_up_to_the_gradient_of_the_batch(source: str, tmp_path: Path) -> None:
    """By samples; by tokens where texts differ in length, and some have nothing to foretell."""
    found = []
    for micro_batch in (0, 3, 1):
        trainer = opened(team(tmp_path / str(micro_batch), source, micro_batch=micro_batch))
        loss = trainer.train(0).loss
        found.append((trainer.learner.x.clone(), loss))
    for x, loss in found[1:]:
        torch.testing.assert_close(x, found[0][0], rtol=1e-5, atol=1e-6)
        assert loss == pytest.approx(found[0][1], rel=1e-5)


FULL = """
    class Full(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(4, 2)
        def forward(self, x):
            if len(x) > {room}:
                raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 GiB.")
            return self.layer(x)
    def model(): return Full()
    def data(path): return TensorDataset(*pairs())
"""


def test_a_full_card_computes_smaller_pieces_and_says_so_once(tmp_path: Path) -> None:
    said: list[tuple[str, str]] = []
    config = team(tmp_path / "full", FULL.format(room=4))
    trainer = Trainer(config, on_notice=lambda event, detail: said.append((event, detail)))
    trainer.open()
    for number in range(2):
        loss = trainer.train(number).loss
        trainer.mix(number, number + 1, 0, [])
    assert [one for one in said if one[0] != "mixing_is_slower"] == [("memory_short", "4 samples are computed at once")]
    roomy = opened(team(tmp_path / "roomy", FULL.format(room=100)))
    roomy.train(0)
    roomy.mix(0, 1, 0, [])
    assert loss == pytest.approx(roomy.train(1).loss, rel=1e-5)


def test_a_card_too_small_for_one_sample(tmp_path: Path) -> None:
    trainer = opened(team(tmp_path, FULL.format(room=0).replace("if len(x)", "if self.training and len(x)")))
    with pytest.raises(torch.OutOfMemoryError):
        trainer.train(0)


def test_what_pieces_change_is_said(tmp_path: Path) -> None:
    said: list[tuple[str, str]] = []
    source = """
    def model(): return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    def data(path): return TensorDataset(*pairs())
    """
    config = team(tmp_path, source, micro_batch=2)
    Trainer(config, on_notice=lambda event, detail: said.append((event, detail))).open()
    assert [notice for notice in said if notice[0] != "mixing_is_slower"] == [  # without a compiler
        ("micro_batch", "2 samples are computed at once; batch normalisation sees no more of a batch"),
    ]


AMOUNTS = """
    def model(): return nn.Linear(4, 1)
    def data(path):
        x, _ = pairs(300)
        return TensorDataset(x, 200 + 50 * x.sum(1))
"""


def test_amounts_are_measured_by_r2(tmp_path: Path) -> None:
    """exp(-loss) would be 0 for every model of such amounts."""
    from sklearn.metrics import mean_squared_error, r2_score

    trainer = opened(team(tmp_path, AMOUNTS, local_steps=5))
    trainer.train(0)
    found = trainer.learner.oracle.accuracy(trainer.learner.x).own
    x, y = map(torch.stack, zip(*trainer.learner.oracle._sets.held_out, strict=True))  # type: ignore[attr-defined]
    given = trainer.learner.model(x).detach()
    assert found is not None
    assert found.metric == "R²"
    assert (found.value, found.loss) == pytest.approx((r2_score(y, given), mean_squared_error(y, given)), rel=1e-4)


def test_amounts_with_a_custom_loss_are_measured_by_that_loss(tmp_path: Path) -> None:
    source = AMOUNTS + "    def loss(model, batch): return 0 * model(batch[0]).sum() + 2"
    found = measured(tmp_path, source)
    assert (found.metric, found.loss) == ("exp(-loss)", 2.0)
