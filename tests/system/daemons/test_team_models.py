"""Two real daemons whose scripts have a team's habits, or unchanged architectures of transformers."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace

from netsim.local_swarm import LocalSwarm, log_events
from peer.cli.main import EXIT_CONFIG
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from peer.planning.fitting import adapt_defaults
from tests.processes.whole_run import until
from tests.waiting import OTHERS_GUARD_S
from tests.wording import mentions
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes
SCRIPTS = Path(__file__).parents[2] / "train" / "scripts"
PLAIN = SwarmFile(
    name="team",
    task=ComponentSpec("script"),
    method=MethodSettings(local_steps=5),
    rounds=RoundSettings(start_members=2, quorum=1.0, deadline_s=600.0),
)
FILE = adapt_defaults(PLAIN, PLAIN.task)  # as `swarm new` does


@contextmanager
def running(folder: Path, commands: Sequence[Sequence[object]], file: SwarmFile = FILE) -> Iterator[LocalSwarm]:
    with LocalSwarm(folder / "peers", file, len(commands), data=DataSettings()) as swarm:
        for daemon, command in zip(swarm.daemons, commands, strict=True):
            daemon.script = tuple(map(str, command))
        swarm.start()
        yield swarm


def habits(folder: Path, site: int, *names: str) -> list[object]:
    return ["python", SCRIPTS / "habits.py", site, folder / f"{site}.pt", *names]


def results_of(folder: Path, commands: Sequence[Sequence[object]]) -> list[tuple]:
    def have_saved() -> bool:
        logs = [list(log_events(one.log_path, ("trainer_output", "trainer_failed"))) for one in swarm.daemons]
        assert not [event for log in logs for event in log if event["event"] == "trainer_failed"]
        return all(any(event["line"] == "saved" for event in log) for log in logs)

    with running(folder, commands) as swarm:
        until(have_saved, swarm, every_s=0.3)
    return [torch.load(folder / f"{site}.pt") for site in range(2)]


def assert_learned_together(results: list[tuple]) -> None:
    """The accuracy is that on all four classes, after the last local step. A site alone gets half."""
    (first, ours), (second, theirs) = results
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-6)
    assert min(first, second) > 0.75


@pytest.mark.slow
def test_sites_with_wrappers_master_weights_and_unfreezing_end_with_one_model(tmp_path: Path) -> None:
    commands = [habits(tmp_path, 0, "masters"), habits(tmp_path, 1, "wrappers", "unfreezes")]
    assert_learned_together(results_of(tmp_path, commands))


@pytest.mark.slow
def test_opacus_mixes_with_two_processes_that_have_wrappers_and_master_weights(tmp_path: Path) -> None:
    launcher = ["torchrun", "--nproc-per-node", 2, "--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0"]
    shared = [*launcher, "--local-addr", "127.0.0.1", *habits(tmp_path, 1, "wrappers", "masters")[1:]]
    assert_learned_together(results_of(tmp_path, [habits(tmp_path, 0, "opacus"), shared]))


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["rounds", "pairs", "pushes", "modest"])
def test_another_model_is_named_at_both_sites_and_no_site_is_banned(tmp_path: Path, protocol: str) -> None:
    algorithm = {"pairs": "ad-psgd", "pushes": "push-sum"}.get(protocol, "gossip")
    method = replace(FILE.method, algorithm=ComponentSpec(algorithm))
    file = replace(
        FILE, protocol=ComponentSpec(protocol), method=method, rounds=RoundSettings(start_members=2, interval_s=0.2)
    )

    def notices() -> list[str]:
        statuses = filter(None, (daemon.status() for daemon in swarm.daemons))
        return [one.says for status in statuses for one in status.notices if one.topic == "other model"]

    with running(tmp_path, [habits(tmp_path, 0), habits(tmp_path, 1, "five classes")], file) as swarm:
        until(lambda: len(notices()) == 2, swarm, every_s=0.3)
        first, second = notices()
        statuses = [daemon.status() for daemon in swarm.daemons]
    assert mentions(first, "2.weight has the shape [4, 16] here, and [5, 16] there")
    assert mentions(second, "2.weight has the shape [5, 16] here, and [4, 16] there")
    assert [status.num_links for status in statuses] == [1, 1]
    assert not [event for one in swarm.daemons for event in log_events(one.log_path, ("peer_misbehaved",))]


@pytest.mark.slow
def test_a_script_that_unfreezes_other_layers_ends_its_daemon_with_the_remedy(tmp_path: Path) -> None:
    file = replace(FILE, rounds=RoundSettings(deadline_s=0.1))
    with running(tmp_path, [habits(tmp_path, 0, "unfreezes", "keeps frozen")], file) as swarm:
        (daemon,) = swarm.daemons
        assert daemon.process.wait(OTHERS_GUARD_S) == EXIT_CONFIG
    assert mentions(daemon.log_tail(1), "unfrozen … 0.weight, 0.bias … unfreezes=True")


TRAINED = {
    "detector": ["model.encoder", "model.decoder", "bbox_predictor"],  # transformers freezes the backbone
    "encoder": ["bert.encoder.layer.0", "bert.encoder.layer.1", "classifier"],
    "language": ["lora_A", "lora_B"],
}


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("kind", TRAINED)
def test_an_architecture_of_transformers_ends_with_the_same_weights(tmp_path: Path, add_gpu, kind, device) -> None:
    if device != "cpu":
        add_gpu(device)
    commands = [
        ["python", SCRIPTS / "architectures.py", kind, site, device, tmp_path / f"{site}.pt"] for site in (0, 1)
    ]
    (first, ours, losses, used), (_, theirs, other_losses, _) = results_of(tmp_path, commands)
    assert used == device
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-6)
    changed = [name for name in first if not torch.equal(first[name], ours[name])]
    assert all(any(part in name for name in changed) for part in TRAINED[kind])
    assert kind != "language" or all("lora_" in name for name in changed)
    assert losses[-1] < losses[0]
    assert other_losses[-1] < other_losses[0]
