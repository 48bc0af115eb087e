"""Tables as people's programs save them are read alike, or refused in one line that names the cause."""

import gzip
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from pyarrow import parquet

from peer.config.column_map import OwnColumn
from peer.errors import ConfigError
from peer.readers import files as text
from peer.readers.cells import Cells
from peer.readers.profile import profiles
from peer.readers.tables import read_table

CLEAN = """\
town,seen,level
Köln,2024-01-13,0.5
Bonn,2024-02-03,1250.25
Trier,2024-03-25,
"""
GERMAN = """\
town;seen;level
Köln;13.01.2024;0,5
Bonn;03.02.2024;1.250,25
Trier;25.03.2024;
"""
ROWS = [("Köln", 19735.0, 0.5), ("Bonn", 19756.0, 1250.25), ("Trier", 19807.0, None)]


def rows(path: Path, columns: tuple[str, str, str] = ("town", "seen", "level")) -> list[tuple[Any, ...]]:
    found = []
    cells: dict[Path, Cells] = {}
    for file, batch in read_table(str(path), columns):
        reader = cells.setdefault(file, Cells(file))
        reader.look(batch, columns[2:])
        town, seen, level = (batch.column(name) for name in columns)
        numbers = [reader.days(columns[1], seen), reader.amounts(OwnColumn(columns[2]), level).values]
        parts = [[None if value != value else value for value in part.tolist()] for part in numbers]
        found += zip([name.strip() for name in town.to_pylist()], *parts, strict=True)
    return found


SAVED = {
    "clean": CLEAN.encode(),
    "byte-order mark": CLEAN.encode("utf-8-sig"),
    "UTF-16": CLEAN.encode("utf-16"),
    "UTF-16 without a mark": CLEAN.encode("utf-16-le"),
    "Western code page": CLEAN.encode("cp1252"),
    "Windows line ends": CLEAN.replace("\n", "\r\n").encode(),
    "old Mac line ends": CLEAN.replace("\n", "\r").encode(),
    "gzip": gzip.compress(CLEAN.encode()),
    "tabs": CLEAN.replace(",", "\t").encode(),
    "semicolons": CLEAN.replace(",", ";").encode(),
    "blanks": CLEAN.replace(",", " , ").encode(),
    "quotes": "".join(f'"{line}"\n'.replace(",", '","') for line in CLEAN.splitlines()).encode(),
    "other case": CLEAN.replace("town,seen,level", "Town,SEEN,Level ").encode(),
    "a title": f"Levels by town,,\n,,\n{CLEAN}".encode(),
    "the separator first": f"sep=,\n{CLEAN}".encode(),
    "blank lines": CLEAN.replace("Bonn", "\n  \nBonn").encode() + b"\n\n",
    "a quote in a cell": CLEAN.replace("Köln", '"Köln"').replace("Trier,", ' "Trier",').encode(),
    "rows of separators": CLEAN.encode() + b",,\n,,\n",
    "pandas' index": "".join(f"{'' if n == 0 else n},{line}\n" for n, line in enumerate(CLEAN.splitlines())).encode(),
    "day first": CLEAN.replace("2024-01-13", "13/01/2024")
    .replace("2024-02-03", "3/2/2024")
    .replace("2024-03-25", "25/3/2024")
    .encode(),
    "month first": CLEAN.replace("2024-01-13", "1/13/2024")
    .replace("2024-02-03", "2/3/2024")
    .replace("2024-03-25", "3/25/2024")
    .encode(),
    "thousands": CLEAN.replace("1250.25", '"1,250.25"').encode(),
    "exponents": CLEAN.replace("1250.25", "1.25025E+03").encode(),
    "wide digits": CLEAN.replace("1250.25", "１２５０.25").encode(),
    "n/a": CLEAN.replace("25,\n", "25,n/a\n").encode(),
    "an error of a spreadsheet": CLEAN.replace("25,\n", "25,#DIV/0!\n").encode(),
    "German": GERMAN.encode(),
    "German, blanks between thousands": GERMAN.replace("1.250,25", "1\N{NARROW NO-BREAK SPACE}250,25").encode(),
}


@pytest.mark.parametrize("content", SAVED.values(), ids=SAVED)
def test_ordinary_files_say_the_same(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "levels.csv").write_bytes(content)
    assert rows(tmp_path / "levels.csv") == ROWS


def test_a_guess_at_the_code_page_is_told_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "levels.csv"
    path.write_bytes(CLEAN.encode("cp1252"))
    assert rows(path) == rows(path) == ROWS
    said = f"{path}: is not UTF-8; 'Köln' is read as Western text (cp1252). If that is wrong, save the file as UTF-8\n"
    assert capsys.readouterr().err == said


