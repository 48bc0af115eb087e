"""`murmuration audit`: what comes out of a device's next message, while nothing of the device changes."""

import json
import random
import re
import stat
from pathlib import Path

import numpy as np
import pytest

from peer.cli.model.audit_view import meaning, records_meaning
from peer.config.swarm_file import MethodSettings, PrivacySettings, RoundSettings
from peer.core.sources import Source
from peer.evaluation.audits import AuditResult, RecordCount, RecordTest
from tests.cli.trained_device import file_task, make_device, trained
from tests.wording import mentions
from topology.registry import ComponentSpec

ONE_SAMPLE = MethodSettings(local_steps=1, batch_size=1)
DIGITS = ComponentSpec("digits-mlp", {"hidden": 8})
WORDS = """
import torch
from types import SimpleNamespace
from torch import nn

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.last = nn.Embedding(50, 4), nn.Linear(4, 2)

    def forward(self, input_ids, labels=None):
        logits = self.last(self.words(input_ids).mean(dim=1))
        loss = None if labels is None else nn.functional.cross_entropy(logits, labels)
        return SimpleNamespace(loss=loss, logits=logits)

def model():
    return Model()

def data(path):
    return [{"input_ids": [i % 9, 20 + i % 5, 7], "labels": i % 2} for i in range(40)]
"""

IMAGES = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.Sigmoid(), nn.Flatten(), nn.Linear(72, 2))

def data(path):
    return [(torch.full((1, 8, 8), i / 40), i % 2) for i in range(40)]
"""


WIDE = """
import torch
from sklearn.datasets import load_digits
from torch import nn

def model():
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

def data(path):
    x, y = (torch.tensor(part[:40]) for part in load_digits(return_X_y=True))
    return torch.utils.data.TensorDataset(x.float() / 16, y)
