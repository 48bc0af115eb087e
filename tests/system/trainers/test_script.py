"""A training script of a team as the trainer: `murmuration.join`, the local steps of its loop, and its life."""

import shutil
from pathlib import Path

import msgspec
import pytest
import torch
import trio

import murmuration
from peer.config.peer_file import PeerFile, StoreSettings, TrainSettings
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.errors import TrainerError
from peer.inference.model import load_model
from peer.script.process import as_one_module
from peer.train.client.event_requests import BeginSteps, ContinueSteps, Evaluate, Evaluated, FinishSteps
from peer.train.client.notices import LATER_JOIN, UNFITTED_SCRIPT, UNMIXED
from peer.train.client.requests import AverageModels, Mix, SnapshotWritten, Train, TrainFrom, WriteSnapshot
from peer.train.client.script_executor import ScriptExecutor
from peer.train.client.settings import TrainConfig
from tests.train.forked import fork_trainers
from tests.train.samples import SWARM, slot_of, values, without_age
from tests.waiting import OTHERS_GUARD_S, until
from tests.wording import mentions
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes
SCRIPTS = Path(__file__).parents[2] / "train" / "scripts"
STEPS = 5


@pytest.fixture(autouse=True)
def _fork(monkeypatch: pytest.MonkeyPatch) -> None:
    import torch._dynamo  # noqa: F401  optimizers need it: imported once, before anything is forked

    fork_trainers(monkeypatch)


def config(folder: Path, **changes: object) -> TrainConfig:
    made = TrainConfig(swarm=SWARM, seed=1, node="a", task=ComponentSpec("script"), folder=folder, local_steps=STEPS)
    return msgspec.structs.replace(made, **changes)


