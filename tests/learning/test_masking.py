"""Keys and masks of a secret merge, also with members that lie."""

import msgspec
import pytest

from peer.core.merge.secret_member import Group, MergeAttempt, Share, SignedKeys
from peer.core.messages import PeerId
from peer.identity import Identity
from peer.learning.protocols.masking import MaskKeys

LEAST = 3
IDENTITIES = sorted((Identity(name.encode() * 32) for name in "abcd"), key=lambda identity: identity.peer_id)
MEMBERS = [identity.peer_id for identity in IDENTITIES]
MASKS = {one.peer_id: MaskKeys.of(one, one.public_key, b"merge") for one in IDENTITIES}


def group_of(number: int = 1) -> Group:
    attempt = MergeAttempt(number, MEMBERS[0])
    return Group(attempt, tuple(MEMBERS), tuple(SignedKeys(who, MASKS[who].keys(attempt)) for who in MEMBERS))


GROUP = group_of()


@pytest.fixture(scope="module")
def shares() -> dict[PeerId, tuple[tuple[Share, Share], ...]]:
    """What each member has received."""
    boxes = [MASKS[who].boxes(GROUP, LEAST) for who in MEMBERS]
    dealt = {}
    for place, who in enumerate(MEMBERS):
        found = MASKS[who].shares(GROUP, [box[place] for box in boxes])
        assert found is not None
        dealt[who] = found
    return dealt


def secrets(shares: dict[PeerId, tuple[tuple[Share, Share], ...]], summed: list[PeerId], places: range) -> list[Share]:
    """Return what these places open: the seeds of the `summed`, the keys of the others."""
    return [
        MASKS[MEMBERS[0]].secret({place: shares[MEMBERS[place]][owner][who in summed] for place in places})
        for owner, who in enumerate(MEMBERS)
    ]


@pytest.mark.parametrize("num_summed", [4, 3])
def test_what_does_not_cancel_follows_from_shares(
    shares: dict[PeerId, tuple[tuple[Share, Share], ...]], num_summed: int
) -> None:
    summed = MEMBERS[:num_summed]
    masks = [MASKS[who].masks(GROUP) for who in summed]
    added = [key for one in masks for key in one.added]
    subtracted = [key for one in masks for key in one.subtracted]
    for places in (range(LEAST), range(1, 4)):
        left = MASKS[MEMBERS[0]].left(GROUP, summed, secrets(shares, summed, places))
        assert left is not None
        assert sorted([*added, *left.added]) == sorted([*subtracted, *left.subtracted])


def test_fewer_shares_give_nothing(shares: dict[PeerId, tuple[tuple[Share, Share], ...]]) -> None:
    assert MASKS[MEMBERS[0]].left(GROUP, MEMBERS, secrets(shares, MEMBERS, range(LEAST - 1))) is None


def test_a_damaged_box_is_found() -> None:
    boxes = [MASKS[who].boxes(GROUP, LEAST) for who in MEMBERS]
    mine = [box[0] for box in boxes]
    reader = MASKS[MEMBERS[0]]
    assert reader.shares(GROUP, mine) is not None
    for bad in (b"", b"x", bytes(60), boxes[1][2]):
        assert reader.shares(GROUP, [mine[0], bad, *mine[2:]]) is None


def test_masks_of_a_copied_public_key_do_not_cancel() -> None:
    """A liar gives the key of d as its own: then b has the same agreement with both, but another mask."""
    liar, b, _, d = MEMBERS
    joins = {join.who: join for join in GROUP.joins}
    copied = msgspec.structs.replace(joins[liar], keys=joins[d].keys)
    group = msgspec.structs.replace(GROUP, joins=(copied, *GROUP.joins[1:]))
    masks = MASKS[b].masks(group)
    assert not {*masks.added} & {*masks.subtracted}


def test_another_attempt_group_and_merge_have_other_keys() -> None:
    who = MEMBERS[0]
    keys, newer = MASKS[who].keys(GROUP.attempt), MASKS[who].keys(MergeAttempt(2, MEMBERS[0]))
    other = MaskKeys.of(IDENTITIES[0], IDENTITIES[0].public_key, b"another merge").keys(GROUP.attempt)
    assert len({field for one in (keys, newer, other) for field in msgspec.structs.astuple(one)}) == 9
    smaller = msgspec.structs.replace(GROUP, joins=GROUP.joins[:3])
    assert len({*MASKS[who].masks(GROUP).added} & {*MASKS[who].masks(smaller).added}) == 1  # the self mask


def test_a_signature_holds_for_its_author_and_kind() -> None:
    one, other = MASKS[MEMBERS[0]], MASKS[MEMBERS[1]]
    signature = one.sign("vote", b"list")
    assert other.is_signed(MEMBERS[0], "vote", b"list", signature)
    assert not other.is_signed(MEMBERS[1], "vote", b"list", signature)
    assert not other.is_signed(MEMBERS[0], "model", b"list", signature)
    assert not other.is_signed(PeerId("nobody"), "vote", b"list", signature)


def test_keys_with_which_everybody_agrees_on_zero_are_none() -> None:
    keys = GROUP.joins[1].keys
    assert MASKS[MEMBERS[0]].is_usable(keys)
    for bad in (bytes(32), (1).to_bytes(32, "little")):
        assert not MASKS[MEMBERS[0]].is_usable(msgspec.structs.replace(keys, masks=bad))
        assert not MASKS[MEMBERS[0]].is_usable(msgspec.structs.replace(keys, boxes=bad))
