"""The schema of a member's document, and the key-value store that all documents form together.

A document has these maps. Each value is a JSON text.

    meta       schema -> 1
    member     joined (at), name, capabilities, active_round (written rarely), classes (for the sampler `affinity`)
    snapshots  CID of one of the author's newest models -> its round and size
    bench      metric -> newest value and its round
               "samples" -> the size of the author's training set
               "apart" -> 1, while the author's model gets too little of the others' models
               "gradient-scale" -> the rough size of the author's gradients; "nan-steps" -> 1, while they give NaN
               "step-s", "transfer-s" -> the rough time of a local step, and of a transfer from that round on
               "contribution/peer id" -> the author's score for that peer's models, 0..1
               "held-out/kind/place" -> a sum over rows that the author never trains on
               "alone/CID" -> the rounds that the author trained this model before it first mixed
               "alone-here/CID" -> the first of the sums "held-out", for that model of any member
               "held-out-loss" -> the mean cross-entropy on the same rows as "held-out"
    scores     number -> a histogram of the model's scores on those rows; only in swarms that need version 0.4.0
    kv         key -> [value, at]: the user's values; null marks a deletion
    bans       peer id -> the reason, and whether the devices that it invited are banned too
    admitted   "invitation/peer id" -> at, and other statements (`peer.admission.statements`)
    allowed    peer id -> grants

`at` is a time of the hybrid logical clock (`peer.core.timers`). Every replica rejects an unknown map or type.
Values are texts, not nested Yjs maps, because they are replaced as a whole and Yjs would turn integers into floats.
"""

import re
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

from peer.core.messages import Count, Word
from peer.evaluation.histograms import MAX_CLASSES, Histogram

SCHEMA = 1
MAX_KEY_LENGTH = 128  # characters
MAX_VALUE_BYTES = 4096
MAX_PACKED_LENGTH = 2048  # characters of a statement or a post; all releases enforce these limits
MAX_DEPTH = 32  # of nested values; the JSON reader's own limit, near 1,000, depends on the call stack

Entries = Mapping[tuple[str, str], str]  # a document: (map, key) -> text


class OfferedModel(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A model that the author offers."""

    round: Count
    size_bytes: Count


class MetricValue(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A value that the author measured after this round."""

    round: Count
    value: float


class Ban(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The author's vote to ban a device."""

    reason: Word
    with_invited: bool
    at: Count


class UserValue(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A user's value. None marks a deletion."""

    value: Any
    at: Count


_Packed = Annotated[str, msgspec.Meta(max_length=MAX_PACKED_LENGTH)]  # bytes in base64

TYPES: dict[str, dict[str, Any]] = {
    "meta": {"schema": Annotated[int, msgspec.Meta(ge=SCHEMA, le=SCHEMA)]},
    "member": {
        "joined": Count,
        "name": Word,
        "capabilities": Annotated[tuple[Word, ...], msgspec.Meta(max_length=16)],
        "active_round": Count,
        "classes": Annotated[tuple[Count, ...], msgspec.Meta(max_length=64)],
    },
    "snapshots": {"": OfferedModel},
    "bench": {"": MetricValue},
    "scores": {"": Histogram},
    "kv": {"": UserValue},
    "bans": {"": Ban},
    "admitted": {"": Count | _Packed},
    "allowed": {"": _Packed},
}
"""Map -> key -> type. The key "" matches every key."""

MAX_KEYS = {
    "snapshots": 8,
    "bench": 32,
    "scores": MAX_CLASSES,
}  # the other maps are limited only by the document's size
# Key prefixes in `bench`, for scores and for the sums in `peer.state.member_report`. Older versions treat both as
# metrics.
CONTRIBUTION_PREFIX = "contribution/"
HELD_OUT = "held-out/"
ALONE = "alone/"
ALONE_HERE = "alone-here/"
POST_PREFIX = "version/"  # of the keys in `admitted` that `peer.versions.posts` writes
STATEMENTS = frozenset({"bans", "admitted", "allowed"})  # the maps on admission, which outlast their author

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")
_DECODERS = {
    (root, key): msgspec.json.Decoder(of_key) for root, by_key in TYPES.items() for key, of_key in by_key.items()
}


def read(root: str, key: str, text: str) -> Any:
    """Decode a value to its type in `TYPES`. Raises `ValueError` with a snake_case word if it is invalid."""
    decoder = _DECODERS.get((root, key)) or _DECODERS.get((root, ""))
    if decoder is None or not key or len(key) > MAX_KEY_LENGTH or _CONTROL.search(key):
        raise ValueError("unknown_key")
    if len(text) > MAX_VALUE_BYTES or len(data := text.encode()) > MAX_VALUE_BYTES:
        raise ValueError("value_too_long")
    if depth_of(data) > MAX_DEPTH:
        raise ValueError("value_too_deep")
    try:
        return decoder.decode(data)
    except msgspec.DecodeError:
        raise ValueError("bad_value") from None


def as_text(value: object) -> str:
    """Encode a value of one of the types in `TYPES`."""
    return msgspec.json.encode(value).decode()


def written_at(root: str, value: Any) -> int:
    """Return a value's timestamp, or 0 if it has none."""
    return value if isinstance(value, int) and root == "admitted" else getattr(value, "at", 0)


class TimestampCorrection(NamedTuple):
    """The correction of an author's timestamps after its clock was set.

    Timestamps from `since` on belong to this run, and move by `by`. An older one moves by `by_before` if it lies in the
    future, because then the wrong clock wrote it too.
    """

    latest: int  # now
    since: int = 0
    by: int = 0
    by_before: int = 0

    def moved(self, at: int) -> int:
        by = self.by if at >= self.since else self.by_before if at > self.latest else 0
        return max(1, min(self.latest, at + by))


def with_corrected_time(root: str, text: str, dates: TimestampCorrection) -> str:
    """Return a valid value of the map `root` with its timestamp corrected, if it has one."""
    if root not in ("kv", "bans", "admitted"):
        return text
    value = read(root, "*", text)
    before = written_at(root, value)
    at = dates.moved(before)
    if not before or at == before:
        return text
    return as_text(at if root == "admitted" else msgspec.structs.replace(value, at=at))


def depth_of(data: bytes) -> int:
    """Return the deepest nesting of the JSON in `data`."""
    depth = deepest = 0
    for outside in data.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"')[::2]:
        for byte in outside:
            if byte in b"[{":
                depth += 1
                deepest = max(deepest, depth)
            elif byte in b"]}":
                depth -= 1
    return deepest
