"""Labels, units, zones and sizes of columns: how they are read, and how a column that does not fit is named."""

import datetime
import shlex
import zipfile
from pathlib import Path
from typing import Any

import click
import numpy as np
import openpyxl
import pandas as pd
import pyarrow
import pyreadstat
import pytest
import torch

from murmuration.frames import saved_in
from peer.cli.swarm.columns import columns_given, map_columns
from peer.config.column_map import SAME, ColumnMap
from peer.config.peer_file import DataSettings, PeerFile
from peer.config.spelling import is_same
from peer.errors import ConfigError
from peer.monitoring.diagnostics import Evidence, findings
from peer.readers.plain import encoded_rows
from peer.train.task import tasks
from tests.train.readers.test_same_meaning import assert_same, encoded, founded
from tests.train.readers.test_tables import columns_of
from topology.registry import ComponentSpec

SIZES = np.random.default_rng(0).normal(75, 12, 120).round(1)
CODES = [1, 2, 3] * 40
ENGLISH = {1: "never", 2: "former", 3: "current"}


def frame(cells: Any, name: str = "x") -> pd.DataFrame:
    return pd.DataFrame({name: cells, "outcome": (["ill", "well"] * len(cells))[: len(cells)]})


def csv(path: Path, cells: Any, name: str = "x") -> Path:
    frame(cells, name).to_csv(path, index=False)
    return path


def spss(path: Path, cells: Any, labels: dict[int, str]) -> Path:
    pyreadstat.write_sav(frame(cells), str(path), variable_value_labels={"x": labels})
    return path


def swarm_with(**params: Any) -> ComponentSpec:
    return ComponentSpec("table", {"target": "outcome", "classes": ["ill", "well"], **params})


def plain(swarm: ComponentSpec, data: Any, own: ColumnMap = SAME) -> np.ndarray:
    config = tasks.build(swarm.name, swarm.params).config
    return np.array(encoded_rows(data, config.inputs, own, config.usual))


def read(swarm: ComponentSpec, path: Path | str, own: ColumnMap = SAME) -> list[float]:
    """Return the first input of each row, after a check that an export reads the same."""
    rows = encoded(swarm, path, own)[:, :-1]
    assert_same(np.nan_to_num(plain(swarm, path, own)), np.nan_to_num(rows))
    return rows[:, 0].tolist()


def test_codes_match_their_labels_despite_stray_codes(tmp_path: Path) -> None:
    stray = spss(tmp_path / "a", [*CODES, 7, 7, 8, 9, 4], {**ENGLISH, 4: "rare"})
    swarm = founded(stray)
    assert swarm.params["labels"] == {"x": {"1": "never", "2": "former", "3": "current"}}
    assert read(swarm, csv(tmp_path / "b", [1, 2, 3])) == read(swarm, stray)[:3] == [2, 1, 0]
    assert founded(stray, categories={"x": ["never"]}).params["labels"] == {"x": {"1": "never"}}
    assert read(swarm_with(categories={"x": ["1", "2", "3"]}), stray)[:3] == [0, 1, 2]


def test_codes_that_are_also_labels_are_rejected(tmp_path: Path) -> None:
    swarm = founded(spss(tmp_path / "a", CODES, {1: "0", 2: "1", 3: "more"}))
    with pytest.raises(ConfigError, match="column 'x' has the code 2"):
        read(swarm, csv(tmp_path / "b", CODES))


def test_labels_in_another_language_match_once_confirmed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = founded(spss(tmp_path / "a", CODES, ENGLISH))
    german = spss(tmp_path / "b", CODES, {1: "nie", 2: "früher", 3: "aktuell"})
    monkeypatch.setattr("peer.cli.swarm.columns.is_terminal", lambda: True)
    monkeypatch.setattr(click, "prompt", lambda _, default, **__: default)
    with pytest.raises(ConfigError, match="column 'x' has the swarm's codes with other labels") as caught:
        map_columns(swarm, german, SAME, yes=True)
    same, apart = (columns_given(SAME, (), tuple(shlex.split(one)[1::2])) for one in str(caught.value).split("`")[1::2])
    assert map_columns(swarm, german, SAME) == map_columns(swarm, german, same, yes=True)
    assert read(swarm, german, same) == read(swarm, tmp_path / "a")
    assert min(read(swarm, german, map_columns(swarm, german, apart, yes=True))) >= len(ENGLISH)


