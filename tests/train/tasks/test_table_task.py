"""Learn from tables: the columns that are agreed on, what a device's file may hold, and what comes of it."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from peer.errors import ConfigError
from peer.readers import spill
from peer.tasks.table.task import TableTask
from peer.train.local_task import LocalTask
from peer.train.task import tasks
from tests.train.sites import accuracies, site
from tests.wording import mentions
from topology.errors import BadParameterError
from topology.registry import ComponentSpec

SCHEMA: dict[str, Any] = {
    "target": "outcome",
    "classes": ["ill", "well"],
    "numbers": ["age"],
    "dates": ["seen"],
    "categories": {"sex": ["f", "m"]},
}
TABLE = "sex,age,seen,outcome\nf,34,1970-01-02,well\nm,,,ill\nX,51,1970-01-03,Ill \n,7,1970-01-01,\n"


def task(**changes: Any) -> LocalTask:
    built = tasks.build("table", {**SCHEMA, **changes})
    assert isinstance(built, LocalTask)
    return built


def in_file(folder: Path, text: str, name: str = "table.csv") -> str:
    (folder / name).write_text(text)
    return str(folder / name)


def answers(*given: str) -> Any:
    """Answer a founder's questions: with what is given, then with what is proposed."""
    left = list(given)

    def ask(question: str, proposed: str, parameter: str = "") -> str:
        asked.append(question)
        return left.pop(0) if left else proposed

    asked: list[str] = []
    ask.asked = asked  # type: ignore[attr-defined]
    return ask


def test_a_terminal_shows_unlisted_categories_only_if_they_may_replace_a_listed_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    people = TableTask(TableTask.Config(target="ill", classes=("no", "yes"), categories={"sex": ("f", "m")}))
    people.data(in_file(tmp_path, "sex,ill\nf,no\nm,yes\nx,no\n"))
    assert not capsys.readouterr().err
    people.data(in_file(tmp_path, "sex,ill\nw,no\nm,yes\n"))
    assert "unlisted" in capsys.readouterr().err


def test_one_line_sums_up_the_rare_categories_of_several_columns(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    listed = dict.fromkeys("abc", ("u", "v"))
    people = TableTask(TableTask.Config(target="ill", classes=("no", "yes"), categories=listed))
    people.data(in_file(tmp_path, "a,b,c,ill\n" + "u,u,u,no\nv,v,v,yes\n" * 20 + "x,y,u,no\nz,u,u,no\n"))
    (line,) = capsys.readouterr().err.splitlines()
    assert mentions(line, "3 cells in 2 columns … unlisted … 'a' (x), 'b' (y)")
    people.data(in_file(tmp_path, "a,b,c,ill\n" + "u,u,u,no\nv,u,u,yes\n" * 20 + "x,y,z,no\n"))
    (line,) = capsys.readouterr().err.splitlines()
    assert mentions(line, "3 cells in 3 columns … 'b' (y), 'c' (z), 'a' (x)"), "b and c lack a listed category"


def test_rows_are_numbers_dates_and_categories_with_a_class(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    samples = task().data(in_file(tmp_path, TABLE))
    inputs, targets = samples[:]
    np.testing.assert_array_equal(inputs, [[34, 1, 0], [np.nan, np.nan, 1], [51, 2, 2]])
    assert targets.tolist() == [1, 0, 0]
    notes = capsys.readouterr().err
    assert mentions(notes, "1 rows without 'outcome' … left out")
    assert mentions(notes, "column 'sex': 1 rows … unlisted … learned too: X")


def test_rows_to_predict_from_need_no_target_and_stay_in_order(tmp_path: Path) -> None:
    whole = task().unlabelled(in_file(tmp_path, TABLE))
    without = task().unlabelled(
        in_file(tmp_path, "seen,SEX,age\n1970-01-02,f,34\n,m,\n1970-01-03,X,51\n1970-01-01,,7\n")
    )
    assert whole[3].tolist() == [7, 0, -2]
    torch.testing.assert_close(whole[:], without[:], equal_nan=True)


def test_an_empty_row_to_predict_from_has_its_place(tmp_path: Path) -> None:
    rows = task().unlabelled(in_file(tmp_path, "seen,sex,age\n1970-01-02,f,34\n,,\n1970-01-01,,7\n,,\n"))
    assert len(rows) == 3
    assert rows[2].tolist() == [7, 0, -2]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TABLE.replace("age", "years"), r"no column 'age'.*sex, years, seen, outcome"),
        (TABLE.replace("well", "wel"), r"column 'outcome': 'wel' .*ill, well"),
        (TABLE.replace("34", "34 years"), "column 'age': '34 years'"),
    ],
)
def test_a_file_that_does_not_fit_is_refused_in_one_line(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message):
        task().data(in_file(tmp_path, text))


