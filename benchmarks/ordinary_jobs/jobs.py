"""The jobs: their data, their sites, and their options of `swarm new`."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

import numpy as np

from benchmarks.ordinary_jobs import data

METHODS = ("dfedsam-mgs", "modest", "vc-average", "monna", "dadao")
UNSCALED = ("--param", "size=64")  # the default of 224 pixels is twelve times the work


@dataclass(frozen=True)
class Job:
    """The sites share `num_rows`. The common test set and the fresh rows for the score are additional."""

    generate: Callable[[int, np.random.Generator], data.Samples] = data.records
    task: Literal["table", "images", "text", "file", "script"] = "table"
    num_rows: int = 50_000
    num_test_rows: int = 5000
    num_fresh_rows: int = 2000
    num_sites: int = 3
    num_rounds: int = 10  # 0: until the swarm ends by itself
    options: tuple[str, ...] = ()


JOBS = {
    "two-classes": Job(num_rounds=0),
    "50-classes": Job(partial(data.records, num_classes=50), num_rounds=30),
    "amounts": Job(partial(data.records, num_classes=0)),
    "1000-columns": Job(partial(data.numbers, num_columns=1000), num_rows=10_000, num_test_rows=500),  # under 4 MB
    "images": Job(data.images, "images", 5000, num_test_rows=0, num_fresh_rows=200, num_sites=2, options=UNSCALED),
    "texts": Job(data.texts, "text", 5000, num_test_rows=500, num_fresh_rows=500, num_sites=2),
    "python-file": Job(data.numbers, "file", 10_000),
    "script": Job(data.numbers, "script", 2000, num_test_rows=0, num_sites=2, num_rounds=0),
    "twelve-members": Job(num_sites=12),
    **{method: Job(options=("--method", method), num_sites=4, num_rounds=20) for method in METHODS},
}