"""


@pytest.fixture(autouse=True)
def few_rounds(monkeypatch):
    monkeypatch.setattr("peer.inference.dry_rounds.ROUNDS", 2)


@pytest.fixture
def wide(says, monkeypatch):
    """Return a function that audits a wide perceptron under a method."""
    monkeypatch.setattr("peer.cli.model.audit._why_no_attack", lambda _: "it takes long")

    def audit(privacy=None, swarm=None, **method):
        Path("none").touch()
        task, data = file_task(Path("one"), WIDE), Path("none").absolute()
        settings = MethodSettings(local_steps=2, **method)
        make_device(Path("one"), task, data=data, method=settings, privacy=privacy or PrivacySettings(), **swarm or {})
        before = files(Path("one"))
        said = says("audit", "one")
        assert files(Path("one")) == before
        return said

    return audit


def recognisable(said, source):
    return tuple(map(int, re.search(rf"{source.value} +(\d+) of \d+ +(\d+) of [1-9]", said).groups()))


@pytest.mark.parametrize("is_exact", [True, False])
def test_records_are_found_in_exact_squares_but_not_in_coarse_ones(wide, monkeypatch, is_exact):
    if is_exact:
        monkeypatch.setattr("aggregation.algorithms.shared_squares.make_coarse", lambda squares, *_, **__: squares)
    said = wide(step=ComponentSpec("adam"), squares_every=2)
    used, unused = recognisable(said, Source.SQUARES)
    assert (used > 0, unused) == (is_exact, 0)


@pytest.mark.parametrize("decay", [0.0, 0.1])
def test_records_are_found_in_the_weights_of_momentum_sgd(wide, decay):
    said = wide(step=ComponentSpec("sgd", {"lr": 0.01, "momentum": 0.9, "weight_decay": decay}))
    used, unused = recognisable(said, Source.MODEL)
    assert used > unused == 0
    assert mentions(said, "can recognise single records")
    assert "--epsilon" in said


def test_records_are_found_in_changes_of_four_bits(wide):
    step = ComponentSpec("sgd", {"lr": 0.01, "momentum": 0.9})
    in_hops = {"topology": ComponentSpec("hops"), "rounds": RoundSettings(quorum=1.0)}
    said = wide(swarm=in_hops, step=step, codec=ComponentSpec("half"), changes=True)
    used, unused = recognisable(said, Source.MODEL)
    assert used > unused == 0


def test_no_record_is_found_under_epsilon_and_no_budget_is_spent(wide, monkeypatch):
    rng = random.Random(1)
    monkeypatch.setattr("peer.train.private.budget.fresh_seed", lambda: rng.randbytes(32))
    said = wide(PrivacySettings(epsilon=3.0), step=ComponentSpec("sgd", {"lr": 0.01, "momentum": 0.9}))
    assert recognisable(said, Source.MODEL) == (0, 0)


def test_that_result_is_due_to_the_noise(wide, monkeypatch):
    rng = random.Random(1)
    monkeypatch.setattr("peer.train.private.budget.fresh_seed", lambda: rng.randbytes(32))
    monkeypatch.setattr("peer.train.private.oracle.normal", lambda _, count: np.zeros(count))
    used, unused = recognisable(wide(PrivacySettings(epsilon=3.0)), Source.MODEL)
    assert used > unused == 0


def test_a_part_that_no_searched_round_contains_is_named(wide):
    assert f"Not searched for records: {Source.SQUARES.value}" in wide(step=ComponentSpec("adam"), squares_every=3)


def test_no_verdict_reassures_without_a_search_or_accuses_against_the_control():
    assert "may show records" in records_meaning(RecordTest(why_not="it is a script"))
    assert "cannot tell" in records_meaning(RecordTest(used=90, unused=10, counts=(RecordCount("x", 9, 1),)))


def files(folder):
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in folder.rglob("*") if path.is_file()}


def audited(says, folder, *words):
    return json.loads(says("audit", str(folder), "--seconds", "1", "--json", *words))


def test_a_single_sample_comes_back_as_it_is(says):
    trained(make_device(Path("one"), DIGITS, method=ONE_SAMPLE), rounds=2)
    before = files(Path("one"))
    found = audited(says, "one")
    assert (found["round"], found["steps"], found["samples"], found["kind"]) == (2, 1, 1, "image")
    assert found["error"] < 1e-6 < 0.02 < found["by_chance"]
    assert files(Path("one")) == before


def test_samples_of_all_local_steps_are_counted_where_a_rule_changes_their_number(says):
    count = ComponentSpec("between", {"least": 3})
    make_device(Path("one"), DIGITS, method=MethodSettings(local_steps=1, batch_size=1, step_count=count))
    found = audited(says, "one")
    assert (found["steps"], found["samples"]) == (3, 3)


def test_noise_hides_it(says):
    make_device(Path("one"), DIGITS, method=ONE_SAMPLE, privacy=PrivacySettings(noise=1.0))
    found = audited(says, "one")
    assert found["is_private"]
    assert found["error"] > 0.5 * found["by_chance"]


def test_people_see_a_picture_that_others_cannot_read(says):
    make_device(Path("one"), DIGITS, method=ONE_SAMPLE)
    said = says("audit", "one", "--seconds", "1")
    assert mentions(said, "can rebuild … noise")
    picture = Path("one/audit.png")
    assert picture.read_bytes().startswith(b"\x89PNG")
    assert stat.S_IMODE(picture.stat().st_mode) == 0o600


def test_rows_of_a_table_are_shown_side_by_side(says):
    rows = "".join(f"{20 + i},{'fm'[i % 2]},{i % 3 // 2}\n" for i in range(200))
    Path("ill.csv").write_text(f"age,sex,ill\n{rows}")
    params = {"target": "ill", "classes": ["0", "1"], "numbers": ["age"], "categories": {"sex": ["f", "m"]}}
    make_device(Path("clinic"), ComponentSpec("table", params), data=Path("ill.csv").absolute(), method=ONE_SAMPLE)
    lines = [line.split() for line in says("audit", "clinic", "--seconds", "1").splitlines()]
    assert ["age", "sex"] in lines
    (real,), (rebuilt,) = ([line[1:] for line in lines if line[:1] == [name]] for name in ("row", "rebuilt"))
    assert real == rebuilt


def test_the_table_model_of_new_swarms_is_audited_although_numbers_are_missing(says):
    Path("ill.csv").write_text("age,weight,sex,blood,ill\n" + "".join(f"{20 + i},,m,b,{i % 2}\n" for i in range(200)))
    params = {
        "target": "ill",
        "classes": ["0", "1"],
        "numbers": ["age", "weight"],
        "categories": {"sex": ["f", "m"], "blood": ["a", "b"]},
        "spares": 8,
        "with_linear": True,
    }
    make_device(Path("clinic"), ComponentSpec("table", params), data=Path("ill.csv").absolute(), method=ONE_SAMPLE)
    lines = [line.split() for line in says("audit", "clinic", "--seconds", "1").splitlines()]
    assert ["age", "weight", "blood", "sex"] in lines
    (real,), (rebuilt,) = ([line[1:] for line in lines if line[:1] == [name]] for name in ("row", "rebuilt"))
    assert real[1:] == ["-", "b", "m"]
    assert real == rebuilt


def test_the_network_of_a_table_is_audited(says, monkeypatch):
    monkeypatch.setattr("peer.inference.audit.MIN_ITERATIONS", 1)
    monkeypatch.setattr("peer.inference.audit.MAX_ITERATIONS", 2)
    Path("ill.csv").write_text("age,sex,ill\n" + "".join(f"{20 + i},m,{i % 2}\n" for i in range(200)))
    params = {"target": "ill", "classes": ["0", "1"], "numbers": ["age"], "categories": {"sex": ["f", "m"]}}
    task = ComponentSpec(
        "table", params | {"with_linear": True, "embeds": True, "quantiles": {"age": [20.0, 120.0, 219.0]}}
    )
    make_device(Path("clinic"), task, data=Path("ill.csv").absolute(), method=ONE_SAMPLE)
    said = says("audit", "clinic", "--seconds", "60")
    (real,) = (line.split() for line in said.splitlines() if line.startswith("row "))
    assert recognisable(said, Source.MODEL)[0] > 0
    assert real[2] == "m"


def test_images_behind_a_convolution_are_searched_for(says, monkeypatch):
    monkeypatch.setattr("peer.inference.audit.MIN_ITERATIONS", 1)
    monkeypatch.setattr("peer.inference.audit.MAX_ITERATIONS", 5)
    task = file_task(Path("images"), IMAGES)
    Path("none").touch()
    make_device(Path("images"), task, data=Path("none").absolute(), method=ONE_SAMPLE)
    found = audited(says, "images", "--seconds", "60")
    assert found["kind"] == "image"
    assert [attempt["name"] for attempt in found["attempts"]] == ["dlg", "sme"]


def test_words_of_texts_are_named(says):
    task = file_task(Path("texts"), WORDS)
    Path("none").touch()
    make_device(Path("texts"), task, data=Path("none").absolute(), method=MethodSettings(batch_size=8))
    found = audited(says, "texts")
    assert found["kind"] == "text"
    assert found["error"] == 1.0
    assert found["by_chance"] == pytest.approx(14 / 50)


def test_where_audits_do_not_carry_one_line_says_so(says):
    make_device(Path("copies"), DIGITS, method=MethodSettings(algorithm=ComponentSpec("choco")))
    assert mentions(says("audit", "copies"), "algorithm 'choco' sends something else")


@pytest.mark.parametrize(("num_persons", "has_sums"), [(30, False), (300, True)])
def test_shared_figures_are_listed_with_persons_not_rows(says, num_persons, has_sums):
    rows = (f"p{i // 6},{20 + i % 50},{i if i < 120 else ''},{i % 97}\n" for i in range(6 * num_persons))
    Path("cost.csv").write_text("patient,age,marker,cost\n" + "".join(rows))
    params = {"target": "cost", "numbers": ["age", "marker"], "person": "patient", "with_linear": True}
    make_device(Path("clinic"), ComponentSpec("table", params), data=Path("cost.csv").absolute(), method=ONE_SAMPLE)
    figures = {Source(one["name"]): one for one in audited(says, "clinic")["figures"]}
    assert figures[Source.MODEL]["persons"] + figures[Source.VOTES]["persons"] == num_persons
    assert 10 < figures[Source.COLUMN_MOMENTS]["persons"] <= 20, "only they have the marker"
    assert bool(figures[Source.HELD_OUT]["why_withheld"]) != has_sums
    assert not list(Path("clinic").rglob("released-*"))


@pytest.mark.parametrize(
    ("error", "is_private", "says"),
    [
        (0.001, False, "almost as it is; noise"),
        (0.05, True, "a good part .* more noise"),
        (0.1, False, "does not prove"),
    ],
)
def test_what_the_figures_mean(error, is_private, says):
    found = AuditResult(
        kind="image", round=1, steps=1, samples=1, searched=1, error=error, by_chance=0.1, is_private=is_private
    )
    assert re.search(says, meaning(found))