@pytest.mark.parametrize(
    ("words", "cells", "codes"),
    [
        (["AA", "aa"], ["AA", "aa", "Aa"], [0, 1, 2]),
        (["Aa", "Bb"], ["Aa", "aa", "Bb"], [0, 2, 1]),
        (["250.1", "V57"], ["250.1", "250.10", "V57"], [0, 2, 1]),
        (["no", "yes"], ["F"], [2]),
        (["no", "yes"], ["1", "2"], [2, 2]),
        (["0", "1", "2"], ["no", "yes"], [3, 3]),
        (["no", "yes"], ["T", "F"], [1, 0]),
        (["ice cream", "icecream"], ["ice_cream"], [2]),
    ],
)
def test_only_unique_spellings_match(words: list[str], cells: list[str], codes: list[int], tmp_path: Path) -> None:
    swarm, path = swarm_with(categories={"x": words}), csv(tmp_path / "a", cells * 6)
    assert read(swarm, path, map_columns(swarm, path, SAME)) == codes * 6


@pytest.mark.parametrize(
    "names",
    ["vitamin|vitamin D", "CD4+|CD4-", "bp|bp (systolic)", "bp|bp_min", "q1.1|q11", "hla|hla_c", "n (%)|n (kg)"],
)
def test_signs_and_letters_tell_columns_apart(names: str) -> None:
    assert not is_same(*names.split("|"))


@pytest.mark.parametrize("word", ["<=50K", "1=yes"])
def test_a_value_option_may_have_equals_signs(word: str, tmp_path: Path) -> None:
    swarm, given = swarm_with(categories={"x": [word]}), columns_given(SAME, (), (f"x:<=low={word}",))
    assert map_columns(swarm, csv(tmp_path / "a", ["<=low"] * 2), given).values == {"x": {"<=low": word}}


def test_doctor_names_guessed_matches_until_they_are_confirmed() -> None:
    values = {"income": {"<=50K.": ">50K", ">50K.": ">50K"}, "smoker": {"true": "1", "ex": "0", "-9": ""}}
    saved = {"values": values, "columns": {"vitamin": "vitamin D", "age": "Age (years)"}}

    def doubts(**more: Any) -> list[str]:
        found = findings(Evidence(peer=PeerFile(data=DataSettings(**saved, **more)), status=None))
        return [one.says for one in found if one.topic == "matches"]

    (says,) = doubts()
    assert "'<=50K.' as '>50K'" in says
    assert "'vitamin D'" in says
    assert says.count("' as '") == 2
    assert not doubts(confirmed=("income", "vitamin"))


@pytest.mark.parametrize(
    ("unit", "cell", "number"),
    [
        ("kg", "100 lbs", 45.359237),
        ("°C", "212 °F", 100),
        ("days", " 36:00:00", 1.5),
        ("mg/dL", "2 g/L", 200),
        ("", "9 lbs", 9),
    ],
)
def test_a_unit_is_converted_unless_the_device_has_a_formula(
    unit: str, cell: str, number: float, tmp_path: Path
) -> None:
    swarm = swarm_with(numbers=["x"], units={"x": unit})
    assert read(swarm, csv(tmp_path / "a", [cell])) == pytest.approx([number])
    assert read(swarm, csv(tmp_path / "a", ["3 lbs"]), ColumnMap({"x": "x * 2"})) == [6]


def test_units_without_a_certain_conversion_stop_a_join(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"column 'x' is in €, but the swarm's is in \$"):
        map_columns(swarm_with(numbers=["x"], units={"x": "$"}), csv(tmp_path / "a", ["3 €"]), SAME)
    pounds = csv(tmp_path / "b", SIZES * 2.2, "x_lbs")
    with pytest.raises(ConfigError, match=r"x_kg=x_lbs \* 0.45359237"):
        map_columns(swarm_with(numbers=["x_kg"]), pounds, SAME)
    with pytest.raises(ConfigError, match="'x_lbs' is in lbs"):
        map_columns(swarm_with(numbers=["x_kg"]), pounds, ColumnMap({"x_kg": "x_lbs"}))
    swarm = founded(csv(tmp_path / "a", SIZES))
    with pytest.raises(ConfigError, match="'x_lbs' has another scale"):
        map_columns(swarm, pounds, SAME)
    map_columns(swarm, pounds, ColumnMap({"x": "x_lbs * 1"}))


