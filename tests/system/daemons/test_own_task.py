"""A team's own file on the way from its founder to another device, where it runs only after consent."""

import signal

import pytest

from tests.cli.clinic import FOUND, LISTEN, SHA256, write_clinic
from tests.processes.devices import Devices

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]


def test_nothing_of_the_file_runs_before_consent(
    devices: Devices,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write_clinic(devices.folder)
    mark = devices.folder / "mark"
    found = devices.does(*FOUND, "--test", "test.csv")
    assert found.returncode == 0, found.stderr
    devices.starts("clinic", "run", "clinic")
    devices.until(lambda: devices.status("clinic"))
    ticket = devices.does("swarm", "ticket", "clinic").stdout.strip()

    monkeypatch.setenv("MARK", str(mark))  # from here on: not on the founder's device
    devices.starts("bob", "join", "-", "bob", "--data", "other.csv", *LISTEN, given=ticket)
    devices.until(lambda: (status := devices.status("bob")) and status.num_members == 2)
    status = devices.status("bob")
    assert status is not None
    assert (status.state, status.trainer.state) == ("relay", "off")
    assert status.waiting_for.startswith("consent to run patients.py: murmuration run ")
    assert "no_consent_to_code" in devices.log("bob")
    for name in ("patients.py", "test.csv"):
        assert (devices.folder / "bob" / name).read_bytes() == (devices.folder / name).read_bytes()
    stopped = devices.processes.pop("bob")
    stopped.send_signal(signal.SIGTERM)
    stopped.wait()
    assert not mark.exists()

    devices.starts("bob", "run", "bob", "--trust", SHA256[:16])

    def learn_together() -> bool:
        both = [devices.status(name) for name in ("clinic", "bob")]
        return all(status and any(row.mixed_last for row in status.neighbours) for status in both)

    devices.until(learn_together)
    assert mark.exists()
