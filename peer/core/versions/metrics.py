"""A site's further metrics of a version. They are measured after the agreement, so they decide nothing."""

from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec

from peer.core.messages import Count, Digest, Word
from peer.core.sources import Source

MAX_METRICS = 24  # of one set of rows
MAX_NAME = 64  # characters
SET_BYTES = 700  # so that a post with both sets fits into the 2,048 characters that all releases accept

Values = Annotated[tuple[tuple[Word, float], ...], msgspec.Meta(max_length=MAX_METRICS)]
"""Names and values. They are no dictionary, because posts sort their keys, and the first metric is the main one."""

Failure = Literal["", "evaluate", "test", "crash", "ended", "model"]
"""The function that has raised an error, or another cause. `peer.status.metrics` has their words."""


class SiteMetrics(msgspec.Struct, frozen=True, array_like=True):
    """The metrics of the version with this `number` and `model`. It has no error's text, which may quote records."""

    number: Annotated[Count, Source.PUBLIC]
    model: Annotated[Digest, Source.MODEL]
    validation: Annotated[Values, Source.METRICS] = ()
    test: Annotated[Values, Source.METRICS] = ()
    failure: Annotated[Failure, Source.PUBLIC] = ""
    is_external: Annotated[bool, Source.PUBLIC] = False  # the site only measures
    rows: Annotated[Count, Source.METRICS] = 0  # behind `validation`; 0: unknown, because a script counts none


def fitting(values: Mapping[str, float]) -> Values:
    """Return the first metrics, as far as a post has room for them."""
    pairs = [(name[:MAX_NAME], value) for name, value in values.items()][:MAX_METRICS]
    while len(msgspec.msgpack.encode(pairs)) > SET_BYTES:
        pairs.pop()
    return tuple(pairs)
