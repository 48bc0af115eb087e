"""`murmuration predict` and `evaluate`: with the newest model, on files of all sorts."""

import contextlib
import csv
import io
import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from peer.cli.main import EXIT_CONFIG, EXIT_FAILED, exit_code_of
from peer.config.swarm_file import MethodSettings
from peer.readers import spill
from peer.train.trainer.rounds import Trainer
from tests.cli.model.test_content import Says, says
from tests.cli.trained_device import file_task, make_device, output_of, trained
from tests.wording import mentions
from topology.registry import ComponentSpec

__all__ = ["says"]

CLASSES = ["=1+1", 'a "b",\nc', "-2.5"]
HEADING = ["label", "share", *(f"share {name}" for name in CLASSES)]
CODE = f"""
import csv
import torch
from torch import nn

classes = {CLASSES!r}
print("what a team's code prints is no answer")

def model():
    layer = nn.Linear(2, 3)
    layer.weight.data.copy_(torch.tensor([[5.0, 0.0], [0.0, 5.0], [-5.0, -5.0]]))
    return layer

def rows(path):
    with open(path, encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))

def data(path):
    samples = [(torch.tensor([float(row["a"]), float(row["b"])]), int(row["kind"])) for row in rows(path)]
    return torch.utils.data.DataLoader(samples, batch_size=3, shuffle=True)
"""
INPUTS = """
def inputs(path):
    return [torch.tensor([float(row["a"]), float(row["b"])]) for row in rows(path)]
"""
LABELLED = "a,b,kind\r\n" + "".join(f"{a},{a * a % 7 - 3},{a % 3}\r\n" for a in range(-5, 15))


def made(tmp_path: Path, code: str) -> tuple[Path, Trainer]:
    (tmp_path / "own.csv").write_text(LABELLED, newline="")
    folder = tmp_path / "clinic"
    with contextlib.redirect_stdout(None):
        return folder, trained(make_device(folder, file_task(folder, code), data=tmp_path / "own.csv"))


@pytest.fixture
def device(tmp_path: Path) -> tuple[Path, Trainer]:
    return made(tmp_path, CODE + INPUTS)


def rows_of(text: str) -> list[list[str]]:
    return list(csv.reader(io.StringIO(text, newline="")))


def test_each_row_has_its_answer_in_its_place(device: tuple[Path, Trainer], says: Says, tmp_path: Path) -> None:
    folder, trainer = device
    new = tmp_path / "new.csv"
    cells = [(n / 10, 0.5 - n / 10) for n in range(6)] + [(-1.0, -1.0)]
    new.write_text("\ufeffb,a\n" + "".join(f"{b},{a}\n" for a, b in cells), encoding="utf-8")
    shares = output_of(trainer, torch.tensor(cells)).softmax(1)
    heading, *answers = rows_of(says("predict", folder, new, "--each-class"))
    assert heading == HEADING
    assert torch.allclose(torch.tensor([list(map(float, row[2:])) for row in answers]), shares, rtol=1e-6)
    answers = [row[:2] for row in answers]
    shown = ["'=1+1", 'a "b",\nc', "-2.5"]  # a formula is text, a number is none
    assert [label for label, _ in answers] == [shown[place] for place in shares.argmax(1)]
    assert [float(share) for _, share in answers] == pytest.approx(shares.amax(1).tolist(), rel=1e-6)
    assert {label for label, _ in answers} == set(shown)
    lines = [json.loads(line) for line in says("predict", folder, new, "--json").splitlines()]
    assert [line["label"] for line in lines] == [CLASSES[place] for place in shares.argmax(1)]


@pytest.mark.slow
def test_from_standard_input_to_a_program_that_stops_listening(device: tuple[Path, Trainer], says: Says) -> None:
    folder, _ = device
    many = "a,b\n" + "1,2\n" * 20_000
    command = [sys.executable, "-m", "peer.cli.main", "predict", str(folder)]
    done = subprocess.run(["sh", "-c", '"$@" | head -n 2', "sh", *command], input=many, capture_output=True, text=True)
    assert done.stdout.startswith("label,share\n")
    assert done.stderr == "what a team's code prints is no answer\n"


