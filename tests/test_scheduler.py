"""Every test begins with the same order of trio's tasks."""

import pytest
import trio

from tests.scheduler import seeded_scheduler


async def order_of_tasks():
    order = []

    async def note(number):
        await trio.lowlevel.checkpoint()
        order.append(number)

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(note, number)
    return order


@pytest.mark.parametrize("offset", [1, 0])
def test_the_seed_decides_the_order(pytestconfig, offset):
    order = trio.run(order_of_tasks)
    with seeded_scheduler(pytestconfig.option.trio_seed + offset):
        assert (trio.run(order_of_tasks) == order) == (offset == 0)
