"""The interface `StackedModel` and its helpers. Each row of a matrix [B, D] has the parameters of one peer.

    g_b = ∇ L(x_b; inputs_b, targets_b),   L the task's mean loss over a mini-batch,   b = 1 .. B

`functional.py` computes this for any module that `torch.func.vmap` supports. `perceptron.py` is faster for linear
layers with ReLU and tanh. Both agree with the daemon's autograd up to rounding. Tensors outside the `ParamSpace` are
not trained, and keep their values from the call of `stacked_model`.

Shapes: B rows, D entries of a model, N samples of a mini-batch, P samples that all rows share, C outputs, S steps.
"""

import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, NoReturn, Protocol, cast, runtime_checkable

import torch
from torch import Tensor, nn
from torch.func import grad_and_value, vmap
from torch.nn.functional import cross_entropy
from torch.utils._python_dispatch import TorchDispatchMode

from aggregation.param_space import ParamSpace
from peer.evaluation.metrics import Sums
from peer.train.batches import sums_of
from peer.train.evaluation.measuring import MAX_SAMPLES, sees_whole_set
from peer.train.local_task import LocalTask
from peer.train.task import Data, Task

MAX_VIEWS = 256

Step = tuple[str, list[Any], Any]
Loss = Callable[[Tensor, Tensor], Tensor]


