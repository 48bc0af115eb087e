"""FedAvg with a server, of which the last site misses some epochs."""

import copy
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from benchmarks.gallery.fedavg import FedAvg
from benchmarks.gallery.site import Rows, Site


class FedAvgWithAbsence(FedAvg):
    """The server owns the schedule. So the absent site's loop runs, but its steps change no mean and no optimizer."""

    def __init__(self, sites: Sequence[Site], missed: range) -> None:
        super().__init__(sites)
        self._missed = missed

    def join(self, *arguments: Any, **options: Any) -> Any:
        self._local.optimizer = options["keep"][0]
        return super().join(*arguments, **options)

    def epochs(self, number: int) -> Iterator[int]:
        site, state = self._local.site, self._local.optimizer.state
        for epoch in range(number):
            is_absent = site is self._sites[-1] and epoch in self._missed
            self._training[site.number] = 0 if is_absent else site.samples
            before = {weight: copy.deepcopy(one) for weight, one in state.items()}
            yield epoch
            if is_absent:
                state.clear()
                state.update(before)

    def batches(self, loader: Iterable[Rows]) -> Iterable[Rows]:
        return loader
