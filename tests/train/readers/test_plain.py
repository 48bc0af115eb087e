"""The reader of an exported `predict.py` gives the same rows and the same errors as the trainer's reader."""

import csv
import datetime
import gzip
import io
import random
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow
import pytest
from pyarrow import parquet

from peer.config.column_map import SAME, ColumnMap
from peer.errors import ConfigError
from peer.readers.plain import Inputs, encoded_rows, row_ids
from peer.tasks.table.rows import TableRows
from peer.tasks.table.task import TableTask

INPUTS = Inputs(("size", "price"), ("seen",), {"town": ("Köln", "1", "true")}, 8)
CONFIG = TableTask.Config(target="kind", classes=("a", "b"), **INPUTS._asdict())

NUMBERS = [
    ["1", "-20", "+3", " 4 ", "1e3", ".5", "6.", "12.25", "0.125"],
    ["1,5", "−2,25", "1.234,5", "1 234", "7"],
    ["1,234.5", "1'234'567", "(12.5)", "１２"],
    ["1.234", "2.500", "3"],
    ["1,234", "2,500"],
    ["$1,200.50", "-$3", "$ 4", "5"],
    ["3 €", "4,5€", "EUR 7"],
    ["12.5%", "3 %", "0", "7"],
    ["1,3,4", "2,5"],
    ["1", "2", "3", "4", "inf", "many", "1e999", "0x10", "1_000", "٣"],
]
DATES = [
    ["2024-01-31", "2024/2/3", "1969-12", "2024-03-01T08:30:15Z", "2024-03-01 23:59+01:00"],
    ["31.01.2024", "1.2.2024", "03.04.2024 7:05"],
    ["1/15/2024 8:30 PM", "2/3/2024 12:10 am", "12/12/2024"],
    ["31-Jan-2024", "Feb 3, 2024", "4 March 2024"],
    ["13/01/2024", "01/13/2024", "1/1/2024"],
    ["2024-02-29", "2023-02-29", "2024-13-01", "soon"],
]
TOWNS = ["Köln", " KÖLN", "1.0", "01", "TRUE", "Oslo", 'a "b",\nc', "n/a"]
MISSING = ["", "", " ", "NA", "?", "-"]


def by_the_trainer(file: Path, own: ColumnMap = SAME) -> list[str] | str:
    try:
        return [
            str(row) for rows in TableRows(CONFIG, str(file), own, with_targets=False) for row in rows.inputs.tolist()
        ]
    except ConfigError as error:
        return str(error)


def by_the_export(data: object, own: ColumnMap = SAME) -> list[str] | str:
    try:
        return list(map(str, np.array(encoded_rows(data, INPUTS, own), dtype=np.float32).tolist()))
    except ConfigError as error:
        return str(error)


def test_ids_stay_as_written_and_belong_to_their_rows(tmp_path: Path) -> None:
    text = (
        "case,size,price,seen,town\n007,1,2,2024-01-31,Köln\n,3,4,2024-01-31,1\ncase,size,price,seen,town\nb 2,,,,\n\n"
    )
    (tmp_path / "new.csv").write_text(text, encoding="utf-8")
    assert row_ids(tmp_path / "new.csv", "Case", INPUTS, SAME) == ["007", "", "b 2"]
    assert len(encoded_rows(tmp_path / "new.csv", INPUTS, SAME)) == 3
    with pytest.raises(ConfigError, match="has no column 'number'"):
        row_ids(tmp_path / "new.csv", "number", INPUTS, SAME)

    cells = {"size": [1.0, 2.5], "price": [1, 2], "seen": ["2024-01-31"] * 2, "town": ["1"] * 2, "case": [17.0, None]}
    parquet.write_table(pyarrow.table(cells), tmp_path / "new.parquet")
    assert row_ids(tmp_path / "new.parquet", "case", INPUTS, SAME) == ["17", ""]
    assert row_ids(tmp_path / "new.parquet", "size", INPUTS, SAME) == ["1", "2.5"]


@pytest.mark.slow
def test_cells_as_people_write_them(tmp_path: Path) -> None:
    rng, file, refused = random.Random(1), tmp_path / "new.csv", []
    for _ in range(300):
        kinds = [rng.choice(NUMBERS), TOWNS, rng.choice(DATES), rng.choice(NUMBERS)]
        rows = [
            [rng.choice(kind if rng.random() < 0.8 else MISSING) for kind in kinds] for _ in range(rng.randint(1, 4))
        ]
        text = io.StringIO()
        csv.writer(text, delimiter=rng.choice(",;\t")).writerows([["Price", "town", "seen", "size"], *rows])
        file.write_text(text.getvalue(), encoding=rng.choice(["utf-8", "utf-8-sig", "utf-16"]), newline="")
        expected = by_the_trainer(file)
        assert by_the_export(file) == expected, text.getvalue()
        refused.append(isinstance(expected, str))
    assert 50 < sum(refused) < 200


