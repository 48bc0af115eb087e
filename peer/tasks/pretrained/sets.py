"""Data sets of images, token blocks and labelled texts. A set that is too large for memory is streamed.

Imports torch. Shapes: N samples, T tokens.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import Dataset, IterableDataset

from peer.readers.media import ImageFile, documents
from peer.system.memory import memory_bytes
from peer.train.batches import LABELS
from peer.train.data import sketches
from peer.train.data.fingerprints import hashes_of

if TYPE_CHECKING:
    from peer.tasks.table.rows import TextChunk


SET_SHARE = 1 / 4  # a set that needs more than this share of the device's memory is streamed
WINDOW_SHARE = 1 / 32  # a stream is shuffled within this share of the device's memory


class SampleChunk(Protocol):
    """Some samples."""

    @property
    def nbytes(self) -> int:
        """The memory size."""


type Joined[P: SampleChunk] = Callable[[list[P]], Any]  # joins chunks into an indexable set


def fitting_set[P: SampleChunk](chunks: Iterable[P], joined: Joined[P], *, in_order: bool = False) -> Any:
    """Return `joined(chunks)` if the chunks fit into memory, and a `ShuffledStream` otherwise."""
    windows = _windows(chunks, _memory(SET_SHARE))
    whole = next(windows, [])
    if next(windows, None) is None:
        return joined(whole)
    return ShuffledStream(chunks, joined, _memory(WINDOW_SHARE), in_order=in_order)


class ShuffledStream[P: SampleChunk](IterableDataset[Any]):
    """Streams samples, shuffled within windows of `window_bytes` unless `in_order`. Each pass has the same order."""

    def __init__(self, chunks: Iterable[P], joined: Joined[P], window_bytes: int, *, in_order: bool = False) -> None:
        self._chunks, self._joined, self._window_bytes = chunks, joined, window_bytes
        self._in_order = in_order

    def __iter__(self) -> Iterator[Any]:
        for number, window in enumerate(_windows(self._chunks, self._window_bytes)):
            samples = self._joined(window)
            places = torch.arange(len(samples))
            if not self._in_order:
                places = torch.randperm(len(samples), generator=torch.Generator().manual_seed(number))
            for place in places.tolist():
                yield samples[place]


def _memory(share: float) -> int:
    return int(memory_bytes() * share)


def _windows[P: SampleChunk](chunks: Iterable[P], most: int) -> Iterator[list[P]]:
    """Group chunks into windows of at most `most` bytes."""
    window: list[P] = []
    taken = 0
    for chunk in chunks:
        if window and taken + chunk.nbytes > most:
            yield window
            window, taken = [], 0
        window.append(chunk)
        taken += chunk.nbytes
    if window:
        yield window


PIXELS = "pixel_values"


class ImageSet(Dataset[Any]):
    """Preprocessed images, with or without labels. `is_held_out` marks those that the user has set aside."""

    def __init__(
        self,
        files: Sequence[ImageFile],
        labels: Sequence[int] | None,
        processor: Callable[..., Any],
        is_held_out: Sequence[bool] | None,
        *,
        stretches: bool,
    ) -> None:
        self.labels, self.is_held_out = labels, is_held_out
        self._files, self._processor, self._stretches = files, processor, stretches

    @property
    def names(self) -> list[str]:
        return [file.shown for file in self._files]

    def __len__(self) -> int:
        return len(self._files)

    def hashes(self) -> NDArray[np.uint64]:
        """Return a hash of each file's name, [N]."""
        return hashes_of(Path(name).name.encode() for name in self.names)

    def sample_sketches(self) -> sketches.Sketches:
        return sketches.of_files(file.marks() for file in self._files)

    def __getitem__(self, place: int) -> dict[str, Any]:
        image = self._files[place].read(stretches=self._stretches)
        pixels = self._processor(images=[image], return_tensors="pt")[PIXELS][0]
        return {PIXELS: pixels} if self.labels is None else {PIXELS: pixels, LABELS: self.labels[place]}


