"""Holds a script at a point of its loop, so that a disturbance covers the same epochs on a machine of any speed."""

from __future__ import annotations

import math
import time
from collections import Counter

from benchmarks.gallery.site import Site

LOOK_S = 0.05


class Pacing:
    """The files through which the benchmark and a site's script communicate. A point is in epochs, such as 10.5."""

    def __init__(self, site: Site) -> None:
        self._limit, self._held, self._steps = (site.path_of(one).with_suffix("") for one in ("limit", "held", "steps"))

    def before_step(self, point: float) -> None:
        """In the script: wait while it is held, and record the step."""
        while self._limit.exists() and point >= float(self._limit.read_text()):
            self._held.touch()
            time.sleep(LOOK_S)
        with self._steps.open("a") as steps:
            print(int(point), file=steps)

    def hold_at(self, point: float) -> None:
        draft = self._limit.with_suffix(".new")
        draft.write_text(str(point))
        draft.replace(self._limit)
        self._held.unlink(missing_ok=True)

    def release(self) -> None:
        self.hold_at(math.inf)

    @property
    def is_held(self) -> bool:
        return self._held.exists()

    def steps_by_epoch(self) -> Counter[int]:
        return Counter(map(int, self._steps.read_text().split() if self._steps.exists() else ()))