TABLE = "size,price,seen,town\n1,2.5,2024-01-31,Köln\n,3,,Oslo\n"


@pytest.mark.parametrize(
    "content",
    [
        TABLE.encode("cp1252"),
        gzip.compress(TABLE.encode(), mtime=0),
        f"Report\n\n{TABLE}\n,,,\n4,,,\n,\n,,,\n".encode(),
        TABLE.replace("Oslo", ' "Oslo, N"').encode(),
        TABLE.replace("Oslo", '"Oslo').encode(),
        TABLE.replace("Oslo", "Oslo,1").encode(),
        TABLE.replace("price", "cost").encode(),
        b'{"size": 1, "price": "2.5", "seen": null, "town": true}\n{"size": 1.5}\n',
        b"size,price,seen,town\n",
        b"PK\x03\x04",
        b"",
    ],
    ids=lambda content: str(len(content)),
)
def test_files_as_people_save_them(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "new.csv").write_bytes(content)
    assert by_the_export(tmp_path / "new.csv") == by_the_trainer(tmp_path / "new.csv")


def test_other_names_units_and_values(tmp_path: Path) -> None:
    own = ColumnMap({"size": "inches * 2.54", "seen": ""}, {"town": {"cologne": "Köln"}, "price": {"-9": ""}})
    (tmp_path / "new.csv").write_text("inches,price,town\n100,-9,Cologne\n")
    assert by_the_export(tmp_path, own) == by_the_trainer(tmp_path, own) == ["[254.0, nan, nan, 0.0]"]


def test_typed_cells_in_parquet_data_frames_and_dictionaries(tmp_path: Path) -> None:
    rows = [
        {"size": 1, "price": 2.5, "seen": datetime.datetime(1970, 1, 3, 12), "town": 1},
        {"size": None, "price": float("inf"), "seen": None, "town": None},
    ]
    table = pyarrow.Table.from_pylist(rows)
    parquet.write_table(table, tmp_path / "new.parquet")
    expected = by_the_trainer(tmp_path / "new.parquet")
    assert expected == ["[1.0, 2.5, 2.5, 1.0]", "[nan, nan, nan, -2.0]"]
    for data in (tmp_path / "new.parquet", rows, table.to_pandas(), table.to_pandas().convert_dtypes()):
        assert by_the_export(data) == expected


SPELLED = Inputs(("resting_pressure",), (), {"chest_pain": ("typical", "none")}, 8)


def in_both_readers(file: Path) -> list[list[float]]:
    config = TableTask.Config(target="kind", classes=("a", "b"), **SPELLED._asdict())
    (rows,) = TableRows(config, str(file), with_targets=False)
    assert encoded_rows(file, SPELLED, SAME) == rows.inputs.tolist()
    return rows.inputs.tolist()


@pytest.mark.parametrize("form", ["csv", "json", "parquet", "dta"])
def test_columns_match_in_another_spelling_and_keep_their_labels(tmp_path: Path, form: str) -> None:
    file = tmp_path / f"new.{form}"
    table = pd.DataFrame({"Chest Pain": ["none", "typical"], "Resting Pressure": [120, 135]})
    if form == "dta":
        coded = pd.DataFrame({"ChestPain": [7, 3], "RestingPressure": [120, 135]})
        coded.to_stata(file, write_index=False, value_labels={"ChestPain": {3: "typical", 7: "none"}})
    elif form == "json":
        table.to_json(file, orient="records")
    else:
        getattr(table, f"to_{form}")(file, index=False)
    assert in_both_readers(file) == [[120, 1], [135, 0]]


def test_the_exact_name_wins_and_two_other_spellings_match_neither(tmp_path: Path) -> None:
    (file := tmp_path / "new.csv").write_text("Resting Pressure,resting_pressure,chest_pain\n1,2,none\n")
    assert in_both_readers(file) == [[2, 1]]
    file.write_text("Resting Pressure,RestingPressure,chest_pain\n1,2,none\n")
    with pytest.raises(ConfigError, match="has no column 'resting_pressure'"):
        in_both_readers(file)
