"""One table gives the same task and the same inputs in every format, for the trainer and for an exported program."""

import datetime
import json
import random
import uuid
import zipfile
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import openpyxl
import pandas
import pyarrow
import pyreadstat
import pytest
from pyarrow import feather, parquet

from peer.config.column_map import SAME
from peer.errors import ConfigError
from peer.readers.plain import Inputs, encoded_rows
from peer.system.file_changes import stamps_of
from peer.tasks.table.proposal import propose_columns
from peer.tasks.table.rows import TableRows
from peer.tasks.table.task import TableTask
from peer.train.team.task_files import path_exists
from tests.train.readers.test_tables import columns_of


def proposed(path: Path | str, asked: list[str] | None = None) -> dict[str, Any]:
    def ask(question: str, proposal: str, _parameter: str = "") -> str:
        if asked is not None:
            asked.append(question)
        return proposal

    return propose_columns(str(path), ask)


def read(params: dict[str, Any], path: Path | str) -> tuple[str, str]:
    """Return the inputs and the targets, after a check that an exported program has the same inputs."""
    config = msgspec.convert(params, TableTask.Config)
    pieces = list(TableRows(config, str(path)))
    inputs = np.concatenate([piece.inputs for piece in TableRows(config, str(path), with_targets=False)])
    exported = encoded_rows(path, Inputs(**{name: getattr(config, name) for name in Inputs._fields}), SAME)
    np.testing.assert_array_equal(np.array(exported, dtype=np.float32), inputs, err_msg=str(path))
    return str(inputs.tolist()), str([target for piece in pieces for target in np.asarray(piece.targets).tolist()])


def random_table(rng: random.Random) -> pandas.DataFrame:
    start = datetime.datetime(1995, 1, 1)
    towns = rng.sample(["Köln", "São Paulo", "a, b", 'the "Bay"', "東京", "x;y", "p|q", "Oslo"], 3)
    kinds: dict[str, Callable[[], object]] = {
        "whole": lambda: rng.randint(-5, 90),
        "price": lambda: rng.randint(1001, 9999) / 1000,
        "tiny": lambda: float(f"{rng.randint(-99_999, 99_999)}e-12"),
        "day": lambda: start + datetime.timedelta(days=rng.randrange(9000)),
        "moment": lambda: start + datetime.timedelta(minutes=rng.randrange(10**7)),
        "town": lambda: rng.choice(towns),
        "diag": lambda: rng.choice(["428", "250.01", "V57"]),
        "ward_id": lambda: rng.randint(1, 4),
    }
    targets = [lambda: rng.choice(["ill", "well"]), lambda: rng.randint(0, 1), lambda: rng.randint(0, 10**5) / 100]
    columns = {**dict(rng.sample(sorted(kinds.items()), rng.randint(5, len(kinds)))), "result": rng.choice(targets)}
    rows = [[None if rng.random() < 0.05 else cell() for cell in columns.values()] for _ in range(rng.randint(60, 90))]
    return pandas.DataFrame(rows, columns=list(columns))


def labelled(write: Callable[..., None]) -> Callable[[pandas.DataFrame, Path], None]:
    """Return a writer that stores the towns as numbers with value labels."""

    def written(table: pandas.DataFrame, path: Path) -> None:
        labels = dict(enumerate(table["town"].dropna().unique(), 1)) if "town" in table else {}
        coded = table.assign(town=table["town"].map({town: n for n, town in labels.items()})) if labels else table
        write(coded, str(path), variable_value_labels={"town": labels} if labels else None)

    return written


WRITERS: dict[str, Callable[[pandas.DataFrame, Path], object]] = {
    **dict.fromkeys(
        ["csv", "csv.gz", "csv.bz2", "csv.xz", "csv.zip"], lambda table, path: table.to_csv(path, index=False)
    ),
    "index.csv": lambda table, path: table.to_csv(path),
    "german.csv": lambda table, path: table.to_csv(path, index=False, sep=";", decimal=",", float_format="%.14f"),
    "tsv": lambda table, path: table.to_csv(path, index=False, sep="\t", encoding="utf-16", float_format="%.14f"),
    "jsonl": lambda table, path: table.to_json(
        path, orient="records", lines=True, date_format="iso", double_precision=15
    ),
    **{
        f"{form}.json": lambda table, path, form=form: table.to_json(
            path, orient=form, date_format="iso", double_precision=15
        )
        for form in ("records", "columns", "split", "index")
    },
    "parquet": lambda table, path: table.to_parquet(path),
    "nullable.parquet": lambda table, path: table.convert_dtypes().to_parquet(path),
    "feather": lambda table, path: table.to_feather(path),
    "xlsx": lambda table, path: table.to_excel(path, index=False, startrow=2, startcol=1),
    "sav": labelled(pyreadstat.write_sav),
    "dta": labelled(pyreadstat.write_dta),
    "xpt": lambda table, path: pyreadstat.write_xport(table, str(path)),
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 30))])
def test_all_formats_give_the_same_task_and_inputs(seed: int, tmp_path: Path) -> None:
    table = random_table(random.Random(seed))
    for ending, write in WRITERS.items():
        write(table, tmp_path / f"site.{ending}")
    task = proposed(tmp_path / "site.csv")
    used = {name for use in ("numbers", "dates", "categories") for name in task.get(use, ())}
    assert (used, task["target"]) == (set(table.columns[:-1]), "result")
    expected = read(task, tmp_path / "site.csv")
    for ending in WRITERS:
        assert proposed(tmp_path / f"site.{ending}") == task, ending
        assert read(task, tmp_path / f"site.{ending}") == expected, ending


