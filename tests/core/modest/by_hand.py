"""One core, messages by hand: what the tests of single rules share."""

from peer.core.messages import PeerId
from peer.core.modest.messages import AggregateModels, ModelRef, ModestPing, ModestPong, TrainModel
from tests.core.modest.harness import INITIAL, core, events, of_type

ME = PeerId("me")


def aggregated(round, digest=b""):
    return ModelRef(round, "aggregated", PeerId("p0"), digest)


def trained(round, author="p0"):
    return ModelRef(round, "trained", PeerId(author), b"w")


def peers(number):
    return [PeerId(f"p{place}") for place in range(number)]


def started(number=5, **knobs):
    """A core that has begun with p0..p(n-1) and is in no sample of round 1."""
    knobs = {"sample_size": 3, **knobs}
    for attempt in range(100):
        made = core(f"me{attempt}", **knobs)
        made.start(peers(number), INITIAL, 0.0)
        if not of_type(TrainModel, events(made)):
            made.messages_to_send(0.0)
            return made
    raise AssertionError


def pings(made, now=0.0):
    return {to: message for to, message in made.messages_to_send(now) if isinstance(message, ModestPing)}


def answer(made, whom, found, now, *, round=0):
    """Let these candidates answer the pings they were sent."""
    for to, ping in found.items():
        if to in whom:
            made.receive_message(ModestPong(round or ping.round, 0, ping.nonce), to, now)


def reach_everybody(made, now, *, silent=()):
    """Answer all pings, except of the silent, until no more are sent."""
    while found := pings(made, now):
        answer(made, set(found) - set(silent), found, now)


def gather(me, round, senders, now=1.0):
    for sender in senders:
        me.receive_model(trained(round, sender), (), sender, now)
    return of_type(AggregateModels, events(me))


def after_training(**knobs):
    """A core that has just trained round 4 and looks for the aggregator of round 5 among 12."""
    me = started(12, **knobs)
    me.receive_model(aggregated(4), (), PeerId("p0"), 0.0)
    events(me)
    me.trained(4, trained(4, me.own_id), 0.0)
    order = [peer for peer in me.view.ordered(5) if peer != me.own_id]
    return me, order
