"""Writes curves to the experiment trackers TensorBoard, MLflow and Weights & Biases, through their Python packages.

Running devices (`murmuration curves`) and simulations (`murmuration report`) both use these classes. Each package is
imported when its tracker opens. A tracker continues an earlier run with the same id.
"""

import contextlib
import hashlib
import os
import shlex
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from peer.errors import need
from peer.system.atomic import atomic_write

ROUND = "round"


class CurveRow(NamedTuple):
    """The figures after one round, by the names of their curves."""

    round: int
    at_s: float
    values: Mapping[str, float]


class RunName(NamedTuple):
    """Names a run in a tracker. `id` is unique, and `settings` are shown beside the curves."""

    id: str
    name: str
    project: str = ""
    settings: Mapping[str, str] = {}


class Tracker(ABC):
    """One run in one tracker. Methods pass on the exceptions of its package."""

    title: ClassVar[str]
    where: str  # tells the user how to see the curves
    last_round = -1  # the newest round that the run had when it was opened

    @abstractmethod
    def write(self, rows: Sequence[CurveRow]) -> None:
        """Add rows, oldest first. The tracker can show them at once."""

    @abstractmethod
    def close(self) -> None:
        """Mark the run as finished."""


class TensorBoard(Tracker):
    """Event files in a subfolder of `folder`. With `continues`, a small file beside them has the newest round."""

    title = "TensorBoard"

    def __init__(self, folder: str | Path, run: RunName, *, continues: bool = True) -> None:
        need("tensorboardX")
        from tensorboardX.event_file_writer import EventsWriter
        from tensorboardX.proto.event_pb2 import Event

        self.where = f"tensorboard --logdir {shlex.quote(str(folder))}"
        own = Path(folder, run.id)
        own.mkdir(parents=True, exist_ok=True)
        self._note = own / ROUND if continues else None
        if self._note is not None:
            with contextlib.suppress(OSError, ValueError):
                self.last_round = int(self._note.read_text(encoding="ascii"))
        # `SummaryWriter` writes in a thread, so it can neither report a full disk nor flush what it has queued.
        self._event, self._writer = Event, EventsWriter(str(own / "events"), f".{time.time_ns()}")

    def write(self, rows: Sequence[CurveRow]) -> None:
        from tensorboardX.summary import scalar

        for row in rows:
            for name, value in row.values.items():
                self._writer.write_event(self._event(wall_time=row.at_s, step=row.round, summary=scalar(name, value)))
        self._writer.flush()
        if self._note is not None and rows:
            atomic_write(self._note, str(rows[-1].round).encode(), durable=False)

    def close(self) -> None:
        self._writer.close()


class MLflow(Tracker):
    """A run at the tracking URI `uri`. The experiment is MLFLOW_EXPERIMENT_NAME, or else the run's project."""

    title = "MLflow"
    _TAG = "murmuration.run"

    def __init__(self, uri: str, run: RunName) -> None:
        need("mlflow")
        from mlflow import MlflowClient

        self._client = client = MlflowClient(uri)
        name = os.environ.get("MLFLOW_EXPERIMENT_NAME") or run.project
        if client.get_experiment_by_name(name) is None:
            try:
                client.create_experiment(name)
            except Exception:
                if client.get_experiment_by_name(name) is None:  # otherwise another device was faster
                    raise
        experiment = client.get_experiment_by_name(name)
        assert experiment is not None
        earlier = client.search_runs([experiment.experiment_id], f"tags.`{self._TAG}` = '{run.id}'", max_results=1)
        found = earlier[0] if earlier else client.create_run(experiment.experiment_id, None, {self._TAG: run.id})
        self._id = found.info.run_id
        self.last_round = int(found.data.metrics.get(ROUND, -1))
        client.update_run(self._id, "RUNNING", run.name)
        for key, value in run.settings.items():
            if key not in found.data.params:  # MLflow rejects changes
                client.log_param(self._id, key, value)
        self.where = f"experiment {name!r}, run {run.name!r}"

    def write(self, rows: Sequence[CurveRow]) -> None:
        from mlflow.entities import Metric

        metrics = [
            Metric(name, value, int(1000 * row.at_s), row.round)
            for row in rows
            for name, value in {**row.values, ROUND: row.round}.items()
        ]
        self._client.log_batch(self._id, metrics, synchronous=True)

    def close(self) -> None:
        self._client.set_terminated(self._id)


class WeightsAndBiases(Tracker):
    """A run in `project`, which may be "ENTITY/PROJECT". The variables WANDB_* apply as usual."""

    title = "Weights & Biases"

    def __init__(self, project: str, run: RunName) -> None:
        need("wandb")
        import wandb

        entity, _, project = project.rpartition("/")
        self._run = wandb.init(
            entity=entity or None,
            project=project,
            id=hashlib.sha256(run.id.encode()).hexdigest()[:16],
            name=run.name,
            group=run.project,
            config=dict(run.settings),
            resume="allow",
            reinit="create_new",  # the sites of a job are several runs of one process
            # This process does not train, so its code, output and load would mislead.
            settings=wandb.Settings(
                console="off",
                disable_code=True,
                disable_git=True,
                quiet=True,
                x_disable_meta=True,
                x_disable_stats=True,
                x_save_requirements=False,
            ),
        )
        self._run.define_metric("*", step_metric=ROUND)
        summary: Any = self._run.summary  # wandb has no types for its methods
        self.last_round = int(summary.get(ROUND, -1))
        self.where = (
            self._run.url or f"offline; upload with `wandb sync {shlex.quote(str(Path(self._run.dir).parent))}`"
        )

    def write(self, rows: Sequence[CurveRow]) -> None:
        for row in rows:
            self._run.log({**row.values, ROUND: row.round})

    def close(self) -> None:
        self._run.finish()
