"""Storage formats that detect damage: record files, checksums in JSON files, and SQLite databases.

A record file holds one struct that a protocol must remember, and is always replaced as a whole:

    MessagePack array of all fields │ one more element: the CRC-32 of everything before it

One flipped bit is repaired, and a file with other damage is set aside. Unknown fields are ignored. The first release
wrote no checksum, and ignores it in the same way.

A file of a later version is rejected and left unchanged. A version that differs from the known one in a single bit
counts as damage. So never give a format such a version number, or one flipped bit could stop a device permanently.
"""

import zlib
from pathlib import Path

import msgspec
import structlog

from peer.errors import ConfigError, StoreError
from peer.system.atomic import atomic_write, plain_reason, quarantine

SIDE_FILES = ("-wal", "-shm", "-journal")  # SQLite keeps them beside a database; they may hold its newest commits
_CHECKSUM_BYTES = 4
_CHECKSUM_CODE = 1
_BEFORE_CHECKSUM = b"\xd6\x01"  # MessagePack: an extension of 4 bytes with the code above

log = structlog.get_logger()


def is_flipped(found: bytes, known: bytes) -> bool:
    """Return whether exactly one bit differs."""
    if len(found) != len(known):
        return False
    return (int.from_bytes(found, "big") ^ int.from_bytes(known, "big")).bit_count() == 1


def is_later(found: int, known: int) -> bool:
    """Return whether `found` is a later version than `known`, and not `known` with a flipped bit."""
    return found > known and not is_flipped(str(found).encode(), str(known).encode())


def later_version_error(path: Path) -> ConfigError:
    """Return the error for a file of a later version. It is a `ConfigError`, because retrying does not help."""
    return ConfigError(
        f"{path}: written by a later version of Murmuration, and left as it is; update Murmuration on this device"
    )


_STEP = [zlib.crc32(bytes([byte])) ^ zlib.crc32(b"\0") for byte in range(256)]  # a byte's effect on an empty register
_BEFORE = {step >> 24: byte for byte, step in enumerate(_STEP)}
_BIT = {_STEP[1 << bit]: 1 << bit for bit in range(8)}


def repair_bit_flip(data: bytes, checksum: int) -> bytes | None:
    """Repair one flipped bit in `data` or in its CRC-32. Return None if the damage is larger.

    A CRC is linear, so the difference between the two checksums depends only on the position of the flipped bit. The
    loop rewinds that difference byte by byte until it is that of a single bit. Failing takes half a second a megabyte.
    Other damage in n bytes is mistaken for one flipped bit with probability 8·n/2³². Check further if that matters.

    Source: [Peterson, Brown 1961, "Cyclic Codes for Error Detection"].
    """
    pattern = zlib.crc32(data) ^ checksum
    if pattern.bit_count() <= 1:
        return data
    for place in reversed(range(len(data))):
        if bit := _BIT.get(pattern):
            return data[:place] + bytes([data[place] ^ bit]) + data[place + 1 :]
        byte = _BEFORE[pattern >> 24]
        pattern = (pattern ^ _STEP[byte]) << 8 & 0xFFFFFFFF | byte
    return None


def with_check[R: msgspec.Struct](struct: R) -> R:
    """Return the struct with its CRC-32 in the field `check`. This is for small, readable JSON files."""
    bare = msgspec.structs.replace(struct, check="")
    return msgspec.structs.replace(bare, check=f"{zlib.crc32(msgspec.json.encode(bare)):08x}")


def is_intact(struct: msgspec.Struct) -> bool:
    """Return whether the struct matches its `check`. An empty one passes, because the first release wrote none."""
    check: str = struct.check  # type: ignore[attr-defined]  # the caller's struct has this field
    return not check or with_check(struct) == struct


def write_record(path: Path, record: msgspec.Struct) -> None:
    """Replace the record at `path`, durably. Raises `StoreError`."""
    room = msgspec.msgpack.Ext(_CHECKSUM_CODE, bytes(_CHECKSUM_BYTES))
    body = msgspec.msgpack.encode([*msgspec.structs.astuple(record), room])[:-_CHECKSUM_BYTES]
    atomic_write(path, body + zlib.crc32(body).to_bytes(_CHECKSUM_BYTES, "big"))


def read_record[R: msgspec.Struct](path: Path, kind: type[R]) -> R | None:
    """Return the record at `path`, or None if it is missing or damaged. A damaged file is set aside.

    `kind` is an `array_like` struct. Raises `StoreError` if the disk fails. Raises `ConfigError` for a later version,
    which has a correct checksum but cannot be decoded.
    """
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StoreError(f"cannot read {path}: {plain_reason(error)}") from error
    body = _checked(content)
    if body is not None and not content.startswith(body):
        log.warning("file_mended", path=str(path), detail="the disk had changed one bit")
    try:
        return msgspec.msgpack.decode(content if body is None else _without_checksum(body), type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        if body is not None:
            raise later_version_error(path) from error
        log.warning("file_damaged", path=str(path), error=str(error), now=quarantine(path).name)
        return None


def _checked(content: bytes) -> bytes | None:
    """Return the bytes that the checksum covers, repaired if necessary. Return None if no checksum matches."""
    body = repair_bit_flip(content[:-_CHECKSUM_BYTES], int.from_bytes(content[-_CHECKSUM_BYTES:], "big"))
    return body if body is not None and body.endswith(_BEFORE_CHECKSUM) else None


def _without_checksum(body: bytes) -> bytes:
    elements = msgspec.msgpack.decode(body + bytes(_CHECKSUM_BYTES), type=list[msgspec.Raw])
    return msgspec.msgpack.encode(elements[:-1])
