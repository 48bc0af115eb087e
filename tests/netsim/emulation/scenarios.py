"""A small scenario, as a file."""

from pathlib import Path

from tests.netsim.clinic import write_patients

SMALL = """
name = "small"

[peers]
count = 3

[task]
name = "digits-mlp"
hidden = 16

[topology]
family = { name = "complete" }

[method]
step = { name = "sgd", lr = 0.2 }
local_steps = 5

[rounds]
total = 12
deadline_s = 2.0

[world]
step_s = { name = "constant", value = 0.02 }
"""


def small(folder: Path, more: str = "") -> Path:
    """Write it, with more at its end; return its path."""
    path = folder / "small.toml"
    path.write_text(SMALL + more)
    return path


def of_a_team(folder: Path, more: str = "") -> Path:
    """As `small`, with a team's own model and data beside the file."""
    write_patients(folder)
    task = 'name = "digits-mlp"\nhidden = 16\n'
    own = 'name = "file"\nfile = "patients.py"\n\n[data]\npath = "patients.csv"\nholdout = 0.2\n'
    path = folder / "clinic.toml"
    path.write_text(SMALL.replace(task, own) + more)
    return path


def happening(event: str, when: str = "at_round = 2") -> str:
    return f"\n[[timeline]]\n{when}\nevent = {event}\n"


def behind(nat: str, *peers: str) -> str:
    """Put peers behind NATs of a kind."""
    return f'\n[[peers.classes]]\nname = "{nat}"\nnat = "{nat}"\nwho = {{ name = "listed", peers = {list(peers)} }}\n'
