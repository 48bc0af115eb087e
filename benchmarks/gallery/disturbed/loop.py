"""The guide's loop, which the disturbed scripts share."""

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import murmuration
from benchmarks.gallery.site import Rows, Site


def loader_of(site: Site) -> Any:
    """Return a loader whose order depends only on seed and epoch, so that a restart changes no batch."""
    rows = TensorDataset(*site.rows)
    return DataLoader(rows, site.batch_size, sampler=DistributedSampler(rows, 1, 0, seed=1000 * site.seed))


def fit(
    site: Site,
    model: nn.Module,
    schedule: LRScheduler,
    score: Callable[[nn.Module, Rows], float],
    average: AveragedModel | None = None,
) -> None:
    """Train, and save the last model. `OneCycleLR` follows steps, and other schedulers follow epochs."""
    optimizer: Any = schedule.optimizer
    loader, by_steps = loader_of(site), isinstance(schedule, OneCycleLR)
    evaluate = partial(score, rows=site.validation)  # type: ignore[call-arg]  # the scores have this name

    def closure(inputs: Tensor, targets: Tensor) -> Tensor:
        optimizer.zero_grad()
        loss = cross_entropy(model(inputs), targets)
        loss.backward()  # type: ignore[no-untyped-call]
        return loss

    with murmuration.join(model, site.samples, evaluate, keep=[optimizer, schedule], average=average) as swarm:
        for epoch in swarm.epochs(site.epochs):
            if epoch >= site.stops_at:
                break
            loader.sampler.set_epoch(epoch)
            for batch in swarm.batches(loader):
                loss = optimizer.step(partial(closure, *batch))
                if by_steps:
                    schedule.step()
                if average is not None:
                    average.update_parameters(model)
                swarm.step(loss)
            if not by_steps:
                schedule.step()
    site.save(model if average is None else average.module, "last")
