"""The check of a conserved sum tells a half-done exchange from rounding."""

import pytest

from netsim.virtual.event_queue import EventQueue
from netsim.virtual.invariants import InvariantChecker, InvariantError


@pytest.mark.parametrize("drifts", [[2e-6 * step for step in range(20)] + [6e-5], [9e-6 * step for step in range(113)]])
def test_rounding_may_add_up_but_a_jump_or_a_steady_leak_fails(drifts):
    checker = InvariantChecker("run", EventQueue(), [])
    for off in drifts[:-1]:
        checker.balance(off)
    with pytest.raises(InvariantError, match="half done"):
        checker.balance(drifts[-1])
