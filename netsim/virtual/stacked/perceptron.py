"""Fast forward and backward passes for many perceptrons with ReLU and tanh; and the choice of a stacked model.

    z_l = a_{l−1} W_lᵀ + b_l,   a_l = φ_l(z_l)
    δ_l = ∂ℓ/∂z_l,   ∂ℓ/∂W_l = δ_lᵀ a_{l−1},   ∂ℓ/∂b_l = Σ_n δ_ln,   δ_{l−1} = (δ_l W_l) ∘ φ'_{l−1}

Each product is one batched matrix product. Weights are read directly from the flat rows [B, D]. Their gradients are
computed in separate memory and then copied, because torch uses BLAS only for a contiguous result, and is half as fast
without it.

Shapes: B rows, D entries of a model, N samples of a mini-batch, S steps, I inputs and O (or o) outputs of a layer, C
outputs of the last layer.
"""

from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace, Segment
from netsim.virtual.stacked.functional import FunctionalModel, is_accuracy, metric_of_rows
from netsim.virtual.stacked.model import MiniBatches, ObjectPool, PairTask, RowLoss, ScratchTensors, StackedModel
from peer.train.task import Data, Task

MAX_WIDTH = 1_000_000  # up to this many parameters, calling torch costs more than computing a step

Activation = Literal["", "relu", "tanh"]
Weights = list[tuple[Tensor, Tensor | None]]
"""For each layer, the weights [B, O, I] and the biases [B, 1, O], if any."""

relu_backward = torch.ops.aten.threshold_backward.grad_input
tanh_backward = torch.ops.aten.tanh_backward.grad_input


def _forward_(a_BNI: Tensor, w_BIO: Tensor, b_B1O: Tensor | None, activation: Activation, z_BNO: Tensor) -> None:
    """Write the outputs of one layer to `z_BNO`."""
    if b_B1O is None:
        torch.bmm(a_BNI, w_BIO, out=z_BNO)
    else:
        torch.baddbmm(b_B1O, a_BNI, w_BIO, out=z_BNO)
    if activation == "relu":
        z_BNO.relu_()
    elif activation == "tanh":
        z_BNO.tanh_()


def _backward_(d_BNO: Tensor, a_BNO: Tensor, activation: Activation) -> None:
    """Multiply `d_BNO` by the derivative of the activation that gave `a_BNO`."""
    if activation == "relu":
        relu_backward(d_BNO, a_BNO, 0, grad_input=d_BNO)
    elif activation == "tanh":
        tanh_backward(d_BNO, a_BNO, grad_input=d_BNO)


