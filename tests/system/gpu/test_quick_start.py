"""The README's quick start, with a GPU in every process."""

import pytest

from peer.config.template import change_setting
from tests.processes import test_quick_start as quick_start
from tests.processes.devices import LISTEN, TICKET

pytestmark = [pytest.mark.processes, pytest.mark.slow]


ROUNDS = 10
HOSPITAL = quick_start.ROOT / "examples" / "heart" / "test.csv"


def shorten(folder):
    """Let the swarm end after a few rounds."""
    for key, value in {"total": ROUNDS, "interval_s": 0.0}.items():
        change_setting(folder / "swarm.toml", "rounds", key, value)


def finish_with_a_restart(devices):
    devices.until(lambda: (one := devices.status("zurich")) and one.round)
    devices.processes["zurich"].terminate()
    devices.processes["zurich"].wait()
    devices.starts("zurich", "run", "zurich")
    devices.until(
        lambda: all((one := devices.status(name)) and one.version.state == "ready" for name in quick_start.NAMES)
    )


@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_the_quick_start(kind, add_gpu, devices):
    add_gpu(kind)
    (devices.folder / "examples").symlink_to(quick_start.ROOT / "examples")
    printed = {}
    for words in quick_start.quick_start():
        match words:
            case ["swarm", "new", name, *_]:
                assert not devices.does(*(word for word in words if word != "--run"), *LISTEN).returncode
                shorten(devices.folder / name)
                devices.starts(name, "run", name, "--invites", "3")
                ticket = devices.printed(name, TICKET)
            case ["join", "TICKET", name, *others]:
                devices.starts(name, "join", ticket, name, *others, *LISTEN)
            case [command, *_]:
                if command == "status":
                    finish_with_a_restart(devices)
                done = devices.does(*words)
                assert done.returncode == 0, done.stderr
                printed[command] = done.stdout
    trainers = [devices.status(name).trainer for name in quick_start.NAMES]
    assert {(trainer.device, trainer.restarts) for trainer in trainers} == {(f"{kind}:0", 0)}
    assert not [name for name in quick_start.NAMES if "gain_not_measured" in devices.log(name)]
    right = [line.rsplit(",", 1)[1] for line in HOSPITAL.read_text().splitlines()[1:]]
    given = [line.split(",")[0] for line in printed["predict"].splitlines()[1:]]
    assert sum(map(str.__eq__, given, right, strict=False)) > 0.75 * len(right)
    assert (devices.folder / "heart-model" / "README.md").exists()


def test_the_chosen_gpu_is_tried_and_kept(add_gpu, devices):
    add_gpu("cuda:1")
    made = devices.does("swarm", "new", "d", "--data", str(HOSPITAL), "--device", "cuda:1", "-y", *LISTEN)
    assert "on cuda:1" in made.stdout
    assert "cuda:0" not in made.stderr
    assert 'device = "cuda:1"' in (devices.folder / "d" / "peer.toml").read_text()
