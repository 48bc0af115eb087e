"""The demo on the user's data: reading, splitting, comparing, and the last lines."""

import io
import json
import shlex
import shutil
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image
from rich.console import Console

from netsim.demo import user_data
from netsim.demo.alone import train_alone
from netsim.demo.kill_one import KillOne
from netsim.demo.outcome import has_learned
from netsim.demo.samples import DataOptions, divide, given_test, read_samples
from netsim.demo.user_data import (
    DemoComparison,
    DeviceResult,
    _task_line,
    caveat,
    compare,
    founder_plan,
    real_commands,
    verdict,
)
from netsim.local_swarm import LocalDaemon, LocalSwarm
from peer.cli.main import exit_code_of
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.evaluation.metrics import ClassRow, EvaluationResult, interval
from peer.planning.chosen_task import ChosenTask
from peer.planning.plan import SwarmPlan
from peer.readers.profile import profiles
from tests.control.a_status import a_status
from tests.processes.test_quick_start import NAMES, quick_start
from topology.registry import ComponentSpec

EXAMPLES = Path(__file__).parents[3] / "examples"
TASK = ComponentSpec("table", {"target": "ill", "classes": ["no", "yes"], "numbers": ["weight"]})
SITES = ["north"] * 100 + ["south"] * 80 + ["east"] * 40 + ["west"] * 30
LABELS = ["no", "yes"] * 125


@pytest.fixture
def table(tmp_path: Path) -> Path:
    rows = [f"{60 + n % 37},5;{ill};{site}" for n, (ill, site) in enumerate(zip(LABELS, SITES, strict=True))]
    (tmp_path / "my patients.csv").write_text("\n".join(["weight;ill;Hospital", *rows]))
    return tmp_path / "my patients.csv"


def comparison(*scores: tuple[float, float], task: ComponentSpec = TASK, **more: Any) -> DemoComparison:
    devices = tuple(DeviceResult(f"d{n}", f"my data/{n}.csv", 10, *score) for n, score in enumerate(scores))
    return DemoComparison(
        swarm=SwarmFile(name="demo", task=task), test="test.csv", test_samples=5, devices=devices, **more
    )


def test_parts_of_a_table_keep_their_numbers_and_lose_the_column_of_the_split(table: Path, tmp_path: Path) -> None:
    samples = read_samples(DataOptions(table, out=tmp_path, by="hospital"))
    assert (samples.task, samples.groups, samples.labels(TASK.params)) == ("table", SITES, LABELS)
    weight, ill = profiles(str(samples.write(np.array([0, 2]), tmp_path / "part")))
    assert (weight.mean, ill.counts()) == (61.5, {"no": 2})
    ranges = np.array(samples.labels({"target": "weight"}), dtype=int)
    assert (np.bincount(ranges).tolist(), ranges[0], ranges[36]) == ([50] * 5, 0, 4)


def test_texts_are_recognised_and_a_folder_is_split_by_file(tmp_path: Path) -> None:
    samples = read_samples(DataOptions(EXAMPLES / "questions", out=tmp_path, by="file"))
    assert (samples.task, set(samples.groups)) == ("text", {"a", "b", "c", "test"})


def test_images_are_found_in_folders_of_classes_and_of_sites(tmp_path: Path) -> None:
    for folder in ("north/cat", "north/dog", "south/dog"):
        (tmp_path / "pets" / folder).mkdir(parents=True)
        Image.new("L", (2, 2)).save(tmp_path / "pets" / folder / "1.png")
    archive = Path(shutil.make_archive(str(tmp_path / "pets"), "zip", tmp_path, "pets"))
    for data in (tmp_path / "pets", archive):
        samples = read_samples(DataOptions(data, out=tmp_path, by="folder"))
        assert (samples.labels({}), samples.groups) == (["cat", "dog", "dog"], ["north", "north", "south"])
        part = samples.write(np.arange(3), tmp_path / f"part{data.suffix}")
        assert read_samples(DataOptions(part, out=tmp_path)).labels({}) == ["cat", "dog", "dog"]
    with pytest.raises(ConfigError, match="images have no columns"):
        read_samples(DataOptions(tmp_path / "pets" / "north", out=tmp_path, by="folder"))


