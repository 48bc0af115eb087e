"""Codecs applied to whole models, in exchanges where only the newest message counts.

A receiver may have missed the previous snapshot, so each snapshot contains entries of the model, never increments.
(Increments need a STREAM channel, see `Choco`.) The sender's model stays exact, and receivers mix the decoded one.
Two kinds of codecs are suitable (`Codec.carries`):

    whole   every entry arrives with an error; the mix carries that error, relative to the largest entry of a block.
            Models agree up to about one step of rounding and no further.
    part    some entries arrive exactly. A missing entry counts as equal to the receiver's (`Neighbourhood.cov`).

A codec of the second kind may send the entries that changed most. For each entry the sender stores s, the value that
it sent last (`SENT` in the Store, at first the common initial model):

    send x_i for i in T_k(x - s);   after the exchange  s_i <- x_i for those i

The difference of an unsent entry grows until the entry is sent. So nothing is forgotten, as in error feedback, yet a
lost message does no harm. `note_sent` runs after the exchange, so that encoding a snapshot again gives the same
bytes.

Source: top-k of accumulated changes with absolute values as in [Dhasade et al. 2023, Decentralized Learning Made Easy
with DecentralizePy]; random parts as in [Hegedus, Danner & Jelasity 2021, Decentralized Learning Works: An Empirical
Comparison of Gossip Learning and Federated Learning].
"""

from collections.abc import Iterator

from aggregation.codecs.base import Codec, Field, Packet
from aggregation.codecs.composite import with_exact_buffers
from aggregation.codecs.quantizers import Half
from aggregation.errors import NeedsError
from aggregation.lazy_torch import Tensor
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from aggregation.store import Store

# B nodes, W entries of the model or of a channel

SENT = "codec.sent"


class ModelCodec:
    """Applies `codec` to snapshots of models with the layout `space`. Buffers (running statistics) are sent exactly."""

    def __init__(self, codec: Codec, space: ParamSpace) -> None:
        if not codec.carries:
            raise NeedsError(needs_memory_message(type(codec).__name__))
        self._codec = with_exact_buffers(codec, space.in_half if isinstance(codec, Half) else space)
        self.width = space.width
        self.sends_part = codec.carries == "part"
        self.by_piece = codec.by_piece
        self._remembers = self.sends_part and codec.chooses

    @property
    def fields(self) -> tuple[Field, ...]:
        """The tensors of an encoded model."""
        return self._codec.layout(self.width)

    def init(self, st: Store) -> None:
        """Create the state of new nodes. `st["x"]` must be the model that all peers know."""
        if self._remembers:
            st[SENT] = st["x"].clone()

    def encode(self, st: Store, v: Tensor, ctx: Ctx) -> Packet:
        """Return the packet of `v` [B, W], without changing the state. Raises `NotFiniteError`."""
        if not self.sends_part:
            return self._codec.encode(v, ctx)
        return self._codec.encode_part(v, v - st[SENT] if self._remembers else v, ctx)

    def note_sent(self, st: Store, v: Tensor, ctx: Ctx) -> None:
        """Record that `v` was sent. Call it once per exchange, with the vector that `encode` got."""
        if self._remembers:
            _, sent_BW = self._codec.decode(self.encode(st, v, ctx))
            st[SENT] = v.clone() if sent_BW is None else v.where(sent_BW, st[SENT])

    def field_pieces(self, name: str, v: Tensor, ctx: Ctx) -> Iterator[Tensor]:
        """Yield field `name` of the packet in pieces. See `Codec.field_pieces`."""
        return self._codec.field_pieces(name, v, ctx)

    def piece(self, packet: Packet, columns: slice) -> Tensor:
        """Decode only the entries `columns`. See `Codec.piece`."""
        return self._codec.piece(packet, columns)

    def decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        """Return values [B, W] float32 and which of them arrived, [B, W] bool (None: all). Raises `PacketError`."""
        return self._codec.decode(packet)


def needs_memory_message(name: str) -> str:
    """Return the error message for a codec that cannot send whole models."""
    return (
        f"codec {name!r} leaves out or blurs too much of a model to be sent without memory at the receivers, who would"
        " mix what is left; it is for increments, as algorithm 'choco' sends them"
    )