def test_the_model_takes_what_is_missing_for_the_mean_and_has_a_column_for_others(tmp_path: Path) -> None:
    learned = task(hidden=[])
    model = learned.model()
    columns = model[0]
    inputs, targets = learned.data(in_file(tmp_path, TABLE))[:]
    columns.set_local(torch.tensor([[42.5, 1.5], [4.0, 1.0]]))
    learned.loss(model.train(), (inputs, targets)).backward()
    shown = columns.eval()(inputs)
    assert shown[:, 2:4].tolist() == [[0, 0], [1, 1], [0, 0]], "missing numbers"
    assert shown[:, 4:].tolist() == [[1, 0, 0], [0, 1, 0], [0, 0, 1]], "f, m, other"
    torch.testing.assert_close(columns.norm.running_mean, torch.tensor([42.5, 1.5]))
    torch.testing.assert_close(shown[1, :2], torch.zeros(2))


def test_training_normalises_by_what_was_seen_before_not_by_the_batch_alone() -> None:
    """A device where all are old must not take them for average: others measure by the same mean."""
    columns = task().model()[0].train()
    young, old = (torch.tensor([[age, 0.0, 0.0], [age + 2, 0.0, 0.0]]) for age in (30.0, 70.0))
    columns.set_local(torch.tensor([[31.0, 0.0], [2.0, 0.0]]))
    columns(young)
    columns.set_local(torch.tensor([[71.0, 0.0], [2.0, 0.0]]))
    assert columns(old)[:, 0].mean() > 0.5


