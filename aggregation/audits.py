"""Audits: a peer attacks its own outgoing message to measure how much of its training data can be reconstructed.

An audit sees the message as it is sent, after codec and noise. It never looks at messages of other peers. A failed
reconstruction proves nothing, because real attackers may be better or know more.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.errors import ConditionError, NotFiniteError, ShapeError, SpaceError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from topology.parameters import Parameters
from topology.registry import Registry

# N samples, D entries of the model, F entries of a sample, R restarts, C rows of the first layer

Loss = Callable[["Tensor", "Tensor", "Tensor"], "Tensor"]
"""(x [D], inputs [N, ...], labels [N]) -> mean loss, a scalar. It must be a pure function of torch operations, because
it is differentiated twice and for several `inputs` at once."""


@dataclass(frozen=True)
class Exposure:
    """The knowledge of a message's receiver, and the true samples to compare a reconstruction with."""

    before: Tensor
    """[D]: the model that training started from, which receivers may know from mixing."""
    sent: Tensor
    """[D]: the model after training as it arrives: decoded, with the noise that was added."""
    loss: Loss
    lr: float
    """Learning rate of the local steps."""
    inputs: Tensor
    """[N, ...]: the training samples. The search uses only their shape."""
    labels: Tensor
    """int64 [N]: assumed to be known, which favours the attacker."""
    box: tuple[float, float] = (0.0, 1.0)
    """Range of the entries of samples."""
    others: Tensor | None = None
    """[M, ...], M ≥ N: samples of the same kind that were not used in training. They give a fair baseline."""
    is_over: Callable[[], bool] = lambda: False
    """Whether the attacker's time is up. The search then returns its best result so far."""

    def __post_init__(self) -> None:
        n = len(self.inputs) if self.inputs.ndim else 0
        if self.before.ndim != 1 or self.before.shape != self.sent.shape or not self.before.is_floating_point():
            raise ShapeError(
                f"before and sent must be one floating [D], got {self.before.dtype} {tuple(self.before.shape)}"
                f" and {self.sent.dtype} {tuple(self.sent.shape)}"
            )
        if n < 1 or self.labels.shape != (n,):
            shapes = f"inputs {tuple(self.inputs.shape)} and labels {tuple(self.labels.shape)}"
            raise ShapeError(f"there must be a sample and one label for each, got {shapes}")
        if self.others is not None and (len(self.others) < n or self.others.shape[1:] != self.inputs.shape[1:]):
            shapes = f"{tuple(self.others.shape)} and inputs {tuple(self.inputs.shape)}"
            raise ShapeError(f"others must be samples of one shape, at least one for each input; got {shapes}")
        if not self.lr > 0 or not self.box[0] < self.box[1]:
            raise ConditionError(f"needs lr > 0 and low < high; got lr = {self.lr}, box = {self.box}")
        if not bool(self.before.isfinite().all() & self.sent.isfinite().all()):
            raise NotFiniteError("before or sent holds NaN or infinity")

    def gradient(self) -> Tensor:
        """Return the gradient [D] that one step of SGD would have followed."""
        return (self.before - self.sent) / self.lr


@dataclass(frozen=True)
class Report:
    """The quality of the best reconstruction."""

    found: Tensor
    """[N, ...]: reconstructions, each in the place of the sample that it was matched with."""
    mse: Tensor
    """float64 [N]: mean squared error of each."""
    baseline: float
    """Mean squared error without the message: that of `others`, matched in the same way. Without `others` it is the
    error of uniform noise in the box, which almost any guess beats."""
    objective: float
    """Final value of the attacker's objective, its only measure of success."""


class Audit(ABC):
    """An attack that a peer runs on its own message."""

    @abstractmethod
    def run(self, exposure: Exposure, space: ParamSpace, ctx: Ctx) -> Report:
        """Reconstruct the samples from the message and report the error; the same `ctx` gives the same report."""


def report(exposure: Exposure, found: Tensor, objective: float, generator: torch.Generator) -> Report:
    """Match the reconstructions [N, ...] with the true samples, and report their errors."""
    matched, mse_N = match(found, exposure.inputs)
    guess = _guess(exposure, generator).to(exposure.inputs)
    baseline = float(match(guess, exposure.inputs)[1].mean())
    return Report(matched, mse_N, baseline, objective)