@pytest.mark.parametrize(
    ("num_devices", "names"), [(3, ["north", "south", "east + west"]), (8, ["north", "south", "east", "west"])]
)
def test_values_stay_whole_and_no_device_gets_a_test_row(num_devices: int, names: list[str]) -> None:
    options = DataOptions(Path(), by="hospital", num_devices=num_devices)
    tested, shares = divide(np.arange(250), LABELS, SITES, options)
    assert (len(tested), [share.name for share in shares]) == (50, names)
    assert sorted(np.concatenate([tested, *(share.numbers for share in shares)])) == list(range(250))
    assert all({SITES[number] for number in share.numbers} == set(share.values) for share in shares)


def test_a_site_with_too_few_rows_shares_a_device() -> None:
    options = DataOptions(Path(), by="hospital", num_devices=8, test=Path("test.csv"))
    tested, shares = divide(np.arange(222), LABELS, SITES, options)
    assert (len(tested), [share.name for share in shares]) == (0, ["north", "south", "east + west"])


def test_no_device_gets_a_given_test_set_that_lies_among_the_sites(tmp_path: Path) -> None:
    options = DataOptions(EXAMPLES / "heart", out=tmp_path, by="file", test=EXAMPLES / "heart/test.csv")
    assert set(read_samples(options).groups) == {"budapest", "cleveland", "long-beach", "zurich"}
    _, tested = given_test(options, ComponentSpec("table", {"target": "disease", "classes": ["no", "yes"]}))
    assert len(tested) == 254
    with pytest.raises(ConfigError, match="no column 'ill'"):
        given_test(options, TASK)


def test_one_daemon_is_killed_restarted_and_awaited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    done: list[str] = []
    for action in ("kill", "start"):
        monkeypatch.setattr(LocalDaemon, action, lambda _, action=action: done.append(action))
    outage, console = KillOne(LocalDaemon(1, tmp_path, ""), "zurich", 30), Console(file=io.StringIO())
    steps = [
        ((11, 9), [], False),
        ((11, 10), ["kill"], True),
        ((17, None), ["kill"], True),
        ((18, None), ["kill", "start"], True),
        ((25, 10), ["kill", "start"], True),
        ((26, 26), ["kill", "start"], False),
    ]
    for rounds, actions, is_behind in steps:
        statuses = [None if round is None else a_status(round=round) for round in rounds]
        outage.advance(statuses, console)
        assert (done, outage.is_behind(statuses)) == (actions, is_behind)
    assert (outage.killed_at_round, outage.restarted_at_round) == (10, 18)


def test_a_random_split_has_different_mixes_and_no_unlabelled_rows() -> None:
    tested, shares = divide(np.arange(252), [*LABELS, "", ""], [], DataOptions(Path()))
    assert sorted(np.concatenate([tested, *(share.numbers for share in shares)])) == list(range(250))
    assert np.ptp([np.mean(share.numbers % 2) for share in shares]) > 0.3


