"""Sites that number their answers differently, write a number for a missing value, or have another population."""

import shlex
from pathlib import Path
from typing import Any

import click
import numpy as np
import pandas as pd
import pytest

from peer.cli.swarm.columns import columns_given, map_columns
from peer.config.column_map import SAME, ColumnMap
from peer.config.peer_file import DataSettings
from peer.errors import ConfigError
from peer.monitoring.diagnostics import doubts_about
from peer.monitoring.notice_texts import note_report
from peer.status.notices import Notices
from peer.train.task import tasks
from tests.train.readers.test_meanings import SIZES, csv, spss
from tests.train.readers.test_same_meaning import encoded, exported, founded
from topology.registry import ComponentSpec

FLAGS = np.array([0, 0, 1] * 40)
YES_IS_1 = ColumnMap(values={"x": {"no": "0", "yes": "1"}})


def advised(message: object, place: int = 0) -> ColumnMap:
    options = shlex.split(str(message).split("`")[1 + 2 * place])
    return columns_given(SAME, (), tuple(options[1::2]))


@pytest.mark.parametrize("name", ["smoker", "smoker_code", "outcome"])
@pytest.mark.parametrize(("agreed", "own"), [(FLAGS, FLAGS + 1), (FLAGS + 1, FLAGS)])
def test_other_codes_need_a_whole_mapping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, agreed: Any, own: Any
) -> None:
    for file, cells in (("a", agreed), ("b", own), ("reversed", own.min() + own.max() - own)):
        pd.DataFrame({"x": SIZES, "outcome": FLAGS, name: cells}).to_csv(tmp_path / file, index=False)
    swarm = founded(tmp_path / "a")
    with pytest.raises(ConfigError, match=f"column '{name}'") as caught:
        map_columns(swarm, tmp_path / "b", SAME)
    for place, file in enumerate(("b", "reversed")):
        chosen = map_columns(swarm, tmp_path / file, advised(caught.value, place))
        assert encoded(swarm, tmp_path / file, chosen).tolist() == encoded(swarm, tmp_path / "a").tolist()
    answers = map(str, np.unique(agreed))
    monkeypatch.setattr("peer.cli.swarm.columns.is_terminal", lambda: True)
    monkeypatch.setattr(click, "prompt", lambda *_, **__: next(answers))
    assert map_columns(swarm, tmp_path / "b", SAME) == advised(caught.value)


def test_bare_codes_are_compared_with_those_of_the_labels(tmp_path: Path) -> None:
    swarm = founded(spss(tmp_path / "a.sav", FLAGS, {0: "no", 1: "yes"}))
    with pytest.raises(ConfigError, match="either `--value x:1=no --value x:2=yes` or") as caught:
        map_columns(swarm, csv(tmp_path / "b", FLAGS + 1), SAME)
    assert encoded(swarm, tmp_path / "b", advised(caught.value))[:, 0].tolist() == FLAGS.tolist()


@pytest.mark.parametrize("given", [{}, {"scales": "rounded"}], ids=str)
def test_exports_and_running_devices_name_other_codes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], given: dict[str, str]
) -> None:
    swarm = founded(csv(tmp_path / "a", FLAGS), **given)
    exported(swarm)(csv(tmp_path / "b", FLAGS + 1))
    assert "column 'x' has the codes 1" in capsys.readouterr().err
    task, notices = tasks.build(swarm.name, swarm.params), Notices()
    rows = task.data(str(tmp_path / "b")).__getitems__([0, 1])
    (found,) = task.unlike(task.model(), [rows])
    note_report(notices, *found)
    assert "--value x:2=" in notices.all()[0].do


@pytest.mark.parametrize("words", [("no", "yes"), (False, True)])
@pytest.mark.parametrize(
    ("cells", "given"), [(FLAGS + 1, {}), (FLAGS + 1, {"embeds": False}), ([1] * 118 + [2] * 2, {})]
)
def test_yes_is_1_only_if_the_swarm_shows_0_and_1(tmp_path: Path, words: Any, cells: Any, given: Any) -> None:
    own = tmp_path / "b.parquet"
    pd.DataFrame({"x": words * 60, "outcome": "ill"}).to_parquet(own)
    swarm = founded(csv(tmp_path / "a", FLAGS))
    assert encoded(swarm, own, map_columns(swarm, own, SAME))[:2, 0].tolist() == [0, 1]
    with pytest.raises(ConfigError, match="but the swarm has numbers; ask the founder"):
        map_columns(founded(csv(tmp_path / "a", cells), **given), own, SAME)


