"""Plain FedAvg for the gallery's scripts: after each epoch, all sites get the mean of their models, weighted by rows.

Each site runs its unchanged script in a thread, with a stand-in for `murmuration.join`. The threads take turns, and
each keeps its own random numbers. So a site has the same batches as in a swarm.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn

from benchmarks.gallery.site import Site


class FedAvg:
    """The server. It also averages a moving average. A site whose loop has ended only receives the later means."""

    def __init__(self, sites: Sequence[Site]) -> None:
        self._export: dict[str, Tensor] = {}
        self._sites = sites
        self._tensors: dict[int, list[Tensor]] = {}  # by site
        self._training = {site.number: site.samples for site in sites}
        self._is_over = False
        self._turn = threading.Lock()
        self._barrier = threading.Barrier(len(sites), action=self.average)
        self._local = threading.local()

    def run(self, train: Callable[[Site], None]) -> dict[str, Tensor]:
        """Run all sites, and return the last mean as the export."""

        def run_site(site: Site) -> None:
            self._local.site, self._local.steps = site, 0
            with self._turn:
                try:
                    train(site)
                except BaseException:
                    self._barrier.abort()
                    raise

        with patch("murmuration.join", self.join), ThreadPoolExecutor(len(self._sites)) as pool:
            list(pool.map(run_site, self._sites))
        return self._export

    @torch.no_grad()
    def average(self) -> None:
        self._is_over = not self._training
        total = sum(self._training.values())
        for place in range(0 if self._is_over else len(self._tensors[0])):
            parts = [rows / total * self._tensors[site][place] for site, rows in self._training.items()]
            mean = sum(parts[1:], parts[0])
            for tensors in self._tensors.values():
                tensors[place].copy_(mean)

    @contextlib.contextmanager
    def join(self, model: Any, *_: Any, average: nn.Module | None = None, **__: Any) -> Iterator[FedAvg]:
        model = nn.ModuleList(model) if isinstance(model, list) else model
        modules = nn.ModuleList([model] if average is None else [model, average])
        trained = [one for one in modules.parameters() if one.requires_grad]
        number = self._local.site.number
        self._tensors[number] = trained + [one for one in modules.buffers() if one.is_floating_point()]
        yield self
        del self._training[number]
        while not self._is_over:
            self._wait_for_mean()
        self._export = model.state_dict()

    def step(self, _loss: Tensor) -> None:
        self._local.steps += 1
        if self._local.steps % self._local.site.epoch_steps == 0:
            self._wait_for_mean()

    def shared(self) -> contextlib.AbstractContextManager[None]:
        """The scripts validate just after a mean."""
        return contextlib.nullcontext()

    def _wait_for_mean(self) -> None:
        with torch.random.fork_rng():
            self._turn.release()
            try:
                self._barrier.wait()
            finally:
                self._turn.acquire()
