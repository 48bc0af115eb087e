"""A task with several files: the modules beside its file are listed, hashed, confirmed and copied with it."""

import sys
from pathlib import Path

import pytest

from peer.cli.consent import with_consent
from peer.cli.main import EXIT_CONFIG
from peer.cli.swarm.member import check_task_files, write_task_files
from peer.config.reading import read_peer_file, read_swarm_file
from peer.errors import ConfigError, TrainerError
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.train.task import tasks
from peer.train.team.modules import modules_beside
from peer.train.team.running import run_user_file
from peer.train.team.task_files import check_local_data, content_to_send, untrusted_file, with_absolute_paths
from tests.cli.clinic import FOUND, SHA256, SOURCE, write_modules
from tests.cli.conftest import Says
from tests.cli.model.test_export import loaded_by_readme
from tests.cli.trained_device import trained
from tests.wording import mentions

NAMES = ["clinic_nets/__init__.py", "clinic_nets/small.py", "clinic_sizes.py"]


@pytest.fixture
def founded(clinic: Says) -> str:
    write_modules(Path())
    return clinic(*FOUND)


def test_the_modules_that_are_imported_reach_a_new_member(founded: str) -> None:
    assert f"every member gets patients.py and its modules: {', '.join(NAMES)}\n" in founded
    swarm = read_swarm_file(Path("clinic/swarm.toml"))
    check_task_files(Path("bob"), swarm)
    write_task_files(Path("bob"), swarm, content_to_send(swarm.task, Path("clinic")))
    assert sorted(str(path.relative_to("bob")) for path in Path("bob").rglob("*.py")) == [*NAMES, "patients.py"]
    task = with_absolute_paths(swarm.task, Path("bob"))
    assert tasks.build(task.name, task.params).model().out_features == 2


@pytest.mark.usefixtures("founded")
def test_consent_covers_all_files(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    settings, swarm = Path("clinic/peer.toml"), read_swarm_file(Path("clinic/swarm.toml"))
    (trusted,) = read_peer_file(settings).train.trusts
    settings.write_text(settings.read_text().replace(trusted, swarm.task.params["sha256"]))
    peer = read_peer_file(settings)
    assert untrusted_file(peer, swarm).sha256 == trusted, "the hash of the first file is not enough"
    answers = iter(["s", "yes"])
    monkeypatch.setattr("peer.cli.consent.is_terminal", lambda: True)
    monkeypatch.setattr("click.prompt", lambda *_, **__: next(answers))
    assert untrusted_file(with_consent(peer, swarm, Path("clinic")), swarm) is None
    assert mentions(capsys.readouterr().out, f"file     clinic_sizes.py, 1 lines … {trusted} … 1  CLASSES = 2")


@pytest.mark.usefixtures("founded")
def test_a_changed_module_does_not_run() -> None:
    settings, swarm = Path("clinic/peer.toml"), read_swarm_file(Path("clinic/swarm.toml"))
    Path("clinic/clinic_sizes.py").write_text("CLASSES = 3\n")
    with pytest.raises(ConfigError, match=r"clinic_sizes\.py: has changed"):
        check_local_data(read_peer_file(settings), swarm, settings)
    task = with_absolute_paths(swarm.task, Path("clinic"))
    with pytest.raises(TrainerError, match=r"clinic_sizes\.py: has changed"):
        tasks.build(task.name, task.params)


@pytest.mark.usefixtures("founded")
@pytest.mark.parametrize("name", ["../up.py", "/etc/x.py", "state/x.py", "a.b/c.py", "peer.toml", "x.py\n"])
def test_a_module_is_written_only_inside_the_folder(name: str) -> None:
    swarm = read_swarm_file(Path("clinic/swarm.toml"))
    swarm.task.params["modules"][name] = SHA256
    with pytest.raises(ConfigError, match=r"a name that Python can import|a device uses"):
        check_task_files(Path("bob"), swarm)


def test_a_package_that_a_module_lacks_is_named(clinic: Says) -> None:
    write_modules(Path())
    Path("clinic_sizes.py").write_text("import no_such_package\n")
    assert mentions(clinic(*FOUND, code=EXIT_CONFIG), "clinic_sizes.py: imports no_such_package, not installed")


def test_another_version_of_a_module_replaces_the_first_in_one_process(tmp_path: Path) -> None:
    write_modules(tmp_path)
    assert run_user_file(tmp_path / "patients.py", "").model().out_features == 2
    (tmp_path / "clinic_sizes.py").write_text("CLASSES = 3\n")
    model = run_user_file(tmp_path / "patients.py", "").model()
    assert model.out_features == 3


def test_a_module_replaces_neither_the_standard_library_nor_an_imported_package(tmp_path: Path) -> None:
    (tmp_path / "task.py").write_text(f"import json\n{SOURCE}")
    for name in ("json.py", "torch.py"):
        (tmp_path / name).write_text("")
    assert list(modules_beside(tmp_path / "task.py")) == ["torch.py"]
    import torch

    with pytest.raises(TrainerError, match="the package torch has the same name"):
        run_user_file(tmp_path / "task.py", "")
    assert sys.modules["torch"] is torch


@pytest.mark.usefixtures("founded")
def test_an_export_has_the_modules(clinic: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    peer, swarm = read_peer_file(Path("clinic/peer.toml")), read_swarm_file(Path("clinic/swarm.toml"))
    trained(train_config(peer, swarm, Identity.load(peer.identity.key, None)))
    clinic("export", "clinic", "-o", "out")
    assert sorted(str(path.relative_to("out")) for path in Path("out").rglob("*.py")) == [*NAMES, "patients.py"]
    assert loaded_by_readme(Path("out").absolute(), monkeypatch)["model"].out_features == 2
