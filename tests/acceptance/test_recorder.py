"""The table of figures: what is recorded, what fails, and that it says the same whatever the order of the tests."""

from pathlib import Path

import pytest

from tests.acceptance.recorder import Figures, sections, write


def written(page: Path, *experiments: Figures) -> dict[str, str]:
    write(page, [row for figures in experiments for row in figures.rows])
    return sections(page)


def test_a_figure_outside_of_its_band_is_recorded_and_told():
    figures = Figures("epidemic")
    figures.check("inside", 0.5, low=0.4, high=0.6, expected=0.45, seeds=[0, 1], source="[Author 2020]")
    figures.check("above", 0.7, high=0.6)
    assert [row.measured for row in figures.rows] == ["0.500", "0.700"]
    assert figures.failures == ["above: 0.7, accepted ≤ 0.6, expected "]


def test_no_number_is_outside_of_every_band():
    figures = Figures("epidemic")
    figures.check("nothing", float("nan"), low=0.0)
    assert figures.failures


def test_a_line_of_a_table_is_one_row_and_each_figure_counts(tmp_path):
    figures = Figures("byzantine")
    bands = {"none": (0.9, 1.0), "sign": (-float("inf"), 0.3)}
    figures.check_each("mean", {"none": 0.95, "sign": 0.5}, bands, expected={"none": 0.94, "sign": 0.1})
    assert written(tmp_path / "page.md", figures)["byzantine"].splitlines()[2:] == [
        "| measured (expected) | none | sign |",
        "|---|---|---|",
        "| mean | 0.950 (0.94) | 0.500 (0.1) |",
    ]
    assert figures.failures == ["mean, sign: 0.5, accepted ≤ 0.3"]


def test_seeds_sources_and_settings_are_written_once(tmp_path):
    figures = Figures("audits")
    figures.check("ring: second", 2e-9, seeds=[0, 1], source="[A 2020]")
    figures.check("ring: first", 1234.0, low=1.0, seeds=[0, 1], source="B et al.")
    figures.check("star: first", 0.5, seeds=[7])
    assert written(tmp_path / "page.md", figures)["audits"].splitlines() == [
        "Seeds 0, 1. [1] A 2020. [2] B et al.",
        "",
        "| claim | accepted | measured |",
        "|---|---|---|",
        "| ring: second [1] |  | 2.0e-09 |",
        "| ″ first [2] | ≥ 1 | 1.2e+03 |",
        "| star: first (seed 7) |  | 0.500 |",
    ]


def test_sections_are_sorted_and_stay_while_their_test_exists(tmp_path):
    audits, gone, privacy, again = map(Figures, ("audits", "gone", "privacy", "audits"))
    for value, figures in enumerate((audits, gone, privacy, again)):
        figures.check("accuracy", value)
    first = written(tmp_path / "page.md", privacy, gone, audits)
    assert list(first) == ["audits", "gone", "privacy"]
    second = written(tmp_path / "page.md", again)
    assert second == {"audits": first["audits"].replace("0.000", "3.000"), "privacy": first["privacy"]}


@pytest.mark.parametrize(("measured", "fails"), [(0.7, False), (0.5, True), (float("nan"), True)])
def test_a_known_miss_keeps_its_range_and_must_still_miss(measured, fails):
    figures = Figures("epidemic")
    figures.check("gain", measured, low=0.4, high=0.6, not_reproduced="another setting")
    assert bool(figures.failures) == fails
    assert (figures.rows[0].claim, figures.rows[0].accepted) == (
        "gain (**not reproduced**; another setting)",
        "0.4 … 0.6",
    )