class PerceptronDescent:
    """Gradient descent with cross-entropy on copies of `weights`. The last layer has no activation.

        W_l ← W_l − η δ_lᵀ a_{l−1},    b_l ← b_l − η Σ_n δ_ln

    Each update is one batched product that adds to contiguous weights, so no gradient is stored. The rates and the
    sample weights are folded into δ of the outputs. Small torch calls cost as much as the products, so the loop over
    the steps contains as few as possible.
    """

    def __init__(
        self, weights: Weights, activations: Sequence[Activation], num_samples: int, scratch: ScratchTensors
    ) -> None:
        self._activations = activations
        self._weights: Weights = []
        self._values: list[Tensor] = []
        self._gradients: list[Tensor] = []
        for place, (w_BOI, b_B1O) in enumerate(weights):
            own = scratch.empty(f"weight {place}", *w_BOI.shape, like=w_BOI).copy_(w_BOI)
            bias = None if b_B1O is None else scratch.empty(f"bias {place}", *b_B1O.shape, like=w_BOI).copy_(b_B1O)
            self._weights.append((own, bias))
            shape = (len(w_BOI), num_samples, w_BOI.shape[1])
            self._values.append(scratch.empty(f"value {place}", *shape, like=w_BOI))
            self._gradients.append(scratch.empty(f"gradient {place}", *shape, like=w_BOI))
        # Only the batch axis may be expanded, because torch multiplies matrices of stride 0 one by one.
        self._ones = self._values[0].new_ones(1, 1, num_samples).expand(len(self._values[0]), 1, num_samples)

    def write_back(self, weights: Weights) -> None:
        """Copy the trained models into `weights`."""
        for (there_BOI, bias_B1O), (w_BOI, b_B1O) in zip(weights, self._weights, strict=True):
            there_BOI.copy_(w_BOI)
            if bias_B1O is not None and b_B1O is not None:
                bias_B1O.copy_(b_B1O)

    def walk(self, inputs: Tensor, targets: Tensor, share: Tensor, rate: Tensor) -> Tensor:
        """Do a step for each of the S mini-batches; return the sum of their losses [B].

        `inputs` [S, B, N, I], `targets` int64 [S, B, N], `share` [S, B, N] (see `MiniBatches`), `rate` [B, 1].
        """
        scale_SBN1 = (share * rate).unsqueeze(3)
        target_SBN1 = targets.unsqueeze(3)
        log_p_SBN1 = torch.empty_like(scale_SBN1)
        output_BNC, d_BNC = self._values[-1], self._gradients[-1]
        forward = [w_BOI.mT for w_BOI, _ in self._weights]
        transposed = [d_BNO.mT for d_BNO in self._gradients]
        steps = zip(inputs, target_SBN1, scale_SBN1, scale_SBN1.neg(), log_p_SBN1, strict=True)
        for a_BNI, target_BN1, scale_BN1, minus_BN1, chosen_BN1 in steps:
            self._forward(a_BNI, forward)
            torch.log_softmax(output_BNC, 2, out=d_BNC)
            torch.gather(d_BNC, 2, target_BN1, out=chosen_BN1)
            d_BNC.exp_().mul_(scale_BN1).scatter_add_(2, target_BN1, minus_BN1)
            self._backward(a_BNI, transposed)
        return (log_p_SBN1.squeeze(3) * share).sum(dim=(0, 2)).neg_()

    def _forward(self, a_BNI: Tensor, forward: list[Tensor]) -> None:
        layers = zip(self._weights, forward, self._values, self._activations, strict=True)
        for (_, b_B1O), w_BIO, z_BNO, activation in layers:
            _forward_(a_BNI, w_BIO, b_B1O, activation, z_BNO)
            a_BNI = z_BNO

    def _backward(self, inputs: Tensor, transposed: list[Tensor]) -> None:
        """Update the layers from last to first, each after the gradient has passed through its old weights."""
        for place in reversed(range(len(self._weights))):
            w_BOI, b_B1O = self._weights[place]
            d_BNO = self._gradients[place]
            a_BNI = inputs
            if place:
                a_BNI, d_BNI = self._values[place - 1], self._gradients[place - 1]
                torch.bmm(d_BNO, w_BOI, out=d_BNI)
                _backward_(d_BNI, a_BNI, self._activations[place - 1])
            w_BOI.baddbmm_(transposed[place], a_BNI, alpha=-1.0)
            if b_B1O is not None:
                b_B1O.baddbmm_(self._ones, d_BNO, alpha=-1.0)


class StackedLayer(NamedTuple):
    """A linear layer and its activation."""

    weight: Segment
    bias: Segment | None
    activation: Activation

    def shape(self, num_rows: int) -> tuple[int, int, int]:
        """(B, O, I)."""
        return num_rows, self.weight.shape[0], self.weight.shape[1]


def layers_of(model: nn.Module, space: ParamSpace) -> tuple[StackedLayer, ...] | None:
    """Return the layers of `model`, or None if this file does not support it.

    The model must be an `nn.Sequential` of Flatten, Identity, Dropout with p = 0, and Linear with at most one ReLU or
    Tanh. It must have no hooks, parametrizations, shared or frozen layers. All of it must be float32 and in `space`.
    """
    if type(model) is not nn.Sequential or any(map(_has_hooks, model.modules())):
        return None
    segments = {segment.name: segment for segment in space.segments}
    layers: list[StackedLayer] = []
    seen = 0
    for name, module in model.named_children():
        if type(module) is nn.Linear:
            weight, bias = segments.get(f"{name}.weight"), segments.get(f"{name}.bias")
            if weight is None or (module.bias is not None) != (bias is not None):
                return None
            layers.append(StackedLayer(weight, bias, ""))
            seen += 1 + (bias is not None)
        elif type(module) in (nn.ReLU, nn.Tanh):
            if not layers or layers[-1].activation:
                return None
            layers[-1] = layers[-1]._replace(activation="relu" if type(module) is nn.ReLU else "tanh")
        elif not _does_nothing(module):
            return None
    parameters = list(model.parameters())
    whole = seen == len(segments) == len(parameters) and len(list(model.children())) == len(model)
    plain = all(p.dtype == torch.float32 and p.requires_grad for p in parameters)
    return tuple(layers) if layers and whole and plain else None


def _does_nothing(module: nn.Module) -> bool:
    """Return whether the module leaves samples [N, I] unchanged."""
    if type(module) is nn.Flatten:
        return module.start_dim == 1 and module.end_dim == -1
    return type(module) is nn.Identity or (type(module) is nn.Dropout and module.p == 0)


