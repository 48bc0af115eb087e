"""How the speeds of a swarm change one device's local steps. `peer.core.rounds.pace` measures them."""

import math

import msgspec

PROBE_STEPS = 4


class Pacing(msgspec.Struct, frozen=True, kw_only=True):
    """The pace of one device in one round. With the defaults, speeds change nothing."""

    filling: int = 0  # the steps that take as long as an exchange
    growth: float = 1.0  # epochs grow towards `filling`, at most by this factor
    slowness: float = 1.0  # each step of this slow device may replace this many
    affordable: int = 0  # steps of this slow device that delay no other
    is_probe: bool = False  # this device does only a few steps, because its speed is unknown

    def grown(self, steps: int) -> int:
        """Return the steps that replace `steps` while exchanges take long."""
        return max(steps, min(self.filling, int(self.growth * steps)))

    def most_of(self, steps: int) -> int:
        """Return how many of `steps` this device has time for."""
        return PROBE_STEPS if self.is_probe else max(self.affordable, math.ceil(steps / self.slowness))
