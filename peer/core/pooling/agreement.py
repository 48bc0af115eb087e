"""Decides how a member gets the result of a call.

The results form one list, which only grows. Only the highest founder appends to it, and saves it before it posts it.
So no crash or partition leads to two results. A majority could not ensure that, because a swarm knows only the number
of its starting members, and each side of a partition may have that many.

    a member has a longer list                     ─▶ fetch it; this also stops a founder from an old backup
    an online script makes another call, or none   ─▶ an error
    enough members offer, and no other is starting ─▶ the founder fixes the result

People can still cause two lists, if they replace or restore the founder while all members with its list are offline.
`PoolView.rivals` finds that.
"""

from collections.abc import Mapping, Set
from typing import NamedTuple

from peer.core.messages import PeerId
from peer.core.pooling.posts import PoolCall, PoolHead, PoolOffer, PoolPost


class PoolView(NamedTuple):
    """One member's knowledge, without the members that are banned or have left."""

    own_id: PeerId
    head: PoolHead  # of the list on its disk
    fixed: Set[str]  # the names in that list
    posts: Mapping[PeerId, PoolPost]  # the local one included
    online: Mapping[PeerId, int]  # with their incarnations
    learners: Set[PeerId]  # without those that are paused or keep failing
    founder: PeerId | None
    start_members: int
    foreign: Set[PoolHead] = frozenset()  # longer lists that do not continue the local one

    @property
    def current(self) -> dict[PeerId, PoolPost]:
        """The posts of running daemons."""
        return {peer: post for peer, post in sorted(self.posts.items()) if self.online.get(peer) == post.incarnation}

    @property
    def offers(self) -> dict[PeerId, PoolOffer]:
        offers = {peer: post.offer for peer, post in self.current.items() if post.offer}
        return {peer: offer for peer, offer in offers.items() if offer.call.name not in self.fixed}

    @property
    def rivals(self) -> list[PeerId]:
        """The members whose results contradict the local ones. A member with a shorter list finds that itself."""
        heads = {peer: post.head for peer, post in self.posts.items() if peer != self.own_id and post.head != self.head}
        return sorted(peer for peer, head in heads.items() if head in self.foreign or head.length == self.head.length)


class LearnResults(NamedTuple):
    """Fetch a longer list, and save it if it continues the local one."""

    head: PoolHead
    holders: list[PeerId]


class FixResult(NamedTuple):
    """Fetch these values, append their result, and save the list."""

    call: PoolCall
    files: dict[PeerId, bytes]


class Awaited(NamedTuple):
    """The online members whose scripts have not reached the call, and the number of further ones that it needs."""

    starting: list[PeerId]
    num_absent: int


def next_step(view: PoolView) -> LearnResults | FixResult | None:
    """Return this member's next step, or None to wait."""
    if (learning := longer_list(view)) is not None:
        return learning
    offers = view.offers
    if view.own_id != view.founder or not offers or view.rivals:
        return None
    call = max((offer.call for offer in offers.values()), key=lambda call: call.form)
    if dissent(view, call) or any(awaited(view)):
        return None
    return FixResult(call, {peer: offer.file for peer, offer in offers.items()})


def longer_list(view: PoolView) -> LearnResults | None:
    """Return the list to fetch. Online members come first, and among them the founder."""
    heads = {peer: post.head for peer, post in sorted(view.posts.items()) if post.head not in view.foreign}
    ahead = [peer for peer, head in heads.items() if head.length > view.head.length]
    if not ahead:
        return None
    others = view.online.keys() - {view.own_id}
    head = heads[max(ahead, key=lambda peer: (peer in others, peer == view.founder, heads[peer]))]
    return LearnResults(head, [peer for peer in ahead if heads[peer] == head])


def dissent(view: PoolView, call: PoolCall) -> dict[PeerId, PoolCall | None]:
    """Return the members that will never make this open call, with their call. None: the script has joined."""
    if longer_list(view) is not None:  # it may have the result
        return {}
    joined = [peer for peer, post in view.current.items() if post.joined_with is not None]
    others = {peer: offer.call for peer, offer in view.offers.items() if not offer.call.fits(call)}
    return {**dict.fromkeys(joined), **others}


def awaited(view: PoolView) -> Awaited:
    """Return the members that an open call lacks."""
    offers = view.offers
    starting = sorted(peer for peer in view.learners if peer not in offers)
    return Awaited(starting, max(0, view.start_members - len(offers) - len(starting)))
