"""What `[when]` says, judged on made-up devices."""

import datetime
from pathlib import Path

import msgspec
import pytest

from peer.config.peer_file import WhenSettings
from peer.learning import conditions
from peer.learning.conditions import MachineState, check_conditions, read_machine_state

NOON, MIDNIGHT = (datetime.datetime(2026, 12, 22, hour, tzinfo=datetime.UTC) for hour in (12, 0))

AC = {"type": "Mains", "online": "1"}
UNPLUGGED = {"type": "Mains", "online": "0"}
MOUSE = {"type": "Battery", "scope": "Device", "status": "Discharging"}


def battery(status: str) -> dict[str, str]:
    return {"type": "Battery", "status": status}


@pytest.mark.parametrize(
    ("supplies", "is_on_mains"),
    [
        ({}, True),
        ({"AC": AC, "BAT0": battery("Not charging")}, True),
        ({"AC": UNPLUGGED, "BAT0": battery("Discharging")}, False),
        ({"AC": UNPLUGGED, "BAT0": battery("Full")}, True),
        ({"BAT0": battery("Charging")}, True),
        ({"BAT0": battery("Discharging")}, False),
        ({"hidpp_battery_0": MOUSE}, True),
        ({"usb": {"type": "USB", "online": "1"}, "battery": battery("Charging")}, True),
    ],
)
def test_mains(tmp_path: Path, supplies: dict[str, dict[str, str]], is_on_mains: bool) -> None:
    for name, files in supplies.items():
        (tmp_path / name).mkdir()
        for file, text in files.items():
            (tmp_path / name / file).write_text(text + "\n")
    seen = read_machine_state(WhenSettings(power="mains"), tmp_path)
    assert seen == MachineState(on_mains=is_on_mains)
    assert check_conditions(WhenSettings(power="mains"), seen, NOON).waits_for == ("" if is_on_mains else "mains power")


def test_what_cannot_be_found_out_does_not_hold_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conditions, "_property", lambda *_: None)
    when = WhenSettings(power="mains", metered=False, idle_min=3)
    verdict = check_conditions(when, read_machine_state(when, tmp_path / "no-such-folder"), NOON)
    assert verdict.waits_for == ""
    assert verdict.unknown == ("when.power", "when.metered", "when.idle_min")


def test_all_must_hold() -> None:
    when = WhenSettings(power="mains", metered=False, idle_min=3, hours="22:00-07:00")
    seen = MachineState(on_mains=False, is_metered=True, idle_s=179)
    assert check_conditions(when, seen, NOON).waits_for == (
        "mains power and a connection that is not metered and keyboard and mouse to be idle for 3 min "
        "and the hours 22:00-07:00"
    )
    assert not check_conditions(when, MachineState(on_mains=True, is_metered=False, idle_s=180), MIDNIGHT).waits_for
    assert not check_conditions(WhenSettings(), MachineState(), NOON).waits_for


@pytest.mark.parametrize(
    ("hours", "now", "is_within"),
    [
        ("22:00-07:00", "21:59", False),
        ("22:00-07:00", "22:00", True),
        ("22:00-07:00", "06:59", True),
        ("22:00-07:00", "07:00", False),
        ("08:00-16:00", "12:00", True),
        ("08:00-16:00", "16:00", False),
    ],
)
def test_hours(hours: str, now: str, is_within: bool) -> None:
    at = datetime.datetime.combine(NOON.date(), datetime.time.fromisoformat(now))
    assert (not check_conditions(WhenSettings(hours=hours), MachineState(), at).waits_for) == is_within


@pytest.mark.parametrize("hours", ["22-7", "22:00-25:00", "22:00", "night"])
def test_hours_that_are_none_are_refused(hours: str) -> None:
    with pytest.raises(msgspec.ValidationError, match="is not two times like"):
        msgspec.convert({"hours": hours}, WhenSettings)


def test_answers_of_the_system_bus(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is asked here: the program is a made-up one that prints what the real one does."""
    said = {"Metered": "u 3", "IdleHint": "b true", "IdleSinceHint": "t 1000000"}

    def run(command: list[str], **_: object) -> object:
        return type("Answer", (), {"stdout": said[command[-1]] + "\n"})

    monkeypatch.setattr(conditions.subprocess, "run", run)
    seen = read_machine_state(WhenSettings(metered=False, idle_min=1))
    assert seen.is_metered
    assert seen.idle_s is not None
    assert seen.idle_s > 1e9
    said |= {"Metered": "u 4", "IdleHint": "b false"}
    assert read_machine_state(WhenSettings(metered=False, idle_min=1)) == MachineState(is_metered=False, idle_s=0.0)
    said["Metered"] = "s nonsense and more"
    assert read_machine_state(WhenSettings(metered=False)).is_metered is None
