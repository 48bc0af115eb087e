"""A trainer's state in memory, and the checkpoints and snapshots that it writes. Imports torch.

A checkpoint contains these tensors. Its header has the round and the steps (`peer.store.snapshots`).

    store.<name>    every tensor of the `aggregation.Store`: x, and the state of optimizers and mixing rules
    local.<name>    tensors of the model that are not exchanged (`peer.train.models.local_state`)
    trainer.loss    the mean loss of the round's local steps, if they are done
    trainer.mixed   the model before these steps, as the last exchange left it
    trainer.alone   no model of another device has been mixed in or adopted
    trainer.sorted  the task's parameters were sorted by name; versions before 0.3.0 used the order in swarm.toml
"""

import contextlib
import math
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

import safetensors.torch
import torch
from torch import Tensor

from aggregation import stages, vector_pool
from aggregation.algorithms import shared_squares
from aggregation.store import Store
from peer.errors import StoreError, TrainerError
from peer.store.content_folder import MAX_BYTES
from peer.store.dag import chunk_bytes_for
from peer.store.snapshots import LOCAL_PREFIX, MIXED, STORE, Draft, Origin, SnapshotStore, StoredSnapshot
from peer.store.tensor_file import TensorFile
from peer.system.memory import is_ample
from peer.train.client.notices import NoticeHook
from peer.train.client.requests import SavedCheckpoint
from peer.train.client.settings import TrainConfig
from peer.train.failures import describe_error
from peer.train.models.local_state import LocalState
from peer.train.oracles.base import ProgressHook
from peer.train.tensors import copy_to_file, map_copies, tensor_file

INTERVAL_S = 0.5  # shorter than any hang timeout
LARGE_STATE_BYTES = 64 << 20  # from this size on, the copy of a state may be a file
CHUNK_BYTES = 16 << 10  # of the hash of a large checkpoint
FREE_STATES = 4  # free disk space for such a file, so that the next checkpoint and snapshots still fit


