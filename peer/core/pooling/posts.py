"""The post in which a member names its pooled results, and its script's open call."""

from typing import Annotated, Literal

import msgspec

from peer.core.messages import Count, Digest
from peer.core.sources import Source

MAX_NAME_BYTES, MAX_FORM = 64, 80

PoolFunction = Literal["all_gather", "pooled_mean_std", "pooled_categories"]


class PoolCall(msgspec.Struct, frozen=True, array_like=True):
    """A script's call, without its value. `form` has the value's type and shape in ASCII. An empty one fits all."""

    function: PoolFunction
    name: Annotated[str, msgspec.Meta(max_length=MAX_NAME_BYTES)]
    form: Annotated[str, msgspec.Meta(max_length=MAX_FORM)] = ""

    def __str__(self) -> str:
        return f"{self.function}({self.name!r})"

    @property
    def with_form(self) -> str:
        return f"{self} with {self.form}" if self.form else str(self)

    def fits(self, other: PoolCall) -> bool:
        has_form = self.form == other.form or not (self.form and other.form)
        return (self.function, self.name) == (other.function, other.name) and has_form


class PoolOffer(msgspec.Struct, frozen=True, array_like=True):
    """A call without a result, and the file of its value."""

    call: PoolCall
    file: Digest


class PoolHead(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The file with a member's results, and their number."""

    length: Count = 0
    file: Digest = bytes(32)


class PoolPost(msgspec.Struct, frozen=True, array_like=True):
    """`offer` and `joined_with` describe the member's script, and count only during this `incarnation`."""

    head: Annotated[PoolHead, Source.PUBLIC] = PoolHead()
    incarnation: Annotated[Count, Source.PUBLIC] = 0
    offer: Annotated[PoolOffer | None, Source.POOLED] = None
    joined_with: Annotated[Count | None, Source.PUBLIC] = None  # a hash of the names that it has used before `join`
