"""`murmuration methods`: what is listed, how it is found, and what a piece of another package looks like."""

import json
from pathlib import Path
from typing import Any

import pytest

from aggregation.catalogue import KINDS, entry_of
from peer.cli.main import exit_code_of
from topology.registry import Registry


def listed(capsys: pytest.CaptureFixture[str], *args: str) -> str:
    assert exit_code_of(["methods", *args]) == 0
    return capsys.readouterr().out


def test_every_piece_is_listed_with_formula_and_source(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "1000")
    text = listed(capsys)
    for registry in KINDS:
        for name in registry.builtin_names():
            entry = entry_of(registry, name)
            assert entry.name in text
            assert entry.formula[0] in text
            assert entry.source in text


@pytest.mark.parametrize("word", ["mixer", "mixers", "Mixer"])
def test_one_kind(capsys: pytest.CaptureFixture[str], word: str) -> None:
    text = listed(capsys, word)
    assert "linear" in text
    assert "metropolis" not in text


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("registry", KINDS, ids=lambda registry: registry.kind)
def test_every_kind_is_found_by_all_its_names(capsys: pytest.CaptureFixture[str], registry: Registry[Any]) -> None:
    group = registry.entry_point_group.rpartition(".")[2]
    for word in sorted({registry.kind, registry.kind.split()[-1], group}):
        assert registry.builtin_names()[0] in listed(capsys, word)


@pytest.mark.parametrize(("words", "piece"), [("graph families", "regular"), ("outer optimizers", "diloco")])
def test_plurals_are_found(capsys: pytest.CaptureFixture[str], words: str, piece: str) -> None:
    assert piece in listed(capsys, words)


def test_for_other_programs_lines_are_not_broken(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    entry = entry_of(KINDS[0], "flag")
    for text in (listed(capsys, "mixer"), listed(capsys, "flag")):
        assert all(any(line.endswith(formula) for line in text.splitlines()) for formula in entry.formula)


def test_one_piece_whole(capsys: pytest.CaptureFixture[str]) -> None:
    text = " ".join(listed(capsys, "age").split())
    assert "Non-increasing in age" in text
    assert "exponent 0.5 number, ≥ 0, ≤ 100" in text


def test_samplers_and_protocols_are_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert "graph-matching" in listed(capsys, "samplers")
    assert "cancel_after_s" in listed(capsys, "pushes")


def test_json_has_everything(capsys: pytest.CaptureFixture[str]) -> None:
    found = json.loads(listed(capsys, "--json"))
    assert {(entry["kind"], entry["name"]) for entry in found} >= {
        (registry.kind, name) for registry in KINDS for name in registry.builtin_names()
    }
    of_methods = [entry for entry in found if entry["kind"] not in ("task", "target", "churn", "distribution")]
    assert all(entry["formula"] and entry["source"] for entry in of_methods if not entry["outside"])


@pytest.mark.parametrize(("name", "parameter"), [("area-blackout", "radius_km"), ("renewal", "parameter")])
def test_events_and_churn_are_explained(capsys: pytest.CaptureFixture[str], name: str, parameter: str) -> None:
    assert parameter in listed(capsys, name)


def test_recipes_are_listed_and_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert "dfedsam-mgs" in listed(capsys, "recipes")
    text = listed(capsys, "dfedsam-mgs")
    assert "gossip steps = 4" in text
    assert "[Shi et al. 2023" in text


def test_an_unknown_word_gets_the_nearest_spelling(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["methods", "metropolic"]) == 2
    assert "did you mean 'metropolis'?" in capsys.readouterr().err


def test_a_broken_piece_of_another_package_costs_one_line(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    info = tmp_path / "broken-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: broken\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[murmuration.mixers]\nbroken = no_such_module:Rule\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    assert exit_code_of(["methods", "mixer"]) == 0
    shown = capsys.readouterr()
    assert "linear" in shown.out
    assert shown.err.splitlines() == [
        "murmuration: mixer 'broken' (no_such_module:Rule) cannot be imported: "
        """ModuleNotFoundError("No module named 'no_such_module'")"""
    ]


def test_what_no_setting_names_says_why(capsys: pytest.CaptureFixture[str]) -> None:
    text = " ".join(listed(capsys, "dgc").split())
    assert "gradients and progress" in text.partition("Library only: ")[2]
    assert "(library only)" in listed(capsys, "wrappers")
    assert "Library only" not in listed(capsys, "ef21")
