"""The interface of algorithms: hooks around a `Store`, which daemon and simulator call in the same order.

    train     advance · H times: g ← oracle(x), step along direction(g) · local_done
    send      outbox; `refund` returns lost messages of a MASS channel
    receive   advance · mix, the only hook that reads other peers · finish

Each hook works on a batch of nodes, the B rows of the store, and changes only the store. Keys start with the
algorithm's name ("d2.c"). An algorithm declares its channels (`aggregation.store`), and the runtime handles ordering,
loss and retries.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from enum import Enum
from typing import ClassVar

from aggregation.codecs.base import Codec
from aggregation.lazy_torch import Tensor
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.param_space import ParamSpace
from aggregation.store import Channel, Store
from aggregation.wrappers import SentPacket
from topology.registry import ComponentSpec
from topology.traits import Traits

# B nodes, K slots, D entries of the model, W width of a channel


class Pattern(Enum):
    """How exchanges start."""

    PUSH = "push"
    """Each peer sends to its neighbours when it is ready."""
    PAIR = "pair"
    """Two peers exchange, and either both mix or neither does."""


class Algorithm(ABC):
    """The hooks of one algorithm. The defaults are those of plain gossip of the model."""

    pattern: ClassVar[Pattern] = Pattern.PUSH
    values_move: ClassVar[bool] = True
    """Whether training changes the values in x. False: it only chooses among the initial values."""
    in_step: ClassVar[bool] = False
    """Whether both ends of an edge must mix each other's message of the same round. Errors accumulate otherwise."""
    overlaps: ClassVar[bool] = False
    """Whether local steps may run during the exchange despite its hooks. They must use no state that mixing writes."""
    embeds: ClassVar[bool] = False
    """Whether it learns from sums of embeddings (`ctx.embedded`) instead of local steps."""

    @property
    def public(self) -> tuple[int, int] | None:
        """(P, C) if the algorithm needs P shared unlabelled samples of C classes (`ctx.public`)."""
        return None

    @property
    def conserved(self) -> Callable[[Store], Tensor] | None:
        """A function from a state to float64 [B, W] whose sum over all peers linear mixing conserves, or None.

        Simulations check that it is conserved when messages are lost. Algorithms with PAIR or MASS channels must define
        it.
        """
        return None

    @property
    def adapts(self) -> bool:
        """Whether `local_steps` and `lengths` depend on the state. A simulation must then compute it in each round."""
        return False

    def local_steps(self, st: Store, round: int, usual: int, space: ParamSpace) -> int:
        """Return the local steps of one node in `round`, at least 1. The mix of the round before must not matter."""
        return usual

    def lengths(self, st: Store, round: int, space: ParamSpace) -> dict[str, int]:
        """Return how many entries one node sends in `round`, for each channel with `Channel.lengths`."""
        return {}

    @property
    @abstractmethod
    def channels(self) -> tuple[Channel, ...]:
        """The channels that the algorithm sends."""

    def require(self, step: ComponentSpec, outer: ComponentSpec | None, recorded: Traits | None = None) -> None:  # noqa: B027
        """Raise `ConditionError` for a local step or an outer optimizer that the algorithm cannot be used with.

        `recorded` has the traits of the step, if the caller must not import its class.
        """

    def init(self, st: Store, ctx: Ctx) -> None:  # noqa: B027  optional hook
        """Create the state that does not start from zeros. Called once for each new node, when `x` exists."""

    def advance(self, st: Store, dt: Tensor, ctx: Ctx) -> None:  # noqa: B027  optional hook
        """Advance a continuous-time algorithm by `dt` [B] float64, the time since each node's last event."""

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Return the direction that the local step follows instead of the gradient `g` [B, D]. May change state."""
        return g

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:  # noqa: B027  optional hook
        """React to `H` [B] local steps that led from `x0` [B, D] to `st["x"]`."""

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        """Return each channel's message: [B, W], the same for all receivers. Tensors may alias the store.

        `k_out` [B] is the number of receivers. Only algorithms with a MASS or PAIR channel may read its values. For a
        MASS channel, this call removes the k_out sent shares from the state. If the only channel is x with the delivery
        LATEST, the message must be the model, and the hook cannot change the state.
        """
        return {"x": st["x"]}

    @abstractmethod
    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Mix the received messages into the state. `mixers` has each channel's rule, `inbox.meta.w` the weights.

        Any slot may be empty (not ok). Its weight then stays with the local node.
        """

    def catch_up(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Mix after a long absence. The weights leave no share to the local model, unless all slots are empty."""
        self.mix(st, inbox, mixers, ctx)

    def finish(self, st: Store, ctx: Ctx) -> None:  # noqa: B027  optional hook
        """Complete the round after the last mix, for example with a projection or a momentum update."""

    def refund(self, st: Store, channel: str, lost: Tensor) -> None:
        """Take back `lost` [B, W], a message of a MASS channel that is known not to have arrived."""
        raise NotImplementedError(f"channel {channel!r} of {type(self).__name__} conserves no mass")

    def on_churn(self, st: Store) -> None:  # noqa: B027  optional
        """Repair the state after peers have left, returned or restarted. All online peers do so at about one time."""

    def on_view(self, st: Store, ctx: Ctx) -> None:  # noqa: B027  optional hook
        """React to a change of neighbours: restart any state that assumes a fixed graph."""


class PublicCopies(Algorithm):
    """An algorithm with STREAM channels: each peer keeps a public copy x̂ of each neighbour, and mixes these copies.

    A runtime may send differences (`send`, decoded by `codec`) or the whole x̂. Slots contain x̂ in both cases. The
    copies of several channels are side by side, [B, W].
    """

    @abstractmethod
    def codec(self, ctx: Ctx) -> Codec:
        """Return the codec that receivers need to decode differences, bound to this layout."""

    @abstractmethod
    def send(self, st: Store, ctx: Ctx) -> SentPacket:
        """Update the local public copy, and return the packet that makes the same update at the receivers."""

    @abstractmethod
    def snapshot(self, st: Store) -> tuple[Tensor, Tensor]:
        """Return the live public copies x̂ [B, W] of these nodes, and the numbers of their last differences [B]."""

    def followed(self, st: Store) -> Tensor:
        """Return the vector that the public copies follow, [B, W]. By default it is the model."""
        return st["x"]

    def tried(self, st: Store, v: Tensor, ctx: Ctx) -> tuple[SentPacket, Tensor]:
        """Return the result of `send` for the vector `v` [B, W], and the copies after it. Changes no state."""

        trial = Store({**st.copied(), "x": v})
        return self.send(trial, ctx), self.snapshot(trial)[0]

    def take_note(self, st: Store, v: Tensor, copy: Tensor) -> None:
        """Commit a result of `tried`: set the public copies to `copy` [B, W], which sending `v` [B, W] produced."""
        hat_BW, seq_B = self.snapshot(st)
        hat_BW.copy_(copy)
        seq_B += 1

    def begin(self, st: Store) -> None:
        """Reset the public copies to the vector that they follow. Receivers must know it already, or get it in full."""
        self.snapshot(st)[0].copy_(self.followed(st))

    def catch_up(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Jump to the mix of the neighbours' copies and restart there, because differences would take too long."""
        hat_BD = self.snapshot(st)[0][:, : st["x"].shape[1]]
        has_any_B1 = inbox.meta.ok.any(dim=1, keepdim=True).to(hat_BD.device)
        st["x"] = mixers["x"](inbox.neighbourhood("x", hat_BD), ctx, st).where(has_any_B1, st["x"])
        self.begin(st)
