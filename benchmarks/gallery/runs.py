"""Runs a case as a swarm, with FedAvg or in one place, and scores the saved models on the test set."""

import json
import math
import os
import resource
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import safetensors.torch
import torch
from torch import Tensor

from benchmarks.gallery.cases import Case
from benchmarks.gallery.data import seen_at
from benchmarks.gallery.fedavg import FedAvg
from benchmarks.gallery.site import Rows, Site
from benchmarks.launcher import MURMURATION

HIGHER_IS_BETTER = ("accuracy", "dice")
ROOT = Path(__file__).parents[2]
LOG = "swarm.log"
SAME_SCORE = 1e-3  # the relative error of a published figure


class Figures(NamedTuple):
    """The scores of a run. `best` is the worst of the sites' best checkpoints, or None if the script keeps none."""

    last: float
    best: float | None
    export: float


class Run:
    """One case with one seed. With unlike cameras, a score is the mean over the sites, each in its own light."""

    def __init__(self, case: Case, sites: Sequence[Site], test: Rows) -> None:
        self.processor_s = 0.0  # of the swarm
        self._case = case
        self._sites = sites
        self._test = test
        self._model = sites[0].new_model(case.module.network)

    def with_fedavg(self) -> Figures:
        return self.figures(self._sites, FedAvg(self._sites).run(self._case.module.train))

    def in_one_place(self) -> Figures:
        """Run the script on the rows of all sites, for the same epochs."""
        rows, validation = _joined([one.rows for one in self._sites]), _joined([one.validation for one in self._sites])
        site = self._sites[0]._replace(rows=rows, validation=validation)
        return self.figures([site] * len(self._sites), FedAvg([site]).run(self._case.module.train))

    def as_swarm(self, settings: Sequence[str]) -> Figures:
        """Run real daemons. Raises `SystemExit` if they give no export."""
        case, folder = self._case, self._sites[0].folder
        demo = ["demo", "--peers", str(case.sites)]
        demo += ["--upload-mbit", str(case.upload_mbit_s)] if case.upload_mbit_s else []
        self.command(demo, settings)
        export = folder / "demo-output" / "model" / "model.safetensors"
        if not export.exists():
            raise SystemExit(f"the demo has failed:\n{(folder / LOG).read_text()[-2000:]}")
        tensors = safetensors.torch.load_file(export)
        self._check_scores(tensors, json.loads((export.parents[1] / "results.json").read_text())["version"])
        return self.figures(self._sites, tensors)

    def _check_scores(self, export: dict[str, Tensor], version: dict[str, Any]) -> None:
        """Raise `SystemExit` unless a fresh model with the export has the score that each site has reported."""
        model = self._sites[0].new_model(self._case.module.network)
        model.load_state_dict(export, strict=False)
        for row in version["sites"]:
            if row["value"] is not None:  # the GAN has no `evaluate`
                score = getattr(self._case.module, self._case.score)(model, self._sites[int(row["name"])].validation)
                if not math.isclose(score, row["value"], rel_tol=SAME_SCORE):
                    raise SystemExit(f"site {row['name']} has reported {row['value']}, but the export has {score}")

    def command(self, words: Sequence[str], settings: Sequence[str]) -> int:
        """Run a command of murmuration with the case's script, in the sites' folder. Return its exit code."""
        folder = self._sites[0].folder
        for site in self._sites:
            torch.save(site, site.path_of("site"))
        options = [word for setting in ("rounds.interval_s=0", *settings) for word in ("--set", setting)]
        script = [sys.executable, "-m", self._case.module.__name__, "site-{site}.pt"]
        command = [*MURMURATION, *words, *options, "--", *script]
        environment = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
        began_s = processor_time_s()
        with (folder / LOG).open("w") as log:
            done = subprocess.run(command, cwd=folder, env=environment, stdout=log, stderr=log, check=False)
        self.processor_s = processor_time_s() - began_s
        return done.returncode

    def figures(self, sites: Sequence[Site], export: dict[str, Tensor]) -> Figures:
        last = self._score([torch.load(site.path_of("last")) for site in sites])
        has_best = sites[0].path_of("best").exists()
        best = self._score([torch.load(site.path_of("best")) for site in sites]) if has_best else None
        return Figures(last, best, self._score([export] * len(sites)))

    def _score(self, models: Sequence[dict[str, Tensor]]) -> float:
        """Return the worst score of the sites' models, or with unlike cameras their mean."""
        case, scores = self._case, []
        for site, tensors in enumerate(models):
            unknown = self._model.load_state_dict(tensors, strict=False).unexpected_keys  # an export has no frozen ones
            assert not unknown, unknown
            scores.append(getattr(case.module, case.score)(self._model, seen_at(site, self._test, case.split)))
        if case.split == "cameras":
            return float(statistics.mean(scores))
        return float(min(scores) if case.score in HIGHER_IS_BETTER else max(scores))


def _joined(parts: Sequence[Rows]) -> Rows:
    return torch.cat([inputs for inputs, _ in parts]), torch.cat([targets for _, targets in parts])


def processor_time_s() -> float:
    """Return the time of all child processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