def _guess(exposure: Exposure, generator: torch.Generator) -> Tensor:
    if exposure.others is not None:
        drawn_N = torch.randperm(len(exposure.others), generator=generator)[: len(exposure.inputs)]
        return exposure.others[drawn_N.to(exposure.others.device)]
    low, high = exposure.box
    return torch.rand(exposure.inputs.shape, generator=generator) * (high - low) + low


def match(found: Tensor, truth: Tensor) -> tuple[Tensor, Tensor]:
    """Return `found` [N, ...] in the order of `truth` [N, ...], and the errors, float64 [N].

    The Hungarian method finds the order with the least total error, because an attack cannot know the true order.
    """
    from scipy.optimize import linear_sum_assignment  # type: ignore[import-untyped]  # scipy has no stubs

    error_NN = errors(truth, found)
    rows, columns = linear_sum_assignment(error_NN.cpu().numpy())
    order_N = torch.as_tensor(columns, device=found.device)
    return found[order_N], error_NN[torch.as_tensor(rows), torch.as_tensor(columns)]


def errors(truth: Tensor, found: Tensor) -> Tensor:
    """Return the mean squared error between all samples [N, ...] and all reconstructions [K, ...], float64 [N, K]."""
    truth_NF, found_KF = truth.flatten(1).double(), found.flatten(1).double()
    distance_NK = torch.cdist(truth_NF, found_KF, compute_mode="donot_use_mm_for_euclid_dist")
    return distance_NK.square() / truth_NF.shape[1]


DECAY_AT = (3 / 8, 5 / 8, 7 / 8)
"""Shares of the iterations after which the step size falls to a tenth, as in published code of inversions."""


def starts(exposure: Exposure, restarts: int, ctx: Ctx, purpose: str) -> Tensor:
    """Return start samples [R, N, ...] from N(0, 1), clipped to the box. Each restart has its own generator."""
    shape = exposure.inputs.shape
    drawn = [torch.randn(shape, generator=ctx.rng(0, f"{purpose} {r}")) for r in range(restarts)]
    return torch.stack(drawn).to(exposure.before).clamp_(*exposure.box)


def descend(
    objective: Callable[..., Tensor],
    variables: list[tuple[Tensor, float, tuple[float, float]]],
    iterations: int,
    is_over: Callable[[], bool] = lambda: False,
) -> Tensor:
    """Minimise `objective(*tensors)` -> [R] over tensors [R, ...] in place; return the best values seen, [R].

    `variables` are (start, learning rate, box). Adam runs all restarts at once, and each ends at its best point.
    `is_over` is that of `Exposure`.
    """
    tensors = [start.requires_grad_() for start, _, _ in variables]
    optimizer = torch.optim.Adam([{"params": [start], "lr": lr} for start, lr, _ in variables])
    steps = [round(share * iterations) for share in DECAY_AT]
    decay = torch.optim.lr_scheduler.MultiStepLR(optimizer, steps, gamma=0.1)
    best_R = torch.full((len(tensors[0]),), torch.inf, dtype=tensors[0].dtype, device=tensors[0].device)
    kept = [tensor.detach().clone() for tensor in tensors]
    for iteration in range(iterations + 1):
        optimizer.zero_grad()
        value_R = objective(*tensors)
        is_better_R = value_R.detach() < best_R
        best_R = torch.where(is_better_R, value_R.detach(), best_R)
        for keep, tensor in zip(kept, tensors, strict=True):
            keep[is_better_R] = tensor.detach()[is_better_R]
        if iteration == iterations or is_over():
            break
        torch.autograd.backward(value_R.sum())
        optimizer.step()
        decay.step()
        with torch.no_grad():
            for tensor, (_, _, box) in zip(tensors, variables, strict=True):
                tensor.clamp_(*box)
    for tensor, keep in zip(tensors, kept, strict=True):
        tensor.requires_grad_(False).copy_(keep)
    return best_R


