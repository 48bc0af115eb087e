"""Content to put into a store, and what disks do to it."""

import hashlib
import os
import random
from collections.abc import Callable
from pathlib import Path

import msgspec

from peer.store.chunks import IncomingFile
from peer.store.content import ContentStore
from peer.store.content_objects import StoredObject
from peer.store.dag import Root, encode_root

CHUNK = 1024
GENEROUS = 1 << 30


def content(seed: int, num_chunks: int = 4, surplus: int = -100) -> bytes:
    """Bytes of so many chunks, all different."""
    return random.Random(seed).randbytes(num_chunks * CHUNK + surplus)


def new_file(folder: Path, data: bytes, name: str = "model") -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / name
    path.write_bytes(data)
    return path


def named(name: str) -> Callable[[Root], Root]:
    return lambda outline: msgspec.structs.replace(outline, name=name)


def add(store: ContentStore, data: bytes, name: str = "model", **settings: object) -> StoredObject:
    """Add a copy of a file with these bytes."""
    path = new_file(store.folder.parent / "files", data, f"{name}-{len(data)}")
    settings = {"in_place": False, "chunk_bytes": CHUNK} | settings
    return store.add_file(path, named(name), **settings)  # type: ignore[arg-type]  # test shorthand


def block_of(data: bytes, name: str = "model") -> bytes:
    """The root block of a file that another peer has."""
    pieces = [data[offset : offset + CHUNK] for offset in range(0, len(data), CHUNK)]
    chunks = tuple(hashlib.sha256(piece).digest() for piece in pieces)
    return encode_root(Root(name=name, size_bytes=len(data), chunk_bytes=CHUNK, chunks=chunks))


def receive(incoming: IncomingFile, data: bytes) -> None:
    """Write all chunks that are missing, the last one first."""
    for index in reversed(incoming.missing()):
        incoming.write(index, data[index * CHUNK : (index + 1) * CHUNK])


def bytes_in(store: ContentStore, digest: bytes) -> bytes:
    """All bytes of an object, as a reader gives them."""
    with store.reader(digest) as reader:
        return b"".join(reader.read(index) for index in range(len(reader.root.chunks)))


def sound(store: ContentStore) -> dict[bytes, bytes]:
    """All objects with their bytes, each read to the end. Raises when one is not sound."""
    return {stored.digest: bytes_in(store, stored.digest) for stored in store.objects()}


def files_under(folder: Path) -> list[str]:
    """The suffixes of what lies in the store, but for the index."""
    paths = [path for path in folder.rglob("*") if path.is_file() and not path.name.startswith("index.sqlite")]
    return sorted(path.suffix for path in paths)


def is_here(store: ContentStore, digest: bytes) -> bool:
    return store.info(digest) is not None


def damage(path: Path, offset: int) -> None:
    """Flip a byte, as a disk would: nobody's clock notices."""
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 1]))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def opened_again(store: ContentStore, **settings: object) -> ContentStore:
    store.close()
    return ContentStore(store.folder, **({"max_bytes": GENEROUS} | settings))  # type: ignore[arg-type]  # shorthand