def test_an_outlier_is_no_more_than_ten_deviations_away() -> None:
    columns = task().model()[0].eval()
    assert columns(torch.tensor([[1e30, -1e30, -2.0]]))[0].tolist() == [10, -10, 0, 0, 0, 0, 0]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"numbers": ["age", "Age "]}, "'Age ' is named twice"),
        ({"numbers": ["outcome"]}, "'outcome' is named twice"),
        ({"categories": {"sex": ["f", "f "]}}, "sex: 'f ' is named twice"),
        ({"classes": ["ill"]}, "at least two"),
        ({"numbers": [], "dates": [], "categories": {}}, "name a column"),
        ({"spread": 0}, "spread"),
    ],
)
def test_a_schema_that_makes_no_sense_is_refused(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(BadParameterError, match=message):
        tasks.check("table", {**SCHEMA, **changes})


def test_a_schema_is_looked_at_without_torch() -> None:
    program = (
        f"import sys; from peer.train.task import tasks; tasks.check('table', {SCHEMA}); print('torch' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == "False"


def patients(folder: Path, count: int = 60) -> str:
    kinds = ("Rome", "Oslo", "Bonn")
    rows = [
        f"{n},P{n}x,{20 + n % 50},2024-01-{1 + n % 28:02},{kinds[n % 3] if n else 'Ville'},{1000 * n},ok,{n % 2}"
        for n in range(count)
    ]
    return in_file(folder, "\n".join(["patient_id,name,age,seen,town,cost,state,outcome", *rows]))


def test_a_founder_is_proposed_the_columns_and_sees_what_members_will_see(tmp_path: Path) -> None:
    ask = answers()
    proposed = tasks.piece("table").propose(patients(tmp_path), ask)  # type: ignore[union-attr]
    assert proposed == {
        "target": "outcome",
        "classes": ["0", "1"],
        "numbers": ["age", "cost"],
        "zero_or_one": [],
        "dates": ["seen"],
        "time_zones": {"seen": "local"},
        "categories": {"town": ["Bonn", "Oslo", "Rome"]},  # Ville is one person's
        "spares": 8,
        "person": "patient_id",
        "with_linear": True,
        "embeds": True,
    }
    assert "town: Bonn, Oslo, Rome" in ask.asked[-1]
    assert "Ville" not in "".join(ask.asked)
    tasks.check("table", TableTask.completed(proposed, patients(tmp_path)))


def test_a_founder_sees_why_columns_are_left_out(tmp_path: Path) -> None:
    rows = "".join(f"{n},{n * 7 % 50},,ok,12/1/{n % 90 + 10},{'ab'[n % 2]}\n" for n in range(60))
    path = in_file(tmp_path, f"row,age,note,state,seen,kind\n{rows}")
    ask = answers()
    proposed = tasks.piece("table").propose(path, ask)  # type: ignore[union-attr]
    assert proposed == {
        "target": "kind",
        "classes": ["a", "b"],
        "numbers": ["age"],
        "zero_or_one": [],
        "with_linear": True,
        "embeds": True,
    }
    assert ask.asked[-1].splitlines()[2:] == [
        "Not used:",
        "  row: only numbers the rows",
        "  note: empty",
        "  state: the same in all rows",
        "  seen: has dates whose year has only two digits: '12/1/10'",
        "Columns to ignore (- for none)",
    ]


def test_a_price_that_could_be_two_is_asked_about(tmp_path: Path) -> None:
    rows = "".join(f'"{1 + n % 3},4",1.{700 + 7 * n},{"ab"[n % 2]}\n' for n in range(30))
    path = in_file(tmp_path, f"pumps,price,kind\n{rows}")
    propose = tasks.piece("table").propose  # type: ignore[union-attr]
    with pytest.raises(ConfigError, match=r":2: column 'price': is 1.700 1700 or 1.700\?"):
        propose(path, answers())
    assert propose(path, answers("kind", "a, b", "price"))["numbers"] == ["pumps"]


def test_an_id_is_not_listed_among_the_columns_that_members_see(tmp_path: Path) -> None:
    rows = [f"{n * 7919 % 1000},{20 + n % 50},{n % 2}" for n in range(60)]
    ask = answers()
    proposed = tasks.piece("table").propose(in_file(tmp_path, "\n".join(["patient_id,age,outcome", *rows])), ask)
    assert proposed["numbers"] == ["age"]
    assert "  numbers: age\nIds, which the model does not use if you ignore them: patient_id\n" in ask.asked[-1]


def test_a_founder_may_say_otherwise(tmp_path: Path) -> None:
    propose = tasks.piece("table").propose  # type: ignore[union-attr]
    path = patients(tmp_path)
    amount = propose(path, answers("Cost", "amount", "town, patient_id"))
    assert amount == {
        "target": "cost",
        "mean": 30_000,
        "spread": 20_000,
        "numbers": ["age", "outcome"],
        "zero_or_one": ["outcome"],
        "person": "patient_id",
        "dates": ["seen"],
        "time_zones": {"seen": "local"},
        "with_linear": True,
        "embeds": True,
    }
    assert propose(path, answers("town", "Rome, Oslo, Bonn, Paris", "-"))["classes"] == [
        "Rome",
        "Oslo",
        "Bonn",
        "Paris",
    ]
    for given, message in (
        (["costs"], "no column 'costs' to choose; choose one of: patient_id, name"),
        (["name"], "too many different values"),
        (["outcome", "class", "0"], "two classes"),
        (["outcome", "class", "0, 1", "costs"], "no column 'costs' to leave out"),
    ):
        with pytest.raises(ConfigError, match=message):
            propose(path, answers(*given))


def test_more_rows_than_memory_has_room_for_are_read_from_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "age,seen,sex,outcome\n" + "".join(f"{n},,f,{'ill' if n % 2 else 'well'}\n" for n in range(3000))
    for name in "abc":
        in_file(tmp_path, text, f"{name}.csv")
    whole = task().data(str(tmp_path))
    monkeypatch.setattr(spill, "memory_bytes", lambda: 800_000)
    mapped = task().data(str(tmp_path))
    assert len(whole) == len(mapped) == 9000
    torch.testing.assert_close(mapped[:], whole[:], rtol=0, atol=0, equal_nan=True)
    assert (mapped.hashes() == whole.hashes()).all()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "gone"))
    with pytest.raises(ConfigError, match="set TMPDIR"):
        task().data(str(tmp_path))