def test_a_guess_in_a_file_that_is_refused_is_not_told_of_the_next_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "bytes.csv").write_bytes(CLEAN.encode("cp1252") + "Кёльн".encode("cp1251"))
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        rows(tmp_path / "bytes.csv")
    (tmp_path / "sound.csv").write_text(CLEAN)
    assert rows(tmp_path / "sound.csv") == ROWS
    assert not capsys.readouterr().err


REFUSED = {
    "an unknown code page": (CLEAN.replace("Köln", "Кёльн").encode("cp1251"), "save it as UTF-8"),
    "a spreadsheet": (b"PK\x03\x04" + bytes(100), "save the table as CSV"),
    "something else": (bytes(range(256)) * 4 + bytes(5000), "is not a text file"),
    "nothing": (b"", "is empty"),
    "a missing column": (CLEAN.replace("level", "lvel").encode(), "has no column 'level'; it has: town, seen, lvel"),
    "a column that is there twice": (b"town,seen,level,level\nUlm,2024-01-01,1,2\n", "has 2 columns 'level'"),
    "a row that is cut off": (
        CLEAN.encode() + b"Ulm,2024-01-01\n",
        ":5: a row has 2 cells, but the header has 3: 'Ulm,2024-01-01'",
    ),
    "a quote that does not end": (
        CLEAN.replace("Bonn", '"Bonn').encode(),
        ":3: a quote begins in '\"Bonn,2024-02-03,1250.25\\nTrier,2024-03-25,\\n' and does not end",
    ),
    "a comment in a cell": (
        CLEAN.replace("0.5", "about 0.5").encode(),
        ":2: column 'level': 'about 0.5' is not a number",
    ),
    "day or month": (
        CLEAN.replace("2024-01-13", "01/02/2024")
        .replace("2024-02-03", "03/02/2024")
        .replace("2024-03-25", "")
        .encode(),
        ":2: column 'seen': is 01/02/2024 day or month first",
    ),
    "a day that never was": (
        CLEAN.replace("2024-02-03", "2024-02-31").encode(),
        ":3: column 'seen': '2024-02-31' is not a date",
    ),
    "decimals or thousands": (
        b"town;seen;level\nUlm;2024-01-01;1.234\n",
        ":2: column 'level': is 1.234 1234 or 1.234? Write 1234 or 1.2340",
    ),
}


@pytest.mark.parametrize(("content", "message"), REFUSED.values(), ids=REFUSED)
def test_others_are_refused_in_one_line(content: bytes, message: str, tmp_path: Path) -> None:
    (tmp_path / "levels.csv").write_bytes(content)
    with pytest.raises(ConfigError) as caught:
        rows(tmp_path / "levels.csv")
    assert message in str(caught.value)
    assert str(caught.value).startswith(str(tmp_path))
    assert "\n" not in str(caught.value)


def test_other_formats_say_the_same(tmp_path: Path) -> None:
    lines = [f'{{"town": "{town}", "seen": "2024-0{n}-01", "level": {n}}}' for n, town in enumerate(("Ulm", "Rom"), 1)]
    (tmp_path / "lines.jsonl").write_text("\n".join(lines))
    (tmp_path / "list.json").write_text(f"[{', '.join(lines)}]")
    (tmp_path / "table.csv").write_text("town,seen,level\nUlm,2024-01-01,1\nRom,2024-02-01,2\n")
    seen = pyarrow.array([19723, 19754], pyarrow.int32()).cast(pyarrow.date32())
    table = pyarrow.table({"Level": [1, 2], "town": pyarrow.array(["Ulm", "Rom"]).dictionary_encode(), "seen": seen})
    parquet.write_table(table, tmp_path / "table.parquet")
    for path in tmp_path.iterdir():
        assert rows(path) == [("Ulm", 19723.0, 1.0), ("Rom", 19754.0, 2.0)], path


def test_folders_and_patterns_are_many_files_each_in_its_own_form(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / "a.csv").write_text(CLEAN)
    (tmp_path / "sub" / "b.CSV").write_text(GERMAN)
    (tmp_path / ".hidden.csv").write_text("nothing")
    (tmp_path / "notes.md").write_text("nothing")
    assert rows(tmp_path) == rows(tmp_path / "**" / "*.[cC]*") == ROWS * 2
    for path, message in (("none.csv", "no such file or folder"), ("*.xls", "no such file or folder")):
        with pytest.raises(ConfigError, match=message):
            rows(tmp_path / path)
    (tmp_path / "empty").mkdir()
    with pytest.raises(ConfigError, match="no file that ends in"):
        rows(tmp_path / "empty")


