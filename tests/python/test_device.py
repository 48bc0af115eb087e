"""`murmuration.Device` without a daemon: keywords, data frames and the progress bar."""

import sys
from pathlib import Path
from types import SimpleNamespace

import click
import numpy as np
import pandas as pd
import pytest

import murmuration
from murmuration.commands import error_of, options_for
from murmuration.frames import predictions_of, saved_in
from murmuration.options import CreateOptions, ExportOptions, InviteOptions, JoinOptions, SubmitOptions
from peer.cli.job.submit import submit
from peer.cli.model.export import export
from peer.cli.swarm.commands import ticket
from peer.cli.swarm.join import join
from peer.cli.swarm.new import new
from peer.release import VERSION
from peer.status.device import TrainerStatus
from peer.status.versions import VersionRow, VersionStatus
from peer.status.waiting import Wait
from tests.cli.conftest import Says, says  # noqa: F401  a fixture
from tests.control.a_status import a_status


def test_the_package_has_a_version_and_no_other_secrets() -> None:
    assert murmuration.__version__ == VERSION
    assert all(hasattr(murmuration, name) for name in murmuration.__all__)
    assert not hasattr(murmuration, "Devise")


def test_keywords_become_options() -> None:
    keywords = {
        "start_members": 3,
        "listen": ["a", "b"],
        "public_network": False,
        "no_train": False,
        "from_": Path("x"),
    }
    options = ["--start-members=3", "--listen=a", "--listen=b", "--no-public-network", "--from=x"]
    assert options_for(new, keywords) == options
    parameters = options_for(new, {"target": "2020", "classes": np.array(["a"]), "hidden": None})
    assert parameters == ['--param=target="2020"', '--param=classes=["a"]']
    assert options_for(join, {"column": {"age": "years", "sex": None}}) == ["--column=age=years", "--column=sex="]
    for wrong in ({"target": "disease"}, {"no_train": "no"}):
        with pytest.raises(TypeError):
            options_for(join, wrong)


def test_an_exit_code_chooses_the_exception() -> None:
    error = error_of(2, "made    x\nmurmuration: x.csv: no such file\n")
    assert (type(error), str(error)) == (murmuration.ConfigError, "x.csv: no such file")
    assert type(error_of(1, "murmuration: no member answers\n")) is murmuration.MurmurationError
    assert "code -9" in str(error_of(-9, ""))


def test_a_frame_never_replaces_data_and_a_failure_leaves_nothing(tmp_path: Path) -> None:
    first, second = pd.DataFrame({"code": [1, None], "x": [0.1, 2]}), pd.DataFrame({"code": [3]})
    with pytest.raises(KeyError), saved_in(tmp_path / "new", first):
        raise KeyError
    assert list(tmp_path.iterdir()) == []
    with saved_in(tmp_path, first) as kept:
        pass
    for frame in (first, second):
        with pytest.raises(KeyError), saved_in(tmp_path, frame):
            raise KeyError
    assert list(tmp_path.iterdir()) == [Path(kept)]
    assert pd.read_parquet(kept).equals(first)
    with saved_in(tmp_path, first, "patients.py") as for_own_code:
        assert Path(for_own_code).read_text() == "code,x\n1,0.1\n,2.0\n"
    with pytest.raises(TypeError, match="not ndarray"), saved_in(tmp_path, np.zeros((2, 2))):
        pass


@pytest.mark.parametrize(
    ("classes", "label"), [(["1", "0"], 1), (["True", "False"], True), (["1", "many"], "1"), (["01", "02"], "01")]
)
def test_predictions_keep_the_index_and_the_type_of_classes(classes: list[str], label: object) -> None:
    data, batches = pd.DataFrame({"x": [1, 2]}, index=["b", "a"]), [{"label": classes[:1]}, {"label": classes[1:]}]
    assert predictions_of(batches, classes, data)["label"].to_dict()["b"] == label
    with pytest.raises(murmuration.ConfigError, match="2 rows, but 1 were read"):
        predictions_of(batches[:1], classes, data)


