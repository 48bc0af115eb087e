"""What every executor promises, whether the trainer runs in the calling task or in a process of its own."""

import os
import signal
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import msgspec
import numpy as np
import pytest
import safetensors.numpy
import trio

from peer.config.peer_file import DataSettings
from peer.errors import StoreError, TrainerError
from peer.store.snapshots import SnapshotStore
from peer.train.client.process import ProcessExecutor
from peer.train.client.requests import (
    Adopt,
    AverageModels,
    CheckSnapshot,
    Executor,
    Mix,
    Mixed,
    Save,
    SavedCheckpoint,
    SnapshotWritten,
    Train,
    TrainFrom,
    WriteSnapshot,
)
from peer.train.client.settings import TrainConfig
from tests.doubles.inline_executor import InlineExecutor
from tests.train.forked import fork_trainers
from tests.train.samples import digits, manifest_of, slot_of, values, without_age
from tests.waiting import OTHERS_GUARD_S
from topology.registry import ComponentSpec

KINDS = ["inline", pytest.param("process", marks=pytest.mark.processes)]
New = Callable[[TrainConfig], Executor]


def make(kind: str, config: TrainConfig) -> Executor:
    return InlineExecutor(config) if kind == "inline" else ProcessExecutor(config)


@pytest.fixture(params=KINDS)
async def new(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[New]:
    """Makes executors of one kind; all are closed at the end."""
    fork_trainers(monkeypatch)
    async with AsyncExitStack() as stack:

        def new(config: TrainConfig) -> Executor:
            executor = make(request.param, config)
            stack.push_async_callback(executor.aclose)
            return executor

        with trio.fail_after(OTHERS_GUARD_S):
            yield new


async def kill(executor: Executor) -> None:
    """End it as a power failure would: nothing is saved."""
    if isinstance(executor, ProcessExecutor):
        assert executor.pid is not None
        os.kill(executor.pid, signal.SIGKILL)
        with pytest.raises(TrainerError, match="killed by signal 9"):
            await executor.do(Mix(99, 100, 0))
    else:
        assert isinstance(executor, InlineExecutor)
        executor._trainer = None


async def rounds(executor: Executor, first: int, last: int) -> list[bytes]:
    """Train alone; the hashes of the snapshots."""
    hashes = []
    for number in range(first, last):
        hashes.append((await executor.do(Train(number))).sha256)
        await executor.do(Mix(number, number + 1, 0))
    return hashes


async def test_opens_at_the_beginning(new: New, tmp_path: Path) -> None:
    opened = await new(digits(tmp_path)).open()
    assert (opened.round, opened.steps, opened.resumed) == (0, 0, False)
    assert opened.width == 64 * 16 + 16 + 16 * 10 + 10
    assert opened.samples == 325
    assert len(opened.space) == 32
    assert opened.device == "cpu"
    assert 0 <= opened.accuracy < 0.3


async def test_a_round_learns_and_leaves_a_sound_snapshot(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path, data=DataSettings()))
    opened = await executor.open()
    trained = await executor.do(Train(0))
    assert trained.size_bytes == opened.model_bytes == trained.path.stat().st_size
    assert trained.steps == -(-opened.samples // 32)
    assert values(trained.path).shape == (opened.width,)
    found = SnapshotStore(tmp_path, max_bytes=1 << 30).newest_intact("snapshot")
    assert found is not None
    assert (found.path, found.header.sha256) == (trained.path, trained.sha256.hex())
    mixed = await executor.do(Mix(0, 1, 0))
    assert (mixed.round, mixed.num_mixed, mixed.disagreement, mixed.saved) == (1, 0, 0.0, None)
    assert mixed.accuracy == trained.accuracy
    for number in range(1, 6):
        trained = await executor.do(Train(number))
        await executor.do(Mix(number, number + 1, 0))
    assert trained.accuracy > 0.85
    assert trained.steps == 6 * -(-1300 // 32)


async def test_asking_twice_for_a_round_trains_once(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path))
    await executor.open()
    first, second = await executor.do(Train(0)), await executor.do(Train(0))
    assert first.sha256 == second.sha256
    assert first.steps == second.steps


async def test_other_settings_are_taken_on_as_after_a_restart(new: New, tmp_path: Path) -> None:
    """To the bit; only how data is read makes a trainer open anew."""
    later = []
    for name in ("goes-on", "restarts"):
        executor = new(digits(tmp_path / name))
        await executor.open()
        await rounds(executor, 0, 2)
        if name == "restarts":
            await executor.aclose()
        executor.configure({"step": ComponentSpec("sgd", {"lr": 0.02}), "total_rounds": 50})
        opened = await executor.open()
        assert (opened.round, opened.resumed) == (2, True)
        assert opened.saved is not None
        later.append(await rounds(executor, 2, 4))
        executor.configure({"batch_size": 64})
        assert (await executor.open()).round == 4
        if isinstance(executor, ProcessExecutor):
            assert executor.num_starts == {"goes-on": 2, "restarts": 3}[name]
    assert later[0] == later[1]


async def test_mixing_is_metropolis_averaging(new: New, tmp_path: Path) -> None:
    one, two = new(digits(tmp_path / "one")), new(digits(tmp_path / "two", 1))
    opened = [await one.open(), await two.open()]
    assert opened[0].space == opened[1].space
    assert opened[0].accuracy == opened[1].accuracy, "one initial model for all"
    trained = [await one.do(Train(0)), await two.do(Train(0))]
    assert trained[0].sha256 != trained[1].sha256
    slots = [slot_of(opened[1], trained[1], 0, author=b"b", degree=3)]
    mixed = await one.do(Mix(0, 1, 1, tuple(slots)))
    x, v = (values(t.path).astype(np.float64) for t in trained)
    assert mixed.disagreement == pytest.approx(np.linalg.norm(v - x) / np.linalg.norm(x))
    await one.aclose()
    checkpoint = SnapshotStore(tmp_path / "one", max_bytes=1 << 30).newest_intact("checkpoint")
    assert checkpoint is not None
    after = safetensors.numpy.load_file(checkpoint.path)["store.x"][0]
    np.testing.assert_allclose(after, x + (v - x) / (1 + 3), rtol=1e-6, atol=1e-7)


async def test_mixing_identical_models_is_identity(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path))
    opened = await executor.open()
    trained = await executor.do(Train(0))
    slots = [slot_of(opened, trained, 0, author=bytes([author]), degree=4) for author in range(4)]
    mixed = await executor.do(Mix(0, 1, 4, tuple(slots)))
    assert (mixed.num_mixed, mixed.disagreement, mixed.accuracy) == (4, 0.0, trained.accuracy)
    await executor.aclose()
    checkpoint = SnapshotStore(tmp_path, max_bytes=1 << 30).newest_intact("checkpoint")
    assert checkpoint is not None
    np.testing.assert_array_equal(safetensors.numpy.load_file(checkpoint.path)["store.x"][0], values(trained.path))


