"""A running device loads changed data, but never half-written files. Held-out samples stay held out."""

import contextlib
import random
import sys
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import trio

from peer.config.peer_file import DataSettings
from peer.core.timers import Backoff
from peer.errors import ConfigError
from peer.learning.new_data import WRITER_S, DataWatcher
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.net.transport import inline
from peer.status.notices import Notices
from peer.store.state_files import SUMMARY_FILE
from peer.system import file_changes as data_files
from peer.system.file_changes import stamps_of, version_of
from peer.train.client import data_requests, event_requests
from peer.train.client.data_requests import Reload
from peer.train.client.settings import TrainConfig
from peer.train.trainer.kinds import new_trainer
from tests.doubles.inline_executor import InlineExecutor
from tests.train.team import opened, team
from topology.registry import ComponentSpec

READER = """
from pathlib import Path
def rows(path):
    numbers = torch.tensor([int(line) for line in Path(path).read_text().split()])
    return numbers[:, None].expand(-1, 4) / 1000, numbers % 2
class Rows(Dataset):
    def __init__(self, path): self.x, self.y = rows(path)
    def __len__(self): return len(self.y)
    def __getitem__(self, place): return self.x[place], self.y[place]
"""
SHAPES = {
    "tensors": "def data(path): return rows(path)",
    "list": "def data(path): return list(zip(*rows(path)))",
    "dataset": "def data(path): return Rows(path)",
}
CUT = "1,2\n3,4\n5"
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="other systems do not report open files")


def lines(numbers: Iterable[int]) -> str:
    return "".join(f"{number}\n" for number in numbers)


def device(folder: Path, source: str = SHAPES["tensors"], **changes: object) -> tuple[TrainConfig, Path]:
    """Return the settings of a device with 100 samples, and its file."""
    file = folder / "rows.csv"
    file.write_text(lines(range(100)))
    return team(folder, READER + source, data=DataSettings(path=file), **changes), file


def on_disk(file: Path) -> str:
    return version_of(stamps_of([file]))


def split_of(trainer) -> tuple[set[int], set[int]]:
    sets = trainer.learner.oracle._sets
    train, held_out = ({round(1000 * float(x[0])) for x, _ in part} for part in (sets.train, sets.held_out))
    return train, held_out


@pytest.mark.parametrize("shape", SHAPES)
def test_samples_stay_in_their_set_when_the_file_grows_and_is_sorted_anew(shape, tmp_path):
    config, file = device(tmp_path, SHAPES[shape])
    trainer = opened(config)
    train, held_out = split_of(trainer)
    for numbers in (range(30), range(299, -1, -1)):  # samples that were missing for a while are known, too
        file.write_text(lines(numbers))
        data = trainer.do(Reload(on_disk(file))).data
    new_train, new_held_out = split_of(trainer)
    assert train < new_train
    assert held_out < new_held_out
    assert 15 <= len(new_held_out) <= 45
    assert (data.samples, data.held_out) == (len(new_train), len(new_held_out))
    restarted = new_trainer(config)
    assert restarted.open().data == data, "also its time"
    assert split_of(restarted) == (new_train, new_held_out)


def test_equal_samples_are_split_as_before_after_a_restart(tmp_path):
    config, file = device(tmp_path)
    file.write_text(lines([1, 2] * 50))
    assert opened(config).learner.oracle._sets.held_out.indices == opened(config).learner.oracle._sets.held_out.indices