@pytest.mark.parametrize(
    ("own", "limits"),
    [
        ("0::/", {"memory.max": "4096"}),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.high": "4096"}),
        ("4:memory:/docker/1\n1:cpu:/", {"memory/memory.limit_in_bytes": "4096"}),
    ],
)
def test_the_limit_of_a_container_counts_as_its_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own: str, limits: dict[str, str]
) -> None:
    for name, content in {**limits, "own": own}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    monkeypatch.setattr("peer.system.cgroups.CGROUPS", tmp_path)
    monkeypatch.setattr("peer.system.cgroups.OWN_CGROUPS", tmp_path / "own")
    assert spill.memory_bytes() == 4096


def wine(folder: Path) -> tuple[ComponentSpec, list[Path]]:
    """Write three files of scikit-learn's wine, each without one of the three kinds, and a common test set."""
    from sklearn.datasets import load_wine

    data = load_wine()
    order = np.random.RandomState(0).permutation(len(data.target))
    names = [name.replace("/", " per ") for name in data.feature_names]

    def written(name: str, chosen: Any) -> Path:
        lines = [",".join([*map(str, data.data[n]), f"kind {data.target[n]}"]) for n in chosen]
        return Path(in_file(folder, "\n".join([",".join([*names, "cultivar"]), *lines]), f"{name}.csv"))

    test, rest = order[:48], order[48:]
    files = []
    for place in range(3):
        own = [n for kind in (place, (place + 2) % 3) for n in rest[data.target[rest] == kind][kind != place :: 2]]
        files.append(written(f"wine{place}", own))
    schema = {"target": "cultivar", "classes": ["kind 0", "kind 1", "kind 2"], "numbers": names}
    return ComponentSpec("table", {**schema, "test": str(written("test", test))}), files


def test_three_sites_that_each_lack_a_kind_of_wine_learn_all_three(tmp_path: Path) -> None:
    learned, files = wine(tmp_path)
    together = list(accuracies([site(learned, file, tmp_path / file.stem) for file in files], rounds=5))[-1]
    alone = [
        list(accuracies([site(learned, file, tmp_path / f"{file.stem}-alone")], rounds=5))[-1][0] for file in files
    ]
    assert min(together) > 0.9
    assert max(alone) < 0.85


def test_amounts_are_learned_in_their_own_unit(tmp_path: Path) -> None:
    from sklearn.datasets import load_diabetes

    data = load_diabetes(scaled=False)
    lines = [",".join(map(str, [*data.data[n], 1000 * data.target[n]])) for n in range(len(data.target))]
    header = ",".join([*data.feature_names, "progress"])
    test, *files = (
        Path(in_file(tmp_path, "\n".join([header, *lines[part::4]]), f"part{part}.csv")) for part in range(4)
    )
    proposed = tasks.piece("table").propose(str(files[0]), answers("progress", "amount"))  # type: ignore[union-attr]
    learned = ComponentSpec("table", {**TableTask.completed(proposed, str(files[0])), "test": str(test)})
    first, *_, last = accuracies([site(learned, file, tmp_path / file.stem) for file in files], rounds=5)
    assert max(first) < 0.1
    assert min(last) > 0.4  # a linear model of all data: 0.46


def test_classes_of_the_common_test_set_belong_to_the_swarm(tmp_path: Path) -> None:
    own, common = tmp_path / "own.csv", tmp_path / "common.csv"
    own.write_text("size,kind\n" + "1,ash\n2,elm\n" * 5)
    common.write_text("size,kind\n3,oak\n1,ash\n")
    proposed = tasks.piece("table").propose(str(own), lambda _question, proposed, _parameter="": proposed, str(common))
    assert proposed["classes"] == ["ash", "elm", "oak"]
