"""The habits of spreadsheets, laboratories and statistics programs lose no data, and do not change the task."""

from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from peer.config.column_map import OwnColumn
from peer.errors import ConfigError
from peer.planning.chosen_task import chosen_task
from peer.readers import files
from peer.readers.formats import blocks, layout
from peer.tasks.table import proposal as table_proposal
from peer.tasks.table.summary import summary
from tests.train.readers.test_formats import proposed, read
from tests.train.readers.test_tables import columns_of

Write = Callable[[Iterable[str]], Path]
ROWS = range(60)
COSTS = [f"{('Paris', 'Rome')[n // 30]},{20 + n % 7},{100 + n}" for n in ROWS]


@pytest.fixture
def write(tmp_path: Path) -> Write:
    def written(lines: Iterable[str]) -> Path:
        (tmp_path / "site.csv").write_text("\n".join(lines) + "\n")
        return tmp_path / "site.csv"

    return written


@pytest.mark.parametrize(
    "rows",
    [
        [*COSTS, "Total,,7770"],
        [*COSTS, ",,", "Summe:,,7770", "Average,23,129.5", "Source: billing,,"],
        [*COSTS, ",,7770"],
        ["Total,,7770", *COSTS],
        [*COSTS[:30], "Paris Total,,3435", *COSTS[30:], "Rome Total,,4335", "Grand Total,,7770"],
        [*COSTS, "", "(60 rows affected)"],
        [*COSTS[:30], "\ufeffcity,age,cost", *COSTS[30:]],
    ],
)
def test_rows_that_are_no_samples_are_left_out(
    rows: list[str], write: Write, capsys: pytest.CaptureFixture[str]
) -> None:
    assert columns_of(write(["city,age,cost", *rows]))["cost"] == [str(100 + n) for n in ROWS]
    assert "is left out" in capsys.readouterr().err


@pytest.mark.parametrize("kinds", [["Partial"] * 5 + ["Total"], ["Partial", "Total"] * 40])
def test_total_may_be_a_category(kinds: list[str], write: Write) -> None:
    assert columns_of(write(["knee,age", *(f"{kind},70" for kind in kinds)]))["knee"] == kinds


@pytest.mark.parametrize("second", ['"Feels fine', '5 feet 10"'])
def test_stray_quotes_swallow_no_rows(second: str, write: Write) -> None:
    notes = [{5: '"Feels fine', 50: second}.get(n, "seen") for n in ROWS]
    lines = ["age\tnotes\till", *(f"{n}\t{note}\tno" for n, note in enumerate(notes))]
    assert columns_of(write(lines))["notes"] == notes
    with pytest.raises(ConfigError, match=r":7: a quote begins in .* up to line 52"):
        columns_of(write(line.replace("\t", ",") for line in lines))


def test_a_cell_may_have_lines_that_resemble_rows(write: Write) -> None:
    poem = "one, two\nthree, four\nfive, six\nseven"
    assert columns_of(write(["text,label", f'"{poem}",a', "plain,b"]))["text"] == [poem, "plain"]


@pytest.mark.parametrize("title", [[], ["Export"]])
def test_bars_in_a_text_are_no_separator(title: list[str], write: Write) -> None:
    assert list(columns_of(write([*title, "age,tags,ill", *(f"{n},a|b|c|d,no" for n in ROWS)]))) == [
        "age",
        "tags",
        "ill",
    ]


def test_a_row_beyond_the_limit_is_an_error(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "MAX_ROW_CHARS", 1000)
    monkeypatch.setattr(files, "CHUNK_CHARS", 100)
    monkeypatch.setattr(layout, "HEAD_CHARS", (100,))
    with pytest.raises(ConfigError, match=":62: a row has more than 1,000 characters"):
        columns_of(write(["city,age,cost", *COSTS, "a,1," + "1" * 2000, *COSTS]))


@pytest.mark.parametrize(
    ("mark", "value"),
    [
        (">90", "90.0"),
        ("< 0.5", "0.5"),
        *((mark, "nan") for mark in (".A", "#NULL!", "n.d.", "Inf", "8.99e307", "refused")),
    ],
)
def test_marks_leave_a_column_numeric(mark: str, value: str, write: Write) -> None:
    path = write(["egfr,ill", *(f"{mark if n % 2 else 15 + n},{n % 3 == 0}" for n in ROWS)])
    task = proposed(path)
    assert task["numbers"] == ["egfr"]
    assert read(task, path)[0].startswith(f"[[15.0], [{value}], [17.0]")


@pytest.mark.parametrize(
    ("cell", "use", "value"),
    [
        ("72.5 kg", "numbers", 72.5),
        ("02JAN1970", "dates", 1.0),
        ("02jan1970:12:00:00", "dates", 1.5),
        ("1970-01-02 06:00:00+00", "dates", 1.25),
    ],
)
def test_units_and_dates_of_other_programs(cell: str, use: str, value: float, write: Write) -> None:
    path = write(["x,ill", *(f"{cell},{n % 2}" for n in ROWS)])
    task = proposed(path)
    assert task[use] == ["x"]
    assert read(task, path)[0].startswith(f"[[{value}]")