def _has_hooks(module: nn.Module) -> bool:
    kinds = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
    return any(getattr(module, kind) for kind in kinds)


class StackedPerceptron:
    """A `StackedModel` for the result of `layers_of`. Samples with several axes are flattened."""

    draws = False
    moves = False

    def __init__(
        self, task: Task | PairTask, model: nn.Module, space: ParamSpace, layers: Sequence[StackedLayer]
    ) -> None:
        self.space = space
        self._task = task
        self.layers = tuple(layers)
        self._flattens = any(type(module) is nn.Flatten for module in model.children())
        self._loss = RowLoss(task)
        self._general = FunctionalModel(task, model, space)
        self._scratch = ObjectPool(ScratchTensors)

    def weighs(self, x: Tensor, inputs: Tensor, targets: Tensor) -> bool:
        """Only cross-entropy supports `share`."""
        if not self._takes(x, inputs) or targets.ndim != 2:
            return False
        return self._loss.is_cross_entropy_of(targets.shape[1], self.layers[-1].weight.shape[0], targets)

    def gradient(
        self, x: Tensor, inputs: Tensor, targets: Tensor, out: Tensor | None = None, *, share: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        if not self._takes(x, inputs):
            return self._general.gradient(x, inputs, targets, out, share=share)
        g_BD = torch.empty_like(x) if out is None else out
        with torch.no_grad(), self._scratch.borrow() as scratch:
            weights = self._weights(x)
            values = self._forward(weights, inputs, scratch)
            output = values[-1]
            keeps = bool(self.layers[-1].activation)  # its derivative needs the output
            d_BNO, loss_B = self._loss.gradient_(output.clone() if keeps else output, targets, share)
            for layer, (d_BNo, a_BNI) in self._backward(weights, values, d_BNO.contiguous(), scratch):
                product_BOI = scratch.empty("product", *layer.shape(len(x)), like=x)
                torch.bmm(d_BNo.mT, a_BNI, out=product_BOI)
                _view(g_BD, layer.weight).copy_(product_BOI)
                if layer.bias is not None:
                    torch.sum(d_BNo, dim=1, out=_view(g_BD, layer.bias))
        return g_BD, loss_B

    @torch.no_grad()
    def descend(self, x: Tensor, rate: Tensor, steps: Iterator[MiniBatches]) -> Tensor | None:
        loss_B = x.new_zeros(len(x))
        with self._scratch.borrow() as scratch:
            descent: PerceptronDescent | None = None
            for block in steps:
                if descent is None:
                    if not self._can_descend(x, block):
                        return None
                    activations = [layer.activation for layer in self.layers]
                    descent = PerceptronDescent(self._weights(x), activations, block.targets.shape[2], scratch)
                loss_B += descent.walk(block.inputs.flatten(3), block.targets, block.share, rate)
            if descent is not None:
                descent.write_back(self._weights(x))
        return loss_B

    def descends_on(self, data: Data) -> bool:
        """Return whether `descend` supports these samples."""
        labels, inputs = data.targets, data.inputs[None, :1]
        if labels.ndim != 1 or labels.is_floating_point():
            return False
        is_sound = int(labels.min()) >= 0 and int(labels.max()) < self.layers[-1].weight.shape[0]
        return is_sound and self.weighs(inputs.new_zeros(1, self.space.width), inputs, labels[None, :1])

    def is_accurate_on(self, data: Data) -> bool:
        """Return whether the metric on these samples is accuracy."""
        return data.targets.dtype == torch.int64 and is_accuracy(self._task, self.layers[-1].weight.shape[0])

    def _can_descend(self, x: Tensor, block: MiniBatches) -> bool:
        return not self.layers[-1].activation and self.weighs(x, block.inputs[0], block.targets[0])

    @torch.no_grad()
    def loss(
        self, x: Tensor, inputs: Tensor, targets: Tensor, *, training: bool = True, share: Tensor | None = None
    ) -> Tensor:
        if not self._takes(x, inputs):
            return self._general.loss(x, inputs, targets, training=training, share=share)
        with self._scratch.borrow() as scratch:
            return self._loss.loss(self._forward(self._weights(x), inputs, scratch)[-1], targets, share)

    def outputs(self, x: Tensor, inputs: Tensor) -> Tensor:
        return self.outputs_of_own(x, inputs.expand(len(x), *inputs.shape))

    @torch.no_grad()
    def outputs_of_own(self, x: Tensor, inputs: Tensor) -> Tensor:
        if not self._takes(x, inputs):
            return self._general.outputs_of_own(x, inputs)
        with self._scratch.borrow() as scratch:
            return self._forward(self._weights(x), inputs, scratch)[-1].clone()

    def metric(self, x: Tensor, data: Data, is_right: Tensor | None = None) -> Tensor:
        return metric_of_rows(self._task, self.outputs, x, data, is_right)

    def _takes(self, x: Tensor, inputs: Tensor) -> bool:
        """Return whether the inputs are float32 samples [N, I] after flattening."""
        return inputs.dtype == x.dtype == torch.float32 and (inputs.ndim == 3 or (self._flattens and inputs.ndim > 3))

    def _weights(self, x: Tensor) -> Weights:
        """Return the weights [B, O, I] and biases [B, 1, O] as views of `x` [B, D]."""
        return [
            (_view(x, layer.weight), None if layer.bias is None else _view(x, layer.bias).unsqueeze(1))
            for layer in self.layers
        ]

    def _forward(self, weights: Weights, inputs: Tensor, scratch: ScratchTensors) -> list[Tensor]:
        """Return the inputs [B, N, I] and each layer's outputs [B, N, O]. The outputs are scratch tensors."""
        values = [inputs.flatten(2)]
        num_rows, num_samples = inputs.shape[:2]
        for place, (layer, (w_BOI, b_B1O)) in enumerate(zip(self.layers, weights, strict=True)):
            z_BNO = scratch.empty(f"value {place}", num_rows, num_samples, w_BOI.shape[1], like=w_BOI)
            _forward_(values[-1], w_BOI.mT, b_B1O, layer.activation, z_BNO)
            values.append(z_BNO)
        return values

    def _backward(
        self, weights: Weights, values: list[Tensor], d_BNO: Tensor, scratch: ScratchTensors
    ) -> Iterator[tuple[StackedLayer, tuple[Tensor, Tensor]]]:
        """Yield each layer from the last, with its δ [B, N, O] and its inputs [B, N, I].

        `d_BNO` is the gradient at the outputs, and is overwritten. The weights of a yielded layer are not read again.
        """
        for place in reversed(range(len(self.layers))):
            layer = self.layers[place]
            _backward_(d_BNO, values[place + 1], layer.activation)
            d_BNI = d_BNO
            if place:
                d_BNI = scratch.empty(f"gradient {place}", *values[place].shape, like=d_BNO)
                torch.bmm(d_BNO, weights[place][0], out=d_BNI)
            yield layer, (d_BNO, values[place])
            d_BNO = d_BNI


def _view(x: Tensor, segment: Segment) -> Tensor:
    return x[:, segment.span].view(-1, *segment.shape)


def stacked_model(task: Task | PairTask, model: nn.Module, space: ParamSpace) -> StackedModel:
    """Return the fastest stacked form of `model`. Raises `SpaceError` if `space` belongs to another model.

    Use `can_stack` to find out whether vmap supports the model.
    """
    layers = layers_of(model, space)
    if layers is not None:
        return StackedPerceptron(task, model, space, layers)
    return FunctionalModel(task, model, space)


def can_stack(task: Task | PairTask, stacked: StackedModel, model: nn.Module, data: Data) -> bool:
    """Return whether the gradients of `model` can be stacked, by a trial with two rows and two samples.

    A plain perceptron skips the trial, which takes a second to load torch's compiler.
    """
    if isinstance(stacked, StackedPerceptron) and not isinstance(task, PairTask):
        return True
    x = stacked.space.flatten(model).repeat(2, 1)
    inputs, targets = (part[:2].expand(2, *part[:2].shape) for part in data)
    with torch.random.fork_rng(devices=[]):
        try:
            stacked.gradient(x, inputs, targets)
        except RuntimeError, TypeError:  # vmap rejects it; a real fault appears again in one-by-one training
            return False
    return True


def is_stacking_faster(stacked: StackedModel, model: nn.Module) -> bool:
    """Return whether stacking is faster than one-by-one training. It always takes more memory.

    It is faster if calling torch costs more than computing: not for images, sequences or large models.
    """
    if isinstance(stacked, StackedPerceptron):
        return True
    # torch has no public base class of its convolutions.
    has_kernels = any(isinstance(layer, nn.modules.conv._ConvNd | nn.RNNBase) for layer in model.modules())  # noqa: SLF001
    return stacked.space.width <= MAX_WIDTH and not has_kernels
