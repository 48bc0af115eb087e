"""Any module for many rows, by `torch.func.vmap`; and the metric of many rows over a data set.

Shapes: B rows, D entries of a model, N samples of a mini-batch, P samples that all rows share, C classes.
"""

import contextlib
import copy
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap

from aggregation.param_space import ParamSpace
from netsim.virtual.stacked.model import ObjectPool, PairTask, steps_of
from peer.evaluation.metrics import Sums, total
from peer.train.oracles.base import EVALUATION_BATCH, metric_batch
from peer.train.oracles.batch_norm import allow_single_samples
from peer.train.task import Data, Task

PIECE_SAMPLES = 32 * EVALUATION_BATCH  # rows x samples in one call; the outputs of 64 units take 8 MiB
COUNTER = "num_batches_tracked"  # of batch normalisation; it only matters without a momentum, which vmap rejects
_DROPOUTS = nn.modules.dropout._DropoutNd  # noqa: SLF001  torch has no public base class

Named = dict[str, Tensor]


def metric_of_rows(
    task: Task | PairTask, outputs: Callable[[Tensor, Tensor], Tensor], x: Tensor, data: Data, is_right: Tensor | None
) -> Tensor:
    """Return `StackedModel.metric`.

    `outputs` returns [B, P, ...] for rows and shared inputs. The batches are the same as the trainer's, because a
    metric need not be a mean over samples.
    """
    found: list[list[Sums]] = [[] for _ in x]
    batch_size = task.batch_size if isinstance(task, PairTask) else metric_batch(task)
    for start, stop in pairwise([*range(0, len(data.targets), batch_size), len(data.targets)]):
        inputs, targets = data.inputs[start:stop], data.targets[start:stop]
        num_rows = max(1, PIECE_SAMPLES // (stop - start))
        for first in range(0, len(x), num_rows):
            output_BPC = outputs(x[first : first + num_rows], inputs)
            for row, output in enumerate(output_BPC, first):
                found[row].append(_sums(task, output, targets))
            if is_right is not None:
                numbers = task.class_numbers(output_BPC[0], targets) if isinstance(task, PairTask) else targets
                is_right[first : first + num_rows, start:stop] = output_BPC.argmax(dim=2) == numbers
    return torch.tensor([_value(total(of_row)) for of_row in found], dtype=torch.float64)


def is_accuracy(task: Task | PairTask, num_classes: int) -> bool:
    """Return whether the task's metric on outputs [N, C] runs exactly the operations of accuracy."""
    if isinstance(task, PairTask):
        return False
    output, target = torch.eye(num_classes), torch.arange(num_classes)

    def accuracy() -> float:
        return float((output.argmax(1) == target).double().mean())

    return steps_of(lambda: task.metric(output, target), output, target) == steps_of(accuracy, output, target)


def _sums(task: Task | PairTask, output: Tensor, targets: Tensor) -> Sums:
    if isinstance(task, PairTask):
        return task.sums(output, targets)
    return Sums("mean", (task.metric(output, targets) * len(targets), len(targets)))


def _value(sums: Sums | None) -> float:
    found = None if sums is None else sums.value
    return 0.0 if found is None else found


class FunctionalModel:
    """A `StackedModel` for any module that vmap supports.

    Each row has its running statistics, which a forward pass updates. Dropout draws each row's mask from torch's
    default generator, so the masks differ from a daemon's.
    """

    def __init__(self, task: Task | PairTask, model: nn.Module, space: ParamSpace) -> None:
        space.flatten(model)  # raises unless the space is of this model
        self.space = space
        self.moves = bool(space.spans("buffer"))
        self.draws = any(map(_draws, model.modules()))
        self._task = task
        tensors = {**dict(model.named_parameters()), **dict(model.named_buffers())}
        self._dtypes = {segment.name: tensors[segment.name].dtype for segment in space.segments}
        self._trained = [segment for segment in space.segments if segment.kind != "buffer"]
        self._buffers = [segment for segment in space.segments if segment.kind == "buffer"]
        pristine = copy.deepcopy(model).requires_grad_(requires_grad=False)  # keeps the tensors outside the space
        allow_single_samples(pristine)
        self._counters = [name for name, buffer in model.named_buffers() if name.endswith(COUNTER)]
        # A call swaps the module's tensors, so each thread needs a separate module.
        self._modules = ObjectPool(lambda: copy.deepcopy(pristine))

    def weighs(self, x: Tensor, inputs: Tensor, targets: Tensor) -> bool:  # noqa: ARG002  the interface
        """Return False, because an arbitrary loss cannot weigh samples."""
        return False

    def gradient(
        self, x: Tensor, inputs: Tensor, targets: Tensor, out: Tensor | None = None, *, share: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        assert share is None
        views = self.space.views(x)
        trained = {segment.name: views[segment.name] for segment in self._trained}
        with self._modules.borrow() as module, self._moving(x) as buffers:
            module.train()

            def loss(trained: Named, fixed: Named, inputs: Tensor, targets: Tensor) -> Tensor:
                return self._task.loss(self._call(module, {**trained, **fixed}, inputs), targets)

            by_name, loss_B = self._map(grad_and_value(loss))(trained, buffers, inputs, targets)
        g_BD = torch.empty_like(x) if out is None else out
        for segment in self._trained:
            g_BD[:, segment.span] = by_name[segment.name].reshape(len(x), -1)
        for segment in self._buffers:
            g_BD[:, segment.span] = 0.0
        return g_BD, loss_B.detach()

    @torch.no_grad()
    def loss(
        self, x: Tensor, inputs: Tensor, targets: Tensor, *, training: bool = True, share: Tensor | None = None
    ) -> Tensor:
        assert share is None
        with self._modules.borrow() as module, self._moving(x) as buffers:
            module.train(training)

            def loss(named: Named, inputs: Tensor, targets: Tensor) -> Tensor:
                return self._task.loss(self._call(module, named, inputs), targets)

            loss_B: Tensor = self._map(loss)({**self.space.views(x), **buffers}, inputs, targets)
        return loss_B

    def outputs(self, x: Tensor, inputs: Tensor) -> Tensor:
        return self._outputs(x, inputs, None)

    def outputs_of_own(self, x: Tensor, inputs: Tensor) -> Tensor:
        return self._outputs(x, inputs, 0)

    def metric(self, x: Tensor, data: Data, is_right: Tensor | None = None) -> Tensor:
        return metric_of_rows(self._task, self.outputs, x, data, is_right)

    @torch.no_grad()
    def _outputs(self, x: Tensor, inputs: Tensor, rows_of_inputs: int | None) -> Tensor:
        with self._modules.borrow() as module:
            module.eval()

            def output(named: Named, inputs: Tensor) -> Tensor:
                return self._call(module, named, inputs)

            output_BP: Tensor = vmap(output, in_dims=(0, rows_of_inputs))(self.space.views(x), inputs)
        return output_BP

    @contextlib.contextmanager
    def _moving(self, x: Tensor) -> Iterator[Named]:
        """Yield copies of the buffers in `x` and write them back, because torch only updates whole tensors in place."""
        views = self.space.views(x)
        buffers = {s.name: views[s.name].to(self._dtypes[s.name], copy=True).contiguous() for s in self._buffers}
        yield {**buffers, **{name: torch.zeros(len(x), dtype=torch.int64) for name in self._counters}}
        for name, moved in buffers.items():
            views[name].copy_(moved)

    def _call(self, module: nn.Module, named: Named, inputs: Tensor) -> Tensor:
        typed = {name: tensor.to(self._dtypes.get(name, tensor.dtype)) for name, tensor in named.items()}
        output: Tensor = functional_call(module, typed, (inputs,))
        return output

    def _map(self, function: Any) -> Any:
        """Map over the rows. Torch raises an error for randomness that `draws` missed, since it would be unseeded."""
        return vmap(function, randomness="different" if self.draws else "error")


def _draws(layer: nn.Module) -> bool:
    if isinstance(layer, _DROPOUTS):
        return layer.p > 0
    share = getattr(layer, "dropout", 0.0)  # attention and recurrent layers
    return isinstance(layer, nn.RReLU) or (isinstance(share, float | int) and share > 0)