def test_an_older_swarm_reads_frames_and_parquet_as_it_was_trained(tmp_path: Path) -> None:
    table = frame(pd.to_timedelta([2], "D")).assign(seen=pd.to_datetime(["1970-01-02 12:00+06:00"]))
    swarm = swarm_with(numbers=["x"], dates=["seen"])
    table.to_parquet(tmp_path / "a")
    assert encoded(swarm, tmp_path / "a").tolist() == [[172_800, 1.25, 0]]
    with saved_in(tmp_path, table) as path:
        assert encoded(swarm, path)[:, :2].tolist() == plain(swarm, table).tolist() == [[2, 1.5]]


@pytest.mark.parametrize("library", ["pandas", "pyarrow", "polars"])
def test_a_frame_keeps_its_names_and_types(library: str, tmp_path: Path) -> None:
    table = frame(pd.to_timedelta(SIZES, "h"), "2020").assign(
        ward=pd.Categorical(list(map(str, CODES))),
        flag=SIZES > 75,
        seen=pd.date_range("2021-01-01", periods=len(SIZES), freq="53h", tz="Europe/Rome"),
    )
    if library == "pandas":
        table = table.assign(band=pd.cut(SIZES, [0, 75, 200]), mixed=[1, "a"] * 60).rename(columns={"2020": 2020})
    else:
        table = pyarrow.table(table) if library == "pyarrow" else pytest.importorskip("polars").from_pandas(table)
    with saved_in(tmp_path, table) as path:
        swarm = founded(Path(path))
    assert (swarm.params["units"], swarm.params["time_zones"]) == ({"2020": "days"}, {"seen": "Europe/Rome"})
    assert swarm.params["categories"]["ward"] == ["1", "2", "3"]
    assert encoded(swarm, path).shape == table.shape
    assert_same(plain(swarm, table), encoded(swarm, path)[:, :-1])


