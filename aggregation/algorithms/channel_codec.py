"""A codec applied to all channels of an algorithm's message."""

from collections.abc import Mapping, Sequence

from aggregation.algorithms.base import Algorithm
from aggregation.codecs.base import Field, Packet
from aggregation.codecs.models import ModelCodec
from aggregation.lazy_torch import Tensor
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from aggregation.store import Channel, Store

# B nodes, W entries of a channel


class ChannelCodec:
    """Applies `codec` to the messages of pairwise exchanges and push-sum, which contain all channels.

    Only channels with the layout of a model are encoded. Other channels, and all channels if `codec` is None, are sent
    as float32.
    """

    def __init__(self, codec: ModelCodec | None, channels: Sequence[Channel], space: ParamSpace) -> None:
        self._codec = codec
        self._widths = {channel.name: channel.width(space) for channel in channels}
        self._coded = {
            channel.name
            for channel in channels
            if codec is not None and channel.codec and channel.width(space) == space.width
        }

    @property
    def fields(self) -> list[Field]:
        """The tensors of a message."""
        found = []
        for name, width in self._widths.items():
            if name in self._coded and self._codec is not None:
                found += [Field(f"{name}.{field.name}", field.dtype, field.shape) for field in self._codec.fields]
            else:
                found.append(Field(name, "float32", (width,)))
        return found

    def encode(self, sent: Mapping[str, Tensor], ctx: Ctx) -> dict[str, Tensor]:
        """Return the channels [B, W] of an outbox as the tensors in `fields`, a row for each node."""
        tensors = {}
        for name, vector in sent.items():
            if name in self._coded and self._codec is not None:
                packet = self._codec.encode(Store(x=vector), vector, ctx)
                tensors.update({f"{name}.{field}": tensor for field, tensor in packet.fields.items()})
            else:
                tensors[name] = vector
        return tensors

    def decode(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the channels, [B, W] float32. Raises `PacketError` for malformed tensors."""
        channels = {}
        for name, width in self._widths.items():
            if name in self._coded and self._codec is not None:
                fields = {field.name: tensors[f"{name}.{field.name}"] for field in self._codec.fields}
                channels[name] = self._codec.decode(Packet(width, fields))[0]
            else:
                channels[name] = tensors[name]
        return channels

    def arriving(self, sent: dict[str, Tensor], ctx: Ctx) -> dict[str, Tensor]:
        """Return an outbox as its receivers decode it."""
        return self.decode(self.encode(sent, ctx)) if self._coded else sent

    def keep_rest(self, algorithm: Algorithm, st: Store, sent: dict[str, Tensor], k_out: int, ctx: Ctx) -> None:
        """Refund the encoding error of sent shares to `st`, so that the total mass is conserved."""
        if self._coded:
            arriving = self.arriving(sent, ctx)
            for name in sorted(self._coded):
                algorithm.refund(st, name, k_out * (sent[name] - arriving[name]))