class Device(ScriptExecutor):
    """A device with the script, which keeps what was printed."""

    def __init__(self, folder: Path, script: str = "line.py", **changes: object) -> None:
        self.lines: list[str] = []
        self.notices: list[tuple[str, str]] = []
        super().__init__(
            config(folder, **changes),
            script=["python", str(SCRIPTS / script)],
            on_line=self.lines.append,
            on_notice=self._note,
        )

    def _note(self, event: str, detail: str) -> None:
        if event != UNFITTED_SCRIPT:  # the default settings always cause it
            self.notices.append((event, detail))

    async def rounds(self, begin: int, end: int) -> list[SnapshotWritten]:
        """Alone."""
        done = []
        for number in range(begin, end):
            done.append(await self.do(Train(number)))
            await self.do(Mix(number, number + 1, 0))
        return done

    async def last_line(self) -> str:
        """End the rounds, and return the line that the script prints at its end."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.over)
            await until(lambda: any(line.startswith("final") for line in self.lines), within_s=OTHERS_GUARD_S)
            nursery.cancel_scope.cancel()
        return next(line for line in self.lines if line.startswith("final"))


async def test_the_scripts_loop_does_the_local_steps(tmp_path: Path) -> None:
    device = Device(tmp_path)
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await device.open()
        assert (opened.samples, opened.round, opened.resumed) == (24, 0, False)
        done = await device.rounds(0, 4)
        assert [trained.steps for trained in done] == [5, 10, 15, 20]
        assert done[-1].loss < done[0].loss
        assert opened.accuracy < done[0].accuracy < done[-1].accuracy
        await device.aclose()
    assert device.lines == [], "nothing after the block: the rounds were not over"


async def test_the_weights_of_a_script_fit_its_model(tmp_path: Path) -> None:
    peer = PeerFile(store=StoreSettings(folder=tmp_path))
    swarm = SwarmFile(name="lab", task=ComponentSpec("script"))
    device = Device(tmp_path / "snapshots", swarm=swarm_id(swarm))
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        trained = values((await device.rounds(0, 2))[-1].path)
        await device.aclose()
    model = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
    stored = load_model(peer, swarm)
    model.load_state_dict(stored.model.state_dict())
    assert stored.round == 2
    assert stored.space.flatten(model).tolist() == trained.tolist()


async def test_who_is_killed_in_the_middle_ends_as_who_was_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole, killed = Device(tmp_path / "whole"), Device(tmp_path / "killed")
    with trio.fail_after(OTHERS_GUARD_S):
        await whole.open()
        expected = await whole.rounds(0, 4)
        await whole.aclose()
        monkeypatch.setenv("FAULT", "SIGKILL:12")
        await killed.open()
        await killed.rounds(0, 2)
        with pytest.raises(TrainerError, match=r"^trainer train: line.py killed by signal 9"):
            await killed.do(Train(2))
        monkeypatch.delenv("FAULT")
        again = await killed.open()
        assert again.round in (1, 2), "the newest checkpoint is written beside the steps"
        assert (again.steps, again.resumed) == (STEPS * again.round, True)
        found = await killed.rounds(again.round, 4)
        await killed.aclose()
    assert [trained.sha256 for trained in found] == [trained.sha256 for trained in expected[again.round :]]


async def test_after_the_last_round_the_script_goes_on_with_the_final_model(tmp_path: Path) -> None:
    device = Device(tmp_path)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        last = (await device.rounds(0, 2))[-1]
        assert await device.last_line() == f"final {last.accuracy:.6f} after 9 steps"
        assert (await device.do(WriteSnapshot())).sha256 == last.sha256, "it stays for those who want its model"
        await device.aclose()
        assert (await device.open()).round == 2
        await device.aclose()


async def test_a_sampled_script_trains_from_the_model_it_is_sent(tmp_path: Path) -> None:
    """However often that was begun and given up."""
    author, sampled = Device(tmp_path / "author"), Device(tmp_path / "sampled", local_steps=300)
    with trio.fail_after(OTHERS_GUARD_S):
        await author.open()
        start = (await author.rounds(0, 2))[-1]
        await author.aclose()
        await sampled.open()
        expected = await sampled.do(TrainFrom(start.path, 5))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sampled.do, TrainFrom(start.path, 6))
            await until(lambda: sampled.progress is not None and 0 < sampled.progress.done < 300)
            nursery.cancel_scope.cancel()
        again = await sampled.do(TrainFrom(start.path, 6))
        mean = await sampled.do(AverageModels((start.path,)))
        await sampled.aclose()
    assert expected.loss < start.loss
    assert (again.sha256, again.steps) == (expected.sha256, 600)
    assert (mean.sha256, mean.accuracy) == (start.sha256, start.accuracy)


async def test_a_round_without_exchange_has_its_local_steps(tmp_path: Path) -> None:
    device = Device(tmp_path)
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await device.open()
        mixed = await device.do(Mix(0, 1, 0))
        assert mixed.accuracy > opened.accuracy
        assert (await device.do(Train(1))).steps == 2 * STEPS
        await device.aclose()


@pytest.mark.parametrize(("protocol", "algorithm"), [("pairs", "ad-psgd"), ("pushes", "push-sum")])
async def test_exchanges_may_come_between_the_steps_of_a_script(tmp_path: Path, protocol: str, algorithm: str) -> None:
    """And see its model as it was before them."""
    finished = []
    with trio.fail_after(OTHERS_GUARD_S):
        for name, budget_s in (("at once", 1e6), ("in slices", 0.0)):
            device = Device(tmp_path / name, protocol=protocol, algorithm=ComponentSpec(algorithm))
            opened = await device.open()
            for number in range(2):
                await device.do(BeginSteps(number, 0.0))
                slices = 1
                while not (await device.do(ContinueSteps(budget_s))).is_done:
                    assert await device.do(Evaluate()) == Evaluated(
                        finished[-1].accuracy if number else opened.accuracy
                    )
                    slices += 1
                assert slices == (1 if budget_s else STEPS)
                done = await device.do(FinishSteps(0.0))
                finished.append(msgspec.structs.replace(done, saved=without_age(done.saved)))
            await device.aclose()
    assert [one.steps for one in finished] == [5, 10, 5, 10]
    assert finished[:2] == finished[2:]
    assert finished[0].loss > finished[1].loss


async def test_differences_of_a_scripts_model_are_sent_too(tmp_path: Path) -> None:
    device = Device(tmp_path, algorithm=ComponentSpec("choco"))
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await device.open()
        first, second = await device.rounds(0, 2)
        await device.aclose()
        assert (await device.open()).initial == opened.initial, "the one that all began with"
        await device.aclose()
    assert first.difference is not None
    assert second.difference is not None
    assert first.difference.base == opened.initial
    assert second.difference.base == first.difference.state


async def test_a_loop_that_ends_waits_for_the_final_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    short, long = Device(tmp_path / "short", "finite.py"), Device(tmp_path / "long", "finite.py")
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await short.open()
        monkeypatch.setenv("STEPS", "40")
        await long.open()
        assert [trained.steps for trained in await short.rounds(0, 4)] == [5, 10, 12, 12]
        await long.rounds(0, 4)
        theirs, own = await long.do(Train(4)), await short.do(Train(4))
        mixed = await short.do(Mix(4, 5, 1, (slot_of(opened, theirs, 4),)))
        assert (short.end.has_loop_ended, long.end.has_loop_ended, short.lines) == (True, False, [])
        assert mixed.accuracy != own.accuracy
        assert await short.last_line() == f"final {mixed.accuracy:.6f} after 12 steps"
        for device in (short, long):
            await device.aclose()


@pytest.mark.parametrize("steps", [10, 12])
@pytest.mark.parametrize("style", ["BARE", "WITH"])
async def test_the_last_lines_run_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, style: str, steps: int) -> None:
    monkeypatch.setenv(style, "1")
    monkeypatch.setenv("STEPS", str(steps))
    device = Device(tmp_path, "finite.py")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        last = (await device.rounds(0, 4))[-1]
        assert await device.last_line() == f"final {last.accuracy:.6f} after {steps} steps"
        assert (await device.do(WriteSnapshot())).sha256 == last.sha256
        assert device.num_starts == 1
        await device.aclose()
        assert (len(device.lines), device.notices) == (1, [])
        device = Device(tmp_path, "finite.py")
        await device.open()
        assert device.end.has_loop_ended
        (again,) = await device.rounds(4, 5)
        await device.aclose()
    assert (again.sha256, again.steps, again.accuracy) == (last.sha256, steps, last.accuracy)
    assert device.lines == ["This script has finished before. To train again, change it or use `run --new-run`."]
    assert device.notices == []


async def test_a_script_that_was_stopped_while_it_waited_still_runs_its_last_lines(tmp_path: Path) -> None:
    device = Device(tmp_path, "finite.py", train=TrainSettings(checkpoint_every_s=1000.0))
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        last = (await device.rounds(0, 3))[-1]
        await device.aclose()
        await device.open()
        assert (await device.rounds(3, 4))[0].sha256 == last.sha256
        assert await device.last_line() == f"final {last.accuracy:.6f} after 12 steps"
        await device.aclose()


async def test_optimizer_and_schedule_resume_after_a_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole, killed = Device(tmp_path / "whole", "finite.py"), Device(tmp_path / "killed", "finite.py")
    with trio.fail_after(OTHERS_GUARD_S):
        await whole.open()
        expected = await whole.rounds(0, 3)
        await whole.aclose()
        monkeypatch.setenv("KILL", "7")
        await killed.open()
        with pytest.raises(TrainerError, match="killed by signal 9"):
            await killed.rounds(0, 2)
        monkeypatch.delenv("KILL")
        assert (await killed.open()).round == 1
        found = await killed.rounds(1, 3)
        await killed.aclose()
    assert [(one.sha256, one.steps) for one in found] == [(one.sha256, one.steps) for one in expected[1:]]


async def test_added_rounds_continue_a_script_that_the_last_round_has_stopped(tmp_path: Path) -> None:
    device = Device(tmp_path, "finite.py", total_rounds=1)
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        await device.rounds(0, 1)
        assert (await device.last_line()).endswith("after 5 steps")
        device.configure({"total_rounds": 3})
        await device.open()
        device.lines.clear()
        steps = (await device.rounds(1, 3))[-1].steps
        assert steps > 5
        assert (await device.last_line()).endswith(f"after {steps} steps")
        await device.aclose()


@pytest.mark.parametrize("event", ["script_changed", "script_not_resumed"])
async def test_a_changed_script_or_a_damaged_state_starts_at_step_0(tmp_path: Path, event: str) -> None:
    script = Path(shutil.copy(SCRIPTS / "finite.py", tmp_path))
    device = Device(tmp_path / "state", str(script))
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        await device.rounds(0, 2)
        await device.aclose()
        changed = script if event == "script_changed" else next((tmp_path / "state" / "script").glob("*.state"))
        changed.write_bytes(b"# changed\n" + changed.read_bytes())
        await device.open()
        assert [trained.steps for trained in await device.rounds(2, 5)] == [15, 20, 22]
        await device.aclose()
    assert [name for name, _ in device.notices] == [event]


@pytest.mark.parametrize(("last", "steps"), [("del inputs", 12), ("del model[1]", 10)])
async def test_last_lines_may_destroy_model_and_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, last: str, steps: int
) -> None:
    monkeypatch.setenv("BARE", "1")
    monkeypatch.setenv("LAST", f"{last}; unclosed = open({str(tmp_path / 'out')!r}, 'w'); unclosed.write('result')")
    device = Device(tmp_path, "finite.py")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        assert (await device.rounds(0, 4))[-1].steps == steps
        assert (tmp_path / "out").read_text() == "result"
        await device.aclose()


async def test_an_exit_code_is_no_regular_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BARE", "1")
    monkeypatch.setenv("LAST", "sys.exit('no more data')")
    device = Device(tmp_path, "finite.py")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        with pytest.raises(TrainerError, match=r"finite.py exited with code 1: no more data$"):
            await device.rounds(0, 3)


async def test_a_loop_may_end_between_two_slices(tmp_path: Path) -> None:
    device = Device(tmp_path, "finite.py", protocol="pairs", algorithm=ComponentSpec("ad-psgd"))
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        for number in range(3):
            await device.do(BeginSteps(number, 0.0))
            while not (await device.do(ContinueSteps(0.0))).is_done:
                pass
            done = await device.do(FinishSteps(0.0))
        assert device.end.has_loop_ended
        assert await device.last_line() == f"final {done.accuracy:.6f} after 12 steps"
        await device.aclose()
    assert done.steps == 12


async def test_sampled_rounds_without_an_end_do_not_keep_a_script_waiting(tmp_path: Path) -> None:
    device = Device(tmp_path, "finite.py", protocol="modest")
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        trained = await device.do(WriteSnapshot())
        for number in range(3):
            trained = await device.do(TrainFrom(trained.path, number))
        assert (await device.do(TrainFrom(trained.path, 3))).steps == trained.steps
        await device.aclose()
    assert device.lines == [f"final {trained.accuracy:.6f} after 12 steps"]


def test_keep_needs_objects_with_a_state() -> None:
    with pytest.raises(TrainerError, match=r"`keep` .*state_dict"):
        murmuration.join(torch.nn.Linear(1, 1), samples=3, keep=[5])


async def test_devices_that_began_with_different_weights_are_told(tmp_path: Path) -> None:
    device, other = Device(tmp_path / "one"), Device(tmp_path / "other", script="other_start.py")
    alike = Device(tmp_path / "alike")
    with trio.fail_after(OTHERS_GUARD_S):
        for one in (device, other, alike):
            opened = await one.open()
        trained = await device.do(Train(0))
        await alike.do(Train(0))
        for one in (other, alike):
            await one.do(Train(0))
            await one.do(Mix(0, 1, 1, (slot_of(opened, trained, 0),)))
            await one.aclose()
        await device.aclose()
    assert [event for event, _ in other.notices] == ["models_far_apart"]
    assert alike.notices == []


@pytest.mark.parametrize(
    ("how", "width", "notices"),
    [
        ("list", 13, []),
        ("dictionary", 13, []),
        ("personal", 9, []),
        ("twice", 9, [(UNMIXED, "4 parameters … head.weight, head.bias"), (LATER_JOIN, "trains alone")]),
    ],
)
async def test_all_trained_modules_are_mixed_or_named(tmp_path, monkeypatch, how, width, notices) -> None:
    monkeypatch.setenv("HOW", how)
    device = Device(tmp_path, "modules.py")
    try:
        assert (await device.open()).width == width
        await device.rounds(0, 2)
        await device.last_line()
    finally:
        await device.aclose()
    assert [event for event, _ in device.notices] == [event for event, _ in notices]
    assert all(mentions(found, words) for (_, found), (_, words) in zip(device.notices, notices, strict=True))


@pytest.mark.parametrize("model", [[torch.nn.Linear(1, 1), "head"], {"a.b": torch.nn.Linear(1, 1)}, 7])
def test_a_model_consists_of_modules(model) -> None:
    with pytest.raises(TrainerError, match="list or dictionary of modules"):
        as_one_module(model)


def test_without_a_daemon_a_script_trains_alone() -> None:
    model = torch.nn.Linear(1, 1)
    with pytest.warns(UserWarning, match=r"training alone.*murmuration run DIR -- python"):
        swarm = murmuration.join(model, samples=3)
    with swarm as same:
        same.step(0.5)
    assert same is swarm
    assert swarm.steps == 1


FAULTS = {
    "raise early": r"^trainer open: ValueError: no data here \(line.py:\d+\)$",
    "no join": r"^trainer open: line.py ended and never called murmuration.join$",
    "raise:3": r"^trainer train: RuntimeError: .*mat1 and mat2 shapes cannot be multiplied .* \(line.py:\d+\)$",
    "end:0": r"^trainer train: the script's loop has ended without a step: call swarm.step",
}


@pytest.mark.parametrize("fault", FAULTS)
async def test_each_end_before_its_time_has_its_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setenv("FAULT", fault)
    with trio.fail_after(OTHERS_GUARD_S), pytest.raises(TrainerError, match=FAULTS[fault]):
        await one_round(Device(tmp_path))


async def one_round(device: Device) -> None:
    await device.open()
    await device.do(Train(0))