async def test_a_newcomer_goes_on_where_the_swarm_is(new: New, tmp_path: Path) -> None:
    member, newcomer = new(digits(tmp_path / "member")), new(digits(tmp_path / "newcomer", 1))
    opened = await member.open()
    await rounds(member, 0, 5)
    trained = await member.do(Train(5))
    await newcomer.open()
    manifest = slot_of(opened, trained, 5, author=b"m", degree=0).manifest
    assert (await newcomer.do(CheckSnapshot(trained.path, manifest))).reason == ""
    adopted = await newcomer.do(Adopt(trained.path, 6))
    assert (adopted.round, adopted.accuracy, without_age(adopted.saved)) == (6, trained.accuracy, SavedCheckpoint(6))
    assert (await newcomer.do(WriteSnapshot())).sha256 == trained.sha256, "its model, to the bit"
    await kill(newcomer)
    again = await newcomer.open()
    assert (again.round, again.resumed, again.accuracy) == (6, True, trained.accuracy)
    await newcomer.do(Train(6))


async def test_a_model_that_was_trained_is_not_replaced(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path))
    await executor.open()
    trained = await executor.do(Train(0))
    with pytest.raises(TrainerError, match="trained"):
        await executor.do(Adopt(trained.path, 6))


async def test_once_the_rounds_are_over_it_is_and_for_good(new: New, tmp_path: Path) -> None:
    """All may then take the mean of all; who is killed after that still has it."""
    executor = new(digits(tmp_path, total_rounds=1))
    await executor.open()
    initial = await executor.do(WriteSnapshot())
    trained = await executor.do(Train(0))
    await executor.do(Mix(0, 1, 0))
    mean = await executor.do(AverageModels((initial.path, trained.path)))
    adopted = await executor.do(Adopt(mean.path, 1))
    assert (adopted.accuracy, without_age(adopted.saved)) == (mean.accuracy, SavedCheckpoint(1))
    await kill(executor)
    await executor.open()
    assert (await executor.do(WriteSnapshot())).sha256 == mean.sha256


