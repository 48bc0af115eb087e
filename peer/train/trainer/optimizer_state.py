"""The optimizers' state in a start file, for a swarm with any number of devices.

    <parameter>               the mean of the models
    <state>/<parameter>       the mean of a state with the model's layout, such as adam.m/0.weight
    <state>/                  the mean of a counter, such as adam.k/

Local steps and outer optimizers list their states in `moments`. Every device of the new swarm starts with the same
means. All other state depends on the neighbours or on the round, so it starts again: trackers, public copies, errors of
codecs, and the schedule of the learning rate.
Source: [Lian et al. 2024, Universal Checkpointing], with its rule of averaged parameters for every tensor.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

import safetensors

from aggregation.lazy_torch import Tensor, torch
from aggregation.param_space import ParamSpace
from aggregation.store import Store
from peer.errors import TrainerError
from peer.train.task import tasks
from topology.registry import ComponentSpec


def moments_of(step: object, outer: object) -> tuple[str, ...]:
    """Return the keys in the Store that a local step and an outer optimizer can continue with."""
    return *getattr(step, "moments", ()), *getattr(outer, "moments", ())


def mean_moments(space: ParamSpace, stores: Iterable[Mapping[str, Tensor]]) -> dict[str, Tensor]:
    """Return the mean of the moments in `stores`, each [B, D] or [B], as tensors of a start file.

    Rows of zeros belong to devices that have not trained, and do not count.
    """
    totals: dict[str, Tensor] = {}
    counts = Counter[str]()
    for store in stores:
        for name, rows in store.items():
            totals[name] = rows.cpu().sum(dim=0, dtype=torch.float64) + totals.get(name, 0.0)
            counts[name] += int(rows.reshape(len(rows), -1).any(dim=1).sum())
    tensors: dict[str, Tensor] = {}
    for name, total in totals.items():
        mean = total / max(1, counts[name])
        if mean.ndim:
            tensors |= {f"{name}/{part.name}": mean[part.span].view(part.shape).float() for part in space.segments}
        else:
            tensors[f"{name}/"] = mean.round().long()
    return tensors


def start_moments(names: Iterable[str], task: ComponentSpec, space: ParamSpace, num_nodes: int = 1) -> Store:
    """Return `num_nodes` copies of the moments `names` in the task's start file. The task has verified that file.

    An optimizer starts again if the file lacks any of its moments for any parameter. Raises `TrainerError`.
    """
    path, names, st = task.params.get("start"), tuple(names), Store()
    if not names or not path or not tasks.is_builtin(task.name):
        return st
    with safetensors.safe_open(str(path), "pt") as file:
        keys = set(file.keys())

        def read(name: str) -> Tensor | None:
            if f"{name}/" in keys:
                return torch.as_tensor(file.get_tensor(f"{name}/")).long()
            wanted = {f"{name}/{part.name}": list(part.shape) for part in space.segments}
            if any(key not in keys or file.get_slice(key).get_shape() != shape for key, shape in wanted.items()):
                return None
            return torch.cat([file.get_tensor(key).flatten().float() for key in wanted])

        found = {name: read(name) for name in names}
    incomplete = {name.partition(".")[0] for name, values in found.items() if values is None}
    for name, values in found.items():
        if values is not None and name.partition(".")[0] not in incomplete:
            if not values.isfinite().all():
                raise TrainerError(f"{path}: the optimizer's state {name} is not finite; start from another model")
            st[name] = torch.stack([values] * num_nodes)
    return st