class StackedModel(Protocol):
    """Losses, gradients and outputs of B models. All methods are thread-safe."""

    space: ParamSpace
    draws: bool
    """Whether training uses torch's default generator (dropout), which then must be seeded and locked."""
    moves: bool
    """Whether training updates running statistics in `x`, in place."""

    def weighs(self, x: Tensor, inputs: Tensor, targets: Tensor) -> bool:
        """Return whether `share` is supported for these rows and samples."""

    def gradient(
        self, x: Tensor, inputs: Tensor, targets: Tensor, out: Tensor | None = None, *, share: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return the gradients [B, D] and losses [B] of `x` [B, D] on one mini-batch for each row, in training mode.

        `inputs` and `targets` are [B, N, ...]. The gradient is 0 at buffers, and is written to `out` if given. `share`
        [B, N] is each sample's weight in the row's mean; the default is 1/N.
        """

    def loss(
        self, x: Tensor, inputs: Tensor, targets: Tensor, *, training: bool = True, share: Tensor | None = None
    ) -> Tensor:
        """Return only the losses [B]. With `training` false, the model is in evaluation mode."""

    def outputs(self, x: Tensor, inputs: Tensor) -> Tensor:
        """Return each row's outputs [B, P, ...] on the shared `inputs` [P, ...], in evaluation mode."""

    def outputs_of_own(self, x: Tensor, inputs: Tensor) -> Tensor:
        """Return each row's outputs [B, N, ...] on its part of `inputs` [B, N, ...], in evaluation mode."""

    def metric(self, x: Tensor, data: Data, is_right: Tensor | None = None) -> Tensor:
        """Return the task's metric of each row over `data`, float64 [B], as `ModelOracle.evaluate` computes it.

        `is_right` [B, P], if given, is set to whether each sample's label has the highest score.
        """


class MiniBatches(NamedTuple):
    """The samples of several steps for all rows. Rows may have different numbers of samples."""

    inputs: Tensor  # [S, B, N, ...]
    targets: Tensor  # [S, B, N]
    share: Tensor  # [S, B, N]: 1 / the row's number of samples; 0 for padding and for rows that take no step


@runtime_checkable
class Descends(Protocol):
    """A stacked model that can run plain gradient descent without storing gradients."""

    def descend(self, x: Tensor, rate: Tensor, steps: Iterator[MiniBatches]) -> Tensor | None:
        """Run x_b ← x_b − η_b · ∇ L(x_b) in place for each mini-batch, and return the summed losses [B].

        `rate` [B, 1] has the η_b. Returns None and changes nothing if the loss is not supported.
        """


class ObjectPool[T]:
    """A pool of objects that only one thread may use at a time. `make` adds one when all are in use."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._idle: deque[T] = deque()  # its append and pop are atomic

    @contextlib.contextmanager
    def borrow(self) -> Iterator[T]:
        """Borrow an object for a `with` block."""
        try:
            thing = self._idle.pop()
        except IndexError:
            thing = self._make()
        try:
            yield thing
        finally:
            self._idle.append(thing)


class ScratchTensors:
    """Named temporary tensors. Each name keeps the memory of its largest shape."""

    def __init__(self) -> None:
        self._flat: dict[str, Tensor] = {}
        self._views: dict[tuple[str, tuple[int, ...]], Tensor] = {}  # slicing costs as much as a small product

    def empty(self, name: str, *shape: int, like: Tensor) -> Tensor:
        """Return an uninitialised contiguous tensor with the dtype and device of `like`."""
        view = self._views.get((name, shape))
        if view is not None and view.dtype == like.dtype and view.device == like.device:
            return view
        size = math.prod(shape)
        flat = self._flat.get(name)
        if flat is None or flat.numel() < size or flat.dtype != like.dtype or flat.device != like.device:
            flat = self._flat[name] = torch.empty(size, dtype=like.dtype, device=like.device)
            self._views = {key: view for key, view in self._views.items() if key[0] != name}
        if len(self._views) >= MAX_VIEWS:
            self._views.clear()
        view = self._views[name, shape] = flat[:size].view(shape)
        return view


class UnstackableLossError(RuntimeError):
    """A loss or a metric uses more than outputs and targets."""


class PairTask:
    """Adapts a `LocalTask` whose batches are pairs of tensors, so that loss and metric take outputs and targets.

    Most tasks only call the model on the batch's inputs. They get stand-ins that support just this call, and raise
    `UnstackableLossError` for any other use. `batch_size` is the size of the measured batches.
    """

    def __init__(self, task: LocalTask, batch_size: int) -> None:
        self.batch_size = MAX_SAMPLES if sees_whole_set(task) else batch_size
        self._task = task

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        """Return the mean loss over a batch: output [N, ...], target [N, ...]."""
        model, inputs = _stand_ins(output)
        return self._task.loss(model, (inputs, target))

    def sums(self, output: Tensor, target: Tensor) -> Sums:
        """Return the sums of the metric for a batch of outputs."""
        model, inputs = _stand_ins(output)
        return sums_of(self._task.metric(model, (inputs, target)))

    def class_numbers(self, output: Tensor, target: Tensor) -> Tensor:
        """Return the number of the output that stands for each label, [N]."""
        model, inputs = _stand_ins(output)
        return cast(Tensor, self._task.answers(model, (inputs, target)).labels)


def can_measure(model: StackedModel, x: Tensor, data: Data) -> bool:
    """Return whether the model `x` [D] can be measured from its outputs alone, with a score for each class."""
    some = Data(data.inputs[:2], data.targets[:2])
    try:
        model.metric(x[None], some)
    except RuntimeError, TypeError:
        return False
    is_labelled = not data.targets.is_floating_point()
    return not is_labelled or model.outputs(x[None], some.inputs).shape[2:] not in ((), (1,))  # one output: log-odds


def _stand_ins(output: Tensor) -> tuple[nn.Module, Any]:
    inputs = _Inputs(len(output))
    return cast(nn.Module, _Model(inputs, output)), inputs


class _Stub:
    def __getattr__(self, name: str) -> NoReturn:
        raise UnstackableLossError(name)


class _Inputs(_Stub):
    def __init__(self, count: int) -> None:
        self._count = count

    def __len__(self) -> int:
        return self._count


class _Model(_Stub):
    def __init__(self, inputs: _Inputs, output: Tensor) -> None:
        self._inputs = inputs
        self._output = output

    def __call__(self, inputs: object) -> Tensor:
        if inputs is not self._inputs:
            raise UnstackableLossError("other inputs")
        return self._output


class RowLoss:
    """`task.loss` of each row, and its gradient with respect to the outputs. Thread-safe.

    Cross-entropy uses its closed form:

        ℓ_b = −1/N · Σ_n log p_bn[y_bn],    ∂ℓ_b/∂z_bn = (p_bn − e(y_bn)) / N,    p = softmax(z)

    To detect it, the loss runs forward and backward once for each shape while its torch operations are recorded. They
    must equal those of `torch.nn.functional.cross_entropy`. Any other loss is computed as it is written.
    """

    def __init__(self, task: Task | PairTask) -> None:
        self._loss: Loss = task.loss
        self._is_cross_entropy: dict[tuple[Any, ...], bool] = {}
        self._by_rows = vmap(task.loss, randomness="error")
        self._gradients = vmap(grad_and_value(task.loss), randomness="error")

    def loss(self, output: Tensor, target: Tensor, share: Tensor | None = None) -> Tensor:
        """Return the losses [B] of outputs [B, N, C] and targets [B, N, ...]. `share` [B, N] needs the closed form."""
        if share is not None or self._has_closed_form(output, target):
            share = _alike(output) if share is None else share
            log_p = torch.log_softmax(output, dim=2).gather(2, target.unsqueeze(2)).squeeze(2)
            return (log_p * share).sum(dim=1).neg_()
        loss_B: Tensor = self._by_rows(output, target)
        return loss_B

    def gradient_(self, output: Tensor, target: Tensor, share: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return the gradients [B, N, C] with respect to `output`, which may be overwritten, and the losses [B]."""
        if share is None and not self._has_closed_form(output, target):
            d_BNC, loss_B = self._gradients(output, target)
            return d_BNC, loss_B
        return cross_entropy_gradient_(output, target, _alike(output) if share is None else share)

    def _has_closed_form(self, output: Tensor, target: Tensor) -> bool:
        return output.ndim == 3 and self.is_cross_entropy_of(output.shape[1], output.shape[2], target)

    def is_cross_entropy_of(self, num_samples: int, num_classes: int, target: Tensor) -> bool:
        """Return whether the loss of float32 outputs [B, N, C] and `target` [B, N] has the closed form."""
        key = (num_samples, num_classes, target.shape[1:], target.dtype)
        known = self._is_cross_entropy.get(key)
        if known is None:
            known = is_cross_entropy(self._loss, torch.zeros(num_samples, num_classes), target[0])
            self._is_cross_entropy[key] = known
        # The closed form cannot skip targets of -100 as cross_entropy does.
        return known and int(target.min()) >= 0


def _alike(output: Tensor) -> Tensor:
    return output.new_full((1, 1), 1 / output.shape[1])


def cross_entropy_gradient_(output: Tensor, target: Tensor, share: Tensor) -> tuple[Tensor, Tensor]:
    """Overwrite `output` with the gradients [B, N, C] of Σ_n share_n · cross-entropy_n. Return them and the sums [B].

    `target` is int64 [B, N], and `share` broadcasts to [B, N].
    """
    y_BN1 = target.unsqueeze(2)
    log_p = torch.log_softmax(output, dim=2)
    loss_B = -(log_p.gather(2, y_BN1).squeeze(2) * share).sum(dim=1)
    d_BNC = torch.exp(log_p, out=output)
    d_BNC.scatter_add_(2, y_BN1, output.new_full((1, 1, 1), -1.0).expand(y_BN1.shape))
    return d_BNC.mul_(share.unsqueeze(2)), loss_B


def is_cross_entropy(loss: Loss, output: Tensor, target: Tensor) -> bool:
    """Return whether `loss` runs exactly the operations of `cross_entropy` on `output` [N, C], forward and backward."""
    if output.ndim != 2 or target.dtype != torch.int64 or target.shape != output.shape[:1] or not output.numel():
        return False
    target = target.clamp(0, output.shape[1] - 1)
    return _record(loss, output, target) == _record(cross_entropy, output, target)


class _Recorder(TorchDispatchMode):  # type: ignore[no-untyped-call]  # torch leaves it untyped
    """Records torch operations. A tensor is named by the position of its first use."""

    def __init__(self, *known: Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # ditto
        self.steps: list[Step] = []
        self._seen: list[Tensor] = list(known)

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Keep torch from loading its compiler, which takes two seconds."""
        return False

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        del types
        given = [self._name(arg) for arg in (*args, *sorted((kwargs or {}).items()))]
        result = func(*args, **(kwargs or {}))
        self.steps.append((str(func), given, self._name(result)))
        return result

    def _name(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            for place, seen in enumerate(self._seen):
                if seen is value:
                    return f"tensor {place}"
            self._seen.append(value)
            return f"tensor {len(self._seen) - 1} {value.dtype} {tuple(value.shape)}"
        if isinstance(value, tuple | list):
            return [self._name(part) for part in value]
        return repr(value)


def _record(loss: Loss, output: Tensor, target: Tensor) -> list[Step]:
    output = output.detach().clone().requires_grad_()
    target = target.detach().clone()
    with torch.enable_grad():
        return steps_of(lambda: torch.autograd.grad(loss(output, target), output), output, target)


def steps_of(call: Callable[[], object], *known: Tensor) -> list[Step]:
    """Return the torch operations of `call`. `known` are its input tensors."""
    with _Recorder(*known) as recorder:
        call()
        steps: list[Step] = recorder.steps
    return steps