class FirstLayer(Audit, Component):
    """Read samples from the gradient of a linear first layer, which is exact for a single sample.

        ∂F/∂W_c = Σ_n δ_nc x_n,   ∂F/∂b_c = Σ_n δ_nc   ⇒   x̂_c = (∂F/∂W_c) / (∂F/∂b_c)

    δ_nc is the derivative of the loss of sample n by output c of the layer. With one sample, every row with δ ≠ 0 gives
    that sample, and the row with the largest |∂F/∂b_c| is the most exact. With more samples, x̂_c is their mean
    weighted by δ_nc. It is exact if only one sample activates unit c. The audit uses the true samples to pick the best
    rows, whereas an attacker would have to look at all rows. One row may match several samples. The model needs a
    linear layer over flattened samples (`SpaceError` otherwise). Cost: O(C·F) for C rows and samples of F entries, with
    no search.
    Source: [Zhu, Liu & Han 2019, Deep Leakage from Gradients]; the identity is in [Phong et al. 2018,
    Privacy-Preserving Deep Learning via Additively Homomorphic Encryption].
    """

    def run(self, exposure: Exposure, space: ParamSpace, ctx: Ctx) -> Report:
        """The baseline compares with one sample of `others` for each candidate row."""
        rows_CF = candidates(exposure.gradient(), space, exposure.inputs[0].numel()).clamp(*exposure.box)
        if not len(rows_CF):
            rows_CF = rows_CF.new_full((1, rows_CF.shape[1]), sum(exposure.box) / 2)
        error_NC = errors(exposure.inputs, rows_CF)
        found = rows_CF[error_NC.argmin(dim=1)].view_as(exposure.inputs)
        chance = ctx.rng(0, "first-layer baseline")
        measured = report(exposure, found, 0.0, chance)
        if exposure.others is None:
            return measured
        drawn = torch.randperm(len(exposure.others), generator=chance)[: len(rows_CF)]
        nearest_N = errors(exposure.inputs, exposure.others[drawn.to(exposure.others.device)]).amin(dim=1)
        return replace(measured, baseline=float(nearest_N.mean()))


def candidates(gradient_D: Tensor, space: ParamSpace, sample_size: int) -> Tensor:
    """Return the candidates x̂_c, [C, F], for all rows whose bias has a gradient, largest gradient first."""
    for weight, bias in pairwise(space.segments):
        if len(weight.shape) == 2 and weight.shape[1] == sample_size and bias.shape == weight.shape[:1]:
            g_CF, b_C = gradient_D[weight.span].view(weight.shape), gradient_D[bias.span]
            order_C = b_C.abs().argsort(descending=True, stable=True)
            order_C = order_C[b_C[order_C] != 0]
            return g_CF[order_C] / b_C[order_C, None]
    raise SpaceError(f"no linear layer with a bias takes samples of {sample_size} entries")


class DLG(Audit, Component):
    """Deep leakage from gradients: search for samples whose gradient equals the update that was sent.

        x̂ = argmin_{x'} ‖∇F(w₀; x', y) − g‖² / ‖g‖²,   g = (w₀ − w₁) / η

    w₀ is the model before training, w₁ the model that was sent, and η the learning rate. This is exact for a single
    local step. For many steps, see `sme`. Labels y are assumed to be known. The search uses Adam with step decay. It
    keeps the best of several random starts, because a single run often ends in a bad minimum. (The paper uses L-BFGS
    and also searches for the labels.) For one sample and a linear first layer, the result of `first-layer` is one more
    candidate. Cost: `restarts`·`iterations` second-order gradients over all samples.
    Source: [Zhu, Liu & Han 2019, Deep Leakage from Gradients].
    """

    class Config(Parameters, frozen=True):
        iterations: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 1000
        """Steps of Adam. Larger: closer, longer in proportion."""
        restarts: Annotated[int, msgspec.Meta(ge=1, le=64)] = 4
        """Random starts. Larger: fewer bad minima, longer."""
        lr: Annotated[float, msgspec.Meta(gt=0, le=10)] = 0.1
        """Step of Adam in units of the samples' entries, at first."""

    config: Config

    def run(self, exposure: Exposure, space: ParamSpace, ctx: Ctx) -> Report:
        g_D = exposure.gradient()
        scale = float(g_D.square().sum()) or 1.0
        gradients = torch.func.vmap(torch.func.grad(exposure.loss), in_dims=(None, 0, None))

        def objective(inputs: Tensor) -> Tensor:
            got_RD: Tensor = gradients(exposure.before, inputs, exposure.labels)
            return (got_RD - g_D).square().sum(dim=1) / scale

        found = starts(exposure, self.config.restarts, ctx, "dlg")
        value_R = descend(objective, [(found, self.config.lr, exposure.box)], self.config.iterations, exposure.is_over)
        if (exact := _closed_form(exposure, space)) is not None:
            found = torch.cat([found, exact])
            value_R = torch.cat([value_R, objective(exact)])
        best = int(value_R.argmin())
        return report(exposure, found[best], float(value_R[best]), ctx.rng(0, "dlg baseline"))


