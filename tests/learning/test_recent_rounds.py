"""The record of the last rounds stays small, whatever members send."""

from peer.learning.protocols.recent_rounds import MAX_LISTED, RecentRounds
from peer.status.recent_rounds import Role, round_table


def test_a_long_list_has_the_first_names_and_the_number_of_the_others():
    recent = RecentRounds(str.upper)
    recent.note(3, {Role.MIXED: [f"m{number:03}" for number in range(100)]})
    ((role,),) = (row.roles for row in recent.rows())
    assert (role.count, len(role.peers)) == (100, MAX_LISTED)
    assert role.members.endswith(f"M{MAX_LISTED - 1:03} and {100 - MAX_LISTED} more")


def test_the_table_has_a_column_for_each_role_and_the_newest_round_first():
    recent = RecentRounds(str)
    recent.note(0, {})
    assert round_table(recent.rows(), "-").rows == ()
    recent.note(1, {Role.NOT_MIXED: "b", Role.MIXED: "ca"})
    table = round_table(recent.rows(), "-")
    assert table.headings == ("round", "mixed", "not mixed")
    assert table.rows == (("1", "a, c", "b"), ("0", "-", "-"))
