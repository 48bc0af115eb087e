"""A random table means the same to a founder, a member and `predict.py`, whichever formats they have."""

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from murmuration.frames import saved_in
from peer.cli.swarm.columns import map_columns
from peer.config.column_map import SAME, ColumnMap
from peer.errors import ConfigError
from peer.export.table_program import program_for
from peer.planning.chosen_task import chosen_task
from peer.tasks.table.rows import TableRows
from peer.train.task import tasks
from topology.registry import ComponentSpec

LOOK_ALIKES = [
    *(("<=50K", ">50K"), ("HER2+", "HER2-"), ("hepatitis C", "hepatitis D"), ("diabetes (I)", "diabetes (II)")),
    *(("A+", "A"), ("day -1", "day 1"), ("T1.2", "T12"), ("C#", "C++"), ("pT1 m", "pT1"), ("<5y", "≤5y")),
    *(("ER-PR+", "ER PR+"), ("1-2x", "12x"), ("dose mg", "dose g"), ("a typical", "atypical"), ("कम", "काम")),
]
NUM_ROWS = 120
WORDS = ("marker", "outcome")


def random_table(rng: random.Random) -> pd.DataFrame:
    def numbers(low: int, high: int) -> np.ndarray:
        return np.array([rng.randint(low, high) for _ in range(NUM_ROWS)])

    moments = pd.to_datetime(numbers(16 * 10**8, 17 * 10**8), unit="s", utc=True)
    first, second, third = rng.sample(LOOK_ALIKES, 3)
    columns = {
        "weight": numbers(500, 1000) / 10,
        "ejection": numbers(20, 75) / 100,
        "stay": pd.to_timedelta(numbers(25, 900), "h"),
        "arrival": moments.tz_convert(rng.choice(["Asia/Kolkata", "Europe/Berlin", "America/New_York"])),
        "marker": rng.choices([*first, *second], k=NUM_ROWS),
        "outcome": rng.choices(third, k=NUM_ROWS),
    }
    return pd.DataFrame(columns)


def in_words(table: pd.DataFrame, rng: random.Random) -> pd.DataFrame:
    """Write the weights in one of two units, and the percentages with their sign."""
    unit, per_kg = rng.choice([("kg", 1), ("lbs", 1 / 0.45359237)])
    weights = [f"{weight * per_kg:.8f} {unit}" for weight in table["weight"]]
    return table.assign(weight=weights, ejection=table["ejection"].map("{:.0%}".format))


def as_csv(table: pd.DataFrame, path: Path, rng: random.Random) -> Path:
    in_words(table, rng).to_csv(path, index=False)
    return path


def as_json(table: pd.DataFrame, path: Path, rng: random.Random) -> Path:
    in_words(table, rng).to_json(path, orient="records", date_format="iso")  # in UTC
    return path


def as_parquet(table: pd.DataFrame, path: Path, rng: random.Random) -> Path:
    in_words(table, rng).assign(arrival=table["arrival"].dt.tz_convert("Asia/Tokyo")).to_parquet(path)
    return path


def as_frame(table: pd.DataFrame, path: Path, rng: random.Random) -> Path:
    with saved_in(path, in_words(table, rng)) as saved:
        return Path(saved)


def as_bare_numbers(table: pd.DataFrame, path: Path, _: random.Random) -> Path:
    table.assign(stay=table["stay"].dt.total_seconds()).to_feather(path)
    return path


def as_workbook(table: pd.DataFrame, path: Path, rng: random.Random) -> Path:
    cells = in_words(table, rng).assign(ejection=table["ejection"], arrival=table["arrival"].astype(str))
    with pd.ExcelWriter(path.with_suffix(".xlsx"), engine="openpyxl") as writer:
        cells.to_excel(writer, index=False, startrow=2, startcol=1)
        for letter, shown in (("C", rng.choice(["0%", "0.0 %"])), ("D", "[h]:mm:ss")):
            for cell in writer.book.active[letter]:
                cell.number_format = shown
    return path.with_suffix(".xlsx")


