"""Records which members took part in a device's last rounds. Each protocol's loop notes the roles that it knows."""

from collections.abc import Callable, Iterable, Mapping

import structlog

from peer.core.messages import PeerId
from peer.identity import public_key_of
from peer.node.node import Node
from peer.quoting import short_id
from peer.state.schema import read
from peer.status.recent_rounds import Role, RoleRow, RoundRow

MAX_ROUNDS = 10
MAX_LISTED = 16  # members of one role in a row

log = structlog.get_logger()


def member_name(node: Node, peer: PeerId) -> str:
    """Return the name that a member gives itself, or the end of its peer id."""
    try:
        entries = {} if node.state is None else node.state.documents.entries(public_key_of(peer))
    except ValueError:  # another member has named it, and it is no peer id
        entries = {}
    text = entries.get(("member", "name"))
    return short_id(peer) if text is None else str(read("member", "name", text))


class RecentRounds:
    """The roles of members in the last `MAX_ROUNDS` rounds. `name` is called late, because names may arrive late."""

    def __init__(self, name: Callable[[PeerId], str]) -> None:
        self._name = name
        self._rounds: dict[int, dict[Role, frozenset[PeerId]]] = {}  # the oldest first

    def note(self, round: int, roles: Mapping[Role, Iterable[PeerId]]) -> None:
        """Set the members of these roles. The round's other roles stay."""
        self._rounds.setdefault(round, {}).update({role: frozenset(peers) for role, peers in roles.items()})
        if len(self._rounds) > MAX_ROUNDS:
            del self._rounds[next(iter(self._rounds))]

    def members(self, round: int, role: Role) -> frozenset[PeerId]:
        return self._rounds.get(round, {}).get(role, frozenset())

    def log(self, round: int) -> None:
        """Log a round, unless the device was alone in it."""
        if fields := {one.role: one.members for one in self._row(round).roles}:
            log.info("round_members", round=round, **fields)

    def rows(self) -> tuple[RoundRow, ...]:
        """Return the rounds, the oldest first."""
        return tuple(map(self._row, self._rounds))

    def _row(self, round: int) -> RoundRow:
        roles = (self._role_row(role, peers) for role in Role if (peers := self.members(round, role)))
        return RoundRow(round=round, roles=tuple(roles))

    def _role_row(self, role: Role, peers: frozenset[PeerId]) -> RoleRow:
        shown = sorted(sorted(peers)[:MAX_LISTED], key=self._name)
        return RoleRow(role=role.value, count=len(peers), peers=tuple(shown), names=tuple(map(self._name, shown)))