def test_long_files_are_read_in_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text, "CHUNK_CHARS", 1 << 12)
    (tmp_path / "long.csv").write_text("town,seen,level\n" + "".join(f'"a\n{n}",,{n}\n' for n in range(20_000)))
    pieces = [batch.num_rows for _, batch in read_table(str(tmp_path / "long.csv"))]
    assert len(pieces) > 10
    assert [level for _, _, level in rows(tmp_path / "long.csv")] == list(range(20_000))


def columns_of(path: Path, **options: Any) -> dict[str, list[Any]]:
    pieces = [batch for _, batch in read_table(str(path), **options)]
    return pyarrow.Table.from_batches(pieces).to_pydict()


LEAVES = [["5.1", "3.5", "oak"], ["4.9", "3.0", "elm"], ["4.7", "3.2", "oak"], ["4.6", "3.1", "elm"]]
WITHOUT_NAMES = {
    "numbers and classes": LEAVES,
    "classes": [["p", "x", "n"], ["e", "x", "y"], ["e", "b", "n"], ["p", "y", "y"]],
    "numbers": [["1", "0.5"], ["2", "1.5"], ["3", "1.25"]],
    "a missing number": [["?", "3.5", "oak"], *LEAVES[1:]],
    "dates": [["2024-01-13", "Köln"], ["2024-02-03", "Bonn"]],
}


