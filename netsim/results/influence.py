"""Says who was in the model of a finished run, and warns of peers that were left out, with the cause and a remedy."""

from collections.abc import Sequence
from typing import NamedTuple

from netsim.results.run_folder import PeerWeights, RunPeer, RunRecord
from peer.cli.status_view import weight_text
from peer.config.protocols import traits_of
from peer.core.rounds.influence import MIN_ROUNDS, WeightLossCause
from peer.quoting import listed

MAX_SHOWN = 8

CAUSES = {
    WeightLossCause.LATE: "they arrived too late or not at all",
    WeightLossCause.TOO_FEW: "too few models arrived for the mixing rule",
    WeightLossCause.REJECTED: "the mixing rule rejected them as unlike the others",
}


class WeightedPeer(NamedTuple):
    """A peer that has data and is online at the end."""

    peer: RunPeer
    weights: PeerWeights

    @property
    def name(self) -> str:
        name = self.peer.name
        return f"{name} (an attacker)" if self.peer.is_byzantine else name


def members(record: RunRecord) -> list[WeightedPeer]:
    """Return the members whose weights are known: those that were left out, then the others by expected weight."""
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
    problem = f"the models of {names} got less than half of their expected weight, because {CAUSES[cause]}"
    if all(one.peer.is_byzantine for one in left_out):
        return problem
    return f"warning: {problem}; {_remedy(cause, record)}"


def _remedy(cause: WeightLossCause, record: RunRecord) -> str:
    """Return a whole command, because the setting may not suit the other runs of a sweep."""
    again, scenario = record.command, record.scenario
    if cause is not WeightLossCause.LATE:
        return f"if all peers are honest, this mixes them all: {again} --set method.mixer=linear"
    protocol, rounds = scenario["protocol"], scenario["rounds"]
    if traits_of(protocol["name"]).all_members_train:
        waits = rounds["quorum"] == 1 and rounds["max_wait_s"] >= 600
        options = "--set rounds.quorum=1 --set rounds.max_wait_s=600"
    else:
        waits = protocol["params"].get("success_fraction") == 1
        options = "--set protocol.success_fraction=1"
    if waits:
        return "rounds already wait for them, so they were cut off or ran into a time limit"
    return f"this waits for slow peers: {again} {options}"