@pytest.mark.parametrize("command", ["evaluate", "predict"])
def test_the_round_is_reported_beside_the_output(
    device: tuple[Path, Trainer], command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert exit_code_of([command, str(device[0]), str(tmp_path / "own.csv")]) == 0
    printed = capsys.readouterr()
    assert printed.err.endswith("model of round 1\n")
    assert "model of round" not in printed.out


def test_rows_without_what_is_to_be_predicted(says: Says, tmp_path: Path) -> None:
    folder, _ = made(tmp_path, CODE)
    assert rows_of(says("predict", folder, tmp_path / "own.csv", "--no-each-class"))[0] == ["label", "share"]
    (tmp_path / "new.csv").write_text("a,b\n1,2\n")
    line = CODE.splitlines().index(next(line for line in CODE.splitlines() if '"kind"' in line)) + 1
    assert says("predict", folder, tmp_path / "new.csv", code=EXIT_FAILED) == (
        f"murmuration: KeyError: 'kind' (team.py:{line} in data); if these rows lack the value to predict,"
        " define inputs(path) in team.py\n"
    )


def test_a_file_defines_its_answers(says: Says, tmp_path: Path) -> None:
    own = "def predict(model, batch): return [{'sum': row.sum(), 'text': '=a'} for row in batch]"
    folder, _ = made(tmp_path, CODE + INPUTS + own)
    (tmp_path / "new.csv").write_text("a,b\n1,2\n-40,2\n")
    assert rows_of(says("predict", folder, tmp_path / "new.csv")) == [["sum", "text"], ["3.0", "'=a"], ["-38.0", "'=a"]]


def test_amounts(says: Says, tmp_path: Path) -> None:
    code = (
        (CODE + INPUTS)
        .replace("layer = nn.Linear(2, 3)", "return nn.Linear(2, 1)")
        .replace('int(row["kind"])', 'float(row["b"])')
    )
    folder, trainer = made(tmp_path, code.replace("classes =", "names ="))
    (tmp_path / "new.csv").write_text("a,b\n1,2\n-40,2\n")
    expected = output_of(trainer, torch.tensor([[1.0, 2.0], [-40.0, 2.0]]))[:, 0].tolist()
    heading, *answers = rows_of(says("predict", folder, tmp_path / "new.csv"))
    assert heading == ["value"]
    assert [float(value) for (value,) in answers] == pytest.approx(expected, rel=1e-6)
    found = json.loads(says("evaluate", folder, tmp_path / "own.csv", "--json"))
    assert found["metric"] == "R²"
    assert found["loss"] > 0
    assert found["classes"] == []


def test_how_good_it_is_class_by_class(device: tuple[Path, Trainer], says: Says, tmp_path: Path) -> None:
    folder, trainer = device
    rows = [[float(cell) for cell in row] for row in rows_of(LABELLED)[1:]]
    guessed = output_of(trainer, torch.tensor([row[:2] for row in rows])).argmax(1).tolist()
    kinds = [int(row[2]) for row in rows]
    hits = [guess == kind for guess, kind in zip(guessed, kinds, strict=True)]
    found = json.loads(says("evaluate", folder, tmp_path / "own.csv", "--json"))
    assert (found["samples"], found["metric"], found["value"]) == (20, "accuracy", sum(hits) / 20)
    for number, row in enumerate(found["classes"]):
        right = sum(hit for hit, kind in zip(hits, kinds, strict=True) if kind == number)
        assert row["name"] == CLASSES[number]
        assert row["samples"] == kinds.count(number)
        assert row["recall"] == right / kinds.count(number)
        assert row["precision"] == (right / guessed.count(number) if number in guessed else None)
        assert row["f1"] == 2 * right / (kinds.count(number) + guessed.count(number))
    shown = says("evaluate", folder, tmp_path / "own.csv")
    assert f"accuracy {sum(hits) / 20:.4g} on {tmp_path / 'own.csv'} (20 samples)" in shown
    assert "precision" in shown


@pytest.mark.parametrize(
    ("common", "is_terminal", "advises"), [(50, True, True), (50, False, False), (10, True, False)]
)
def test_a_person_is_advised_of_a_threshold_for_rare_classes(
    device: tuple[Path, Trainer],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    common: int,
    is_terminal: bool,
    advises: bool,
) -> None:
    (tmp_path / "test.csv").write_text("a,b,kind\n" + "1,0,0\n" * common + "0,1,1\n" * 10)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    assert exit_code_of(["evaluate", str(device[0]), str(tmp_path / "test.csv")]) == 0
    assert ("threshold" in capsys.readouterr().err) == advises


def test_without_a_file_the_usual_sets_are_named(device: tuple[Path, Trainer], says: Says, tmp_path: Path) -> None:
    assert "held out here (" in says("evaluate", device[0])
    trained(make_device(tmp_path / "digits", ComponentSpec("digits-mlp", {"hidden": 4})))
    assert "on the common test set (497 samples)" in says("evaluate", tmp_path / "digits")
    refused = says("evaluate", tmp_path / "digits", tmp_path / "own.csv", code=EXIT_FAILED)
    assert mentions(refused, "'digits-mlp' … reads no files")


def test_code_without_consent_does_not_run(says: Says, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    folder = tmp_path / "clinic"
    make_device(folder, file_task(folder, f"open({str(mark)!r}, 'w')\n" + CODE), trusts=False)
    for words in (["export", folder, "-o", tmp_path / "out"], ["evaluate", folder], ["predict", folder, folder]):
        assert "consent: murmuration run" in says(*words, code=EXIT_CONFIG)
    assert not mark.exists()


def test_a_table_as_people_save_it(says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The task `table`: other separators, order, case, blanks, and no target give the answers of the clean file."""
    own = tmp_path / "own.csv"
    own.write_text(
        "Size,Colour,Kind\n"
        + "".join(f"{n},{'red' if n % 2 else 'blue'},{'=A' if n > 9 else 'b'}\n" for n in range(20))
    )
    params = {"target": "Kind", "classes": ["=A", "b"], "numbers": ["Size"], "categories": {"Colour": ["red", "blue"]}}
    trained(make_device(tmp_path / "shop", ComponentSpec("table", params), data=own), rounds=3)
    clean, odd = tmp_path / "clean.csv", tmp_path / "odd.csv"
    clean.write_text("Size,Colour,Kind\n1.5,red,b\n19,blue,=A\n,red,b\n3,green,b\n")
    odd.write_bytes("\ufeff colour ; SIZE \r\nred;1,5\r\n\r\n Blue ;19\r\nred;\r\ngreen;3\r\n;\r\n".encode())
    expected = rows_of(says("predict", tmp_path / "shop", clean))
    assert rows_of(says("predict", tmp_path / "shop", odd)) == expected
    assert len(expected) == 5
    assert {label for label, *_ in expected[1:]} == {"'=A", "b"}

    first, *rows = clean.read_text().splitlines(keepends=True)
    for number, part in enumerate([rows[:1], rows[1:]]):
        (tmp_path / f"part{number}.csv").write_text("".join([first, *part]))
    monkeypatch.setattr(spill, "TABLE_SHARE", 0.0)  # too much for the memory
    assert rows_of(says("predict", tmp_path / "shop", tmp_path / "part*.csv")) == expected


def test_a_table_gives_each_probability_and_copies_ids_as_they_are(says: Says, tmp_path: Path) -> None:
    own = tmp_path / "own.csv"
    own.write_text("size,kind\n" + "".join(f"{n},{'abc'[n % 3]}\n" for n in range(20)))
    params = {"target": "kind", "classes": ["a", "b", "c"], "numbers": ["size"]}
    trained(
        make_device(
            tmp_path / "shop", ComponentSpec("table", params), data=own, method=MethodSettings(site_weights="rows")
        ),
        rounds=1,
    )
    ids = ["007", "", "=1+1", "a,b", *map(str, range(3000))]  # more than one batch
    new = tmp_path / "new.csv"
    new.write_text("Case,size\n" + "".join(f'"{name}",{place % 20}\n' for place, name in enumerate(ids)))
    heading, *answers = rows_of(says("predict", tmp_path / "shop", new, "--id", "case"))
    assert heading == ["label", "share", "share a", "share b", "share c", "case"]
    assert [row[-1] for row in answers] == ["007", "", "'=1+1", *ids[3:]]
    assert [row[:-1] for row in answers[:20]] == [row[:-1] for row in answers[2980:3000]]
    assert sum(map(float, answers[0][2:5])) == pytest.approx(1, abs=1e-6)
    assert all(float(f"{float(cell):.7g}") == float(cell) for row in answers[:20] for cell in row[1:5])
    last = json.loads(says("predict", tmp_path / "shop", new, "--id", "case", "--json").splitlines()[-1])
    assert (list(last), last["case"]) == (heading, "2999")
    assert "'patient'" in says("predict", tmp_path / "shop", new, "--id", "patient", code=EXIT_CONFIG)