def as_labelled_codes(table: pd.DataFrame, path: Path, rng: random.Random) -> Path:
    """Write SPSS or Stata. Each site numbers the labels in its own order."""
    labels = {name: dict(enumerate(rng.sample(sorted(set(table[name])), table[name].nunique()), 1)) for name in WORDS}
    codes = {name: table[name].map({label: code for code, label in labels[name].items()}) for name in WORDS}
    write = rng.choice([pyreadstat.write_sav, pyreadstat.write_dta])
    write(in_words(table, rng).astype(str).assign(**codes), str(path), variable_value_labels=labels)
    return path


FORMATS = [as_csv, as_json, as_parquet, as_frame, as_workbook, as_labelled_codes, as_bare_numbers]


def founded(path: Path, **given: Any) -> ComponentSpec:
    """Return the task that `swarm new -y` chooses."""
    return chosen_task("table", path, "", given, lambda _, proposal, parameter="": proposal).piece


def encoded(swarm: ComponentSpec, path: Path | str, own: ColumnMap = SAME) -> np.ndarray:
    """Return the trainer's rows, each with its target at the end."""
    rows = TableRows(tasks.build(swarm.name, swarm.params).config, str(path), own)
    return np.concatenate([np.column_stack([piece.inputs, piece.targets]) for piece in rows])


def exported(swarm: ComponentSpec, own: ColumnMap = SAME) -> Callable[[Any], np.ndarray]:
    """Return the function `encode` of the swarm's `predict.py`."""
    task = tasks.build(swarm.name, swarm.params)
    task.own_columns = own
    program: dict[str, Any] = {"__name__": "predict"}
    exec(program_for(task, "onnx"), program)
    return lambda data: np.array(program["encode"](data), dtype=np.float32)


def assert_same(found: np.ndarray, expected: np.ndarray) -> None:
    np.testing.assert_array_max_ulp(found.astype(np.float32), expected.astype(np.float32), 1)


SEEDS = [*range(7), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(7, 70))]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", SEEDS)
def test_other_formats_give_equal_rows_or_stop_at_a_named_column(seed: int, tmp_path: Path) -> None:
    rng, first = random.Random(seed), FORMATS[seed % len(FORMATS)]
    table = random_table(rng)
    origin = first(table, tmp_path / "founder", rng)
    swarm = founded(origin)
    expected, encode = encoded(swarm, origin), exported(swarm)
    assert [len(set(column)) for column in expected.T] == table.nunique().tolist()
    stops = {}
    for write in FORMATS:
        path = write(table, tmp_path / write.__name__, rng)
        try:
            own = map_columns(swarm, path, SAME, yes=True)
        except ConfigError as error:
            stops[write] = str(error)
            continue
        assert_same(encoded(swarm, path, own), expected)
        assert_same(encode(path), expected[:, :-1])
    for write, message in stops.items():
        assert (first is as_bare_numbers) != (write is as_bare_numbers), message  # only unstated units are unclear
        assert any(f"column {name!r}" in message for name in ("weight", "ejection", "stay"))
    if first is not as_bare_numbers:
        assert_same(encode(in_words(table, rng)), expected[:, :-1])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_look_alike_stays_apart_and_another_spelling_matches(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    table = random_table(rng)
    agreed, others = zip(*(rng.sample(pair, 2) for pair in LOOK_ALIKES), strict=True)
    words = list(agreed) * (NUM_ROWS // len(agreed))
    table = table.assign(marker=words, outcome=words)
    first, second = rng.sample(FORMATS[:-1], 2)
    origin = first(table, tmp_path / "founder", rng)
    swarm = founded(origin)

    respelled = [word.upper().replace(" ", "_") + "." for word in words]
    path = second(table.assign(marker=respelled, outcome=respelled), tmp_path / "respelled", rng)
    assert_same(encoded(swarm, path, map_columns(swarm, path, SAME, yes=True)), encoded(swarm, origin))

    mixed = [*others, *words[len(others) :]]
    path = second(table.assign(marker=mixed), tmp_path / "categories", rng)
    own = map_columns(swarm, path, SAME, yes=True)
    for codes in (encoded(swarm, path, own)[:, -2], exported(swarm, own)(path)[:, -1]):
        assert (codes >= len(agreed)).tolist() == [word in others for word in mixed]

    path = second(table.assign(outcome=mixed), tmp_path / "classes", rng)
    with pytest.raises(ConfigError, match="column 'outcome'") as caught:
        map_columns(swarm, path, SAME, yes=True)
    assert all(f"outcome:{word}=" in str(caught.value) for word in others)
