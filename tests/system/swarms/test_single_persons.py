"""Another member compares all that it gets from a site, with and without one person, apart from trained weights."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pytest
from msgspec.structs import replace

from peer.cli.main import exit_code_of
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.swarm_file import MethodSettings, PrivacySettings, RoundSettings
from peer.identity import Identity
from peer.learning.held_out import HeldOutMetric
from peer.learning.trainer_setup import train_config
from peer.reporter import MemberReporter
from peer.store.snapshots import committed
from peer.tasks.table.network import knots_for
from peer.train.client.requests import GradientHealth
from peer.train.client.version_requests import EvaluateModel
from peer.train.data.splits import held_out_mask
from peer.train.task import tasks
from peer.train.trainer.kinds import new_trainer
from tests.cli.trained_device import make_device
from tests.control.a_status import a_status
from topology.registry import ComponentSpec

VISITS = 3
NUMBERS = ["weight", "income"]
QUANTILES = {"weight": list(range(50, 115, 5)), "income": list(range(2000, 6500, 500))}
MEAN, SPREAD = 9000, 2000
COLUMNS = {"numbers": NUMBERS, "person": "patient", "with_linear": True, "hidden": [4]}
COSTS = {**COLUMNS, "target": "cost", "mean": MEAN, "spread": SPREAD}
MODELS = {
    "perceptron": COSTS,
    "network": {**COSTS, "embeds": True, "quantiles": QUANTILES},
    "classes": {**COLUMNS, "target": "ill", "classes": ["0", "1"]},
}
EXTREME = {"weight": 251.3, "income": 21_345.0, "cost": 812_345.67}


@pytest.fixture(autouse=True)
def without_boosting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.tasks.table.alone.MAX_BOOSTED", 0)  # the gain would take most of the time


class Received(NamedTuple):
    rows: int
    buffers: dict[str, list[Any]]
    report: Any
    version: Any
    exported: dict[str, Any]


class Site:
    """A device with 300 patients. Each look at it begins from the same model, which helps the other member most."""

    def __init__(self, folder: Path, params: dict[str, Any], **settings: Any) -> None:
        rng = np.random.default_rng(0)
        values = rng.normal([80, 4000, MEAN], [15, 900, SPREAD], (300, 3)).round(2)
        self.patients = pd.DataFrame(values, columns=[*NUMBERS, "cost"]).assign(ill=rng.integers(0, 2, 300))
        self._folder = folder
        self._write(self.patients)
        self.is_held_out = held_out_mask(tasks.build("table", params).data(str(folder / "d.csv")), 0.1)[::VISITS]
        method = MethodSettings(local_steps=1, batch_size=4096, site_weights="rows")
        make_device(folder / "site", ComponentSpec("table", params), data=folder / "d.csv", method=method, **settings)

    def _write(self, patients: pd.DataFrame) -> None:
        patients.loc[patients.index.repeat(VISITS)].to_csv(self._folder / "d.csv", index_label="patient")

    def sends(self, patients: pd.DataFrame) -> Received:
        self._write(patients)
        device, model, export = (self._folder / name for name in ("site", "model", "export"))
        swarm = read_swarm_file(device / "swarm.toml")
        config = train_config(read_peer_file(device / "peer.toml"), swarm, Identity(bytes(32)))
        trainer = new_trainer(config)
        opened = trainer.open()
        trained = trainer.train(0)
        if not model.exists():
            shutil.copy(trained.path, model)
        buffers = {
            one.name: trainer.learner.x[one.span].tolist()
            for one in trainer.learner.space.segments
            if one.kind == "buffer"
        }
        version = trainer.do(EvaluateModel(model)).figures
        trainer.close()
        assert exit_code_of(["export", str(device), "--snapshot", str(model), "-o", str(export)]) == 0
        (exported,) = json.loads((export / "murmuration.json").read_text())["measured"]
        shutil.rmtree(export)
        for stored in committed(config.folder):
            stored.path.with_suffix(".json").unlink()
            stored.path.unlink()
        return Received(opened.samples, buffers, report_of(swarm, opened, trained.loss), version, exported)


def report_of(swarm: Any, opened: Any, loss: float) -> Any:
    progress = SimpleNamespace(own_accuracy=opened.own_accuracy, mixed=None)
    common = HeldOutMetric(swarm, None, None)
    reporter = MemberReporter(
        history=None,
        reporting=SimpleNamespace(
            status=lambda: replace(a_status(), loss=loss, data=opened.data), is_apart=False, gradients=GradientHealth()
        ),
        alone=SimpleNamespace(own=None, measured={}),
        parts=SimpleNamespace(node=SimpleNamespace(only_measures=False), content=SimpleNamespace(newest_public=None)),
        current=SimpleNamespace(learning=SimpleNamespace(progress=progress), swarm=swarm, common=common),
    )
    return reporter.report()


def guesses(present: Received, absent: Received) -> Iterator[tuple[str, str, float]]:
    """Yield the source, the column and the value of each guess at the person. Exact figures make them right."""
    means = [one.rows * np.array(one.buffers["columns.norm.running_mean"]) for one in (present, absent)]
    for name, value in zip(NUMBERS, (means[0] - means[1]) / VISITS, strict=True):
        yield "mean", name, value
    if "ranks.masses" in present.buffers:
        masses = [one.rows * np.reshape(one.buffers["ranks.masses"], (2, -1)) for one in (present, absent)]
        knots = knots_for(list(QUANTILES.values())).numpy()
        for name, knots_J, lost_J in zip(NUMBERS, knots, (masses[0] - masses[1]).clip(1e-12), strict=True):
            at = (lost_J[:-1] + lost_J[1:]).argmax()
            yield "histogram", name, np.average(knots_J[at : at + 2], weights=lost_J[at : at + 2])
    if present.report.held_out.kind != "r2":
        return
    if present.report.loss is not None:
        lost = (present.rows * present.report.loss - absent.rows * absent.report.loss) / VISITS
        yield "training error", "cost", MEAN + SPREAD * (lost / 40 + 5)  # the Huber loss of both parts
    for source, terms_of in {
        "report": lambda one: one.report.held_out.terms,
        "version": lambda one: one.version.held_out.sums.terms,
        "export": lambda one: one.exported["sums"]["terms"],
    }.items():
        _, total, squares, _ = np.subtract(terms_of(present), terms_of(absent)) / VISITS
        yield source, "cost", MEAN + SPREAD * total
        yield source, "cost", MEAN + SPREAD * abs(squares) ** 0.5


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("part", ["training", "held-out"])
@pytest.mark.parametrize("kind", ["ordinary", "extreme"])
@pytest.mark.parametrize("change", ["added", "removed"])
def test_a_difference_gives_no_value_of_one_person(
    tmp_path: Path, model: str, part: str, kind: str, change: str
) -> None:
    site = Site(tmp_path, MODELS[model])
    person = np.flatnonzero(site.is_held_out == (part == "held-out"))[7]
    if kind == "extreme":
        site.patients.loc[person, list(EXTREME)] = list(EXTREME.values())
    if change == "added":
        absent, present = site.sends(site.patients.drop(person)), site.sends(site.patients)
    else:
        present, absent = site.sends(site.patients), site.sends(site.patients.drop(person))

    truth, tolerance = site.patients.loc[person], 0.05 if kind == "extreme" else 0.001
    right = [one for one in guesses(present, absent) if one[2] == pytest.approx(truth[one[1]], rel=tolerance)]
    assert right == []
    assert not 0 < present.version.held_out.rows - absent.version.held_out.rows < 5 * VISITS
    for one in (*present.report.histograms, *absent.report.histograms):
        assert not any(0 < rows < 5 * VISITS for rows in np.add(one.inside, one.outside))
    if change == "added":  # then no guess at all can work; `shares` are trained on held-out rows
        assert {**present.buffers, "shares": []} == {**absent.buffers, "shares": []}
        assert (present.version.held_out, present.exported) == (absent.version.held_out, absent.exported)
        assert present.report.held_out == absent.report.held_out


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"privacy": PrivacySettings(noise=1.0)},
        {
            "protocol": ComponentSpec("rounds", {"group": True, "secret": True}),
            "rounds": RoundSettings(total=5, start_members=3),
        },
    ],
    ids=["ordinary", "noise", "secret merge"],
)
def test_held_out_rows_change_figures_only_in_an_ordinary_swarm(tmp_path: Path, settings: dict[str, Any]) -> None:
    site = Site(tmp_path, {**COSTS, "scales": {"weight": [80, 15], "income": [4000, 900]}}, **settings)
    before = site.sends(site.patients)
    site.patients.loc[site.is_held_out, "cost"] += 500
    (tmp_path / "site/state/snapshots/privacy").unlink(missing_ok=True)  # so that the noise repeats
    after = site.sends(site.patients)
    changed = [name for name in Received._fields if getattr(before, name) != getattr(after, name)]
    assert changed == ([] if settings else ["report", "version", "exported"])


def test_a_site_with_few_held_out_persons_sends_no_sums(tmp_path: Path) -> None:
    site = Site(tmp_path, COSTS)
    sent = site.sends(site.patients.drop(np.flatnonzero(site.is_held_out)[9:]))
    assert sent.report.held_out is sent.version.held_out is sent.version.gain is sent.exported["sums"] is None
