"""Addresses of others, used against third parties or our own LAN: how often, and where to, we dial."""

import pytest
import trio
from libp2p.transport.exceptions import OpenConnectionError

from peer.core.routing.addresses import split_peer
from peer.core.routing.rate_limits import DialRates
from peer.errors import NetError
from peer.identity import Identity
from peer.net import transport as net_addresses

RATES = DialRates()
SECONDS = 12


@pytest.fixture
def dialed(stage, monkeypatch):
    """What the victim dials: (when, address). Nobody answers."""
    dialed: list[tuple[float, str]] = []

    async def refuse(address, *, is_fresh=False):
        dialed.append((trio.current_time(), str(address)))
        await trio.lowlevel.checkpoint()
        raise OpenConnectionError("nobody answers")

    monkeypatch.setattr(stage.victim.swarm._tcp, "dial", refuse)
    return dialed


def stranger(number: int) -> str:
    return Identity((5000 + number).to_bytes(32, "big")).peer_id


async def dial_on_and_on(stage, addresses) -> None:
    """As somebody would who believes everything that he is told."""
    async with trio.open_nursery() as nursery:

        async def dial(address):
            while True:
                try:
                    await stage.victim.transport.dial(address)
                except NetError:
                    await trio.sleep(0.5)

        for address in addresses:
            nursery.start_soon(dial, address)
        nursery.cancel_scope.deadline = trio.current_time() + SECONDS
        await stage.honest_peer_goes_on()


async def test_one_subnet_is_not_flooded_by_our_dials(autojump_clock, stage, dialed):
    await dial_on_and_on(stage, [f"/ip4/25.7.7.{number}/tcp/80" for number in range(1, 100)])
    assert len(dialed) <= RATES.per_place_burst + RATES.per_place_per_s * SECONDS
    assert len(dialed) >= RATES.per_place_burst
    with pytest.raises(NetError, match="nobody answers"):
        await stage.victim.transport.dial("/ip4/25.3.3.3/tcp/4001")  # another place is dialed as before
    await stage.honest_peer_goes_on()


async def test_all_our_dials_together_are_bounded(autojump_clock, stage, dialed):
    await dial_on_and_on(stage, [f"/ip4/25.{number // 200}.{number % 200}.1/tcp/80" for number in range(1, 300)])
    assert len(dialed) <= RATES.burst + RATES.per_s * (SECONDS + 1)
    assert len(dialed) >= RATES.burst
    await stage.honest_peer_goes_on()


async def test_hundreds_of_members_at_third_parties_are_dialed_seldom(autojump_clock, stage, dialed):
    """Records of neighbours that name eight places each, every one of them somebody else's."""
    wanted = {stranger(peer): [f"/ip4/25.7.{peer}.{place}/tcp/443" for place in range(1, 9)] for peer in range(100)}
    stage.victim.links.set_wanted({**wanted, stage.friend.peer_id: []})
    began = trio.current_time()
    await stage.honest_peer_goes_on()
    await trio.sleep(SECONDS)
    last = trio.current_time() - began
    assert 100 < len(dialed) <= RATES.burst + RATES.per_s * (last + 1)
    await stage.honest_peer_goes_on()


async def test_nobody_aims_our_dials_at_our_lan_or_at_ourselves(autojump_clock, stage, dialed, monkeypatch):
    """Private addresses are dialed where we stand ourselves, loopback not at all, unless the operator named one."""
    monkeypatch.setattr(net_addresses, "interface_addresses", lambda family: ["192.168.1.10"] if family == 2 else [])
    stage.victim.transport.host.published = stage.victim.own_addresses
    addresses = [
        "/ip4/127.0.0.1/tcp/6379",
        "/ip6/::1/tcp/6379",
        "/ip4/10.0.0.1/tcp/80",
        "/ip4/192.168.2.1/tcp/80",
        "/ip4/169.254.169.254/tcp/80",
        "/ip4/192.168.1.77/tcp/4001",
        "/ip4/25.7.7.7/tcp/4001",
    ]
    stage.victim.links.set_wanted({stranger(1): addresses, stage.friend.peer_id: []})
    await trio.sleep(SECONDS)
    assert {split_peer(address)[0] for _, address in dialed} == {
        "/ip4/192.168.1.77/tcp/4001",
        "/ip4/25.7.7.7/tcp/4001",
    }
    stage.victim.links.add_bootstrap([f"/ip4/10.0.0.1/tcp/4001/p2p/{stranger(2)}"])
    stage.victim.links.set_wanted({stranger(3): ["/ip4/10.2.0.1/tcp/4001"], stage.friend.peer_id: []})
    await trio.sleep(SECONDS)
    assert "/ip4/10.2.0.1/tcp/4001" in {split_peer(address)[0] for _, address in dialed}
    await stage.honest_peer_goes_on()