@pytest.mark.parametrize(
    ("agreed", "cells", "words"),
    [
        (SIZES, SIZES * 2.2, "another scale"),
        (SIZES, SIZES / 2.2, "another scale"),
        (SIZES, [None] * 9, "only empty cells"),
        (["a", "b"] * 9, CODES, "a known category in only 0 of 120 rows"),
    ],
)
def test_a_misfit_is_named_by_every_reader(
    agreed: Any, cells: Any, words: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = csv(tmp_path / "a", agreed)
    swarm = founded(path)
    task = tasks.build(swarm.name, swarm.params)
    task.data(str(path))
    assert "warning" not in capsys.readouterr().err
    csv(path, cells)
    for use in (
        lambda: map_columns(swarm, path, SAME),
        lambda: task.data(str(path)),
        lambda: list(task.unlabelled_batches(str(path))),
        lambda: plain(swarm, path),
    ):
        use()
        assert f"column 'x' has {words}" in capsys.readouterr().err
    assert [misfit.column.name for misfit in task.misfits[str(path)]] == ["x"]


@pytest.mark.parametrize("given", [{}, {"scales": "rounded"}], ids=["quantiles", "scales"])
def test_fresh_rows_of_any_distribution_fit(given: dict[str, str], tmp_path: Path) -> None:
    rng, size = np.random.default_rng(0), 2000
    columns = {
        "signed": rng.normal(0, 5, size),
        "skewed": rng.lognormal(3, 2, size),
        "visits": rng.geometric(0.6, size),
        "gains": rng.exponential(5000, size) * (rng.random(size) < 0.1),
        "capped": rng.exponential(300, size).clip(0, 100),
        "outcome": rng.lognormal(8, 1.5, size),
    }
    pd.DataFrame(columns)[:1900].to_csv(tmp_path / "a", index=False)
    task = tasks.build("table", founded(tmp_path / "a", **given).params)
    columns["signed"] += 15  # other patients, and no other unit
    for count in (1, 3, 100):
        pd.DataFrame(columns)[-count:].to_csv(tmp_path / "b", index=False)
        task.data(str(tmp_path / "b"))
        assert not task.misfits[str(tmp_path / "b")]


@pytest.mark.parametrize("given", [{}, {"scales": "rounded"}, {"embeds": False}], ids=str)
@pytest.mark.parametrize("size", [1e-30, 1e18, 1e34])
def test_numbers_of_any_size_can_be_learned(size: float, given: dict[str, Any], tmp_path: Path) -> None:
    pd.DataFrame({"x": SIZES * size, "outcome": SIZES * size}).to_csv(tmp_path / "a", index=False)
    swarm = founded(tmp_path / "a", **given)
    task = tasks.build(swarm.name, swarm.params)
    rows = torch.tensor(encoded(swarm, tmp_path / "a"))
    model, batch = task.model(), (rows[:, :1], rows[:, 1])
    assert 1e-6 < rows[:, 0].var() < 1e30
    loss = task.loss(model, batch)
    loss.backward()
    assert 0.1 < loss < 100
    assert all(one.grad.isfinite().all() for one in model.parameters() if one.grad is not None)
    read(swarm, tmp_path / "a")


def test_a_swarm_without_quantiles_compares_with_its_model(tmp_path: Path) -> None:
    task = tasks.build("table", swarm_with(numbers=["x"]).params)
    trained = tasks.build("table", swarm_with(numbers=["x"], scales={"x": [75, 12]}).params).model()
    task.compare_with(trained)
    for factor, kinds in ((1, []), (2.2, ["scale"])):
        task.data(str(csv(tmp_path / "a", SIZES * factor)))
        assert [misfit.kind for misfit in task.misfits[str(tmp_path / "a")]] == kinds


def test_all_dates_of_stata_are_read(tmp_path: Path) -> None:
    day = (datetime.date(2020, 7, 1) - datetime.date(1960, 1, 1)).days
    counts = {"%td": day, "%-tdDD/NN/CCYY": day, "%dM_d,_CY": day, "%tw": 3146, "%tmCCYY": 726, "%tq": 242, "%th": 121}
    counts |= {"%tcCCYY-NN-DD_HH:MM": day * 864e5, "%tC": day * 864e5 + 27e3, "%ty": 2020}
    formats = {f"d{place}": used for place, used in enumerate(counts)}
    table = pd.DataFrame([list(counts.values())], columns=list(formats), dtype=float)
    pyreadstat.write_dta(table, str(tmp_path / "a"), variable_format=formats)
    assert [cell[:10] for (cell,) in columns_of(tmp_path / "a").values()] == ["2020-07-01"] * 9 + ["2020-01-01"]
    assert columns_of(tmp_path / "a", amounts=["d4"])["d4"] == ["726"]  # as an older swarm has learned it


def test_a_duration_of_spss_may_exceed_a_day(tmp_path: Path) -> None:
    pyreadstat.write_sav(frame([129_600.0]), str(tmp_path / "a"), variable_format={"x": "TIME8"})
    assert read(swarm_with(numbers=["x"], units={"x": "days"}), tmp_path / "a") == [1.5]


@pytest.mark.parametrize("stray", ["A1048576", "AU1048576", "XFD40"])
def test_a_stray_cell_is_named_before_its_sheet_is_loaded(
    stray: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    book = openpyxl.Workbook()
    for sheet in (book.active, book.create_sheet("clean")):
        for row in (["x", "twice"], [1, "=2*A2"]):
            sheet.append(row)
    book.active[stray] = "x"
    book.save(tmp_path / "a.xlsx")
    with pytest.raises(ConfigError, match=f"reaches {stray},"):
        columns_of(tmp_path / "a.xlsx")
    assert columns_of(tmp_path / "a.xlsx#clean") == {"x": ["1"], "twice": [None]}
    assert "formulas such as B2 have no saved value" in capsys.readouterr().err


def test_ods_has_percentages_and_stray_cells(tmp_path: Path) -> None:
    def text(word: str) -> str:
        return f'<table:table-cell office:value-type="string"><text:p>{word}</text:p></table:table-cell>'

    def written(more: str) -> Path:
        percent = '<table:table-cell office:value-type="percentage" office:value="0.55"/>'
        rows = "".join(
            f"<table:table-row>{row}</table:table-row>" for row in (text("x") + text("outcome"), percent + text("ill"))
        )
        with zipfile.ZipFile(tmp_path / "a.ods", "w") as archive:
            archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
            archive.writestr("META-INF/manifest.xml", "<manifest/>")
            archive.writestr("content.xml", f'<table:table table:name="a">{rows}{more}</table:table>')
        return tmp_path / "a.ods"

    gap = '<table:table-row table:number-rows-repeated="999997"><table:table-cell/></table:table-row>'
    assert read(swarm_with(numbers=["x"], units={"x": "%"}), written(gap)) == [55]
    with pytest.raises(ConfigError, match="reaches A1000000,"):
        columns_of(written(f"{gap}<table:table-row>{text('x')}</table:table-row>"))