@pytest.mark.parametrize(("cells", "code"), [(SIZES, -999), (SIZES, 9999), (SIZES, -1), (FLAGS, 9)])
def test_a_code_for_missing_values_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], cells: Any, code: int
) -> None:
    swarm = founded(csv(tmp_path / "a", cells))
    own = csv(tmp_path / "b", [*cells, *[code] * 4])
    map_columns(swarm, own, SAME)
    assert np.isnan(encoded(swarm, own, advised(capsys.readouterr().err))).sum() == 4
    founded(own)
    assert f"""--param 'missing={{ x = ["{code}"] }}'""" in capsys.readouterr().err
    assert np.isnan(encoded(founded(own, missing={"x": [str(code)]}), own)).sum() == 4
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("agreed", "own"),
    [(range(4), range(6)), (range(5), range(1, 4)), (range(95, 100),) * 2, (range(-1, 2),) * 2, ([0, 1], [1])],
)
def test_more_or_fewer_values_are_no_other_codes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], agreed: Any, own: Any
) -> None:
    map_columns(founded(csv(tmp_path / "a", [*agreed] * 30)), csv(tmp_path / "b", [*own] * 30), SAME)
    assert "--value" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("factors", "kinds"), [([2, 1.35, 0.7, 1000], ["population", "scale"]), ([2, 1, 1, 1000], ["scale", "scale"])]
)
def test_another_population_is_no_other_unit(tmp_path: Path, factors: list[float], kinds: list[str]) -> None:
    table = pd.DataFrame(np.random.default_rng(0).lognormal(0, 0.3, (600, 4)), columns=list("abcd"))
    table.assign(outcome=[0, 1] * 300).to_csv(tmp_path / "a", index=False)
    (table * factors).assign(outcome=0).to_csv(tmp_path / "b", index=False)
    task = tasks.build("table", founded(tmp_path / "a").params)
    task.data(str(tmp_path / "b"))
    assert [misfit.kind for misfit in task.misfits[str(tmp_path / "b")]] == kinds


RARE = [0] * 591 + [1] * 2 + [2] * 7


@pytest.mark.parametrize(
    ("agreed", "own", "warns"),
    [
        ([1, 2, 3] * 40, [2, 3, 4] * 40, True),
        (FLAGS, 2 * FLAGS - 1, True),
        ([0] * 118 + [1] * 2, [0] * 118 + [2] * 2, True),
        (RARE, [0] * 590 + [1] * 10, False),
        ([0] * 580 + [1] * 18 + [2] * 2, [0] * 590 + [2] * 10, False),
    ],
)
def test_only_a_shifted_pair_stops_and_a_warning_needs_evidence(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], agreed: Any, own: Any, warns: bool
) -> None:
    swarm = founded(csv(tmp_path / "a", agreed))
    assert map_columns(swarm, csv(tmp_path / "b", own), SAME) == SAME
    assert ("has the codes" in capsys.readouterr().err) == warns


@pytest.mark.parametrize("given", [{}, {"embeds": False}, {"scales": "rounded"}], ids=str)
@pytest.mark.parametrize("cells", [FLAGS, [0] * 119 + [1], FLAGS.astype(float)], ids=["common", "rare", "1.0"])
def test_a_new_swarm_records_its_flags(tmp_path: Path, cells: Any, given: dict[str, Any]) -> None:
    swarm = founded(csv(tmp_path / "a", cells), **given)
    assert swarm.params["zero_or_one"] == ["x"]
    assert map_columns(swarm, csv(tmp_path / "b", ["no", "yes"] * 60), SAME) == YES_IS_1
    with pytest.raises(ConfigError, match="has the codes 1, 2"):
        map_columns(swarm, csv(tmp_path / "c", FLAGS + 1), SAME)


def test_an_older_swarm_reads_yes_as_1_with_a_notice(tmp_path: Path) -> None:
    def older(cells: Any, **given: Any) -> ComponentSpec:
        params = founded(csv(tmp_path / "a", cells), **given).params
        return ComponentSpec("table", {name: value for name, value in params.items() if name != "zero_or_one"})

    own = csv(tmp_path / "b", ["no", "yes"] * 60)
    assert map_columns(older(FLAGS), own, SAME) == YES_IS_1
    found = map_columns(older(FLAGS, embeds=False), own, SAME)
    assert found == YES_IS_1._replace(assumed=("x",))
    assert "reads yes as 1 and no as 0 in 'x'" in doubts_about(DataSettings(**found._asdict())).says
    assert doubts_about(DataSettings(**found._asdict(), confirmed=("x",))) is None
    assert not columns_given(found, (), ("x:yes=2",)).assumed
    with pytest.raises(ConfigError, match="but the swarm has numbers"):
        map_columns(older(FLAGS + 1, scales="rounded"), own, SAME)


@pytest.mark.parametrize("given", [{}, {"scales": "rounded"}], ids=str)
@pytest.mark.parametrize("num_rows", [150, 2000])
def test_skewed_columns_do_not_hide_another_unit(tmp_path: Path, num_rows: int, given: dict[str, str]) -> None:
    rng = np.random.default_rng(0)
    for file, factor, size in (("a", 1, num_rows), ("b", 2.2046, 2000)):
        columns = {f"days{mean}": 1 + rng.exponential(mean, size).astype(int) for mean in (2, 3, 4, 8)}
        columns |= {f"cost{tail}": rng.lognormal(5, tail, size).round(2) for tail in (0.8, 1, 1.2)}
        columns |= {f"visits{mean}": rng.negative_binomial(0.5, 1 / mean, size) for mean in (5, 9)}
        weight = (factor * rng.normal(82, 20, size).clip(40)).round(1)
        pd.DataFrame(columns).assign(weight=weight, outcome=rng.integers(0, 2, size)).to_csv(
            tmp_path / file, index=False
        )
    task = tasks.build("table", founded(tmp_path / "a", **given).params)
    task.data(str(tmp_path / "b"))
    assert [(one.column.name, one.kind) for one in task.misfits[str(tmp_path / "b")]] == [("weight", "scale")]
