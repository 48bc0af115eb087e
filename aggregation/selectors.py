"""Selectors: which tensors of a model are exchanged, and which of their entries each message contains."""

import hashlib
import re
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Annotated, ClassVar

import msgspec

from aggregation import Component
from aggregation.errors import NeedsError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.param_space import Kind, ParamSpace, is_frozen, plain_parts
from aggregation.steps.gradient_step import Oracle
from aggregation.store import Store
from topology.errors import BadParameterError
from topology.parameters import Parameters
from topology.registry import Registry

if TYPE_CHECKING:
    from torch import nn


# B nodes, W width of the channel, S parts


class Selector:
    """The base of all selectors. It selects everything, and most subclasses override either `kind` or `mask`.

    `kind` is called once, when the model is laid out. Tensors outside the layout stay private. `mask` is called for
    each message. The receiver gets it as `Neighbourhood.cov`, and rules treat a missing entry as absent, not as zero.
    """

    library_only: ClassVar[str] = ""
    """The reason why only programs can use the selector; empty if a setting can select it."""

    def space(self, model: "nn.Module") -> ParamSpace:
        """Return the layout of the tensors that `model` exchanges. Raises `SpaceError` if there are none."""

        return ParamSpace.from_module(model, self.kind)

    def kind(self, name: str, tensor: Tensor, guess: Kind) -> Kind | None:
        """Return the kind under which the tensor `name` is exchanged, or None to keep it private."""
        return guess

    def mask(self, st: Store, ctx: Ctx, message: int = 0) -> Tensor | None:
        """Return which entries message number `message` of this round contains, bool [B, W], or None for all.

        The mask depends only on seed, node, round and `message`, or on constant state. So a receiver that knows these
        needs no list of indices.
        """
        return None


class All(Selector, Component):
    """Exchange all parameters and floating-point buffers, whole, in every message.

        S(x) = x

    Cost: a whole model per message.
    Source: [McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data].
    """


class Trained(Selector, Component):
    """Exchange the trainable parameters, and the running statistics of their layers.

        S(x) = (x_s : s is trained),   every peer has the same x_s for all others

    Use it for a pretrained model with a new head or adapters. Frozen weights are neither sent nor saved in checkpoints.
    Their hash is part of the space, so peers with different frozen weights never mix. Adapters get the kinds "lora_a"
    and "lora_b". If nothing is frozen, this is `all`. Cost: the trained share of a model per message.
    Source: [Houlsby et al. 2019, Parameter-Efficient Transfer Learning for NLP].
    """

    def space(self, model: "nn.Module", changing: Collection[str] = ()) -> ParamSpace:
        """`changing` names the buffers of frozen layers that are exchanged too, such as "running_mean"."""
        frozen: dict[str, Tensor] = {name: t for name, t in model.named_parameters() if is_frozen(t)}
        for prefix, layer in frozen_layers(model):
            for name, buffer in layer.named_buffers(recurse=False):
                if buffer.is_floating_point() and buffer.layout == torch.strided and name not in changing:
                    frozen[f"{prefix}.{name}".lstrip(".")] = buffer

        def kind(name: str, tensor: Tensor, guess: Kind) -> Kind | None:
            return None if name in frozen else self.kind(name, tensor, guess)

        return ParamSpace.from_module(model, kind, base=_hash_of(frozen) if frozen else b"")

    def kind(self, name: str, tensor: Tensor, guess: Kind) -> Kind | None:

        if is_frozen(tensor):
            return None
        parts = name.split(".")
        if "lora_A" in parts:
            return "lora_a"
        return "lora_b" if "lora_B" in parts else guess


def frozen_layers(model: "nn.Module") -> "Iterable[tuple[str, nn.Module]]":
    """Yield the names and layers whose parameters are all frozen. Their running statistics must not change either."""

    for name, layer in model.named_modules():
        own = list(layer.parameters(recurse=False))
        if own and all(map(is_frozen, own)):
            yield name, layer


def hold_still(layer: "nn.Module") -> None:
    """Let a frozen layer compute as in evaluation, while gradients may pass through it.

    cuDNN has no backward pass for a recurrent layer in evaluation mode. So that one loses its dropout instead.
    """
    layer.eval()
    for inner in layer.modules():
        if isinstance(inner, torch.nn.RNNBase):
            inner.dropout = 0.0
            inner.train()


