"""The loaders of a script, and the iterator that stands in for one. Imports torch."""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

from torch import nn

from peer.script.copies import copied
from peer.train.failures import Attempt


class Batches[T]:
    """The batches that are left of an epoch. It has the length and the attributes of the whole `loader`."""

    def __init__(
        self, loader: Iterable[T], left_of: Callable[[Iterable[T]], Generator[T]], epoch: Callable[[], int]
    ) -> None:
        self._loader, self._left_of, self._epoch = loader, left_of, epoch
        self._left = left_of(loader)
        self._ended_in: int | None = None  # the epoch

    def __iter__(self) -> Iterator[T]:
        """Begin again if the batches have ended in an earlier epoch, as a loader does."""
        if self._ended_in not in (None, self._epoch()):
            self._left, self._ended_in = self._left_of(self._loader), None
        return self

    def __next__(self) -> T:
        try:
            return next(self._left)
        except StopIteration:
            self._ended_in = self._epoch()
            raise

    def __len__(self) -> int:
        with Attempt():
            return len(self._loader)  # type: ignore[arg-type]
        raise TypeError("the loader of swarm.batches has no length")

    def __bool__(self) -> bool:
        return True  # Python would ask for the length

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def close(self) -> None:
        """Release the loader's iterator, as a generator does."""
        self._left.close()


class KeptLoaders:
    """The loaders among `kept`. They resume their saved pass by themselves."""

    def __init__(self, kept: Sequence[object]) -> None:
        self._all = [one for one in kept if isinstance(one, Iterable) and not isinstance(one, nn.Module)]
        self.unfinished: set[int] = set()  # the places of those whose pass has not reached its end
        self._used: set[int] = set()  # in this process

    @property
    def give_epoch(self) -> bool:
        """Return whether one of them resumes an unfinished epoch."""
        return any(map(saves_its_pass, self._all))

    def forget_use(self) -> None:
        """Note that they have loaded a saved state."""
        self._used.clear()

    def __contains__(self, loader: object) -> bool:
        return any(loader is one for one in self._all)

    def batches_of[T](self, loader: Iterable[T], *, is_new_pass: bool) -> Iterator[T]:
        """Begin a pass, or continue the saved one."""
        if loader not in self:
            return iter(loader)
        place = next(place for place, one in enumerate(self._all) if one is loader)
        if is_new_pass and place in self.unfinished - self._used and saves_its_pass(loader):
            iter(loader)  # this takes the saved pass, which the script has left
        self._used.add(place)
        self.unfinished.add(place)
        return self._until_end(place, new_pass(loader) if is_new_pass else loader)

    def end_passes(self, length: int) -> None:
        """Let the loaders of this length notice their end, because they were saved at their last batch."""
        for loader in self._all:
            if length_of(loader) == length:
                _end_pass(loader)

    def _until_end[T](self, place: int, batches: Iterable[T]) -> Iterator[T]:
        yield from batches
        self.unfinished.discard(place)


def saves_its_pass(loader: object) -> bool:
    """Only torchdata's loader promises that. Any other may save only its seed, or the number of its passes."""
    return any(kind.__name__ == "StatefulDataLoader" for kind in type(loader).__mro__)


def _end_pass(loader: Any) -> None:
    """Ask for a further batch. If there is one, the loader has begun a new pass, so it gets its state back."""
    state = copied(loader.state_dict())
    with Attempt():
        if not list(islice(loader, 1)):
            return
    loader.load_state_dict(state)


def new_pass[T](loader: Iterable[T]) -> Iterator[T]:
    """Yield a whole pass. A kept loader that has given its last batch may first end that pass."""
    source = iter(loader)
    first = list(islice(source, 1))
    yield from chain(first, source) if first else loader


def length_of(loader: Any) -> int:
    """Return the number of batches, or 0 for a stream."""
    with Attempt():
        return len(loader)
    return 0
