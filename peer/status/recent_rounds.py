"""The members that took part in a device's last rounds, for `status`, the page and the log."""

import enum
from collections.abc import Sequence

import msgspec


class Role(enum.StrEnum):
    """The part that members had in a round. Screens show the roles in this order."""

    SAMPLE = "sample"  # were chosen to train; for an aggregator, those whose models it has averaged
    EXPECTED_SAMPLE = "expected_sample"  # by the local view, because a participant does not receive the sample
    AGGREGATOR = "aggregator"  # was sent this device's trained model, or is this device
    PARTNERS = "partners"  # have completed an exchange with this device
    MIXED = "mixed"  # their models got weight in this device's mix
    DROPPED = "dropped"  # their models arrived, and the mixing rule gave them no weight
    NOT_MIXED = "not_mixed"  # their models were late or missing, or too few for the mixing rule


class RoleRow(msgspec.Struct, frozen=True, kw_only=True):
    """The members that had one role in a round."""

    role: str  # a value of `Role`; a newer daemon may have more values
    count: int  # of all these members; a long list has only the first ones
    peers: tuple[str, ...]  # full peer ids
    names: tuple[str, ...]  # in the same order; the end of the peer id if a member has no name

    @property
    def label(self) -> str:
        return self.role.replace("_", " ")

    @property
    def members(self) -> str:
        """The names in words."""
        more = self.count - len(self.names)
        return ", ".join(self.names) + (f" and {more} more" if more else "")


class RoundRow(msgspec.Struct, frozen=True, kw_only=True):
    """One round, as far as this device has seen it. The first round has the number 0, as in the log."""

    round: int
    roles: tuple[RoleRow, ...] = ()  # empty: the device has trained alone

    def peers(self, role: Role) -> tuple[str, ...]:
        return next((one.peers for one in self.roles if one.role == role), ())

    def in_words(self) -> str:
        return "; ".join(f"{one.label} {one.members}" for one in self.roles) or "no exchange"


class RoundTable(msgspec.Struct, frozen=True):
    """Rounds as text, the newest first. Each role that occurs has a column."""

    headings: tuple[str, ...] = ()
    rows: tuple[tuple[str, ...], ...] = ()


def round_table(rounds: Sequence[RoundRow], empty: str) -> RoundTable:
    """Return the table of `rounds`, which has no rows if the device was always alone. `empty` fills unused cells."""
    order = {role.value: place for place, role in enumerate(Role)}
    roles = sorted((one for row in rounds for one in row.roles), key=lambda one: order.get(one.role, len(order)))
    labels = list(dict.fromkeys(one.label for one in roles))
    if not labels:
        return RoundTable()
    rows = []
    for row in reversed(rounds):
        cells = {one.label: one.members for one in row.roles}
        rows.append((str(row.round), *(cells.get(label, empty) for label in labels)))
    return RoundTable(("round", *labels), tuple(rows))
