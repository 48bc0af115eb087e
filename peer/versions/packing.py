"""Encodes a site's figures for a post of limited size. All releases can read each form.

The loss that chooses the version is beside these figures, so their form changes only the report and the status.
"""

import struct
from collections.abc import Callable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from peer.status.site_figures import MIN_RANKED_GROUPS, AnswerGroup, SetFigures, SiteFigures, joined

FLOAT32_TAG = 0xCA  # of MessagePack; msgspec reads such numbers, but writes only 64 bits
FLOAT32_RANGE = (1e-37, 1e38)


def encodings(figures: SiteFigures) -> Iterator[bytes]:
    """Yield ever shorter encodings. The second one fits into a post, unless the document is nearly full."""
    encode = msgspec.msgpack.encode
    yield encode(figures)
    yield encode(_with_groups(figures, _in_float32))
    yield encode(_with_groups(figures, lambda groups: _in_float32(joined(groups, MIN_RANKED_GROUPS))))
    figures = _with_groups(figures, lambda _: ())
    yield encode(figures)
    figures = replace(figures, course=figures.course and replace(figures.course, repeats=()))
    yield encode(figures)
    figures = replace(figures, gain=None, software={})
    yield encode(figures)
    figures = replace(figures, course=None)
    yield encode(figures)
    yield encode(replace(figures, held_out=None, common=None))


def _with_groups(figures: SiteFigures, change: Callable[[Sequence[AnswerGroup]], object]) -> SiteFigures:
    def changed(one: SetFigures | None) -> SetFigures | None:
        return one and replace(one, groups=change(one.groups))

    return replace(figures, held_out=changed(figures.held_out), common=changed(figures.common))


def _in_float32(groups: Sequence[AnswerGroup]) -> list[tuple[object, ...]]:
    return [(one.count, *map(_float32, (one.answers, one.targets, one.squared_errors))) for one in groups]


def _float32(value: float) -> msgspec.Raw | float:
    lowest, highest = FLOAT32_RANGE
    if value and not lowest < abs(value) < highest:
        return value
    return msgspec.Raw(struct.pack(">Bf", FLOAT32_TAG, value))
