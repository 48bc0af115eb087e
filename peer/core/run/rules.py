"""The rules for a script's run in each edition (`peer.config.editions`). A released row must never change."""

from __future__ import annotations

from typing import NamedTuple


class RunRules(NamedTuple):
    """The behaviours of one edition."""

    shares_runs: bool  # a changed script joins the others' run, or waits for them to begin a new one
    shares_position: bool  # a script that has missed rounds skips their steps, and none runs far ahead
    remembers_sites: bool  # an early end follows the others' rate, and the last model of all sites competes
    repeats_epochs: bool  # scripts go back for sites that are far behind, and wait for lost ones at the end


RULES = {
    0: RunRules(False, False, False, False),  # it never moves a loop
    1: RunRules(True, True, True, False),  # it skips
    2: RunRules(True, True, True, True),  # it also goes back, and waits
}
