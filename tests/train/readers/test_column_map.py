"""What a device's table writes otherwise than the swarm: names, units and words, as settings and by guess."""

from pathlib import Path

import pytest

from peer.config.column_map import SAME, ColumnMap, Meaning, OwnColumn, SwarmColumn
from peer.config.peer_file import DataSettings
from peer.tasks.table.matching import alike, is_same, match
from peer.tasks.table.rows import read_columns


@pytest.mark.parametrize(
    ("formula", "own"),
    [
        ("Age (years)", OwnColumn("Age (years)")),
        ("weight_kg * 2.5", OwnColumn("weight_kg", factor=2.5)),
        ("temp f / 2 - 17.8", OwnColumn("temp f", factor=0.5, offset=-17.8)),
        ("a-b*2", OwnColumn("a-b*2")),
        ("years + 1e3", OwnColumn("years", offset=1000.0)),
        ("", OwnColumn("")),
    ],
)
def test_a_column_has_a_name_and_a_unit(formula: str, own: OwnColumn) -> None:
    assert ColumnMap({"X": formula}).own("x") == own


def test_a_factor_of_zero_is_refused_in_the_settings() -> None:
    with pytest.raises(ValueError, match=r"columns\.x: 'y \* 0' is neither"):
        DataSettings(columns={"x": "y * 0"})


def test_cells_have_the_words_of_the_swarm(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("Smokes,P\nFalse,-9\ntrue,7\n,8\nmaybe,9\n")
    columns = ColumnMap({"smoker": "smokes", "gone": ""}, {"smoker": {"false": "0", "TRUE": "1"}, "p": {"-9": ""}})
    ((_, rows),) = read_columns(str(path), [columns.own(name) for name in ("p", "gone", "smoker")])
    assert [column.to_pylist() for column in rows.columns] == [
        [None, "7", "8", "9"],
        [None] * 4,
        ["0", "1", None, "maybe"],
    ]


@pytest.mark.parametrize(
    ("name", "other", "same"),
    [
        ("age", "Age (years)", True),
        ("resting_pressure", "RestingPressure [mmHg]", True),
        ("weight", "weight_kg", True),
        ("weight_lb", "weight_kg", False),
        ("weight", "height", False),
        ("age", "age group", False),
        ("kg", "lb", False),
    ],
)
def test_names_are_the_same_but_for_their_marks_and_a_unit(name: str, other: str, same: bool) -> None:
    assert is_same(name, other) is same


def test_names_that_may_mean_the_same_are_guesses() -> None:
    names = ["patient age", "height", "weight_kg", "diagnossis"]
    assert alike("age", names) == ["patient age"]
    assert alike("weight_lb", names) == ["weight_kg"]
    assert alike("diagnosis", names) == ["diagnossis"]


WANTED = {
    "age": SwarmColumn(()),
    "smoker": SwarmColumn((), meaning=Meaning(quantiles=(0, 1))),
    "sex": SwarmColumn(("f", "m")),
    "town": SwarmColumn(("Rome", "Sankt Pölten")),
    "height": SwarmColumn(()),
    "ill": SwarmColumn(("no", "yes"), takes_others=False),
}


def test_what_is_clear_is_matched_and_the_rest_is_named(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    rows = [
        "Age (years),smoker,Sex,town,patient height,ill",
        "20,true,Male,Rome,170,1",
        "30,false,female,sankt-pölten,160,0",
    ]
    path.write_text("\n".join([*rows, "40,true,male,Oslo,180,perhaps\n"]))
    found = match(str(path), WANTED, SAME)
    assert found.map.columns == {"age": "Age (years)"}
    assert found.map.values == {
        "smoker": {"true": "1", "false": "0"},
        "sex": {"Male": "m", "female": "f"},
        "town": {"sankt-pölten": "Sankt Pölten"},
    }
    assert found.missing == {"height": ["patient height"]}
    assert found.strange == {"ill": ["1", "0", "perhaps"]}


def test_what_is_given_holds(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("Age (years),age at death,ill\n20,80,1\n30,90,0\n")
    given = ColumnMap({"age": "age at death", "smoker": "cigarettes"}, {"ill": {"1": "no"}})
    found = match(str(path), {name: WANTED[name] for name in ("age", "smoker", "ill")}, given)
    assert found.map.columns == given.columns
    assert found.missing == {"smoker": []}
    assert (found.map.values, found.strange) == (given.values, {"ill": ["0"]})
