"""Says who was in the model of a finished run, and warns of peers that were left out, with the cause and a remedy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from netsim.results.run_folder import PeerWeights, RunPeer, RunRecord
from peer.cli.status_view import weight_text
from peer.core.rounds.influence import MIN_ROUNDS, WeightLossCause
from peer.quoting import listed

MAX_SHOWN = 8

WAITING = "--set rounds.quorum=1 --set rounds.max_wait_s=600 makes rounds wait for them"
CAUSES = {
    WeightLossCause.LATE: "they arrived too late or not at all",
    WeightLossCause.TOO_FEW: "too few models arrived for the mixing rule",
    WeightLossCause.REJECTED: "the mixing rule rejected them as unlike the others",
}
PLAIN_MEAN = "if all peers are honest, --set method.mixer=linear mixes them all"


class WeightedPeer(NamedTuple):
    """A peer that has data and is online at the end."""

    peer: RunPeer
    weights: PeerWeights

    @property
    def name(self) -> str:
        name = self.peer.node or self.peer.id
        return f"{name} (an attacker)" if self.peer.is_byzantine else name


def members(record: RunRecord) -> list[WeightedPeer]:
    """Return the members whose weights are known: those that were left out, then the others by their due weight."""
    online = (record.peers[index] for index in record.alive_after)
    found = [WeightedPeer(peer, peer.weights) for peer in online if peer.weights is not None and peer.samples]
    return sorted(found, key=lambda one: (not one.weights.left_out, -one.weights.due))


def summary(record: RunRecord) -> str:
    """Return a line with the first members' weights, or "" if the run did not measure them."""
    measured = [(one.name, one.weights.due, one.weights.got) for one in members(record) if one.weights.got is not None]
    weights = [f"{name} {weight_text(due, got)}" for name, due, got in measured]
    return f"In the model: {listed(weights, MAX_SHOWN)}" if weights else ""


def warnings(record: RunRecord) -> list[str]:
    """Return a line for each cause that left members out, and one for members that stopped mixing."""
    everybody, found = members(record), []
    for cause in CAUSES:
        left_out = [one for one in everybody if one.weights.left_out == cause.value]
        if left_out:
            found.append(_left_out(left_out, cause, record))
    alone = [one.name for one in everybody if one.weights.rounds_without_mix >= MIN_ROUNDS]
    if alone and len(everybody) > 1:
        found.append(
            f"warning: {listed(alone)} mixed no model in the last {MIN_ROUNDS} rounds, and learned only from local"
            " data; the report's graph shows whether they were cut off"
        )
    return found


def _left_out(left_out: Sequence[WeightedPeer], cause: WeightLossCause, record: RunRecord) -> str:
    names = listed([one.name for one in left_out])
    problem = f"the models of {names} got less than half of their due weight, because {CAUSES[cause]}"
    if all(one.peer.is_byzantine for one in left_out):
        return problem
    return f"warning: {problem}; {_remedy(cause, record)}"


def _remedy(cause: WeightLossCause, record: RunRecord) -> str:
    if cause is not WeightLossCause.LATE:
        return PLAIN_MEAN
    is_modest = record.scenario["protocol"]["name"] == "modest"
    return "--set protocol.success_fraction=1 waits for them" if is_modest else WAITING
