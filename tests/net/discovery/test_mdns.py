"""mDNS in virtual time: devices of one swarm hear of each other, seldom, and survive a LAN that does not let them."""

import pytest
import trio

from peer.net.discovery.mdns import RETRY_S, MdnsPacket, answer, question, read, service_of

from .lan import SWARM, Device, Lan

SERVICE = service_of(SWARM)


@pytest.fixture
def lan():
    return Lan()


async def test_two_devices_find_each_other_and_not_themselves(lan, autojump_clock, nursery):
    a, b = Device(lan, 1), Device(lan, 2)
    for device in (a, b):
        nursery.start_soon(device.mdns.run)
    await trio.sleep(3)
    assert a.found == {b.id: (b.address,)}, "loopback, and what is not in the LAN, is not told"
    assert b.found == {a.id: (a.address,)}


async def test_a_newcomer_is_found_at_once(lan, autojump_clock, nursery):
    a, b = Device(lan, 1), Device(lan, 2)
    nursery.start_soon(a.mdns.run)
    await trio.sleep(10_000)
    nursery.start_soon(b.mdns.run)
    await trio.sleep(1)
    assert set(a.found) == {b.id}
    assert set(b.found) == {a.id}


async def test_other_swarms_are_not_heard(lan, autojump_clock, nursery):
    a, b = Device(lan, 1), Device(lan, 2, swarm=b"x" * 32)
    for device in (a, b):
        nursery.start_soon(device.mdns.run)
    await trio.sleep(100)
    assert a.found == b.found == {}


async def test_a_new_address_is_told_at_once(lan, autojump_clock, nursery):
    a, b = Device(lan, 1), Device(lan, 2)
    for device in (a, b):
        nursery.start_soon(device.mdns.run)
    await trio.sleep(1000)
    b.ip = "192.168.1.77"
    b.mdns.addresses_changed()
    await trio.sleep(2)
    assert a.found[b.id] == (b.address,)


async def test_quiet_devices_say_little(lan, autojump_clock, nursery):
    for number in (1, 2, 3):
        nursery.start_soon(Device(lan, number).mdns.run)
    await trio.sleep(3600)
    assert len(lan.said) < 3 * 100, "an hour"


async def test_many_questions_get_one_answer_a_second(lan, autojump_clock, nursery):
    nursery.start_soon(Device(lan, 1).mdns.run)
    await trio.sleep(1000)
    lan.said.clear()
    for _ in range(100):
        lan.say(question(SERVICE), "192.168.1.9")
        await trio.sleep(0.1)
    assert sum(ip == "192.168.1.1" for _, _, ip in lan.said) <= 13


async def test_who_leaves_says_so(lan, autojump_clock):
    device = Device(lan, 1)
    with trio.move_on_after(5):
        await device.mdns.run()
    _, last, _ = lan.said[-1]
    assert last == answer(SERVICE, device.mdns._name, device.ip, [device.address], ttl_s=0)
    assert lan.cables == []


async def test_without_multicast_it_goes_on_and_tries_again(lan, autojump_clock, nursery, capsys):
    lan.broken = "Operation not permitted"
    a, b = Device(lan, 1), Device(lan, 2)
    for device in (a, b):
        nursery.start_soon(device.mdns.run)
    await trio.sleep(5 * RETRY_S)
    assert capsys.readouterr().out.count("no_mdns") == 2, "one line each"
    lan.broken = ""
    await trio.sleep(RETRY_S + 3)
    assert set(a.found) == {b.id}
    lan.broken = "Network is down"
    await trio.sleep(600)
    assert lan.cables == []
    lan.broken = ""
    a.found.clear()
    await trio.sleep(2 * RETRY_S)
    assert set(a.found) == {b.id}


async def test_a_device_on_loopback_only_says_nothing(lan, autojump_clock, nursery):
    device = Device(lan, 1)
    device.ip = "127.0.0.1"
    nursery.start_soon(device.mdns.run)
    await trio.sleep(1000)
    assert lan.said == []


def test_the_standard_packet_says_what_the_specification_asks_for():
    peer = Device(Lan(), 5)
    packet = answer(SERVICE, "n" * 32, peer.ip, [peer.address])
    assert read(packet, peer.ip, SERVICE, "me") == MdnsPacket(is_asked=False, found={peer.id: (peer.address,)})
    assert b"dnsaddr=" + peer.address.encode() in packet
    assert read(question(SERVICE), "192.168.1.1", SERVICE, "me") == MdnsPacket(is_asked=True, found={})
    goodbye = answer(SERVICE, "n" * 32, peer.ip, [peer.address], ttl_s=0)
    assert read(goodbye, peer.ip, SERVICE, "me").found == {}
