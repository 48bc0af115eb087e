"""The posted wait of a running job quotes no record, changes rarely, and is bounded."""

import random

import msgspec
import pytest

from peer.core.jobs.posts import SitePost
from peer.jobs.board import _packed
from peer.jobs.waits import PostedWait, public_words
from peer.state.schema import MAX_PACKED_LENGTH
from peer.status.waiting import Wait, Waiting
from tests.limits.largest import largest


@pytest.mark.parametrize("reason", [Wait.DISK, Wait.CORRECTION, Wait.MEMORY, Wait.POOL])
def test_a_detail_that_can_quote_a_record_stays_at_the_site(reason):
    assert "4711" not in public_words(Waiting(reason, "record 4711"))


def posts_of(waits):
    """Return each change of the post, with its second."""
    posted, changes = PostedWait(), {}
    for second, wait in enumerate(waits):
        before = posted.words
        posted.note(wait.reason, public_words(wait), second)
        if posted.words != before:
            changes[second] = posted.words
    return changes


def test_short_waits_are_not_posted():
    assert not posts_of([*[Waiting(Wait.MERGE)] * 4, Waiting()] * 9)


def test_a_detail_changes_once_a_minute_and_ends_with_its_wait():
    waits = [Waiting(Wait.MEMBERS, f"{second} s") for second in range(100)]
    assert posts_of([*waits, Waiting()]) == {5: "members: 5 s", 65: "members: 65 s", 100: ""}


def test_the_longest_wait_fits_a_post():
    words = public_words(Waiting(Wait.MEMBERS, "\N{BIRD}" * 9999))
    post = largest(SitePost, random.Random(1), {"SitePost.waits_for": words})
    assert len(_packed(post)) <= MAX_PACKED_LENGTH
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(post), type=SitePost) == post