@pytest.mark.parametrize(
    ("count", "groups", "message"),
    [(0, [], "too few"), (12, [], "too few"), (99, SITES, "the same value"), (104, SITES, "south has too few")],
)
def test_data_that_cannot_be_split(count: int, groups: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        divide(np.arange(count), LABELS, groups, DataOptions(Path(), by="hospital" if groups else ""))


def test_alone_and_together_are_compared_after_the_same_round(tmp_path: Path) -> None:
    def log(name: str, count: int) -> Path:
        lines = (
            {"event": "round", "round": n, "accuracy_mixed": n / 10, "alone": [n / 100, n / 50], "metric": "R²"}
            for n in range(count)
        )
        (tmp_path / name).write_text("".join(f"{json.dumps(line)}\n" for line in lines))
        return tmp_path / name

    start = comparison((0, 0), (0, 0))
    assert compare(start, [log("a", 3), log("b", 0)], log("alone", 9)) is start
    assert compare(start, [log("a", 9), log("b", 3)], log("alone", 9), behind=1).rounds == 9
    for slow_daemon, slow_alone in ((3, 9), (9, 3)):
        found = compare(start, [log("a", 9), log("b", slow_daemon)], log("alone", slow_alone))
        assert (found.rounds, verdict(found)) == (3, "Together 0.20, alone 0.02 to 0.04 (R²)")


def test_with_modest_all_devices_have_the_newest_mean_of_any_log(tmp_path: Path) -> None:
    def log(name: str, event: str, rounds: range) -> Path:
        fields = {"event": event, "alone": [0.5, 0.6], "metric": "accuracy"}
        lines = ({**fields, "round": n, "accuracy": n / 10} for n in rounds)
        (tmp_path / name).write_text("".join(f"{json.dumps(line)}\n" for line in lines))
        return tmp_path / name

    start = comparison((0, 0), (0, 0))
    start = replace(start, swarm=replace(start.swarm, protocol=ComponentSpec("modest")))
    logs = [log("a", "averaged", range(1, 9, 2)), log("b", "averaged", range(2, 9, 2))]
    found = compare(start, logs, log("alone", "round", range(9)))
    assert (found.rounds, verdict(found)) == (8, "Together 80 %, alone 50 to 60 %")


def test_under_attack_devices_get_similar_data() -> None:
    def shares_of_yes(attack: ComponentSpec | None) -> list[float]:
        _, shares = divide(np.arange(250), LABELS, (), DataOptions(Path(), num_devices=4, attack=attack))
        return [float(np.mean(share.numbers % 2)) for share in shares]

    assert np.ptp(shares_of_yes(ComponentSpec("sign-flip"))) < 0.05 < 0.6 < np.ptp(shares_of_yes(None))


def test_the_commands_for_real_devices_name_the_method(tmp_path: Path) -> None:
    options = DataOptions(Path(), out=tmp_path, method="dadao")
    assert " --method dadao\n" in real_commands(comparison((0, 0), (0, 0)), options, {"no", "yes"})


def test_devices_alone_use_the_settings_of_swarm_new_and_one_test_set(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    wine = EXAMPLES / "wine"
    swarm = founder_plan(wine / "test.csv", "table", DataOptions(wine, out=tmp_path, params=("hidden=[8]",))).swarm
    assert (len(swarm.task.params["classes"]), list(swarm.task.params["hidden"])) == (3, [8])
    data = [DataSettings(path=wine / f"{name}.csv") for name in ("north", "test")]
    local = LocalSwarm(tmp_path, replace(swarm, rounds=replace(swarm.rounds, total=5)), 2, data=data)
    train_alone(
        tmp_path / "alone",
        local.daemons[0].folder / "swarm.toml",
        str(wine / "test.csv"),
        [daemon.folder for daemon in local.daemons],
    )
    *_, last = map(json.loads, capsys.readouterr().out.splitlines())
    assert last["next_round"] == 5
    assert set(last["alternatives"]) <= {"gradient boosting", "a linear model"}
    assert last["alone"][0] < 0.85 < last["alone"][1], "north lacks a class, and no model is mixed"


def test_the_demo_tells_how_much_the_comparison_proves() -> None:
    def on(samples, *pairs):
        return caveat(msgspec.structs.replace(comparison(*pairs), test_samples=samples)).splitlines()

    rough, mixed, better = on(112, (0.79, 0.82), (0.85, 0.82))
    assert rough == "Each figure is uncertain by about 7 points, because the test set has 112 samples."
    assert mixed.startswith("Devices that gained: 1 of 2.")
    assert better == f"Better alone: {comparison((0, 0), (0, 0)).devices[1].name}."
    assert on(20_000, (0.79, 0.82), (0.8, 0.82)) == []


@pytest.mark.parametrize(("right", "samples"), [(37, 43), (15, 15), (0, 9), (93, 112)])
def test_the_range_of_an_accuracy_is_that_of_scipy(right: int, samples: int) -> None:
    from scipy.stats import binomtest

    expected = binomtest(right, samples).proportion_ci(method="wilson")
    assert interval("accuracy", right / samples, samples) == pytest.approx(tuple(expected), abs=1e-4)
    assert interval("R²", right / samples, samples) is None


def test_the_demo_names_the_columns_that_it_ignores() -> None:
    params = {"target": "ill", "classes": ["no", "yes"], "numbers": ["age"], "categories": {"sex": ["f", "m"]}}
    line = _task_line(params, ["patient_id", "Age", "sex", "ill"])
    assert line == "The model predicts ill (no, yes). It ignores patient_id, as `swarm new -y` does."
    assert _task_line(params, ["age", "sex", "ill"]) == "The model predicts ill (no, yes)."


def test_the_verdict_is_in_whole_percent() -> None:
    assert verdict(comparison((0.712, 0.86), (0.538, 0.88))) == "Together 87 %, alone 54 to 71 %"
    assert verdict(comparison((0.5, 0.9), (0.501, 0.9))) == "Together 90 %, alone 50 %"


def test_the_first_command_names_classes_that_the_first_device_lacks(tmp_path: Path) -> None:
    options, found = DataOptions(Path(), out=tmp_path), comparison((0, 0), (0, 0))
    assert "classes" not in real_commands(found, options, {"no", "yes"})
    _, new, _, join, *_ = map(shlex.split, real_commands(found, options, {"no"}).splitlines())
    assert {"my data/0.csv", 'classes=["no","yes"]'} < set(new)
    assert join[-2] == "my data/1.csv"
    many = [f"class {number}" for number in range(77)]
    (tmp_path / "data").mkdir()
    text = real_commands(comparison((0, 0), (0, 0), task=ComponentSpec("text", {"classes": many})), options, set())
    assert f'--task text --param classes="$(cat {tmp_path}/data/classes.json)"' in text
    assert json.loads((tmp_path / "data" / "classes.json").read_text()) == many


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_slow_or_interrupted_run_ends_with_results(
    is_interrupted: bool, table: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each round takes 40 s of a virtual clock, and the first one begins after an hour."""
    now_s = 0.0

    def sleep(_: float) -> None:
        nonlocal now_s
        now_s += 40
        if is_interrupted and now_s > 3640:
            raise KeyboardInterrupt

    def compared(start: DemoComparison, *_: object) -> DemoComparison:
        return comparison(*[(0.6, 0.8)] * 4, rounds=int(now_s - 3600) // 40) if now_s > 3600 else start

    plan = SwarmPlan(SwarmFile(name="demo", task=TASK), ChosenTask(TASK), notes=("The planner has a note.",))
    monkeypatch.setattr(user_data, "founder_plan", lambda *_: plan)
    monkeypatch.setattr(user_data, "compare", compared)
    monkeypatch.setattr(user_data, "_conclude", lambda found, *_: (found, None))
    monkeypatch.setattr(user_data, "round_lines", lambda _: ())
    monkeypatch.setattr("netsim.demo.run.raise_if_stuck", lambda *_: None)
    monkeypatch.setattr("netsim.local_swarm.LocalSwarm.start_together", lambda _: "")
    monkeypatch.setattr("sys.executable", shutil.which("true"))
    monkeypatch.setattr("netsim.demo.run.time", type("Clock", (), {"sleep": sleep}))
    monkeypatch.setattr("netsim.demo.results.Display.elapsed_s", property(lambda _: now_s))
    printed = io.StringIO()
    monkeypatch.setattr("netsim.demo.command.Console", lambda: Console(file=printed))
    code = exit_code_of(["demo", "--data", str(table), "--by", "hospital", "--out", str(tmp_path / "out")])
    assert code == (130 if is_interrupted else 0)
    assert "\nTogether 80 %, alone 60 %.\n" in printed.getvalue()
    assert "Note: The planner has a note.\n" in printed.getvalue()
    assert "Split by hospital over 4 devices.\n" in printed.getvalue()
    assert ("stopped after 7 of 50 rounds" in printed.getvalue()) != is_interrupted
    assert json.loads((tmp_path / "out" / "results.json").read_text())["rounds"] == (1 if is_interrupted else 7)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--by", "hospital"], "need --data"),
        (["--data", "absent.csv"], "does not exist"),
        (["--data", "my patients.csv", "--by", "clinic"], "it has: weight, ill, Hospital"),
        (["--data", "my patients.csv", "--test", "my patients.csv"], "no samples are left"),
        (["--data", "my patients.csv", "--attack", "sign-flop"], "did you mean 'sign-flip'"),
        (["--data", "my patients.csv", "--out", "."], "which the demo empties"),
    ],
)
def test_wrong_options(
    arguments: list[str], message: str, table: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(table.parent)
    assert exit_code_of(["demo", *arguments]) == 2
    assert message in capsys.readouterr().err
    assert table.exists()


def test_printed_commands_are_those_of_the_quick_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(EXAMPLES.parent)
    devices = tuple(DeviceResult(name, f"examples/heart/{name}.csv", 10) for name in NAMES)
    options = DataOptions(Path("examples/heart"), out=tmp_path, test=Path("examples/heart/test.csv"))
    lines = real_commands(replace(comparison(), devices=devices), options, {"no", "yes"}).splitlines()
    printed = [shlex.split(line)[1:] for line in lines if line.startswith("  murmuration ")]
    assert printed == quick_start()[:6]


@pytest.mark.parametrize(
    ("metric", "value", "is_learned"),
    [("accuracy", 0.63, False), ("accuracy", 0.75, True), ("R²", 0.01, False), ("R²", 0.3, True), ("R²", None, False)],
)
def test_model_has_learned_if_it_clearly_beats_a_constant(metric: str, value: float, is_learned: bool) -> None:
    classes = tuple(ClassRow(name="", samples=rows, precision=None, recall=None, f1=None) for rows in (60, 40))
    assert (
        has_learned(EvaluationResult(data="", samples=100, metric=metric, value=value, classes=classes)) == is_learned
    )