def test_a_reload_keeps_model_and_optimizer_and_trains_on_all_samples(tmp_path):
    config, file = device(tmp_path, step=ComponentSpec("adam"))
    trainer = opened(config)
    steps = trainer.train(0).steps
    trainer.mix(0, 1, 0, [])
    before = trainer.learner.state.store.copied()
    file.write_text(lines(range(400)))
    samples = trainer.do(Reload(on_disk(file))).data.samples
    assert all(torch.equal(tensor, trainer.learner.state.store[name]) for name, tensor in before.items())
    assert trainer.train(1).steps - steps == -(-samples // config.batch_size) > 3 * steps


def test_a_file_that_changes_while_it_is_read_is_discarded(tmp_path):
    source = """
def data(path):
    found = rows(path)
    if len(found[1]) == 150:
        with open(path, "a") as file: file.write("150\\n")
    return found
"""
    config, file = device(tmp_path, source)
    trainer = opened(config)
    before = split_of(trainer)
    file.write_text(lines(range(150)))
    assert trainer.do(Reload(on_disk(file))) == data_requests.Reloaded()
    assert split_of(trainer) == before


def test_sliced_steps_are_repeated_with_the_new_data(tmp_path):
    config, file = device(tmp_path, protocol="pairs", algorithm=ComponentSpec("ad-psgd"))
    trainer = new_trainer(config)
    trainer.open()
    trainer.do(event_requests.BeginSteps(0, 0.0))
    assert not trainer.do(event_requests.ContinueSteps(0.0)).is_done
    file.write_text(lines(range(400)))
    samples = trainer.do(data_requests.Reload(on_disk(file))).data.samples
    assert not trainer.do(event_requests.FinishSteps(0.0)).is_known
    trainer.do(event_requests.BeginSteps(0, 0.0))
    trainer.do(event_requests.ContinueSteps(1e9))
    assert trainer.do(event_requests.FinishSteps(1.0)).steps == -(-samples // config.batch_size)


@on_linux
def test_a_trainer_that_starts_waits_for_the_writer(tmp_path, monkeypatch):
    config, file = device(tmp_path)
    monkeypatch.setattr(data_files, "RECENT_S", 1e6)
    with file.open("a") as writer:

        def finish(stage: str, *_: int) -> None:
            if stage.startswith("waiting") and not writer.closed:
                writer.write(lines(range(100, 200)))
                writer.close()

        data = new_trainer(config, on_progress=finish).open().data
    assert data.samples + data.held_out == 200


@pytest.mark.parametrize("is_updated", [False, True])
def test_a_start_compares_the_data_with_that_of_the_last_run(tmp_path, is_updated):
    config, file = device(tmp_path)
    assert not opened(config).learner.data.status.notices
    file.write_text(CUT)
    with pytest.raises(ConfigError, match="csv ends in the middle of a line"):
        opened(config)
    if is_updated:
        (config.folder / SUMMARY_FILE).unlink()
    file.write_text(lines(range(30)))
    for _ in range(2):
        (notice,) = opened(config).learner.data.status.notices
        assert "training samples" in notice.says
    file.write_text(lines(range(35)))
    assert not opened(config).learner.data.status.notices


def test_a_start_loads_a_whole_file_without_a_last_line_break(tmp_path):
    config, file = device(tmp_path)
    opened(config)
    file.write_text(lines(range(120)).rstrip())
    data = opened(config).learner.data.status
    assert data.samples + data.held_out == 120
    assert "rows.csv has lost its last line break" in data.notices[0].says


def test_a_link_to_missing_data_is_named_for_any_reader(tmp_path):
    (tmp_path / "2024").symlink_to(tmp_path / "unplugged")
    (notice,) = opened(team(tmp_path, "def data(path): return pairs()")).learner.data.status.notices
    assert f"{tmp_path}/2024 (No such file" in notice.says


def test_a_folder_changes_only_with_its_data(tmp_path):
    folder = tmp_path / "scans [2026]"
    for name in ("cats/a.png", "state/log", ".git/index", "cats/.b.png.rsync", "cats/c.png.part"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("x")
    assert list(stamps_of([folder], folder / "state")) == [str(folder / "cats/a.png")]
    assert list(stamps_of([tmp_path / "*/cats/*.png"])) == [str(folder / "cats/a.png")]


@contextlib.asynccontextmanager
async def watched(folder: Path) -> AsyncIterator[SimpleNamespace]:
    config, file = device(folder)
    supervisor = TrainerSupervisor(InlineExecutor(config), restart=Backoff(1.0, 1.0), rng=random.Random(1))
    await supervisor.open()
    notices, reloads = Notices(), []
    watch = DataWatcher(config.data, config.folder, notices, inline, lambda: reloads.append(trio.current_time()))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run, supervisor)
        await trio.sleep(600)
        yield SimpleNamespace(
            file=file,
            reloads=reloads,
            progress=supervisor.progress,
            rows=lambda: supervisor.progress.opened.samples + supervisor.progress.opened.data.held_out,
            says=lambda: " ".join(notice.says for notice in notices.all()),
        )
        nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def _looks_at_a_steady_pace(monkeypatch):
    monkeypatch.setattr("peer.learning.new_data.IDLE_FACTOR", 0)


async def test_a_file_is_loaded_once_after_it_has_stopped_growing(tmp_path, autojump_clock):
    async with watched(tmp_path) as one:
        for end in range(110, 210, 10):
            one.file.write_text(lines(range(end)))
            await trio.sleep(20)
            assert one.rows() == 100
        await trio.sleep(20)
        assert one.rows() == 200
        await trio.sleep(600)
        assert (len(one.reloads), one.says()) == (1, "")


@on_linux
async def test_a_file_that_is_open_for_writing_waits_but_not_forever(tmp_path, autojump_clock):
    async with watched(tmp_path) as one:
        with one.file.open("a", buffering=1) as writer:
            writer.write(lines(range(100, 150)))
            await trio.sleep(600)
            assert one.rows() == 100
            assert "for writing" in one.says()
        await trio.sleep(10)
        assert (one.rows(), one.says()) == (150, "")
        with one.file.open("a", buffering=1) as writer:
            writer.write(lines(range(150, 160)))
            await trio.sleep(WRITER_S + 20)
            assert one.rows() == 160


@pytest.mark.parametrize(("content", "says"), [(CUT, "middle of a line"), ("1\nx\n", "'x"), (None, "rows.csv")])
async def test_training_continues_with_the_earlier_samples_until_the_file_is_good(
    content, says, tmp_path, autojump_clock
):
    async with watched(tmp_path) as one:
        one.file.unlink()
        if content is not None:
            one.file.write_text(content)
        await trio.sleep(2 * WRITER_S)
        assert (one.rows(), one.reloads, one.progress.num_crashes) == (100, [], 0)
        assert says in one.says()
        one.file.write_text(lines(range(200)))
        await trio.sleep(40)
        assert (one.rows(), one.says()) == (200, "")


async def test_a_reload_loads_a_whole_file_without_a_last_line_break(tmp_path, autojump_clock):
    async with watched(tmp_path) as one:
        one.file.write_text(lines(range(120)).rstrip())
        await trio.sleep(60)
        assert (one.rows(), one.says()) == (120, "")


async def test_new_data_after_the_last_round_is_reported_until_rounds_are_added(tmp_path, autojump_clock):
    async with watched(tmp_path) as one:
        one.progress.state = "done"
        one.file.write_text(lines(range(200)))
        await trio.sleep(600)
        assert "all rounds are done" in one.says()
        one.progress.state = "training"
        await trio.sleep(10)
        assert (one.rows(), one.says()) == (200, "")
