"""A script's moving average through the real session, in its own loop and in Lightning."""

import pytest
import torch
import trio

from peer.train.client.notices import LOCAL_AVERAGE
from peer.train.client.requests import Mix, Train
from tests.system.trainers.test_script import Device
from tests.train.forked import fork_trainers
from tests.train.samples import slot_of, values
from tests.waiting import OTHERS_GUARD_S

pytestmark = pytest.mark.processes
LEFT = 0.9**5  # of the average, after a round


@pytest.fixture(autouse=True)
def _fork(monkeypatch):
    import torch._dynamo  # noqa: F401  optimizers need it: imported once, before anything is forked

    fork_trainers(monkeypatch)


async def two_sites(folder, monkeypatch, how):
    """Return the sites' last averages, the mean of each round, and whether a notice names a local average."""
    monkeypatch.setenv("HOW", how)
    sites, means = [Device(folder / name, "averaged.py", node=name) for name in "ab"], []
    with trio.fail_after(OTHERS_GUARD_S):
        for index, site in enumerate(sites):
            monkeypatch.setenv("SITE", str(index))
            opened = await site.open()
        for number in range(4):
            trained = [await site.do(Train(number)) for site in sites]
            means.append(sum(torch.tensor(values(one.path)[:2].tolist()) for one in trained) / 2)
            for site, other in zip(sites, reversed(trained), strict=True):
                await site.do(Mix(number, number + 1, 1, (slot_of(opened, other, number),)))
        ends = [[float(word) for word in (await site.last_line()).split()[1:]] for site in sites]
        for site in sites:
            await site.aclose()
    return torch.tensor(ends), means, LOCAL_AVERAGE in dict(sites[0].notices)


async def test_both_sites_end_with_the_average_of_the_means(tmp_path, monkeypatch):
    ends, means, is_named = await two_sites(tmp_path, monkeypatch, "average")
    wanted = means[0].lerp(means[1], 1 - LEFT).lerp(means[2], 1 - LEFT)
    torch.testing.assert_close(ends, wanted.expand(2, 2), atol=1e-4, rtol=0)
    assert not is_named


async def test_an_average_in_keep_stays_local_and_has_a_notice(tmp_path, monkeypatch):
    ends, _, is_named = await two_sites(tmp_path, monkeypatch, "keep")
    assert torch.dist(*ends) > 0.1
    assert is_named


@pytest.mark.slow
async def test_the_order_of_lightnings_callbacks_changes_nothing(tmp_path, monkeypatch):
    first, means, is_named = await two_sites(tmp_path / "first", monkeypatch, "first")
    last, _, _ = await two_sites(tmp_path / "last", monkeypatch, "last")
    assert torch.equal(first, last)
    torch.testing.assert_close(first[0], first[1], atol=1e-4, rtol=0)
    assert ((means[0] < first[0]) & (first[0] < means[2] - 0.01)).all()
    assert not is_named
