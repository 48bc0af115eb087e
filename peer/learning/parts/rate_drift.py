"""Names the sites whose scripts train at another learning rate, as under a plateau scheduler with a local score."""

from peer.core.messages import PeerId
from peer.identity import public_key_of
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Observer, RoundResult
from peer.node.node import Node
from peer.quoting import listed, short_id
from peer.state.schema import read

TOPIC = "learning rates"
REMEDY = (
    "Ignore this if the sites are meant to differ. Give ReduceLROnPlateau the score of all sites: "
    "`scheduler.step(swarm.score)`, or the metric swarm_score of a callback."
)
APART = 1.9  # a factor; a plateau scheduler halves the rate at least, in most scripts
LASTING_ROUNDS = 3  # a site may be a round late, or end a schedule a few steps earlier


class RateDrift(Observer):
    """The notice ends when the rates have agreed for as many rounds as they had differed, because the harm lasts."""

    def __init__(self) -> None:
        self._num_apart: dict[PeerId, int] = {}  # rounds, less those with equal rates
        self._is_shown = False

    def step_ended(self, exchange: RoundExchange, result: RoundResult) -> None:
        rates, node = exchange.sites.take_new_rates(), exchange.node
        if result.written is None or (own := result.written.script_rate) is None:
            return
        apart = {peer: rate for peer, rate in rates.items() if max(rate, own) > APART * min(rate, own)}
        counts = {peer: self._num_apart.get(peer, 0) + (1 if peer in apart else -1) for peer in rates}
        self._num_apart = {peer: count for peer, count in (self._num_apart | counts).items() if count > 0}
        lasting = [peer for peer in apart if self._num_apart[peer] >= LASTING_ROUNDS]
        if lasting and not self._is_shown:
            self._is_shown = True
            others = listed(sorted(f"{apart[peer]:.2g} at {_name(node, peer)}" for peer in lasting))
            says = (
                "The sites' learning rates have drifted apart, so one site may take over the model: "
                f"{own:.2g} here, {others} in round {exchange.core.round}."
            )
            node.notices.say(TOPIC, says, REMEDY)
        elif not self._num_apart:
            self._is_shown = False
            node.notices.end(TOPIC)


def _name(node: Node, peer: PeerId) -> str:
    text = node.state and node.state.documents.entries(public_key_of(peer)).get(("member", "name"))
    return (text and str(read("member", "name", text))) or short_id(peer)