async def exchange(
    kind: str, folder: Path, order: int, after_first: Callable[[], None] = lambda: None
) -> tuple[list[SnapshotWritten], list[Mixed]]:
    """Three peers, complete graph, three rounds; `order` is that in which the models arrive."""
    all_trained: list[SnapshotWritten] = []
    all_mixed: list[Mixed] = []
    peers = [make(kind, digits(folder / str(index), index, local_epochs=2)) for index in range(3)]
    try:
        opened = [await peers[0].open()]
        after_first()
        opened += [await peer.open() for peer in peers[1:]]
        for number in range(3):
            trained = [await peer.do(Train(number)) for peer in peers]
            slots = [slot_of(opened[i], trained[i], number, author=bytes([i]), degree=2) for i in range(3)]
            for index, peer in enumerate(peers):
                others = [slot for slot in slots if slot.manifest.author != bytes([index]) * 32]
                all_mixed.append(await peer.do(Mix(number, number + 1, 2, tuple(others[::order]))))
            all_trained += trained
    finally:
        for peer in peers:
            await peer.aclose()
    return all_trained, all_mixed


async def test_both_kinds_give_the_same_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first trainer process is a new Python. The other two are forked, which is faster."""
    with trio.fail_after(OTHERS_GUARD_S):
        inline = await exchange("inline", tmp_path / "inline", 1)
        process = await exchange("process", tmp_path / "process", -1, lambda: fork_trainers(monkeypatch))
    assert [t.sha256 for t in inline[0]] == [t.sha256 for t in process[0]]
    ours, theirs = ([msgspec.structs.replace(one, saving_s=0.0) for one in kind[1]] for kind in (inline, process))
    assert ours == theirs
    assert len({t.sha256 for t in inline[0]}) == 9


async def test_a_clean_stop_at_any_point_changes_no_bit(new: New, tmp_path: Path) -> None:
    whole = new(digits(tmp_path / "whole"))
    await whole.open()
    expected = await rounds(whole, 0, 4)

    config = digits(tmp_path / "stopped", checkpoint_every_rounds=100)
    executor = new(config)
    await executor.open()
    found = await rounds(executor, 0, 2)
    await executor.aclose()
    await executor.aclose()
    executor = new(config)
    opened = await executor.open()
    assert (opened.round, opened.steps, opened.resumed) == (2, 22, True)
    trained = await executor.do(Train(2))
    await executor.aclose()  # between train and mix
    executor = new(config)
    opened = await executor.open()
    assert (opened.round, opened.steps) == (2, 33)
    again = await executor.do(Train(2))
    assert (again.sha256, again.loss, again.steps) == (trained.sha256, trained.loss, trained.steps)
    await executor.do(Mix(2, 3, 0))
    found += [again.sha256, *await rounds(executor, 3, 4)]
    assert found == expected


async def test_a_kill_resumes_from_the_newest_checkpoint(new: New, tmp_path: Path) -> None:
    whole = new(digits(tmp_path / "whole"))
    await whole.open()
    expected = await rounds(whole, 0, 5)

    executor = new(digits(tmp_path / "killed", checkpoint_every_rounds=2))
    await executor.open()
    found = await rounds(executor, 0, 3)
    await executor.do(Train(3))
    await kill(executor)
    opened = await executor.open()
    assert (opened.round, opened.resumed) == (2, True)
    assert await rounds(executor, 2, 5) == expected[2:]
    assert found == expected[:3]


async def test_mixing_after_a_kill_redoes_the_steps_that_were_published(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path))
    opened = await executor.open()
    await rounds(executor, 0, 1)
    trained = await executor.do(Train(1))
    await kill(executor)
    await executor.open()
    mixed = await executor.do(Mix(1, 2, 1, (slot_of(opened, trained, 1),)))
    assert mixed.disagreement == 0.0, "it stands where it had published"
    assert mixed.accuracy == trained.accuracy


async def test_a_damaged_checkpoint_costs_a_round(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path))
    await executor.open()
    expected = await rounds(executor, 0, 3)
    await executor.aclose()
    newest = SnapshotStore(tmp_path, max_bytes=1 << 30).newest_intact("checkpoint")
    assert newest is not None
    data = bytearray(newest.path.read_bytes())
    data[-1] ^= 1
    newest.path.write_bytes(data)
    executor = new(digits(tmp_path))
    opened = await executor.open()
    assert opened.round == 2
    assert await rounds(executor, 2, 3) == expected[2:]


async def test_rounds_may_be_skipped(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path))
    await executor.open()
    await executor.do(Train(0))
    mixed = await executor.do(Mix(0, 7, 0))
    assert mixed.round == 7
    await executor.do(Train(7))
    await executor.aclose()
    executor = new(digits(tmp_path))
    assert (await executor.open()).round == 7


def snapshot_bytes(vector: np.ndarray[tuple[int], np.dtype[np.float32]]) -> bytes:
    return safetensors.numpy.save({"x": vector})


def hostile(width: int) -> dict[str, tuple[bytes, str]]:
    vector = np.full(width, 0.01, dtype=np.float32)
    nan, inf, huge, far = vector.copy(), vector.copy(), vector.copy(), vector.copy()
    nan[-1] = np.nan
    inf[width // 2] = -np.inf
    huge[:] = np.finfo(np.float32).max
    far[0] = 1000.0
    sound = snapshot_bytes(vector)
    return {
        "sound": (sound, ""),
        "nan": (snapshot_bytes(nan), "not_finite"),
        "inf": (snapshot_bytes(inf), "not_finite"),
        "huge": (snapshot_bytes(huge), "norm_too_large"),
        "far": (snapshot_bytes(far), "norm_too_large"),
        "one entry less": (snapshot_bytes(vector[1:]), "wrong_shape"),
        "matrix": (safetensors.numpy.save({"x": vector.reshape(2, -1)}), "wrong_shape"),
        "double": (safetensors.numpy.save({"x": vector.astype(np.float64)}), "wrong_shape"),
        "integers": (safetensors.numpy.save({"x": np.zeros(width, dtype=np.int32)}), "wrong_shape"),
        "other name": (safetensors.numpy.save({"y": vector}), "bad_file"),
        "cut": (sound[:-4], "bad_file"),
        "header of 8 GB": (struct.pack("<Q", 8 << 30) + sound[8:], "bad_file"),
        "garbage": (os.urandom(4000), "bad_file"),
        "empty": (b"", "bad_file"),
        "pickle": (b"\x80\x04\x95cposix\nsystem\n", "bad_file"),
    }


async def test_admission(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path / "state"))
    opened = await executor.open()
    manifest = manifest_of(opened, await executor.do(Train(0)), 0)
    verdicts = {}
    files = hostile(opened.width)
    for name, (content, _) in files.items():
        path = tmp_path / "received"
        path.write_bytes(content)
        verdicts[name] = (await executor.do(CheckSnapshot(path, manifest))).reason
    assert verdicts == {name: reason for name, (_, reason) in files.items()}


@asynccontextmanager
async def filled(folder: Path) -> AsyncIterator[None]:
    """No free byte on the disk of `folder`."""
    ballast = folder / "ballast"
    with ballast.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(b"\0" * 4096)
        except OSError:
            pass
    yield
    ballast.unlink()


async def test_a_full_disk_loses_nothing_but_the_file(new: New, small_disk: Path) -> None:
    executor = new(digits(small_disk / "state", keep=1, checkpoint_every_rounds=2))
    opened = await executor.open()
    first = await executor.do(Train(0))
    await executor.do(Mix(0, 1, 0))
    async with filled(small_disk):
        with pytest.raises(StoreError, match="the disk is full"):
            await executor.do(Train(1))
        mixed = await executor.do(Mix(1, 2, 1, (slot_of(opened, first, 0),)))
        assert mixed.num_mixed == 1
        with pytest.raises(StoreError, match="the disk is full"):
            await executor.do(Train(2))
        saved = (await executor.do(Mix(2, 3, 0))).saved
        assert (saved.round, "the disk is full" in saved.error) == (0, True)
        for request in (Train(3), Save()):  # `Save` waits for the background write, which must meet the full disk
            with pytest.raises(StoreError, match="the disk is full"):
                await executor.do(request)
    assert (await executor.do(Train(3))).steps == 4 * first.steps
    await executor.do(Mix(3, 4, 0))
    assert without_age((await executor.do(Train(4))).saved) == SavedCheckpoint(4)


async def test_too_small_a_bound_is_said_not_exceeded(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path, max_bytes=2000))
    await executor.open()
    with pytest.raises(StoreError, match=r"store\.max_bytes"):
        await executor.do(Train(0))
    await executor.do(Mix(0, 1, 0))
    mixed = await executor.do(Mix(1, 2, 0))
    assert mixed.saved is not None
    assert "store.max_bytes" in mixed.saved.error
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 2000


WRONG: list[tuple[dict[str, object], str]] = [
    ({"task": ComponentSpec("digits-mpl")}, "did you mean 'digits-mlp'"),
    ({"task": ComponentSpec("digits-mlp", {"hiden": 3})}, "has no parameter 'hiden'"),
    ({"step": ComponentSpec("sgd", {"lr": "fast"})}, "lr"),
    ({"mixer": ComponentSpec("median-of-none")}, "unknown mixer"),
    ({"device": "cuda:99"}, "torch finds"),
    ({"plugins": (Path("/absent/task.py"),)}, "no such Python file"),
]


@pytest.mark.parametrize(("changes", "message"), WRONG, ids=[message for _, message in WRONG])
async def test_what_cannot_be_set_up_is_one_plain_line(
    tmp_path: Path, changes: dict[str, object], message: str
) -> None:
    with pytest.raises(TrainerError, match=message) as caught:
        await InlineExecutor(digits(tmp_path, **changes)).open()
    assert "\n" not in str(caught.value)


async def test_a_failed_open_can_be_tried_again(new: New, tmp_path: Path) -> None:
    blocked = tmp_path / "state"
    blocked.write_text("a file where the folder should be")
    executor = new(digits(blocked))
    for _ in range(2):
        with pytest.raises(TrainerError, match="cannot use"):
            await executor.open()
    blocked.unlink()
    assert (await executor.open()).round == 0


async def test_the_model_of_another_swarm_or_task_is_not_taken(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path))
    await executor.open()
    await rounds(executor, 0, 1)
    await executor.aclose()
    with pytest.raises(TrainerError, match="another swarm"):
        await new(digits(tmp_path, swarm=b"t" * 32)).open()
    with pytest.raises(TrainerError, match=r"does not fit"):
        await new(digits(tmp_path, task=ComponentSpec("digits-mlp", {"hidden": 8}))).open()


async def test_closing_before_opening_is_nothing(new: New, tmp_path: Path) -> None:
    await new(digits(tmp_path)).aclose()
    assert list(tmp_path.iterdir()) == []


async def test_trains_from_any_model_however_often_that_was_cancelled(new: New, tmp_path: Path) -> None:
    """What a sampled peer does depends on the model it is sent and on the round, not on what it did before."""
    author, sampled, other = (
        new(digits(tmp_path / "author", 1)),
        new(digits(tmp_path / "a")),
        new(digits(tmp_path / "b")),
    )
    for executor in (author, sampled, other):
        await executor.open()
    start = (await author.do(Train(0))).path
    expected = await sampled.do(TrainFrom(start, 5))
    assert expected.steps > 0

    await other.do(Train(0))
    with trio.move_on_after(0.0):
        await other.do(TrainFrom(start, 4))
    found = await other.do(TrainFrom(start, 5))
    assert found.sha256 == expected.sha256
    assert found.path.read_bytes() != start.read_bytes()


async def test_averages_models_and_keeps_its_own(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path / "a"))
    await executor.open()
    own = (await executor.do(Train(0))).sha256
    paths = []
    for index in (1, 2, 3):
        author = new(digits(tmp_path / str(index), index))
        await author.open()
        paths.append((await author.do(Train(0))).path)
    mean = await executor.do(AverageModels(tuple(paths)))
    stacked = np.stack([values(path) for path in paths]).astype(np.float64)
    assert np.array_equal(values(mean.path), stacked.mean(axis=0).astype(np.float32))
    assert 0.0 < mean.accuracy <= 1.0
    assert (await executor.do(WriteSnapshot())).sha256 == own
