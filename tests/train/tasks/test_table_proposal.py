"""The values of a column decide how a new swarm uses it, and the rows of one person are held out together."""

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from peer.config.column_map import SAME
from peer.tasks.table.matching import match
from peer.tasks.table.proposal import propose_columns
from peer.train.data.splits import held_out_mask
from peer.train.task import tasks

Cell = Callable[[random.Random, int], object]


def proposal(folder: Path, name: str, cell: Cell, num_rows: int = 600) -> dict[str, Any]:
    """Return the defaults for a table with the column `name`, beside an input and a target."""
    rng = random.Random(0)
    rows = [f"{cell(rng, n)},{rng.random():.4f},{rng.choice('ab')}" for n in range(num_rows)]
    (folder / "site.csv").write_text("\n".join([f"{name},dose,outcome", *rows]))
    return propose_columns(str(folder / "site.csv"), lambda _question, proposed, _parameter="": proposed)


def use_of(name: str, proposed: dict[str, Any]) -> str:
    uses = [use for use in ("numbers", "dates", "categories") if name in proposed.get(use, ())]
    return "person" if proposed.get("person") == name else "".join(uses) or "none"


@pytest.mark.parametrize(
    ("name", "cell", "use"),
    [
        ("x", lambda rng, n: "V57" if n % 50 == 0 else rng.choice(["428", "250.01", "38"]), "categories"),
        ("diag_1", lambda rng, _: rng.choice(["428", "250.01", "38"]), "categories"),
        ("discharge_disposition_id", lambda rng, _: rng.randint(1, 12), "categories"),
        ("WardID", lambda rng, _: rng.randint(1, 40), "categories"),
        ("zip", lambda rng, _: 10_000 + 37 * rng.randint(1, 40), "categories"),
        ("member", lambda rng, _: rng.choice(["yes", "no"]), "categories"),
        ("age_at_diagnosis", lambda rng, _: rng.randint(20, 60), "numbers"),
        ("body_mass_index", lambda rng, _: round(rng.gauss(25, 4), 1), "numbers"),
        ("platelet_number", lambda rng, _: rng.randint(100, 900), "numbers"),
        ("number_inpatient", lambda rng, _: rng.randint(0, 9), "numbers"),
        ("paid", lambda rng, _: rng.randint(0, 5000), "numbers"),
        ("income", lambda rng, _: int(rng.lognormvariate(11, 1)), "numbers"),
        ("price", lambda rng, _: 1000 * rng.randint(100, 999), "numbers"),
        ("x", lambda _, n: 3 + n + n // 3, "none"),
        ("x", lambda _, n: 1_000_003 + n * 14_983, "none"),
        ("x", lambda _, n: f"E{n * 7:05}", "none"),
        ("encounter_id", lambda _, n: n * n + 7, "none"),
        ("x", lambda rng, _: 20_000_003 + 7919 * rng.randrange(300), "person"),
        ("x", lambda _, n: f"P{n // 3:04}", "person"),
        ("id", lambda _, n: n // 10, "person"),
        ("subject", lambda _, n: f"S{n // 10}", "person"),
        *[
            (name, lambda _, n: 7 * (n // 60), "person")
            for name in ("PatientID", "patient_nbr", "Pat.-Nr.", "USUBJID", "MRN", "id_paciente", "Patient #")
        ],
    ],
)
def test_values_decide_the_use_of_a_column(tmp_path: Path, name: str, cell: Cell, use: str) -> None:
    assert use_of(name, proposal(tmp_path, name, cell)) == use


@pytest.mark.parametrize(("num_codes", "num_named", "spares"), [(200, 200, 8), (4000, 254, 64)])
def test_many_repeated_codes_are_used(tmp_path: Path, num_codes: int, num_named: int, spares: int) -> None:
    proposed = proposal(tmp_path, "x", lambda _, n: f"K{n % num_codes}", 5 * num_codes)
    assert (len(proposed["categories"]["x"]), proposed["spares"]) == (num_named, spares)


@pytest.mark.parametrize("num_persons", [3, 100])
def test_the_rows_of_a_person_are_held_out_together(tmp_path: Path, num_persons: int) -> None:
    task: Any = tasks.build("table", proposal(tmp_path, "patient_id", lambda _, n: n % num_persons))
    mask = held_out_mask(task.data(str(tmp_path / "site.csv")), 0.1)
    persons = np.arange(600) % num_persons
    assert 0 < mask.sum() <= 200
    assert set(persons[mask]).isdisjoint(persons[~mask])


def test_a_site_may_lack_the_column_of_persons(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    task: Any = tasks.build("table", proposal(tmp_path, "patient_id", lambda _, n: n // 3))
    other = tmp_path / "other.csv"
    other.write_text("dose,outcome\n" + "".join(f"{n},a\n" for n in range(200)))
    assert not match(str(other), task.columns(), SAME).missing
    assert 10 < held_out_mask(task.data(str(other)), 0.1).sum() < 30
    assert "has no values in 'patient_id'" in capsys.readouterr().err