@contextlib.contextmanager
def heartbeats(on_progress: ProgressHook, stage: str) -> Iterator[None]:
    """Call `on_progress(stage, 0, 0)` regularly from a thread while the block runs, for example during a slow write.

    Use this only around our code, because it would hide a hang in a team's code. The block must not call `on_progress`.
    An interruption from `on_progress` is ignored here, and is raised again by its next regular call.
    """
    is_over = threading.Event()

    def beat() -> None:
        while not is_over.wait(INTERVAL_S):
            with contextlib.suppress(Exception):
                on_progress(stage, 0, 0)

    thread = threading.Thread(target=beat, name="signs-of-life", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


LOCAL = LOCAL_PREFIX
SORTED = "trainer.sorted"
NUM_CHANGES = "trainer.changes"  # a key of the store
_LOSS = "trainer.loss"
_ALONE = "trainer.alone"
RESTING = {*stages.RESTING, *shared_squares.RESTING}


@dataclass
class TrainerState:
    """A trainer's state. `local` is the model's `LocalState`, or a copy of it. Every tensor in `store` has one row."""

    store: Store
    local: Mapping[str, Tensor]
    gossip_step: int = 0  # counted across all rounds
    steps: int = 0  # total, across restarts
    trained: bool = False  # the local steps before `gossip_step` are done, or it has none
    loss: float = 0.0  # their mean loss
    mixed: Tensor | None = None  # x before them, as the last exchange left it; None before the first exchange
    is_alone: bool = False  # x has learned only from this device's data
    is_mapped: bool = False  # this is the copy of a large state, and `store` is in a file

    def begin(self, gossip_step: int, *, trained: bool = False) -> None:
        self.gossip_step = gossip_step
        self.trained = trained
        self.mixed = None

    @property
    def last_mix(self) -> Tensor:
        """The model [D] as the last exchange left it."""
        return (self.store["x"] if self.mixed is None else self.mixed)[0]

    @property
    def num_changes(self) -> int:
        """The number of the newest exchange in the state. Only asynchronous protocols count them."""
        found = self.store.get(NUM_CHANGES)
        return 0 if found is None else int(found[0])

    def copy(
        self, into: TrainerState | None = None, *, mapped: Store | None = None, shared: Collection[str] = ()
    ) -> TrainerState:
        """Return a copy that later steps do not change. It shares the parameters that no step trains.

        Local steps start with a copy, so this also records the copied model as `mixed`. `into` is an old copy whose
        memory is reused, because allocating memory takes longer than copying. `mapped` is a finished copy of
        `store` in a file. The tensors named in `shared` are not copied.
        """
        old = {} if into is None or into.is_mapped else into.store
        store = mapped or Store(
            {name: one if name in shared else _copied(one, old.get(name)) for name, one in self.store.items()}
        )
        local = self.local.copied() if isinstance(self.local, LocalState) else self.local
        if not self.trained and self.gossip_step:
            self.mixed = store["x"]
        return TrainerState(
            store, local, self.gossip_step, self.steps, self.trained, self.loss, None, self.is_alone, bool(mapped)
        )

    def restore(self, before: TrainerState) -> None:
        """Return to a state from `copy`. That copy must not be used again."""
        self.store = _own_copy(before.store) if before.is_mapped else before.store
        self.restore_local(before)
        self.gossip_step = before.gossip_step
        self.steps = before.steps
        self.trained = before.trained
        self.loss = before.loss
        self.mixed = before.mixed
        self.is_alone = before.is_alone

    def restore_local(self, before: TrainerState) -> None:
        """Restore only the tensors that are not exchanged."""
        assert isinstance(self.local, LocalState), "a copy is never restored"
        self.local.load(before.local)


def _own_copy(mapped: Mapping[str, Tensor]) -> Store:
    """Copy tensors out of a mapped file. Those that may rest go straight to their place."""
    store = Store()
    for name, tensor in mapped.items():
        resting = vector_pool.resting(tensor) if name in RESTING else tensor
        store[name] = resting if vector_pool.is_resting(resting) else tensor.clone()
        vector_pool.release_files()
    return store


def _copied(tensor: Tensor, old: Tensor | None) -> Tensor:
    if old is None or old is tensor or vector_pool.is_resting(old):  # the last two were shared
        return vector_pool.lasting_copy(tensor)
    if (old.shape, old.dtype, old.device) != (tensor.shape, tensor.dtype, tensor.device):
        return tensor.clone()
    return old.copy_(tensor)


def checkpoint_file(state: TrainerState) -> TensorFile:
    """Return the content of a checkpoint; `state` must not change until it is written."""
    return tensor_file(checkpoint_tensors(state))


def checkpoint_tensors(state: TrainerState) -> dict[str, Tensor]:
    """Return the tensors of a checkpoint by their names in the file."""
    tensors = {STORE + name: tensor for name, tensor in state.store.items()}
    tensors |= {LOCAL + name: tensor for name, tensor in state.local.items()}
    tensors[_LOSS] = torch.tensor(state.loss, dtype=torch.float64)
    if state.trained and state.mixed is not None:
        tensors[MIXED] = state.mixed
    if state.is_alone:
        tensors[_ALONE] = torch.tensor(True)
    tensors[SORTED] = torch.tensor(True)
    return tensors


def is_large(state: TrainerState) -> bool:
    """Return whether a copy of `state` would take much main memory."""
    return _size_bytes(state) >= LARGE_STATE_BYTES


def lacks_memory(state: TrainerState) -> bool:
    """Return whether `state` is large, and main memory is too scarce for a copy."""
    return is_large(state) and not is_ample(state.store["x"].nbytes)


def _size_bytes(state: TrainerState) -> int:
    return sum(tensor.nbytes for tensor in state.store.values())


def load_checkpoint(snapshot: StoredSnapshot, state: TrainerState) -> bool:
    """Load `snapshot` into a fresh `state`, and return whether it has the `SORTED` mark.

    Raises `TrainerError` if it belongs to another model.
    """
    tensors = safetensors.torch.load_file(snapshot.path)
    x = state.store["x"]
    # Copy the tensors out of the mapped file, because the last bits of a sum depend on memory alignment.
    store = _own_copy({n.removeprefix(STORE): t for n, t in tensors.items() if n.startswith(STORE)})
    local = {name.removeprefix(LOCAL): t for name, t in tensors.items() if name.startswith(LOCAL)}
    assert isinstance(state.local, LocalState)
    fits = "x" in store and store["x"].shape == x.shape and state.local.fits(local)
    if not fits or _LOSS not in tensors:
        raise TrainerError(f"{snapshot.path} does not fit the task's model; has its code or a package changed?")
    header = snapshot.header
    mixed = tensors[MIXED].clone() if MIXED in tensors else None
    loss = float(tensors[_LOSS])
    state.restore(
        TrainerState(store, local, header.round, header.steps, header.trained, loss, mixed, _ALONE in tensors)
    )
    return SORTED in tensors


def load_personal_layers(path: Path, local: LocalState) -> None:
    """Load the file that a restore has left at `path`, if there is one. Raises `TrainerError` if it is unusable."""
    if not path.exists():
        return
    remedy = "To discard this site's personal layers, delete that file"
    try:
        saved = {name.removeprefix(LOCAL): tensor for name, tensor in safetensors.torch.load_file(path).items()}
    except (OSError, safetensors.SafetensorError) as error:
        raise TrainerError(f"{path} cannot be read ({error}); restore the backup again. {remedy}") from error
    if not local.fits(saved):
        raise TrainerError(f"{path} does not fit the task's model; has its code or a package changed? {remedy}")
    local.load(saved)


def _raise(error: StoreError) -> NoReturn:
    raise error


class CheckpointId(NamedTuple):
    """Identifies the state in a checkpoint."""

    gossip_step: int = 0
    trained: bool = False
    num_changes: int = 0


class CheckpointWriter:
    """Writes one trainer's snapshots and checkpoints into `config.folder`. `space` is the hash of its model's layout.

        mix ─▶ copy of the state ─▶ a thread writes the copy ──────────────────▶ `settled`
                      └─▶ the local steps of the next round meanwhile ─▶ snapshot ─┘

    So a checkpoint does not delay training, and a crash during the write loses only the newest mix. A snapshot is sent
    only after its starting state is on disk. Methods raise `StoreError` on disk errors, unless noted otherwise.

    The copy of a large state is the checkpoint's file itself, so the thread only hashes and flushes it.
    """

    def __init__(self, config: TrainConfig, space: bytes, *, on_progress: ProgressHook, on_notice: NoticeHook) -> None:
        self.clock: Callable[[], float] = time.monotonic
        self.saved = self.saved_before = CheckpointId()  # the newest checkpoint on disk, and the one before it
        self.every_s = config.train.checkpoint_every_s
        self.period = 1  # rounds; only the start of a multiple of them is saved
        self.duration_s = 0.0  # of the last checkpoint
        self.content: Callable[[TrainerState], TensorFile] = checkpoint_file  # not for `begin_with_copy`
        self.left_out: Collection[str] = ()  # the names in the store that the last `content` has not read
        self.reading: Mapping[str, Tensor] = {}  # the tensors of a store that the thread of `begin` may still read
        self._config = config
        self._space = space
        self._on_progress = on_progress
        self._snapshots = SnapshotStore(
            config.folder,
            max_bytes=config.max_bytes,
            keep=config.keep,
            on_damaged=lambda name, reason: on_notice("snapshot_damaged", f"{name}: {reason}"),
        )
        if num_removed := self._snapshots.clean():
            on_notice("unfinished_files_removed", f"{num_removed} that have no header or no tensors")
        self._in_memory: SnapshotStore | None = None
        if config.memory is not None:
            with contextlib.suppress(StoreError):  # the memory folder has filled up since the daemon started
                in_memory = SnapshotStore(config.memory / "snapshots", max_bytes=config.max_bytes, keep=config.keep)
                in_memory.clean()
                self._in_memory = in_memory
        self._thread: threading.Thread | None = None
        self._error = ""
        self._begun_s = -math.inf  # when the last checkpoint was started
        self._written_s = -math.inf  # when the newest checkpoint was completed

    def newest(self) -> StoredSnapshot | None:
        """Return the newest valid checkpoint. Raises `TrainerError` if it belongs to another swarm or model."""
        found = self._snapshots.newest_intact("checkpoint")
        if found is None:
            return None
        if found.header.swarm != self._config.swarm.hex():
            raise TrainerError(f"{self._config.folder} holds the model of another swarm; choose another `store.folder`")
        if found.header.space != self._space.hex():
            raise TrainerError(
                f"{found.path} does not fit the task's model; has its code or a package changed? "
                f"To discard the saved model, delete {self._config.folder}"
            )
        self.saved = CheckpointId(found.header.round, found.header.trained)
        self._written_s = self.clock() - max(0.0, time.time() - found.path.stat().st_mtime)
        return found

    def keep_sums(self, count: int) -> None:
        """Keep at least `count` further snapshots from now on, because a round writes one for each hop."""
        for store in filter(None, (self._snapshots, self._in_memory)):
            store.keep["snapshot"] = max(store.keep["snapshot"], self._config.keep + count)

    def make_room_within(self, count: int) -> None:
        """Remove old checkpoints, so that there are at most `count` with the next one. Never raises."""
        with contextlib.suppress(StoreError):  # the write reports a failing disk
            self._snapshots.prune(most_checkpoints=count - 1)

    def write_snapshot(self, content: TensorFile, state: TrainerState) -> StoredSnapshot:
        """Write a snapshot and hash its chunks. It goes to the memory folder if it fits, and to disk otherwise."""
        origin = self._origin(state)
        chunk_bytes = chunk_bytes_for(content.size_bytes)
        with heartbeats(self._on_progress, "writing"):
            if self._in_memory is not None and content.size_bytes <= MAX_BYTES:
                with contextlib.suppress(StoreError):
                    return self._in_memory.commit("snapshot", content, origin, chunk_bytes=chunk_bytes)
            return self._snapshots.commit("snapshot", content, origin, chunk_bytes=chunk_bytes)

    def copy(self, state: TrainerState, into: TrainerState | None, unchanged: Collection[str] = ()) -> TrainerState:
        """Return `state.copy(into)`. The copy of a large state is a file, if memory is scarce and the disk has room.

        The copy is rarely read, so it need not double the memory of the state. A file that is replaced within seconds
        seldom reaches the disk. The copy of a large state shares the `unchanged` tensors. It also shares the resting
        ones, because local steps never write them. Never raises for the disk.
        """
        if not is_large(state):
            return state.copy(into)
        unchanged = {*unchanged, *(name for name, tensor in state.store.items() if vector_pool.is_resting(tensor))}
        copied_bytes = sum(tensor.nbytes for name, tensor in state.store.items() if name not in unchanged)
        if copied_bytes >= state.store["x"].nbytes and lacks_memory(state):
            with contextlib.suppress(OSError), heartbeats(self._on_progress, "saving"):
                if shutil.disk_usage(self._config.folder).free >= FREE_STATES * _size_bytes(state):
                    return state.copy(mapped=copy_to_file(state.store, self._config.folder, unchanged))
        return state.copy(into, shared=unchanged)

    def begin_with_copy(self, state: TrainerState, into: TrainerState | None) -> TrainerState:
        """Start a checkpoint, and return a copy as `copy` does. `state` may change at once. Never raises for the disk.

        Long rounds each have a checkpoint. It serves as their copy, so a large state is written once a round.
        """
        self.wait()
        if is_large(state):
            content = checkpoint_file(state)
            with contextlib.suppress(StoreError), heartbeats(self._on_progress, "saving"):  # `begin` reports errors
                draft = self._draft(content, state)
                try:
                    with draft.path.open("rb") as file:
                        return state.copy(mapped=map_copies(state.store, file, content.layout, STORE))
                except OSError:
                    return state.copy(into)
                finally:
                    self._start(draft.commit, CheckpointId(state.gossip_step, state.trained, state.num_changes))
        copy = self.copy(state, into)
        self.begin(copy)
        return copy

    def begin_with_draft(self, state: TrainerState) -> None:
        """Write the bytes of a checkpoint, and commit them in a thread. `state` may change at once. Never raises."""
        self.wait()
        content = self.content(state)
        try:
            with heartbeats(self._on_progress, "saving"):
                draft = self._draft(content, state)
        except StoreError as error:
            self._start(partial(_raise, error), self.saved)
        else:
            self._start(draft.commit, CheckpointId(state.gossip_step, state.trained, state.num_changes))

    def is_due(self, state: TrainerState, *, is_over: bool) -> bool:
        """Return whether `state`, at the start of a round, needs a checkpoint.

        After the last round (`is_over`) every new state needs one, because it may be the final state.
        """
        config = self._config
        if is_over:
            return state.gossip_step > self.saved.gossip_step
        has_time = self.clock() - self._begun_s >= self.every_s
        is_in_turn = state.gossip_step // config.gossip_steps % self.period == 0
        return (
            has_time
            and is_in_turn
            and state.gossip_step - self.saved.gossip_step >= config.checkpoint_every_rounds * config.gossip_steps
        )

    def begin(self, state: TrainerState) -> None:
        """Start a thread that writes a checkpoint. `state` must not change until `wait` returns. Never raises."""
        self.wait()
        content, origin = self.content(state), self._origin(state)
        commit = partial(self._snapshots.commit, "checkpoint", content, origin, chunk_bytes=self._chunk_bytes(state))
        self.reading = {name: tensor for name, tensor in state.store.items() if name not in self.left_out}
        self._start(commit, CheckpointId(state.gossip_step, state.trained, state.num_changes))

    def _draft(self, content: TensorFile, state: TrainerState) -> Draft:
        origin, chunk_bytes = self._origin(state), self._chunk_bytes(state)
        return self._snapshots.draft(content.pieces(), content.size_bytes, origin, chunk_bytes=chunk_bytes)

    def _chunk_bytes(self, state: TrainerState) -> int:
        """Chunks can be hashed side by side."""
        return CHUNK_BYTES if is_large(state) else 0

    def _start(self, commit: Callable[[], StoredSnapshot], place: CheckpointId) -> None:
        self._begun_s = self.clock()

        def write() -> None:
            try:
                commit()
            except Exception as error:  # an exception in a thread would be lost
                self._error = describe_error(error)
                self._begun_s = -math.inf
            else:
                self._error, self._written_s = "", self.clock()
                self.duration_s = self._written_s - self._begun_s
                self.saved_before = self.saved
                self.saved = place
            self.reading = {}

        self._thread = threading.Thread(target=write, name="checkpoint")
        self._thread.start()

    def then(self, write: Callable[[], None]) -> None:
        """Call `write` in a thread after the running checkpoint, unless that fails. `wait` waits for both."""
        running = self._thread

        def write_later() -> None:
            if running is not None:
                running.join()
            if not self._error:
                write()
                self.duration_s = self.clock() - self._begun_s

        self._thread = threading.Thread(target=write_later, name="checkpoint")
        self._thread.start()

    @property
    def is_busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def wait(self) -> None:
        """Wait until the running write has ended. Never raises."""
        if self._thread is not None and self.is_busy:
            with heartbeats(self._on_progress, "saving"):
                self._thread.join()

    def settled(self) -> SavedCheckpoint | None:
        """Wait for the last started checkpoint, and return its result once. Later calls return None."""
        self.wait()
        thread = self._thread
        self._thread = None
        return None if thread is None else self.status()

    def status(self) -> SavedCheckpoint:
        """Return the newest checkpoint on disk, and the error of the last write."""
        age_s = self.clock() - self._written_s
        return SavedCheckpoint(self.saved.gossip_step, self._error, age_s if math.isfinite(age_s) else 0.0)

    def _origin(self, state: TrainerState) -> Origin:
        return Origin(self._config.swarm, self._space, state.gossip_step, state.steps, state.trained)
