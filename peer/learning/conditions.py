"""Checks the conditions in `[when]`: time of day, mains power, a metered line, and an idle user."""

import datetime
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from peer.config.peer_file import WhenSettings

POWER_SUPPLIES = Path("/sys/class/power_supply")
_ASK_S = 3.0
_METERED = (1, 3)
_NETWORK = ("org.freedesktop.NetworkManager", "/org/freedesktop/NetworkManager", "org.freedesktop.NetworkManager")
_SESSIONS = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")


class MachineState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the machine. None means unknown."""

    on_mains: bool | None = None
    is_metered: bool | None = None
    idle_s: float | None = None  # since the last use of keyboard or mouse


class UnmetConditions(msgspec.Struct, frozen=True):
    """The conditions that training waits for ("" if none), and the settings that cannot be checked here."""

    waits_for: str = ""
    unknown: tuple[str, ...] = ()


def check_conditions(when: WhenSettings, seen: MachineState, now: datetime.datetime) -> UnmetConditions:
    """Compare the conditions in `when` with the state of the machine."""
    looked_at: list[tuple[str, bool | None, str]] = []  # setting, whether it is met, its description
    if when.power == "mains":
        looked_at.append(("when.power", seen.on_mains, "mains power"))
    if not when.metered:
        is_free = None if seen.is_metered is None else not seen.is_metered
        looked_at.append(("when.metered", is_free, "a connection that is not metered"))
    if when.idle_min:
        is_idle = None if seen.idle_s is None else seen.idle_s >= 60 * when.idle_min
        looked_at.append(("when.idle_min", is_idle, f"keyboard and mouse to be idle for {when.idle_min:g} min"))
    if when.hours:
        looked_at.append(("when.hours", _is_within(when.hours, now.time()), f"the hours {when.hours}"))
    return UnmetConditions(
        " and ".join(what for _, holds, what in looked_at if holds is False),
        tuple(name for name, holds, _ in looked_at if holds is None),
    )


def read_machine_state(when: WhenSettings, supplies: Path = POWER_SUPPLIES) -> MachineState:
    """Read the parts of the machine's state that `when` needs. Blocks for milliseconds, at worst for seconds."""
    return MachineState(
        on_mains=_on_mains(supplies) if when.power == "mains" else None,
        is_metered=None if when.metered else _is_metered(),
        idle_s=_idle_s() if when.idle_min else None,
    )


def _is_within(hours: str, now: datetime.time) -> bool:
    begin, end = (datetime.time.fromisoformat(part) for part in hours.split("-"))
    return begin <= now < end if begin < end else now >= begin or now < end


def _on_mains(supplies: Path) -> bool | None:
    """Return whether the machine runs on mains power. A machine without a battery always does."""
    if not supplies.is_dir():
        return None
    found = [partial(_read, supply) for supply in sorted(supplies.iterdir())]
    if any(read("type") in ("Mains", "USB", "Wireless") and read("online") not in ("", "0") for read in found):
        return True
    batteries = [read for read in found if read("type") == "Battery" and read("scope") != "Device"]  # not of a mouse
    return not any(read("status") in ("Discharging", "Not charging", "Unknown", "") for read in batteries)


def _read(supply: Path, name: str) -> str:
    try:
        return (supply / name).read_text().strip()
    except OSError:
        return ""


def _is_metered() -> bool | None:
    return _property(_NETWORK, "Metered", "u", lambda text: int(text) in _METERED)


def _idle_s() -> float | None:
    is_idle = _property(_SESSIONS, "IdleHint", "b", lambda text: text == "true")
    if not is_idle:
        return None if is_idle is None else 0.0
    since_us = _property(_SESSIONS, "IdleSinceHint", "t", int)
    return None if since_us is None else max(0.0, time.time() - since_us / 1e6)


def _property[T](place: tuple[str, str, str], name: str, kind: str, read: Callable[[str], T]) -> T | None:
    """Read a D-Bus property. Return None if there is no system bus or no answer."""
    command = ["busctl", "--system", "get-property", *place, name]
    try:
        answer = subprocess.run(command, capture_output=True, text=True, timeout=_ASK_S, check=True)  # noqa: S603  fixed
        answered_kind, text = answer.stdout.split()
        return read(text) if answered_kind == kind else None
    except OSError, subprocess.SubprocessError, ValueError:
        return None
