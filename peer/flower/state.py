"""What a site of a Flower app keeps besides the model, and the optimizer of FedAvgM.

FedAvgM's server computes, from the model x and the weighted mean y of the trained models:

    m ← β m + (x − y)        x ← x − η m

Both steps are linear. So each site takes them with its own y and m, and the mix of the results is the server's model.
That needs constant weights. Sites that share their metrics take m from the last two models instead, which does not.

Source: [Hsu et al. 2019, Measuring the Effects of Non-Identical Data Distribution for Federated Visual Classification].
"""

import pickle
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from peer.flower.trial import read_start, start_file
from peer.flower.wire import Arrays, StrategyFacts
from peer.store.app_reports import FOLDER
from peer.store.content_folder import as_store_errors
from peer.store.record import read_record, write_record

PAST_BYTES = 256 * 1024**2


class SiteState(NamedTuple):
    """The pickled `context.state`, and this site's part of the server's momentum."""

    context: bytes
    momentum: Arrays


def server_step(start: Arrays, trained: Arrays, momentum: Arrays, strategy: StrategyFacts) -> tuple[Arrays, Arrays]:
    """Return the arrays that this site contributes to the mix, and its new momentum."""
    if strategy.learning_rate == 1 and not strategy.momentum:
        return trained, []
    steps = [x - y for x, y in zip(start, trained, strict=True)]
    if momentum:
        steps = [strategy.momentum * m + step for m, step in zip(momentum, steps, strict=True)]
    return [np.asarray(x - strategy.learning_rate * step) for x, step in zip(start, steps, strict=True)], steps


class _Saved(msgspec.Struct, array_like=True):
    states: bytes


class SiteStates:
    """The states after the newest rounds of training, by round.

    A restarted site resumes in the round of its checkpoint, or catches up with the swarm. So the states are saved with
    each checkpoint, and also in the file `path` after each round. Methods raise `StoreError`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._states: dict[int, SiteState] = {}
        if saved := read_record(path, _Saved):
            self.load_state_dict(pickle.loads(saved.states))  # noqa: S301  only this device writes to its folder

    def after(self, round: int) -> SiteState:
        """Return the newest state that has seen no later round."""
        return self._states.get(self._newest_until(round), SiteState(b"", []))

    def add(self, round: int, state: SiteState) -> None:
        """Note a round's result. The state before it stays, because the round may be undone."""
        oldest = self._newest_until(round - 1)
        self._states = {number: kept for number, kept in self._states.items() if number >= oldest} | {round: state}
        write_record(self._path, _Saved(pickle.dumps(self.state_dict())))

    def state_dict(self) -> dict[int, tuple[bytes, Arrays]]:
        return {round: (state.context, state.momentum) for round, state in self._states.items()}

    def load_state_dict(self, states: dict[int, tuple[bytes, Arrays]]) -> None:
        self._states |= {round: SiteState(*state) for round, state in states.items()}

    def _newest_until(self, round: int) -> int:
        return max((number for number in self._states if number <= round), default=0)


class _SavedModel(msgspec.Struct, array_like=True):
    arrays: bytes


class PastModels:
    """The mixed models of the newest rounds, so that a restarted ServerApp gets them again. Raises `StoreError`."""

    def __init__(self, state_folder: Path) -> None:
        self._folder = state_folder / FOLDER

    def read(self, round: int) -> Arrays | None:
        saved = read_record(self._folder / f"model-{round}", _SavedModel)
        return None if saved is None else read_start(saved.arrays)

    def write(self, round: int, arrays: Arrays) -> None:
        num_kept = PAST_BYTES // sum(array.nbytes for array in arrays)
        with as_store_errors(self._folder):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            for path in self._folder.glob("model-*[0-9]"):
                if int(path.name.removeprefix("model-")) <= round - num_kept:
                    path.unlink()
        if num_kept:
            write_record(self._folder / f"model-{round}", _SavedModel(start_file(arrays)))
