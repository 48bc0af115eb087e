"""The notices about sites whose gradients have another scale or give NaN."""

from types import SimpleNamespace

import pytest

from peer.config.swarm_file import MethodSettings
from peer.monitoring.gradient_notices import note_gradients
from peer.state.member_report import NAN_STEPS, MemberReport, _current_report, gradient_scale_in
from peer.status.notices import Notices
from peer.train.client.requests import GradientHealth
from tests.cli.trained_device import file_task, make_device, trained
from tests.wording import mentions
from topology.registry import ComponentSpec

TASK = """
import pathlib
import torch

def model():
    return torch.nn.Linear(2, 1)

def data(path):
    unit = float(pathlib.Path(path).read_text())
    return [(torch.tensor([unit * i / 20, 1.0]), torch.tensor([i / 10])) for i in range(20)]
"""


def published_health(folder, unit):
    task = file_task(folder, TASK)
    (folder / "unit").write_text(unit)
    method = MethodSettings(step=ComponentSpec("adam"), squares_every=4)
    health = trained(make_device(folder, task, data=folder / "unit", method=method), rounds=0).train(0).gradients
    report = MemberReport(round=1, gradient_scale=health.scale, has_nan_steps=health.has_nan)
    entries = {key: text for key, text in _current_report(SimpleNamespace(planned_entries={}), report).items() if text}
    return GradientHealth(gradient_scale_in(entries), NAN_STEPS in entries)


@pytest.mark.parametrize(("unit", "words"), [("1000", "of south are far larger"), ("1e30", "of south give NaN")])
def test_the_site_with_the_mistake_is_named_until_it_is_corrected(tmp_path, unit, words):
    right, wrong = published_health(tmp_path / "north", "1"), published_health(tmp_path / "south", unit)
    notices = Notices()
    note_gradients(notices, {"north": right, "south": wrong}, str)
    (notice,) = notices.all()
    assert mentions(notice.says, words)
    note_gradients(notices, {"north": right, "south": right}, str)
    assert not notices.all()


def test_a_small_scale_is_named_and_an_unknown_one_is_not():
    notices = Notices()
    note_gradients(notices, dict(zip("abcd", map(GradientHealth, (1.0, 8.0, 0.01, None)), strict=True)), str)
    (notice,) = notices.all()
    assert mentions(notice.says, "of c are far smaller")