@pytest.mark.parametrize(
    ("command", "typed", "of_the_method"),
    [
        (new, CreateOptions, {"data", "test", "yes", "run", "until_done", "template"}),
        (join, JoinOptions, {"data", "yes", "no_run", "until_done"}),
        (ticket, InviteOptions, {"uses", "qr"}),
        (export, ExportOptions, {"output", "version"}),
        (submit, SubmitOptions, {"yes", "json", "try", "try_data", "over"}),
    ],
)
def test_each_option_is_a_typed_keyword(command: click.Command, typed: type, of_the_method: set[str]) -> None:
    options = {name[2:].replace("-", "_") for one in command.params for name in one.opts if name.startswith("--")}
    of_task = {"target", "classes", "model"} if command in (new, submit) else set()
    assert {name.rstrip("_") for name in typed.__annotations__} == (options - of_the_method) | of_task


def ready(members: int, number: int = 1) -> VersionStatus:
    row = VersionRow(number=number, hash="ab", cid="", round=5, made_s=0.0, reason="finish", members=members)
    return VersionStatus(state="ready", current=row)


@pytest.fixture
def waiting(says: Says, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:  # noqa: F811
    """A device in a notebook. Its daemon reports `statuses` in turn, and its progress bar is in `shown`."""
    says("init", "north")
    found = SimpleNamespace(device=murmuration.Device("north"), statuses=[], shown=[])
    handle = SimpleNamespace(update=lambda data, raw: found.shown.append(data["text/html"]))
    display = SimpleNamespace(display=lambda *_, **__: handle)
    ipython = SimpleNamespace(get_ipython=lambda: SimpleNamespace(kernel=1), display=display)
    monkeypatch.setitem(sys.modules, "IPython", ipython)
    monkeypatch.setattr("murmuration.device.status_of", lambda _: found.statuses.pop(0))
    monkeypatch.setattr("murmuration.device.LOOK_S", 0.0)
    return found


def test_a_log_gets_each_reason_for_waiting_once(
    waiting: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delitem(sys.modules, "IPython")
    waiting.statuses += [a_status(version=VersionStatus(state="training"), round=n, num_members=2) for n in (1, 2)]
    waiting.statuses.append(a_status(version=ready(3)))
    waiting.device.wait(members=3)
    reasons = [line.partition(".")[0] for line in capsys.readouterr().err.splitlines()]
    assert reasons == ["Waiting for members: 2 of 3", "Version 1 is ready"]


def test_wait_skips_versions_with_too_few_members(waiting: SimpleNamespace) -> None:
    minority = VersionStatus(state="waiting", missing=("<img src=x>",), patience=50, rounds_without_progress=25)
    waiting.statuses += [a_status(version=one, total_rounds=0) for one in (ready(2), minority, ready(3, 2))]
    assert waiting.device.wait(members=3).number == 2
    assert "2 of 3 members" in waiting.shown[0]
    assert 'value="0.500"' in waiting.shown[1]
    assert "&lt;img src=x&gt;" in waiting.shown[1]
    waiting.statuses.append(a_status(version=ready(3)))
    with pytest.raises(TimeoutError, match="Version 1"):
        waiting.device.wait(version=2, timeout=0)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"version": None}, "rounds.versions"),
        ({"wait_reason": Wait.CORRECTION, "waiting_for": "line 7"}, "line 7"),
        ({"state": "relay", "wait_reason": Wait.CONSENT, "waiting_for": "consent"}, "consent"),
        ({"trainer": TrainerStatus(failures=3, last_error="out of memory")}, "out of memory"),
    ],
)
def test_wait_does_not_wait_in_vain(waiting: SimpleNamespace, changes: dict[str, object], words: str) -> None:
    waiting.statuses.append(a_status(**{"version": VersionStatus(state="training"), **changes}))
    with pytest.raises(murmuration.MurmurationError, match=words):
        waiting.device.wait()
