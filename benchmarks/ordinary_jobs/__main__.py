"""Does each ordinary job end with a good version? Real daemons run it, with the settings of `swarm new`.

    python -m benchmarks.ordinary_jobs [JOB ...] [--keep FOLDER] [--limit-s SECONDS]

A job passes if all sites have the same version, and no log has the same warning or failure three times. The smallest
site's model must also reach 80 % of the way from a constant guess to a linear model in one place, on fresh samples.
The exit code is 1 if a job misses.

The data is generated from one seed. The largest site has four times the samples of the smallest, and their targets are
skewed. The data is easy, so the scores can reveal a wrong model, but cannot rank the methods.
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.ordinary_jobs.jobs import JOBS
from benchmarks.ordinary_jobs.run import run
from netsim.local_swarm import SwarmError


def passes(name: str, folder: Path, limit_s: float) -> bool:
    """Run a job, and print its row of the table."""
    job = JOBS[name]
    folder.mkdir(parents=True)
    began = time.monotonic()
    try:
        version, scores = run(job, folder, limit_s)
    except SwarmError as error:
        figures, miss = [""] * 4, str(error)
    else:
        figures, miss = [str(version.round), *(f"{value:.3f}" for value in scores)], ""
        if version.flaw or version.members != job.num_sites:
            miss = f"{version.outcome}, with {version.attendance}"
        elif scores.swarm < scores.needed:
            miss = f"the score is below {scores.needed:.3f}"
    cells = [name, str(job.num_sites), *figures, f"{time.monotonic() - began:.0f}", f"MISS: {miss}" if miss else "ok"]
    print(f"| {' | '.join(cells)} |", flush=True)
    return not miss


def main() -> int:
    """Run the chosen jobs, one after the other."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=f"default: all of {', '.join(JOBS)}")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the data, devices and logs in a new folder")
    parser.add_argument("--limit-s", type=float, default=1200.0, metavar="SECONDS", help="for each job; default: 1200")
    options = parser.parse_args()
    if unknown := [name for name in options.jobs if name not in JOBS]:
        parser.error(f"unknown job {unknown[0]}; known: {', '.join(JOBS)}")
    if options.keep and options.keep.exists():
        parser.error(f"--keep: {options.keep} exists; name a new folder")
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # the sites share this machine
    print("| job | sites | rounds | together | guess | linear | seconds | result |\n|---|" + "--:|" * 6 + "---|")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(options.keep or temporary).resolve()
        results = [passes(name, folder / name, options.limit_s) for name in dict.fromkeys(options.jobs or JOBS)]
    return 0 if all(results) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
