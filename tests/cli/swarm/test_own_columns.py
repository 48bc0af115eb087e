"""A device's table and the columns of its swarm: what is taken, what is asked for, and what to type."""

import shlex
from pathlib import Path

import click
import pytest
from PIL import Image

from peer.cli.swarm.columns import columns_given, map_columns
from peer.cli.swarm.member import save_data_settings
from peer.cli.terminal import peer_file_in
from peer.config.column_map import SAME, ColumnMap
from peer.config.peer_file import DataSettings, PeerFile
from peer.config.template import peer_toml
from peer.errors import ConfigError
from topology.registry import ComponentSpec

TASK = ComponentSpec("table", {"target": "ill", "classes": ["no", "yes"], "numbers": ["age", "weight"]})


def table(folder: Path, heading: str, word: str = "yes") -> Path:
    path = folder / "b.csv"
    path.write_text(f"{heading}\n30,60,no\n50,70,{word}\n")
    return path


def test_clear_spellings_are_matched_and_printed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found = map_columns(TASK, table(tmp_path, "Age (years),weight,ill", "TRUE"), SAME)
    assert found == ColumnMap({"age": "Age (years)"}, {"ill": {"TRUE": "yes"}})
    assert capsys.readouterr().out == "column  age is 'Age (years)' here\nword    'TRUE' in ill is 'yes'\n"


@pytest.mark.parametrize(
    ("heading", "word", "line"),
    [
        ("patient age,weight,ill", "yes", r"no column 'age'.* --column 'age=patient age'"),
        (
            "age,weight,ill",
            "maybe",
            r"'ill' has 'maybe'.* no, yes; .* `--value ill:maybe=`; .* `--value ill:maybe=VALUE`",
        ),
        pytest.param("age,weight,ill", "x" * 9999, r"'ill' has 'x{60}'…, which is too long", id="long cell"),
        ("age,weight,ill", "yes\nold,70,no", "b.csv:4: column 'age': 'old'"),
    ],
)
def test_without_a_terminal_the_error_says_what_to_type(tmp_path: Path, heading: str, word: str, line: str) -> None:
    with pytest.raises(ConfigError, match=line):
        map_columns(TASK, table(tmp_path, heading, word), SAME)


def test_the_advice_for_an_unknown_class_works(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = table(tmp_path, "age,weight,ill", "not sure\n40,80,maybe")
    with pytest.raises(ConfigError) as caught:
        map_columns(TASK, data, SAME)
    assert "--add-class 'not sure'" in capsys.readouterr().err
    values = shlex.split(str(caught.value).split("`")[1])[1::2]
    assert map_columns(TASK, data, columns_given(SAME, (), tuple(values))).values == {
        "ill": {"not sure": "", "maybe": ""}
    }


def test_images_of_an_unknown_class_are_found_without_the_model(tmp_path: Path) -> None:
    for name in ("cat", "red fox"):
        (tmp_path / name).mkdir()
        Image.new("RGB", (4, 4)).save(tmp_path / name / "a.png")
    with pytest.raises(ConfigError, match="--add-class 'red fox' -y"):
        map_columns(ComponentSpec("images", {"classes": ["cat", "dog"]}), tmp_path, SAME)
    assert map_columns(ComponentSpec("images", {"classes": ["cat", "red fox"]}), tmp_path, SAME) == SAME


def test_on_a_terminal_the_owner_is_asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    questions = []

    def answer(question: str, default: str = "yes", **_: object) -> str:
        questions.append(question)
        return default

    monkeypatch.setattr("peer.cli.swarm.columns.is_terminal", lambda: True)
    monkeypatch.setattr(click, "prompt", answer)
    found = map_columns(TASK, table(tmp_path, "patient age,kilos,ill", "maybe"), SAME)
    assert found == ColumnMap({"age": "patient age", "weight": ""}, {"ill": {"maybe": "yes"}})
    assert len(questions) == 3


def test_a_newcomer_keeps_its_other_settings(tmp_path: Path) -> None:
    settings = tmp_path / "peer.toml"
    settings.write_text(peer_toml(PeerFile(data=DataSettings(holdout=0.2))))
    columns = ColumnMap({"age": "Age (years)"}, {"ill": {"TRUE": "yes"}})
    save_data_settings(tmp_path, (tmp_path / "b.csv", columns))
    written = settings.read_text()
    data = peer_file_in(tmp_path).data
    assert (data.path, data.holdout, data.column_map) == (tmp_path / "b.csv", 0.2, columns)
    save_data_settings(tmp_path, (tmp_path / "b.csv", columns))
    assert settings.read_text() == written


def test_options_add_to_the_settings() -> None:
    before = ColumnMap({"age": "years"}, {"ill": {"0": "no"}})
    assert columns_given(before, ("weight=kg * 2.2", "height="), ("ill:1=yes", "town:a=b=c")) == ColumnMap(
        {"age": "years", "weight": "kg * 2.2", "height": ""}, {"ill": {"0": "no", "1": "yes"}, "town": {"a=b": "c"}}
    )


@pytest.mark.parametrize(
    ("column", "value", "line"),
    [
        ("age", "ill:0=no", "--column 'age': write COLUMN=OWN"),
        ("age=years * 0", "ill:0=no", r"'years \* 0' is neither"),
        ("age=years", "0=no", "--value '0=no': write COLUMN:OWN=WORD"),
    ],
)
def test_malformed_column_or_value_option_is_rejected(column: str, value: str, line: str) -> None:
    with pytest.raises(click.UsageError, match=line):
        columns_given(SAME, (column,), (value,))
