"""Runs one job, from its data files to its scores."""

import hashlib
import io
import re
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import torch

from benchmarks.ordinary_jobs import network, script
from benchmarks.ordinary_jobs.data import Rows, Samples
from benchmarks.ordinary_jobs.jobs import Job
from benchmarks.ordinary_jobs.scores import Scores, score
from benchmarks.ordinary_jobs.sites import Sites
from netsim.local_swarm import SwarmError
from peer.status.versions import VersionRow


def run(job: Job, folder: Path, limit_s: float) -> tuple[VersionRow, Scores]:
    """Run `job` in an empty folder. Raises `SwarmError` if it gives no answers, or if a log repeats a failure."""
    rng = np.random.default_rng(0)
    ends = np.cumsum([job.num_rows, job.num_test_rows, job.num_fresh_rows])
    trained, test, fresh = np.split(np.arange(ends[-1]), ends[:-1])
    samples = job.generate(int(ends[-1]), rng)
    parts = samples.split(job.num_rows, job.num_sites, rng)
    paths = [samples.write(rows, folder / f"data-{index}") for index, rows in enumerate(parts)]
    test_path = samples.write(test, folder / "test") if len(test) else None
    with Sites(folder, limit_s) as sites:
        version = _train(sites, job, paths, test_path)
        use = _export if job.task in ("file", "script") else _predict
        answers = use(sites, samples, fresh, folder)
        sites.check()
    if len(answers) != len(fresh):
        raise SwarmError(f"{len(answers)} answers for {len(fresh)} rows")
    return version, score(answers, samples, trained, fresh)


def _train(sites: Sites, job: Job, paths: list[Path], test_path: Path | None) -> VersionRow:
    data = ["--", sys.executable, "-m", script.__name__] if job.task == "script" else ["--data"]
    founder = sites.start(["swarm", "new"], [*_founder_options(job, test_path), *data, str(paths[0])])
    ticket = sites.wait_for("ticket", lambda: re.search(r"murmuration join (murmur1\S+) ", founder.log()))[1]
    trust = ["--trust", hashlib.sha256(Path(network.__file__).read_bytes()).hexdigest()] if job.task == "file" else []
    for path in paths[1:]:
        sites.start(["join", ticket], [*trust, *data, str(path)])
    if job.task == "script":
        sites.wait_for("end of the scripts", lambda: all(script.LAST_LINE in site.log() for site in sites.all))
    return sites.wait_for("version at all sites", sites.common_version)


def _founder_options(job: Job, test_path: Path | None) -> list[str]:
    options = ["--run", "--start-members", str(job.num_sites), *job.options]
    if job.task not in ("table", "script"):
        options += ["--task", network.__file__ if job.task == "file" else job.task]
    if test_path:
        options += ["--test", str(test_path)]
    if job.num_rounds:
        options += ["--set", f"rounds.total={job.num_rounds}"]
    return options


def _predict(sites: Sites, samples: Samples, fresh: Rows, folder: Path) -> list[object]:
    path = samples.write(fresh, folder / "fresh", has_target=False)
    output = sites.output_of("predict", str(path))
    (folder / "answers.csv").write_text(output)
    return list(pd.read_csv(io.StringIO(output)).drop(columns="file", errors="ignore").iloc[:, 0])


def _export(sites: Sites, samples: Samples, fresh: Rows, folder: Path) -> list[object]:
    sites.output_of("export", "-o", str(folder / "model.pt"))
    model = network.model().eval()
    model.load_state_dict(torch.load(folder / "model.pt"))
    logits = model(torch.tensor(samples.features[fresh]).float())
    return [network.classes[index] for index in logits.argmax(dim=1)]