ROWS = range(40)
BASE = {"age": [20 + n * 7 % 31 for n in ROWS], "outcome": ["ill", "well"] * 20}
TYPES = {
    "nanoseconds": (
        pyarrow.array([1_700_000_000_123_456_789 + n * 10**14 for n in ROWS], pyarrow.timestamp("ns", "Europe/Rome")),
        "dates",
    ),
    "date64": (pyarrow.array([n * 86_400_000 for n in ROWS], pyarrow.date64()), "dates"),
    "decimal": (pyarrow.array([Decimal(n * n) / 4 for n in ROWS]), "numbers"),
    "half": (pyarrow.array(np.arange(40, dtype=np.float16) / 4), "numbers"),
    "huge": (pyarrow.array([2**63 + 10 * n for n in ROWS], pyarrow.uint64()), "numbers"),
    "duration": (pyarrow.array([datetime.timedelta(hours=n) for n in ROWS]), "numbers"),
    "time": (pyarrow.array([datetime.time(n % 2, 30) for n in ROWS]), "categories"),
    "truth": (pyarrow.array([n % 3 == 0 for n in ROWS]), "categories"),
    "text as bytes": (pyarrow.array([b"Rom", b"Ulm"] * 20), "categories"),
    "large text": (pyarrow.array(["Rom", "Ulm"] * 20, pyarrow.large_string()), "categories"),
    "factor": (pyarrow.array(["1", "2"] * 20).dictionary_encode(), "categories"),
    "null": (pyarrow.nulls(40), "extra: empty"),
    "bytes": (pyarrow.array([bytes([255, n]) for n in ROWS]), "extra: has raw bytes"),
    "uuid": (pyarrow.array([uuid.UUID(int=2**127 + n).bytes for n in ROWS], pyarrow.uuid()), "extra: has raw bytes"),
    "list": (pyarrow.array([[n, 0.5] for n in ROWS]), "extra: has lists"),
    "struct": (pyarrow.array([{"pulse": n} for n in ROWS]), "extra: has nested values"),
    "map": (
        pyarrow.array([[("a", n)] for n in ROWS], pyarrow.map_(pyarrow.string(), pyarrow.int8())),
        "extra: has nested",
    ),
}


@pytest.mark.parametrize("write", [parquet.write_table, feather.write_feather], ids=["parquet", "feather"])
@pytest.mark.parametrize(("column", "use"), TYPES.values(), ids=TYPES)
def test_a_typed_column_is_used_or_left_out_with_its_reason(
    column: Any, use: str, write: Callable[..., None], tmp_path: Path
) -> None:
    write(pyarrow.table({"extra": column, **BASE}), tmp_path / "site")
    asked: list[str] = []
    task = proposed(tmp_path / "site", asked)
    assert "extra" in task.get(use, ()) or use in asked[-1]
    read(task, tmp_path / "site")


def test_a_needed_column_of_lists_is_an_error(tmp_path: Path) -> None:
    parquet.write_table(pyarrow.table({**BASE, "age": TYPES["list"][0]}), tmp_path / "site")
    with pytest.raises(ConfigError, match="column 'age' has lists"):
        read({"target": "outcome", "classes": ["ill", "well"], "numbers": ["age"]}, tmp_path / "site")


def test_partitions_are_columns_and_the_index_of_pandas_is_no_input(tmp_path: Path) -> None:
    table = pandas.DataFrame({"city": ["São Paulo", "a/b"] * 20, **BASE}, index=[n * n for n in ROWS])
    table.to_parquet(tmp_path / "run=1", partition_cols=["city"])
    for path in (tmp_path / "run=1", tmp_path / "run=1" / "*" / "*.parquet"):
        task = proposed(path)
        assert (task["numbers"], task["categories"]) == (["age"], {"city": ["São Paulo", "a/b"]})
        assert task["target"] == "outcome"
        read(task, path)