@pytest.mark.parametrize("cells", WITHOUT_NAMES.values(), ids=WITHOUT_NAMES)
def test_a_table_without_names_keeps_its_first_row(cells: list[list[str]], tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text("\n".join(map(",".join, cells)))
    expected = {f"column {n}": list(column) for n, column in enumerate(zip(*cells, strict=True), 1)}
    assert columns_of(tmp_path / "table.csv") == expected


@pytest.mark.parametrize(
    "names",
    [["sepal", "petal", "tree"], ["0", "1", "2"], ["2010", "2011", "tree"], ["400.5", "401", "401.5"], ["", "1", "2"]],
)
def test_names_may_be_numbers(names: list[str], tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text("\n".join(map(",".join, [names, *LEAVES])))
    assert list(columns_of(tmp_path / "table.csv")) == names


def test_the_columns_of_the_swarm_tell_whether_a_file_has_names(tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text("\n".join(map(",".join, LEAVES)))
    assert columns_of(tmp_path / "table.csv", columns=["3.5"]) == {"3.5": ["3.0", "3.2", "3.1"]}
    (tmp_path / "table.csv").write_text("Ann,red\n")
    assert columns_of(tmp_path / "table.csv", columns=["column 2"]) == {"column 2": ["red"]}


def test_names_of_rows_as_r_writes_them_have_no_name(tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text('"age","town"\n"1",34,"Ulm"\n"2",51,"Rom"\n')
    assert columns_of(tmp_path / "table.csv") == {"": ["1", "2"], "age": ["34", "51"], "town": ["Ulm", "Rom"]}
    (tmp_path / "table.csv").write_text("age,town\n34,Ulm,\n51,Rom,\n")
    assert columns_of(tmp_path / "table.csv") == {"age": ["34", "51"], "town": ["Ulm", "Rom"], "": [None, None]}


def test_names_and_cells_may_be_long(tmp_path: Path) -> None:
    names, book = [f"How content are you with service {n}?" for n in range(3000)], "word\n" * 500_000
    (tmp_path / "survey.csv").write_text("\n".join([",".join(names), ",".join("1" * 3000), ",".join("2" * 3000)]))
    assert columns_of(tmp_path / "survey.csv") == {name: ["1", "2"] for name in names}
    (tmp_path / "books.csv").write_text(f'text,label\n"{book}",A\n"{book}",B\n')
    assert columns_of(tmp_path / "books.csv") == {"text": [book, book], "label": ["A", "B"]}


def test_line_breaks_in_names_are_blanks(tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text('"Patient\nID",age\nA7,34\n')
    assert columns_of(tmp_path / "table.csv") == {"Patient ID": ["A7"], "age": ["34"]}
    assert columns_of(tmp_path / "table.csv", columns=["patient\nid"]) == {"patient\nid": ["A7"]}


def test_empty_rows_count_up_to_the_last_filled_one(tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text("age,weight\n34,71\n,\n29,64\n,\n,\n")
    assert columns_of(tmp_path / "table.csv", columns=["age"]) == {"age": ["34", None, "29"]}
    (tmp_path / "texts.csv").write_text("text\nhello\n\nworld\n\n")
    assert columns_of(tmp_path / "texts.csv") == {"text": ["hello", None, "world"]}


def numbers(path: Path, name: str) -> list[float | None]:
    """Return a column as numbers, with None for each that is missing, from a file that is looked at as a whole."""
    found: list[float | None] = []
    cells = Cells(path)
    for _, batch in read_table(str(path)):
        cells.look(batch, range(batch.num_columns))
        found += [
            None if value != value else value
            for value in cells.amounts(OwnColumn(name), batch.column(name)).values.tolist()
        ]
    return found


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["..", "1.5", "\\N", "\N{EN DASH}", "n.a."], [None, 1.5, None, None, None]),
        (["12.5%", "0", "3 %"], [12.5, 0, 3]),
        (['"$1,200.50"', "$5", "-$3", "($4.50)"], [1200.5, 5, -3, -4.5]),
        (["7", "5 EUR", "\N{EURO SIGN}2"], None),
        (["12.5%", "13%", "0.125"], None),
    ],
)
def test_amounts_have_units_and_words_for_missing_ones(
    cells: list[str], expected: list[float | None] | None, tmp_path: Path
) -> None:
    (tmp_path / "table.csv").write_text("\n".join(["row,level", *(f"r,{cell}" for cell in cells)]))
    if expected is not None:
        assert numbers(tmp_path / "table.csv", "level") == expected
        return
    with pytest.raises(ConfigError, match=r":4: column 'level': .*number in (%|EUR)"):
        numbers(tmp_path / "table.csv", "level")


def test_each_column_tells_what_marks_its_decimals(tmp_path: Path) -> None:
    path = tmp_path / "table.csv"
    path.write_text('pumps,price,sold\n"1,4",1.889,950\n"2,4",1.919,"1.250"\n')
    assert numbers(path, "sold") == [950, 1250], "thousands, as in a German file"
    with pytest.raises(ConfigError, match=r":2: column 'price': .*Write 1889 or 1.8890"):
        numbers(path, "price")
    path.write_text('pumps,price\n"1,4",1.889\n"2,4",1.92\n')
    assert numbers(path, "price") == [1.889, 1.92]
    path.write_text('pumps,price\n"1,3,4",1.889\n"2,4",1.920\n')
    assert numbers(path, "price") == [1.889, 1.92], "a list of choices tells nothing"
    path.write_text("level,price\n0,5;1.889\n".replace("l,p", "l;p"))
    assert numbers(path, "price") == [1889]


@pytest.mark.parametrize(
    "texts",
    [
        ["1/15/2024 6:00 PM", "12/1/2024 12:00 am"],
        ["15-Jan-2024 18:00", "01-Dec-2024"],
        ["Jan 15, 2024 6:00 p.m.", "December 1, 2024"],
        ["15. January 2024, 18:00", "1 Dec. 2024"],
        ["2024-01-15T18:00:00Z", "2024-12"],
    ],
)
def test_dates_have_many_forms(texts: list[str], tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text("\n".join(["seen;row", *(f"{text};r" for text in texts)]))
    ((_, batch),) = read_table(str(tmp_path / "table.csv"))
    assert Cells(tmp_path / "table.csv").days("seen", batch.column(0)).tolist() == [19737.75, 20058]


@pytest.mark.parametrize(
    ("values", "only_numbers_rows"),
    [
        (range(12), True),
        ([*range(7, 13), *range(1, 7)], True),
        (range(1001, 1013), True),
        (range(2001, 2013), False),  # years
        (range(20, 32), False),  # ages
        ([n + 0.5 for n in range(12)], False),
        ([0, 0, *range(2, 12)], False),
        (range(5), False),
    ],
)
def test_columns_that_number_the_rows(values: Any, only_numbers_rows: bool, tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / f"{name}.csv").write_text("\n".join(["value,row", *(f"{value},r" for value in values)]))
    assert bool(profiles(str(tmp_path / "a.csv"))[0].numbering) == only_numbers_rows
    assert len(values) < 10 or bool(profiles(str(tmp_path))[0].numbering) == only_numbers_rows


@pytest.mark.parametrize("ending", ["", "\n", "\n\n", "\n,\n"])
def test_a_table_may_have_no_rows(ending: str, tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text(f"town,level{ending}")
    assert not [rows for _, rows in read_table(str(tmp_path / "table.csv")) if rows.num_rows]
