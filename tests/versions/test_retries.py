"""A failure that lasts a minute gets a notice with its cause."""

import random
from functools import partial

import pytest
import trio

from peer.errors import InvalidModelError, NetError, StateError, StoreError, TrainerError
from peer.status.failures import DOWNLOADS, FORGOTTEN_S
from peer.status.notices import Notices
from peer.versions.retries import Retries


@pytest.mark.parametrize(
    ("kind", "is_blocking"),
    [(StateError, True), (TrainerError, True), (InvalidModelError, True), (NetError, False), (StoreError, False)],
)
async def test_a_failing_step_is_shown_after_a_minute_until_it_succeeds(kind, is_blocking, nursery, autojump_clock):
    notices = Notices()
    retries = Retries(notices, random.Random(kind.__name__))

    async def step():
        if trio.current_time() < 100:
            raise kind("the cause")

    nursery.start_soon(retries.until_done, step)
    nursery.start_soon(retries.repeat, trio.lowlevel.checkpoint, partial(trio.sleep, 1))
    await trio.sleep_until(4 if kind is StoreError else 59)
    assert notices.all() == ()
    await trio.sleep_until(60)
    (notice,) = notices.all()
    assert notice.says.endswith(": the cause.")
    assert notice.is_blocking == is_blocking
    await trio.sleep_until(131)
    assert notices.all() == ()


async def test_only_a_repeated_failure_is_shown_and_it_expires(autojump_clock):
    notices = Notices()
    for _ in range(3):
        notices.fail(DOWNLOADS, NetError("the neighbour has stopped"))
    await trio.sleep(300)
    assert notices.all() == ()
    notices.fail(DOWNLOADS, NetError("stalled"))
    assert [notice.topic for notice in notices.all()] == ["downloads"]
    await trio.sleep(FORGOTTEN_S)
    assert notices.all() == ()
