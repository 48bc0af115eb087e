"""The shell repeats its offer to a neighbour whose learning loop has begun anew."""

from types import SimpleNamespace

import pytest

from peer.core.messages import Offer, OfferAck
from peer.core.rounds.exchange import ExchangeCore
from peer.learning.protocols.round_exchange import RoundExchange
from peer.store.incarnation import SEQ_PER_INCARNATION
from tests.core.harness import core, manifest
from tests.core.rounds.test_exchange import A


@pytest.mark.parametrize(
    ("offers", "num_repeats"),
    [([(1, 1, 4)], 1), ([(1, 1, 5)], 0), ([(1, 1, 3), (1, 2, 4)], 1), ([(1, 1, 0), (2, 1, 4)], 2)],
    ids=["behind", "level", "same loop", "next loop"],
)
def test_a_neighbour_that_starts_behind_gets_an_offer_that_its_former_loop_has_acknowledged(offers, num_repeats):
    """Otherwise each would wait for the other, because both report work."""
    one: ExchangeCore = core()
    one.gossip_step = 5
    one.link_up(A, 0.0)
    one.set_neighbours([A], 0.0)
    own = manifest("me", round=5)
    one.publish(own, 0.0)
    one.messages_to_send(0.0)
    shell = RoundExchange(SimpleNamespace(attach=lambda _: None), one, None, SimpleNamespace(takes=lambda *_: False))
    sent = []
    for incarnation, number, round in offers:
        shell.receive_message(OfferAck(own.seq), A, 1.0)
        shell.receive_message(Offer(manifest("a", seq=incarnation * SEQ_PER_INCARNATION + number, round=round)), A, 1.0)
        sent += [message for _, message in one.messages_to_send(1.0)]
    assert sent.count(Offer(own)) == num_repeats