@pytest.mark.parametrize(
    ("values", "names"),
    [
        (["AA", "Aa", "aa"], ["AA", "Aa", "aa"]),
        (["Male", "male", "Female"], ["Female", "Male"]),
        (["M", "m", "F"], ["F", "M"]),
        (["0", "1", ">1"], ["0", "1", ">1"]),
    ],
)
def test_values_stay_apart_unless_they_are_spellings(values: list[str], names: list[str], write: Write) -> None:
    path = write(["x,kind", *(f"{values[n % 3]},{values[n % 3]}" for n in ROWS)])
    task = proposed(path)
    assert task["categories"]["x"] == task["classes"] == names
    inputs, targets = read(task, path)
    assert len(set(targets[1:-1].split(", "))) == len(set(inputs[1:-1].split(", "))) == len(names)


def test_repeated_and_unusual_names_are_columns(write: Write) -> None:
    names = ["dose", "Dose", "NA", "null", "1", "1.0", "a * 2", "[kg", "ill"]
    path = write([",".join(names), *(",".join([*(f"{n % 9}.{k}" for k in range(8)), "ab"[n % 2]]) for n in ROWS)])
    task = proposed(path)
    assert task["numbers"] == ["dose (1)", "Dose (2)", *names[2:-1]]
    assert read(task, path)[0].startswith("[[0.0, 0.1")


@pytest.mark.parametrize(
    ("values", "classes"),
    [
        (["0.0", "1.0", ""], ["0", "1"]),
        (["0", "1", "."], ["0", "1"]),
        (["0", "1", "#DIV/0!", "-"], ["0", "1"]),
        (["0.5", "1.5"], ["0.5", "1.5"]),
        (["1.00", "2.00", "3.00"], ["1", "2", "3"]),
        (["1.000e+00", "2.000e+00", "3.000e+00"], ["1", "2", "3"]),
        (["+", "-", "?"], ["+", "-"]),
    ],
)
def test_few_values_are_classes_however_they_are_stored(values: list[str], classes: list[str], write: Write) -> None:
    path = write(["age,ill", *(f"{n % 7},{values[n % len(values)]}" for n in ROWS)])
    task = proposed(path)
    assert task["classes"] == classes
    assert read(task, path)[1] == str(list(range(len(classes))) * (len(ROWS) // len(values)))


@pytest.mark.parametrize(
    ("name", "cell", "cause"),
    [("visit_complete", lambda n: 2 if n % 9 else 0, "REDCap"), ("MRN", lambda n: 7919 * n, "identifies")],
)
def test_a_doubtful_target_must_be_named(name: str, cell: Callable[[int], int], cause: str, write: Write) -> None:
    path = write([f"age,ill,{name}", *(f"{n % 7},{n % 2},{cell(n)}" for n in ROWS)])
    with pytest.raises(ConfigError, match=f"{cause}.*--param target=COLUMN"):
        proposed(path)
    chosen = chosen_task("table", path, "", {"target": "ill"}, lambda _question, proposal, _parameter="": proposal)
    assert chosen.piece.params["numbers"] == ["age"]


def test_options_settle_the_kind_of_the_target_and_the_type_of_a_column(write: Write) -> None:
    path = write(["ward_id,town,grade", *(f"{n % 3},{'ab'[n % 2]},{n % 5}" for n in ROWS)])
    given = {"kind": "amount", "numbers": ["ward_id"]}
    params = chosen_task("table", path, "", given, lambda _question, proposal, _parameter="": proposal).piece.params
    assert (params["numbers"], list(params["categories"])) == (["ward_id"], ["town"])
    assert params.keys().isdisjoint({"classes", "kind"})


def test_many_classes_are_learned_up_to_a_limit(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write(["size,species", *(f"{n % 9},kind-{n % 1200}" for n in range(3600))])
    assert len(proposed(path)["classes"]) == 1200
    monkeypatch.setattr(table_proposal, "MAX_CLASSES", 1000)
    with pytest.raises(ConfigError, match="more than 1,000 classes"):
        proposed(path)


def test_the_summary_has_rows_lines_and_targets(write: Write) -> None:
    path = str(write(["Costs", "city,age,cost", *COSTS[10:], ",20,"]))
    assert summary(path, OwnColumn("city"), ["Paris", "Rome", "Oslo"]) == (
        "read    51 rows in 53 lines; target city, 3 classes: Rome (30), Paris (20), Oslo (0); 1 rows without"
    )
    assert "target cost, an amount from 110 to 159;" in summary(path, OwnColumn("cost"), [])
