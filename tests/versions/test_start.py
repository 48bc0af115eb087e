"""A script waits for its first weights as long as they arrive."""

from functools import partial
from types import SimpleNamespace

import pytest
import trio

from peer.core.versions.posts import FirstWeights, MemberPosts
from peer.errors import NetError
from peer.net.content.download import FetchProgress
from peer.status.notices import Notices
from peer.versions.start import MAX_WAIT_S, CommonStart

OWN = SimpleNamespace(root=SimpleNamespace(size_bytes=4))


@pytest.mark.parametrize(("bytes_a_connection", "expected"), [(1, "the founder's"), (0, OWN)])
async def test_each_connection_may_bring_only_a_part(autojump_clock, bytes_a_connection, expected):
    """Each connection outlasts the longest wait, as a relayed one with a large model does."""
    have_bytes = 0

    async def fetch(_digest, _holders, _pin, size_bytes, on_progress):
        nonlocal have_bytes
        await trio.sleep(MAX_WAIT_S + 100)
        have_bytes += bytes_a_connection
        on_progress(FetchProgress(have_bytes, size_bytes, 1))
        if have_bytes < size_bytes:
            raise NetError("the relay has closed the connection")
        return "the founder's"

    posts = {"founder": MemberPosts(start=FirstWeights(bytes(32)))}
    survey = SimpleNamespace(posts=posts, online={"founder"}, founders=("founder",))
    board = SimpleNamespace(survey=lambda: survey, changed=partial(trio.sleep, 1))
    parts = SimpleNamespace(board=board, files=SimpleNamespace(fetch=fetch), node=SimpleNamespace(notices=Notices()))
    assert await CommonStart(parts, None, None, 2)._chosen(OWN) == expected
