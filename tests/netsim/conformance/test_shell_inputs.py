"""The simulator's shells give the cores each input that the daemon's shells give them."""

import ast
import inspect
from pathlib import Path

import pytest

from peer.core.merge.group import GroupCore
from peer.core.modest.protocol import ModestCore
from peer.core.pairs.protocol import PairCore
from peer.core.push_sum import PushSumCore
from peer.core.rounds.hops import HopCore

ROOT = Path(__file__).parents[3]
SHELLS = {  # patterns for the daemon's files, and for the simulator's
    ModestCore: ("protocols/modest", "modest"),
    PushSumCore: ("protocols/pushes protocols/events", "pushes event_shell"),
    PairCore: ("protocols/pairs protocols/events", "pairs event_shell"),
    HopCore: ("protocols/round* protocols/hop_exchange protocols/write_ahead parts/*", "rounds hops paced"),
    GroupCore: ("protocols/merge", "merges"),
}
NOT_SIMULATED = {
    "ModestCore.continue_rounds": "a simulation's number of rounds never changes",
    "ModestCore.correct_result": "it comes after the last round",
    "ModestCore.offer_result": "it comes after the last round",
    "ModestCore.trainer_failed": "simulated trainers never fail",
    "PushSumCore.cancel": "no link breaks between the split of a share and its sending, which are one instant",
    "HopCore.abandon": "the simulator checks a snapshot at once",
    "HopCore.continue_at": "only a script's run waits for a site, and scripts run in real daemons",
    "HopCore.set_needed": "only a script's run waits for a site, and scripts run in real daemons",
    "HopCore.note_restart": "simulated trainers never fail",
    "HopCore.set_starting": "a simulated peer trains as soon as it is online",
}


def used_in(folder, patterns):
    """Return the names that the files read from a core."""
    names = set()
    for pattern in ("shell", *patterns.split()):
        files = list((ROOT / folder).glob(f"{pattern}.py"))
        assert files, pattern
        nodes = [node for file in files for node in ast.walk(ast.parse(file.read_text()))]
        names |= {
            one.attr for one in nodes if isinstance(one, ast.Attribute) and ast.unparse(one.value).endswith("core")
        }
    return names


@pytest.mark.parametrize("core", SHELLS, ids=lambda core: core.__name__)
def test_the_simulator_lacks_only_the_listed_inputs(core):
    methods = inspect.getmembers(core, inspect.isfunction)
    inputs = {name for name, method in methods if inspect.signature(method).return_annotation in ("None", None)}
    of_daemon, of_simulator = SHELLS[core]
    given = inputs & used_in("peer/learning", of_daemon)
    assert given
    lacking = {f"{core.__name__}.{name}" for name in given - used_in("netsim/virtual/exchanges", of_simulator)}
    assert lacking == {name for name in NOT_SIMULATED if name.startswith(f"{core.__name__}.")}