def test_a_workbook_with_several_tables_needs_a_choice(tmp_path: Path) -> None:
    book, path = openpyxl.Workbook(), tmp_path / "ward #2.xlsx"
    book.active.append(["Export of 2024"])
    for row in (["age", "kg"], [30, 70.5]):
        book.create_sheet("Data").append(row) if "Data" not in book else book["Data"].append(row)
    book.save(path)
    assert columns_of(path) == {"age": ["30"], "kg": ["70.5"]}
    codes = book.create_sheet("Codes")
    for row in (["name", "unit"], ["age", "years"]):
        codes.append(row)
    book.save(path)
    with pytest.raises(ConfigError, match=r"'Data' \(2 rows\), 'Codes' \(2 rows\); choose one, such as --data .*#Data"):
        columns_of(path)
    chosen = Path(f"{path}#codes")
    assert columns_of(chosen) == {"name": ["age"], "unit": ["years"]}
    assert path_exists(chosen)
    assert list(stamps_of([chosen])) == [str(path)]
    with pytest.raises(ConfigError, match="has no sheet 'x'"):
        columns_of(Path(f"{path}#x"))
    codes["XFD1048576"] = "stray"
    book.save(path)
    with pytest.raises(ConfigError, match="reaches XFD1048576, beyond the limit"):
        columns_of(path)


def test_labels_of_a_few_values_leave_an_amount_as_it_is(tmp_path: Path) -> None:
    table = pandas.DataFrame({"age": [30, 41, 99, 89, 52], "sex": [1, 2, 9, 1, 2]})
    labels = {"age": {89: "89 or older", 99: "Refused"}, "sex": {1: "male", 2: "female"}}
    path = tmp_path / "site.sav"
    pyreadstat.write_sav(table, str(path), variable_value_labels=labels, missing_ranges={"sex": [9]})
    assert columns_of(path) == {
        "age": ["30", "41", None, "89", "52"],
        "sex": ["male", "female", None, "male", "female"],
    }
    assert columns_of(path, amounts=["Sex"])["sex"] == ["1", "2", None, "1", "2"]


def test_archives_and_linked_folders_are_read_whole(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with zipfile.ZipFile(tmp_path / "all.zip", "w") as archive:
        for name, row in {"x/a.csv": "1,a", "x/b.csv": "2,b", "__MACOSX/x/._a.csv": "\0"}.items():
            archive.writestr(name, f"n,kind\n{row}\n")
    assert columns_of(tmp_path / "all.zip")["n"] == ["1", "2"]
    assert columns_of(tmp_path / "all.zip#x/b.csv")["n"] == ["2"]
    for number, name in enumerate(["site", "elsewhere"]):
        (tmp_path / name).mkdir()
        (tmp_path / name / "a.csv").write_text(f"n,kind\n{number},a\n")
    for name, goal in {"more": "elsewhere", "loop": "site", "up": "."}.items():
        (tmp_path / "site" / name).symlink_to(tmp_path / goal)
    (tmp_path / "site" / "codes.xlsx").touch()
    assert columns_of(tmp_path / "site")["n"] == ["0", "1"]
    assert "'codes.xlsx': not read" in capsys.readouterr().err


def test_half_an_emoji_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "posts.jsonl").write_text(json.dumps({"post\ud83d": "good \ud83d", "tags": ["\ud83d"]}))
    assert columns_of(tmp_path / "posts.jsonl") == {"post\ufffd": ["good \ufffd"], "tags": ['["\ufffd"]']}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"SQLite format 3\0", "is an SQLite database"),
        (b"X\n\0\0\0\3", "is a file of R"),
        (b"<html><table>", "is an HTML or XML page"),
        (b"$FL2 cut off", "cannot be read as a file of SPSS"),
        (b"PAR1 cut off", "cannot be read as Parquet"),
        (b"\xfd7zXZ cut off", "cannot be read"),
        (b'{"a": 1}\n{"a": ' + b"[" * 100_000, "line 2 is nested beyond the limit"),
        (b"a," * 50_000 + b"a\n" + b"1," * 50_000 + b"1\n", "50,001 columns, beyond the limit"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_files_are_rejected_with_their_cause(content: bytes, cause: str, tmp_path: Path) -> None:
    (tmp_path / "site").write_bytes(content)
    with pytest.raises(ConfigError, match=cause):
        columns_of(tmp_path / "site")