def _closed_form(exposure: Exposure, space: ParamSpace) -> Tensor | None:
    """Return the result of `first-layer` as one more restart, or None if it does not apply."""
    if len(exposure.inputs) != 1:
        return None
    try:
        rows_CF = candidates(exposure.gradient(), space, exposure.inputs[0].numel())
    except SpaceError:
        return None
    return rows_CF[0].clamp(*exposure.box).view(1, *exposure.inputs.shape) if len(rows_CF) else None


class SME(Audit, Component):
    """Surrogate model extension: reconstruct samples from an update of many local steps.

        min_{x', α ∈ [0, 1]} 1 − cos(∇F(z; x', y), w₀ − w₁) + λ TV(x'),   z = (1 − α) w₀ + α w₁

    w₀ is the model before training, and w₁ the model that was sent after any number of local steps. At some point z
    between them, the gradient over all local data is nearly parallel to w₀ − w₁. The search finds that point. TV is the
    mean absolute difference of adjacent entries along the last two axes of samples [N, .., H, W], and 0 for samples
    without such axes. With α fixed at 0 this is gradient inversion for a single step. Labels y are assumed to be known.
    Adam with step decay optimises x' and α, and the best of several random starts counts. More local steps are no
    protection, because they bring the update closer to a gradient over all local data. Cost: `restarts`·`iterations`
    second-order gradients over all samples.
    Source: [Zhu, Yao & Blaschko 2023, Surrogate Model Extension (SME): A Fast and Accurate Weight Update Attack on
    Federated Learning].
    """

    class Config(Parameters, frozen=True):
        iterations: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 300
        """Steps of Adam. Larger: closer, longer in proportion."""
        restarts: Annotated[int, msgspec.Meta(ge=1, le=64)] = 4
        """Random starts. Larger: fewer bad minima, longer."""
        lr: Annotated[float, msgspec.Meta(gt=0, le=10)] = 0.05
        """Step of Adam for samples, in units of their entries, at first."""
        alpha: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.5
        """Start of the search on the line. With 0 or 1, alpha stays fixed."""
        alpha_lr: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.01
        """Step of Adam for alpha, at first. 0: alpha stays where it is."""
        smoothness: Annotated[float, msgspec.Meta(ge=0, le=100)] = 0.0
        """λ, weight of total variation. Larger: smoother images."""

    config: Config

    def run(self, exposure: Exposure, space: ParamSpace, ctx: Ctx) -> Report:
        w0_D, step_D = exposure.before, exposure.sent - exposure.before
        along_D = -step_D / step_D.norm().clamp_min(1e-30)
        gradients = torch.func.vmap(torch.func.grad(exposure.loss), in_dims=(0, 0, None))

        def objective(inputs: Tensor, alpha_R1: Tensor) -> Tensor:
            got_RD: Tensor = gradients(w0_D + alpha_R1 * step_D, inputs, exposure.labels)
            cosine_R = (got_RD @ along_D) / got_RD.norm(dim=1).clamp_min(1e-30)
            value_R: Tensor = 1.0 - cosine_R + self.config.smoothness * _variation(inputs)
            return value_R

        found = starts(exposure, self.config.restarts, ctx, "sme")
        alpha_R1 = torch.full((len(found), 1), self.config.alpha, dtype=w0_D.dtype, device=w0_D.device)
        moves = 0.0 < self.config.alpha < 1.0
        value_R = descend(
            objective,
            [
                (found, self.config.lr, exposure.box),
                (alpha_R1, self.config.alpha_lr if moves else 0.0, (0.0, 1.0)),
            ],
            self.config.iterations,
            exposure.is_over,
        )
        best = int(value_R.argmin())
        return report(exposure, found[best], float(value_R[best]), ctx.rng(0, "sme baseline"))


def _variation(inputs: Tensor) -> Tensor:
    """Return the total variation of samples [R, N, .., H, W], summed over axes and averaged over entries: [R]."""
    if inputs.ndim < 4:
        return inputs.new_zeros(len(inputs))
    down = (inputs[..., 1:, :] - inputs[..., :-1, :]).abs().flatten(1).mean(dim=1)
    across = (inputs[..., 1:] - inputs[..., :-1]).abs().flatten(1).mean(dim=1)
    return down + across


registry: Registry[Audit] = Registry(
    "audit",
    "murmuration.audits",
    {
        "dlg": "aggregation.audits:DLG",
        "first-layer": "aggregation.audits:FirstLayer",
        "sme": "aggregation.audits:SME",
    },
)
