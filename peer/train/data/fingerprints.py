"""Hashes and sketches of the samples in any kind of set, by which a device recognises them later. Imports torch."""

from collections.abc import Iterable, Iterator, Mapping
from functools import cache, partial
from hashlib import blake2b
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import TensorDataset

from peer.train.data import sketches
from peer.train.data.loaders import MAX_KEPT_BYTES, bytes_of
from peer.train.data.saved_split import PresentSamples
from peer.train.data.sketches import Sketches

MAX_HASHED = 100_000  # samples that are read one by one to recognise them later
MAX_SKETCHED = 1_000_000


def present_samples(samples: Any) -> PresentSamples | None:
    """Return all that `SavedSplit` needs to recognise these samples, or None if reading them would take too long."""
    if (hashes := sample_hashes(samples)) is None:
        return None
    persons = getattr(samples, "persons", None) if hasattr(samples, "sample_sketches") else None
    has_id = np.zeros(len(hashes), dtype=np.bool_) if persons is None else persons > 0
    are_files = hasattr(samples, "names") or bool(_listed_files(samples))
    found = cache(partial(_sketches, samples))
    groups = hashes
    if not (are_files or hasattr(samples, "hashes") or type(samples) is TensorDataset or _shows_first(samples)):
        groups = distinct_keys(hashes)
    if are_files and (marks := found()) is not None:  # the copy of a file has another name
        groups = hashes_of(map(bytes, marks[:, : sketches.CONTENT_CELLS]))
    return PresentSamples(distinct_keys(hashes), groups, has_id, found, not (has_id.any() or are_files))


def shows_content(sample: Any) -> bool:
    """Return whether equal hashes prove that such samples are equal. Other objects are hashed by their `repr`."""
    if isinstance(sample, Mapping | tuple | list):
        return all(map(shows_content, sample.values() if isinstance(sample, Mapping) else sample))
    return sample is None or isinstance(sample, Tensor | str | bytes | int | float | Path) or hasattr(sample, "tobytes")


def _shows_first(samples: Any) -> bool:
    with torch.random.fork_rng(devices=[]):
        return shows_content(samples[0])


def sample_keys(samples: Any) -> NDArray[np.uint64] | None:
    """Return a hash of each sample's content. Equal samples are numbered. None: reading all would take too long."""
    hashes = sample_hashes(samples)
    return None if hashes is None else distinct_keys(hashes)


def sample_hashes(samples: Any) -> NDArray[np.uint64] | None:
    """Return `sample_keys` before they are numbered."""
    if hasattr(samples, "hashes"):
        hashes = np.asarray(samples.hashes(), dtype=np.uint64)
    elif type(samples) is TensorDataset:
        columns = [_bits(tensor).reshape(len(samples), -1) for tensor in samples.tensors]
        hashes = hashes_of(b"".join(map(bytes, row)) for row in zip(*columns, strict=True))
    elif files := _listed_files(samples):
        hashes = hashes_of(map(_content, files))
    else:
        with torch.random.fork_rng(devices=[]):
            if len(samples) > MAX_HASHED or len(samples) * bytes_of(samples[0]) > MAX_KEPT_BYTES:
                return None
            hashes = hashes_of(_content(_with_fixed_seed(samples, place)) for place in range(len(samples)))
    return hashes


def distinct_keys(hashes: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return a key for each hash. Equal hashes are numbered."""
    return hashes ^ mixed_bits(repeats_of(hashes))


def repeats_of(hashes: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return how often each hash has occurred before."""
    order = hashes.argsort(kind="stable")
    repeats = np.empty(len(hashes), dtype=np.uint64)
    repeats[order] = np.arange(len(hashes)) - hashes[order].searchsorted(hashes[order])
    return repeats


def hashes_of(contents: Iterable[bytes]) -> NDArray[np.uint64]:
    """Return a 64-bit hash of each sample's content or name."""
    digests = b"".join(blake2b(content, digest_size=8).digest() for content in contents)
    return np.frombuffer(digests, dtype="<u8").astype(np.uint64)


def mixed_bits(numbers: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return a well-mixed 64-bit hash of each number (splitmix64's finaliser)."""
    with np.errstate(over="ignore"):
        z = numbers + np.uint64(0x9E3779B97F4A7C15)
        z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        return z ^ (z >> np.uint64(31))


def _sketches(samples: Any) -> Sketches | None:
    """Return the sketches of a set that has `sample_hashes`, or None if they would take too long."""
    if len(samples) > MAX_SKETCHED:
        return None
    if hasattr(samples, "hashes"):
        found: Sketches | None = samples.sample_sketches() if hasattr(samples, "sample_sketches") else None
        return found
    if type(samples) is TensorDataset:
        return sketches.of_numbers([_numbers(tensor) for tensor in samples.tensors])
    if files := _listed_files(samples):
        try:
            return sketches.of_files(_marks(Path(path)) for path, *_ in files)
        except OSError, TypeError, ValueError:  # the list has something other than paths
            return None
    found = np.zeros((len(samples), sketches.NUM_CELLS), dtype=np.uint16)
    with torch.random.fork_rng(devices=[]):
        for place in range(len(samples)):
            parts = list(leaves(_with_fixed_seed(samples, place)))
            if texts := [part for part in parts if isinstance(part, str)]:
                found[place] = sketches.of_texts([" ".join(texts)])[0]
            elif parts:
                found[place] = sketches.of_numbers([part[None] for part in parts])[0]
    return found


def leaves(sample: Any) -> Iterator[Any]:
    """Yield the texts and the arrays of numbers in a sample."""
    if isinstance(sample, Mapping | tuple | list):
        for part in sample.values() if isinstance(sample, Mapping) else sample:
            yield from leaves(part)
    elif isinstance(sample, str):
        yield sample
    elif isinstance(sample, Tensor):
        yield _numbers(sample)
    elif isinstance(sample, int | float | np.ndarray | np.generic) and np.asarray(sample).dtype.kind in "biuf":
        yield np.asarray(sample)


def _numbers(tensor: Tensor) -> NDArray[Any]:
    dense = tensor.detach().cpu().to_dense()
    return (dense.float() if dense.dtype == torch.bfloat16 else dense).numpy(force=True)


def _marks(path: Path) -> tuple[int, int]:
    with path.open("rb") as file:
        return sketches.file_marks(path.stem, file)


def _listed_files(samples: Any) -> list[Any]:
    """Return the paths and labels of a set such as torchvision's ImageFolder, or nothing."""
    files = getattr(samples, "samples", None)
    return files if isinstance(files, list) and len(files) == len(samples) else []


def _with_fixed_seed(samples: Any, place: int) -> Any:
    torch.default_generator.manual_seed(0)  # for augmentation
    return samples[place]


def _content(sample: Any) -> bytes:
    if isinstance(sample, Mapping):
        return _content(list(sample.values()))
    if isinstance(sample, tuple | list):
        return b",".join(map(_content, sample))
    if isinstance(sample, Tensor):
        return _bits(sample).tobytes()
    if hasattr(sample, "tobytes"):
        return bytes(sample.tobytes())
    text = repr(sample)
    return b"" if " at 0x" in text else text.encode()  # an address differs in each process


def _bits(tensor: Tensor) -> NDArray[np.uint8]:
    flat = tensor.detach().cpu().to_dense().flatten()
    return (flat if flat.stride() == (1,) else flat.new_empty(len(flat)).copy_(flat)).view(torch.uint8).numpy()
