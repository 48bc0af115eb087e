"""`evaluate` on a test file shows the site alone beside the model."""

import json
from pathlib import Path

import pytest

from peer.cli.main import exit_code_of
from tests.cli.conftest import Says
from tests.cli.trained_device import make_device, trained
from tests.wording import mentions
from topology.registry import ComponentSpec

TASK = ComponentSpec("table", {"target": "ill", "classes": ["no", "yes"], "numbers": ["age"]})


def write_rows(name: str, ages: range) -> None:
    Path(name).write_text("age,ill\n" + "".join(f"{age},{'yes' if age >= 60 else 'no'}\n" for age in ages))


@pytest.fixture(autouse=True)
def _site(says: Says) -> None:
    """A site with only healthy patients, and a model that has seen all ages."""
    write_rows("own.csv", range(120))
    trained(make_device(Path("site"), TASK, data=Path("own.csv").absolute()), rounds=10)
    write_rows("own.csv", range(60))
    write_rows("test.csv", range(100))


def test_gain_is_the_difference_on_the_test_file(says: Says, capsys: pytest.CaptureFixture[str]) -> None:
    result = json.loads(says("evaluate", "site", "test.csv", "--json"))
    assert result["gain"]["together"]["value"] == result["value"]
    assert result["gain"]["difference"]["value"] == pytest.approx(result["value"] - 0.6)
    assert exit_code_of(["evaluate", "site", "test.csv"]) == 0
    printed = capsys.readouterr()
    assert mentions(printed.err, "together … alone … 60.0 % (50.2 to 69.1) … better together")
    assert printed.out == says("evaluate", "site", "test.csv", "--no-alone"), "a pipe keeps its layout"


def test_no_gain_on_training_rows_or_without_them(says: Says) -> None:
    assert "gain" not in json.loads(says("evaluate", "site", "own.csv", "--json"))
    assert "gain" not in json.loads(says("evaluate", "site", "test.csv", "--json", "--no-alone"))
    Path("own.csv").unlink()
    assert "gain" not in json.loads(says("evaluate", "site", "test.csv", "--json"))


def test_auc_is_printed_only_from_ten_rows_of_each_class(says: Says) -> None:
    for num_ill in (9, 10):
        write_rows("test.csv", range(60 + num_ill))
        assert ("AUC" in says("evaluate", "site", "test.csv", "--no-alone")) == (num_ill == 10)
