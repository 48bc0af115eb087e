"""The comparison of methods: variations, tables, and updates of the page."""

from pathlib import Path

import msgspec
import pytest

from aggregation.recipes import RECIPES
from benchmarks.emulated_methods import (
    CALM,
    HIT,
    PageSection,
    merged,
    next_run,
    page_part,
    recipe_part,
    with_all_recipes,
)
from benchmarks.emulated_methods import RECIPE_CALM as CALM_RECIPES
from benchmarks.emulated_methods import RECIPE_HIT as HIT_RECIPES
from benchmarks.findings.experiment import Variation, VariationRuns
from netsim.emulation.campaign import tasks_for
from netsim.experiments.report.curves import estimate
from netsim.namespaces.spaces import why_not
from netsim.results.run_folder import EventRecord, Run, read_run
from peer.config.toml_text import toml_value
from tests.netsim.experiments.synthetic import write_synthetic


@pytest.mark.parametrize(
    "variation",
    [*CALM, *HIT, *CALM_RECIPES, *HIT_RECIPES],
    ids=lambda variation: f"{variation.name}{len(variation.settings)}",
)
def test_each_can_be_run_with_daemons(variation: Variation) -> None:
    settings = [f"{key}={toml_value(value)}" for key, value in variation.settings.items()]
    is_hit = "timeline" in variation.settings
    if is_hit and (reason := why_not()):
        pytest.skip(reason)
    assert tasks_for(variation.scenario, "namespaces" if is_hit else "processes", [0], settings)


def runs(folder: Path, finals: list[float]) -> list[Run]:
    return [
        read_run(write_synthetic(folder / str(seed), seed=seed, num_peers=20, num_instants=5, final=final, every_s=9.0))
        for seed, final in enumerate(finals)
    ]


def test_a_run_that_is_unlike_the_simulated_ones_is_said_to_be(tmp_path: Path) -> None:
    simulated = runs(tmp_path / "sim", [0.90, 0.91, 0.92, 0.93, 0.94])
    alike, unlike = runs(tmp_path / "live", [0.92, 0.6])
    events = [EventRecord(at_s=3.0, name="died", text="it broke down", peers=[1])]
    broken = msgspec.structs.replace(unlike, record=msgspec.structs.replace(unlike.record, events=events))
    names = ("DFedSAM", "MoDeST")
    live = VariationRuns(dict(zip(names, ([alike], [broken]), strict=True)))
    several = [variation for variation in CALM if variation.name in names]
    text = page_part([PageSection("Calm", several, VariationRuns(dict.fromkeys(names, simulated)), live, "processes")])
    (good,) = (line for line in text.splitlines() if line.startswith("| DFedSAM"))
    (bad,) = (line for line in text.splitlines() if line.startswith("| MoDeST"))
    assert "| yes | 36 | 0 |" in good
    assert "| **no** | 36 | 1 |" in bad
    assert "Claims of the papers" not in text, "not all runs are there"
    assert "murmuration sim modest" in text


def test_the_faults_are_written_once(tmp_path: Path) -> None:
    (run,) = runs(tmp_path, [0.9])
    all_alike = VariationRuns({variation.name: [run] for variation in HIT})
    text = page_part([PageSection("Hit", HIT, all_alike, all_alike, "namespaces")])
    (faults,) = (line.removeprefix("FAULTS=") for line in text.splitlines() if "timeline" in line)
    commands = [line.replace('"$FAULTS"', faults) for line in text.splitlines() if line.startswith("murmuration")]
    assert commands == [variation.command for variation in HIT]


def test_claims_are_held_against_both_worlds(tmp_path: Path) -> None:
    (run,) = runs(tmp_path, [0.9])
    all_alike = VariationRuns({variation.name: [run] for variation in CALM})
    text = page_part([PageSection("Calm", CALM, all_alike, all_alike, "processes")])
    (line,) = (line for line in text.splitlines() if line.startswith("| A²CiD²: on a ring"))
    assert line.endswith("| ≤ 0.80 | 1.00 (**no**) | 1.00 (**no**) |")


def test_the_page_has_each_recipe_and_says_which_were_unlike_the_simulation(tmp_path: Path) -> None:
    assert {variation.name for variation in CALM_RECIPES} == set(RECIPES)
    simulated = runs(tmp_path / "sim", [0.90, 0.91, 0.92, 0.93, 0.94])
    alike, unlike = runs(tmp_path / "live", [0.92, 0.6])
    names = ("d-psgd", "monna")
    several = [variation for variation in CALM_RECIPES if variation.name in names]
    sims = VariationRuns(dict.fromkeys(names, simulated))
    calm = PageSection(
        "without faults", several, sims, VariationRuns({"d-psgd": [alike], "monna": [unlike]}), "processes"
    )
    hit = PageSection("with faults", HIT_RECIPES, sims, VariationRuns({"d-psgd": [], "monna": [alike]}), "namespaces")
    text = recipe_part(calm, hit)
    assert f"| `d-psgd` | {RECIPES['d-psgd'].summary} | 0.781 ± 0.021 | 0.796 | 0.781 ± 0.021 | not run |" in text
    assert "| 0.781 ± 0.021 | **0.459**, not 0.730 … 0.832 | 0.781 ± 0.021 | 0.796 |" in text
    assert "\nmurmuration sim recipe --set recipe=NAME\n" in text
    assert "\nmurmuration sim recipe --set recipe=monna --set method.mixer.f=1\n" in text


def test_one_more_run_is_further_from_the_mean_than_the_mean_is_unsure() -> None:
    """For 1 .. 5: s = 1.581, t = 2.776, and t · s · √(1 + 1/5) = 4.808."""
    assert next_run(estimate([1.0, 2.0, 3.0, 4.0, 5.0])) == pytest.approx((3 - 4.808, 3 + 4.808), abs=1e-3)


def test_recipes_keep_their_figures_and_get_their_current_summaries() -> None:
    old = "| recipe |\n|---|\n| `monna` | Old. | 1 | 2 | 3 | 4 |\n| `gone` | Old. | 5 | 6 | 7 | 8 |\n\nEnd."
    lines = with_all_recipes(old).splitlines()
    assert [line.split("`")[1] for line in lines[2:-2]] == sorted(RECIPES)
    assert f"| `monna` | {RECIPES['monna'].summary} | 1 | 2 | 3 | 4 |" in lines
    assert f"| `d-psgd` | {RECIPES['d-psgd'].summary} | not run | not run | not run | not run |" in lines
    assert lines[-1] == "End."


OLD = """\
### Calm

| method | simulated |
|---|---|
| A | 0.1 |
| B | 0.2 |

### Claims of the papers

| claim | accepted |
|---|---|
| A is good | yes |

Real daemons: yesterday.

```sh
# Calm. With real daemons
murmuration sim a
murmuration sim b
```"""

NEW = """\
### Calm

| method | simulated |
|---|---|
| B | 0.9 |
| C | 0.3 |

Real daemons: today.

```sh
# Calm. With real daemons
murmuration sim b
murmuration sim c
```"""


def test_rows_are_replaced_or_follow_the_last_one() -> None:
    text = merged(OLD, NEW, "B, C")
    expected = (
        OLD.replace("| B | 0.2 |", "| B | 0.9 |\n| C | 0.3 |")
        .replace("Real daemons: yesterday.", "Real daemons: yesterday.\nB, C: today.")
        .replace("sim b\n", "sim b\nmurmuration sim c\n")
    )
    assert text == expected
    assert merged(text, NEW, "B, C") == text