def _hash_of(tensors: dict[str, Tensor]) -> bytes:
    """Return a hash over names, shapes, types and values."""
    digest = hashlib.sha256(b"murmuration/frozen/1\0")
    for name, tensor in tensors.items():
        digest.update(f"{name} {tuple(tensor.shape)} {tensor.dtype}\0".encode())
        for part in plain_parts(tensor):
            digest.update(part.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.digest()


class Head(Selector, Component):
    """Exchange only the last layer, and keep the earlier layers private or frozen.

        S(x) = (x_s : some part of the name of tensor s is one of `layers`)

    Use it for transfer learning, or for rules that judge the head class by class. Its tensors get the kind "head". A
    model without such a layer raises `SpaceError`. Cost: the head's share of a model per message.
    Source: [Liang et al. 2020, Think Locally, Act Globally: Federated Learning with Local and Global Representations].
    """

    class Config(Parameters, frozen=True):
        layers: Annotated[tuple[Annotated[str, msgspec.Meta(min_length=1)], ...], msgspec.Meta(min_length=1)] = (
            "head",
            "classifier",
            "fc",
            "lm_head",
            "output",
        )
        """Names of layers that are the head, compared with the parts of "a.b.weight" between dots. More: more is
        shared."""

    config: Config

    def kind(self, name: str, tensor: Tensor, guess: Kind) -> Kind | None:
        return "head" if set(name.split(".")[:-1]) & set(self.config.layers) else None


class LoRA(Selector, Component):
    """Exchange only the factors A and B of a low-rank adaptation W + B·A.

        S(x) = (x_s : the name of tensor s has a part named `a` or `b`)

    The default names are those of the peft library. The factors get the kinds "lora_a" and "lora_b", so that a rule can
    average the products B·A. (The mean of products is not the product of means.) All peers must have the same W, which
    is not checked, and new last layers are not trained. Selector `trained` solves both problems. A model without
    adapters raises `SpaceError`. Cost: rank·(in + out) entries per adapted matrix instead of in·out.
    Source: [Hu et al. 2022, LoRA: Low-Rank Adaptation of Large Language Models].
    """

    class Config(Parameters, frozen=True):
        a: Annotated[str, msgspec.Meta(min_length=1)] = "lora_A"
        """Part of the name of the factor A, [rank, in], between dots."""
        b: Annotated[str, msgspec.Meta(min_length=1)] = "lora_B"
        """Part of the name of the factor B, [out, rank], between dots."""

        def __post_init__(self) -> None:
            if self.a == self.b:
                raise BadParameterError(f"a and b must differ; both are {self.a!r}")

    config: Config

    def kind(self, name: str, tensor: Tensor, guess: Kind) -> Kind | None:
        parts = name.split(".")
        if self.config.a in parts:
            return "lora_a"
        return "lora_b" if self.config.b in parts else None


class Regex(Selector):
    """Exchange the tensors whose whole name matches `include` and does not match `exclude`.

        S(x) = (x_s : name_s ∈ L(include) ∖ L(exclude))

    Use `exclude` for personal layers. `exclude = "head\\\\..*"` keeps the head private, and `exclude = ".*running_.*"`
    the running statistics. With `trains_excluded`, each device trains these layers for itself. Tensors that `include`
    leaves out keep their first values. If no tensor is selected, laying out the model raises `SpaceError`. Cost: the
    matching share of a model per message.
    Source: [Arivazhagan et al. 2019, Federated Learning with Personalization Layers].
    """

    class Config(Parameters, frozen=True):
        include: str = ".*"
        """Python regular expression for whole names. Wider: more is shared."""
        exclude: str = ""
        """Pattern of whole names that stay private even if included. Empty: none."""
        trains_excluded: bool = False
        """Whether each device trains the parameters in `exclude`. `swarm new` writes true. False: they are frozen."""

        def __post_init__(self) -> None:
            for field in ("include", "exclude"):
                try:
                    re.compile(getattr(self, field))
                except re.error as error:
                    raise BadParameterError(f"{field} is not a regular expression: {error}") from error

    def __init__(self, config: Config) -> None:
        self.config = config
        self._include = re.compile(config.include)
        self._exclude = re.compile(config.exclude)

    def kind(self, name: str, tensor: Tensor, guess: Kind) -> Kind | None:
        return guess if self._include.fullmatch(name) and not self.excludes(name) else None

    def excludes(self, name: str) -> bool:
        """Return whether `exclude` names this tensor."""
        return bool(self._exclude.fullmatch(name))


MASK = "fisher.mask"


class Fisher(Selector, Component):
    """Choose the entries with the largest empirical Fisher information once, and then exchange only those.

        F_d = (1/M) Σ_{h < M} (∂F(x; ξ_h)/∂x_d)²,   S(x) = {x_d : F_d among the ⌈p·W⌉ largest}

    M is the number of mini-batches, and p the fraction. Smaller batches come closer to the Fisher information, which
    squares the gradients of single samples. Use it to adapt a pretrained model. Training must change only the chosen
    entries (`restrict`), or the others drift apart. `choose` writes "fisher.mask" to the store. All members need the
    same mask: they either copy it from one member, or choose from the same x and mini-batches. Ties go to the first
    entry. Cost: M gradients and one sort of W entries, then p·W entries per message.
    Source: [Sung, Nair & Raffel 2021, Training Neural Networks with Fixed Sparse Masks].
    """

    library_only: ClassVar[str] = (
        "all devices would need the same samples to choose by; codec `top-k` sends what changes most"
    )

    class Config(Parameters, frozen=True):
        fraction: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.1
        """p, share of entries chosen. Smaller: cheaper, adapts less."""
        batches: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 16
        """M, mini-batches to judge from. Larger: surer choice, later."""

    config: Config

    def choose(self, st: Store, oracle: Oracle) -> Tensor:
        """Fill "fisher.mask" from gradients at `st["x"]`, for each node by itself; return F, float64 [B, W]."""
        x_BW = st["x"]
        fisher_BW = torch.zeros_like(x_BW, dtype=torch.float64)
        for h in range(self.config.batches):
            g_BW, _ = oracle(x_BW.clone(), h)
            fisher_BW += g_BW.double().square_() / self.config.batches
        width = x_BW.shape[1]
        count = max(1, min(width, round(self.config.fraction * width)))
        order_BW = fisher_BW.argsort(dim=1, descending=True, stable=True)
        st[MASK] = torch.zeros_like(x_BW, dtype=torch.bool).scatter_(1, order_BW[:, :count], value=True)
        return fisher_BW

    def restrict(self, st: Store, oracle: Oracle) -> Oracle:
        """Return an oracle whose gradients are zero at entries that were not chosen."""

        def restricted(x: Tensor, h: int) -> tuple[Tensor, Tensor]:
            g_BW, loss_B = oracle(x, h)
            return g_BW.masked_fill(~st[MASK], 0.0), loss_B

        return restricted

    def mask(self, st: Store, ctx: Ctx, message: int = 0) -> Tensor | None:
        """Return the chosen entries, bool [B, W]. Raises `NeedsError` if `choose` has not run."""
        if MASK not in st:
            raise NeedsError(f"the store has no {MASK!r}: call `choose` first, or put the mask that was agreed there")
        return st[MASK]


class PartitionSelector(Selector, Component):
    """Split the model into S interleaved parts, and send a different part in each message of a round.

        S_m(x) = {x_d : d mod S = (u + m) mod S},   u ~ uniform{0 .. S − 1} for each node and round

    m is the number of the message within the round. S messages to S receivers cost the same as one whole model, and mix
    better, because different entries meet different peers. Parts span all layers and differ in size by at most one
    entry. `gossip-learning` with the same number of parts keeps an age for each. Cost: W/S entries per message.
    Source: [Hegedűs, Danner & Jelasity 2021, Decentralized learning works: An empirical comparison of gossip learning
    and federated learning, sec. on partitioned subsampling].
    """

    library_only: ClassVar[str] = (
        "in a swarm, use codec `fragments`, which sends one part after the other and names it in the message"
    )

    class Config(Parameters, frozen=True):
        parts: Annotated[int, msgspec.Meta(ge=1, le=4096)] = 4
        """S. Larger: smaller messages, each entry is mixed more rarely."""

    config: Config

    def part(self, ctx: Ctx, message: int = 0) -> Tensor:
        """Return which part message `message` of this round contains, int64 [B]."""
        parts = self.config.parts
        draws = [torch.randint(parts, (), generator=ctx.rng(b, "partition")) for b in range(len(ctx.t))]
        return (torch.tensor(draws, dtype=torch.int64) + message) % parts

    def mask(self, st: Store, ctx: Ctx, message: int = 0) -> Tensor | None:
        part_W = torch.arange(ctx.space.width, device=st["x"].device) % self.config.parts
        return part_W == self.part(ctx, message).to(part_W.device)[:, None]


class Sampled(Selector, Component):
    """Send a new random sample of the entries in each message, drawn from a seed that receivers know.

        S_m(x) = {x_d : d ∈ R},   R uniform among the subsets of {1 .. W} with ⌈p·W⌉ members

    p is the fraction. An entry that was not drawn is absent, not zero, so it does not shrink. A rule computes each
    entry from the peers that sent it. Cost: p·W entries per message, and O(W) to draw them.
    Source: [Hegedűs, Danner & Jelasity 2021, Decentralized learning works: An empirical comparison of gossip learning
    and federated learning, sec. on random subsampling].
    """

    library_only: ClassVar[str] = (
        "in a swarm, use codec `random-k`, which does the same and includes its seed in the message"
    )

    class Config(Parameters, frozen=True):
        fraction: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.25
        """p, share of entries sent. Smaller: cheaper messages, slower mixing."""

    config: Config

    def mask(self, st: Store, ctx: Ctx, message: int = 0) -> Tensor | None:
        width = ctx.space.width
        count = max(1, min(width, round(self.config.fraction * width)))
        mask_BW = torch.zeros(len(ctx.t), width, dtype=torch.bool)
        for b, row_W in enumerate(mask_BW):
            drawn = torch.randperm(width, generator=ctx.rng(b, f"sampled {message}"))[:count]
            row_W[drawn] = True
        return mask_BW.to(st["x"].device)


registry: Registry[Selector] = Registry(
    "selector",
    "murmuration.selectors",
    {
        "all": "aggregation.selectors:All",
        "fisher": "aggregation.selectors:Fisher",
        "head": "aggregation.selectors:Head",
        "lora": "aggregation.selectors:LoRA",
        "partition": "aggregation.selectors:PartitionSelector",
        "regex": "aggregation.selectors:Regex",
        "sampled": "aggregation.selectors:Sampled",
        "trained": "aggregation.selectors:Trained",
    },
)