CHUNK_TOKENS = 1 << 16


class Tokens(NamedTuple):
    """Some tokens, int32 [T]."""

    numbers: NDArray[np.int32]

    @property
    def nbytes(self) -> int:
        return self.numbers.nbytes


class TokenStream:
    """The tokens of all texts in `path`, concatenated. Each pass reads the files again."""

    def __init__(self, path: str, column: str, tokenizer: Any) -> None:
        self._path, self._column, self._tokenizer = path, column, tokenizer

    def __iter__(self) -> Iterator[Tokens]:
        found: list[int] = []
        for number in self._numbers():
            found += number
            if len(found) >= CHUNK_TOKENS:
                yield Tokens(np.array(found, dtype=np.int32))
                found = []
        if found:
            yield Tokens(np.array(found, dtype=np.int32))

    def _numbers(self) -> Iterator[list[int]]:
        """Yield each text's tokens between a start and an end token. Some models use one token for both."""
        tokenizer = self._tokenizer
        begin, end = _begin(tokenizer), tokenizer.eos_token_id
        for text in documents(self._path, self._column):
            yield [begin]
            for chunk in text:
                yield tokenizer(chunk, add_special_tokens=False, verbose=False)["input_ids"]
            if end != begin:
                yield [end]


def beginnings(path: str, column: str, tokenizer: Any) -> Iterator[NDArray[np.int32]]:
    """Yield the tokens, int32 [T], of each text in `path`, without trailing spaces and without an end token."""
    for text in documents(path, column):
        numbers = tokenizer("".join(text).rstrip(), add_special_tokens=False, verbose=False)["input_ids"]
        yield np.array([_begin(tokenizer), *numbers], dtype=np.int32)


def _begin(tokenizer: Any) -> int:
    begin: int = tokenizer.eos_token_id if tokenizer.bos_token_id is None else tokenizer.bos_token_id
    return begin


class BlockSet(Dataset[Any]):
    """Tokens in blocks of `size`. Blocks overlap by one token, so every token but the first is predicted once."""

    def __init__(self, size: int, chunks: list[Tokens]) -> None:
        self._size = size
        self._numbers = np.concatenate([chunk.numbers for chunk in chunks] or [np.empty(0, dtype=np.int32)])

    def __len__(self) -> int:
        return max(0, -(-(len(self._numbers) - 1) // (self._size - 1)))

    def __getitem__(self, place: int) -> NDArray[np.int32]:
        if not 0 <= place < len(self):
            raise IndexError(place)
        begin = place * (self._size - 1)
        return self._numbers[begin : begin + self._size]


class TextSet(Dataset[Any]):
    """Texts in memory, {"text": ..., "labels": ...}."""

    def __init__(self, chunks: list[TextChunk]) -> None:
        import pyarrow  # not needed for images and plain texts

        self._texts = pyarrow.chunked_array([chunk.texts for chunk in chunks], pyarrow.large_string()).combine_chunks()
        labels = [chunk.labels for chunk in chunks if chunk.labels is not None]
        self._labels = np.concatenate(labels) if labels else None

    def __len__(self) -> int:
        return len(self._texts)

    def hashes(self) -> NDArray[np.uint64]:
        """Return a hash of each text, [N]."""
        return hashes_of(text.encode() for text in self._texts.to_pylist())

    def sample_sketches(self) -> sketches.Sketches:
        return sketches.of_texts(self._texts.to_pylist())

    def labelled_hashes(self) -> NDArray[np.uint64]:
        """Return a hash of each text and its label, [N]."""
        return self.hashes() if self._labels is None else self.hashes() + self._labels.astype(np.uint64)

    def __getitem__(self, place: int) -> dict[str, Any]:
        text = {"text": self._texts[place].as_py()}
        return text if self._labels is None else {**text, LABELS: int(self._labels[place])}
