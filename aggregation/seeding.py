"""Random generators derived from seed, run, node, round and purpose.

No generator state has to be kept in step. So daemon and simulator draw the same numbers, and so does a resumed run.
Peers with the same seed, run and round agree on a matching or a mask without sending a message.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b

from aggregation.lazy_torch import torch

Rng = Callable[[int, str], "torch.Generator"]
"""`rng(row, purpose)`: a fresh generator for one row of a batch; the same call gives the same numbers."""


def derived_seed(seed: int, run: str | bytes, node: str | int, round: int, purpose: str) -> int:
    """Return 64 bits that depend on every argument and on nothing else. Arguments of other types are other seeds."""
    digest = blake2b(seed_material(seed, run, node, round, purpose), digest_size=8, person=b"aggregation/rng1")
    return int.from_bytes(digest.digest())


def seed_material(*parts: str | bytes | int) -> bytes:
    """Return the bytes that a seed is derived from: each part with its type and its length."""
    return b"".join(map(_part, parts))


def _part(part: str | bytes | int) -> bytes:
    data = part if isinstance(part, bytes) else str(part).encode("utf-8", "surrogatepass")
    return type(part).__name__.encode() + len(data).to_bytes(4) + data


@contextlib.contextmanager
def torch_seeded(seed: int, device: torch.device | None = None) -> Iterator[None]:
    """Seed torch's global generators for code that accepts no generator, and restore them afterwards.

    Unless `device` is a GPU, only the CPU generator is seeded, because `torch.manual_seed` takes milliseconds.
    """
    if device is None or device.type == "cpu":
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed)
            yield
        return
    with torch.random.fork_rng(devices=[device], device_type=device.type):
        torch.manual_seed(seed)
        yield


def peer_number(name: str) -> int:
    """Return the 62-bit number that identifies this peer in `Meta.ids`, the same on every device."""
    return derived_seed(0, "", name, 0, "peer") >> 2


def rng(seed: int, run: str | bytes, node: str | int, round: int, purpose: str) -> torch.Generator:
    """Return a CPU generator for `purpose` of `node` in `round`.

    torch's CPU generator uses the low 32 bits of its seed, so of n generators about n²/2³³ pairs share their numbers.
    That is harmless for batches and masks; nothing here is cryptographic.
    """
    return torch.Generator().manual_seed(derived_seed(seed, run, node, round, purpose))


def rows_rng(seed: int, run: str | bytes, nodes: Sequence[str | int], rounds: Sequence[int]) -> Rng:
    """Return the `Rng` of a batch: row b is `nodes[b]` in `rounds[b]`."""

    def row_rng(row: int, purpose: str) -> torch.Generator:
        return rng(seed, run, nodes[row], rounds[row], purpose)

    return row_rng
