"""Port mapping: the mapper in virtual time, NAT-PMP and announcements on loopback, and UPnP without a router."""

import socket
import struct
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import miniupnpc
import pytest
import trio

from peer.core.routing.addresses import Net
from peer.net.nat.port_mapping import (
    ASK_S,
    CHECK_S,
    FIND_S,
    PAUSE_S,
    RETRY_MAX_S,
    RETRY_S,
    SPREAD_S,
    AnnouncementGroup,
    MappingError,
    MappingRouter,
    NatPmp,
    PortMapper,
    PortMapping,
    Upnp,
    default_gateway,
    watch_router,
)

PORTS: tuple[tuple[Net, int], ...] = (("tcp", 4001), ("udp", 4001))


class Gateway:
    """A router as code sees it."""

    name = "fake"

    def __init__(self, lease_s: float = 3600.0) -> None:
        self.outer = "25.1.0.7"
        self.lease_s = lease_s
        self.held: dict[tuple[str, int], PortMapping] = {}
        self.asked: list[tuple[float, str, int]] = []
        self.is_there = True
        self.hangs = False
        self.taken: set[int] = set()
        self.num_found = 0

    async def find(self) -> MappingRouter:
        self.num_found += 1
        await self._answer()
        return self

    async def _answer(self) -> None:
        await trio.lowlevel.checkpoint()
        if self.hangs:
            await trio.sleep_forever()
        if not self.is_there:
            raise MappingError("no router answers")

    async def holds(self, mappings: Sequence[PortMapping]) -> bool:
        await self._answer()
        return all((one.net, one.internal_port) in self.held and one.external_ip == self.outer for one in mappings)

    async def map(self, net: Net, internal_port: int, external_port: int, lease_s: int) -> PortMapping:
        await self._answer()
        self.asked.append((trio.current_time(), net, external_port))
        if external_port in self.taken:
            external_port += 1000
        mapping = PortMapping(net, internal_port, external_port, self.outer, min(self.lease_s, float(lease_s)))
        self.held[net, internal_port] = mapping
        return mapping

    async def unmap(self, mapping: PortMapping) -> None:
        await self._answer()
        del self.held[mapping.net, mapping.internal_port]


class World:
    """A mapper at a gateway, and how often it told of a change."""

    def __init__(self, *gateways: Gateway) -> None:
        self.gateways = gateways or (Gateway(),)
        self.ports = PORTS
        self.num_changes = 0
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self.announce: Callable[[], None] = lambda: None
        finders = [one.find for one in self.gateways]
        self.mapper = PortMapper(lambda: self.ports, self._changed, finders=finders, watcher=self._hear)

    def _changed(self) -> None:
        self.num_changes += 1

    async def _hear(self, on_news: Callable[[], None]) -> None:
        self.announce = on_news
        await trio.sleep_forever()

    async def run(self) -> None:
        with self.scope:
            await self.mapper.run()
        self.ended.set()

    @property
    def addresses(self) -> list[str]:
        return [mapping.endpoint.address for mapping in self.mapper.mappings]


@pytest.fixture
def start(nursery):
    async def begin(*gateways: Gateway) -> World:
        world = World(*gateways)
        nursery.start_soon(world.run)
        await trio.testing.wait_all_tasks_blocked()
        return world

    return begin


BOTH = ["/ip4/25.1.0.7/tcp/4001", "/ip4/25.1.0.7/udp/4001/quic-v1"]


async def test_both_ports_are_mapped_and_renewed_at_half_time(start, autojump_clock):
    world = await start()
    (gateway,) = world.gateways
    assert world.addresses == BOTH
    assert world.mapper.router == "fake"
    began = gateway.asked[0][0]
    await trio.sleep(4000)
    assert [time - began for time, net, _ in gateway.asked if net == "tcp"] == [0, 1800, 3600]
    assert world.num_changes == 1  # a renewal is no news


async def test_ports_are_given_back_on_cancellation(start, autojump_clock):
    world = await start()
    (gateway,) = world.gateways
    assert gateway.held
    world.scope.cancel()
    await trio.testing.wait_all_tasks_blocked()
    assert not gateway.held


async def test_a_router_that_hangs_at_the_end_does_not_hold_the_daemon_up(start, autojump_clock):
    world = await start()
    world.gateways[0].hangs = True
    world.scope.cancel()
    with trio.fail_after(10):
        await world.ended.wait()


async def test_another_outer_port_is_taken_and_kept(start, autojump_clock):
    gateway = Gateway()
    gateway.taken = {4001}
    world = await start(gateway)
    assert world.addresses[0] == "/ip4/25.1.0.7/tcp/5001"
    await trio.sleep(2000)
    assert gateway.asked[-1][2] == 5001


async def test_a_new_outer_address_is_noticed(start, autojump_clock):
    world = await start()
    world.gateways[0].outer = "25.2.2.2"
    await trio.sleep(CHECK_S + 1)
    assert world.addresses[0] == "/ip4/25.2.2.2/tcp/4001"
    assert world.num_changes == 2


async def test_a_router_that_has_forgotten_the_ports_gets_them_again(start, autojump_clock):
    world = await start()
    (gateway,) = world.gateways
    gateway.held.clear()
    await trio.sleep(CHECK_S + 1)
    assert len(gateway.held) == len(PORTS)
    assert world.num_changes == 1  # others need not hear of it


async def test_a_router_that_announces_its_start_gets_the_ports_at_once(start, autojump_clock):
    world = await start()
    (gateway,) = world.gateways
    gateway.held.clear()
    world.announce()
    await trio.sleep(SPREAD_S + 0.1)
    assert len(gateway.held) == len(PORTS)


async def test_an_announcement_alone_maps_nothing_anew(start, autojump_clock):
    world = await start()
    world.announce()
    await trio.sleep(SPREAD_S + 0.1)
    assert len(world.gateways[0].asked) == len(PORTS)


async def test_a_router_that_was_away_for_long_is_found_by_its_announcement(start, autojump_clock):
    world = await start()
    (gateway,) = world.gateways
    gateway.is_there = False
    await trio.sleep(24 * 3600)
    gateway.is_there = True
    world.announce()
    await trio.sleep(SPREAD_S + 0.1)
    assert world.addresses == BOTH


async def test_a_router_that_goes_is_asked_again_ever_later_and_found_when_it_returns(start, autojump_clock):
    world = await start()
    (gateway,) = world.gateways
    gateway.is_there = False
    await trio.sleep(CHECK_S + 1)
    assert world.addresses == []
    assert "no router answers" in world.mapper.last_error
    before = gateway.num_found
    await trio.sleep(24 * 3600)
    assert gateway.num_found - before <= 24 * 3600 / RETRY_MAX_S + 6  # 60 s, doubling up to half an hour
    gateway.is_there = True
    await trio.sleep(RETRY_MAX_S + 1)
    assert world.addresses == BOTH
    assert world.mapper.last_error == ""


async def test_no_router_is_asked_again_after_a_minute(start, autojump_clock):
    gateway = Gateway()
    gateway.is_there = False
    world = await start(gateway)
    assert world.mapper.mappings == ()
    gateway.is_there = True
    await trio.sleep(RETRY_S + 1)
    assert world.addresses == BOTH


async def test_the_second_protocol_is_used_when_the_first_hangs(start, autojump_clock):
    first, second = Gateway(), Gateway()
    first.hangs = True
    world = await start(first, second)
    await trio.sleep(FIND_S + ASK_S)
    assert world.addresses == BOTH
    assert second.held


async def test_nothing_to_map_asks_nobody(nursery, autojump_clock):
    world = World()
    world.ports = ()
    nursery.start_soon(world.run)
    await trio.sleep(10_000)
    assert world.gateways[0].num_found == 0


async def test_other_interfaces_make_it_look_again_at_once(start, autojump_clock):
    world = await start()
    world.gateways[0].outer = "25.3.3.3"
    world.mapper.refresh()
    await trio.testing.wait_all_tasks_blocked()
    assert world.addresses[0] == "/ip4/25.3.3.3/tcp/4001"


async def test_one_port_that_is_refused_leaves_the_other(start, autojump_clock):
    class OnlyTcp(Gateway):
        async def map(self, net: Net, internal_port: int, external_port: int, lease_s: int) -> PortMapping:
            if net == "udp":
                raise MappingError("the router does not allow it")
            return await super().map(net, internal_port, external_port, lease_s)

    world = await start(OnlyTcp())
    assert world.addresses == BOTH[:1]
    assert "udp port 4001" in world.mapper.last_error


async def test_a_lease_without_end_is_only_watched(start, autojump_clock):
    class ForEver(Gateway):
        async def map(self, net: Net, internal_port: int, external_port: int, lease_s: int) -> PortMapping:
            return replace(await super().map(net, internal_port, external_port, lease_s), lease_s=float("inf"))

    world = await start(ForEver())
    await trio.sleep(80_000)
    assert len(world.gateways[0].asked) == len(PORTS)


GUARD_S = 20
OUTER = "25.1.0.7"
Answer = Callable[[bytes], list[bytes]]


async def gateway(answer: Answer, *, task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED) -> None:
    with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        await sock.bind(("127.0.0.1", 0))
        task_status.started(sock.getsockname()[1])
        while True:
            request, asker = await sock.recvfrom(64)
            for datagram in answer(request):
                await sock.sendto(datagram, asker)


def honest(mappings: dict[tuple[int, int], int]) -> Answer:
    """A router that grants another port than the one asked for when that is 4001, for at most an hour."""

    def answer(request: bytes) -> list[bytes]:
        if request[1] == 0:
            return [struct.pack(">BBHL4s", 0, 128, 0, 77, socket.inet_aton(OUTER))]
        _, opcode, _, internal, external, lease = struct.unpack(">BBHHHL", request)
        if lease:
            mappings[opcode, internal] = external = 5001 if external == 4001 else external
        else:
            mappings.pop((opcode, internal), None)
        return [struct.pack(">BBHLHHL", 0, opcode + 128, 0, 77, internal, external, min(lease, 3600))]

    return answer


async def test_a_port_is_mapped_prolonged_and_given_back(nursery):
    mappings: dict[tuple[int, int], int] = {}
    port = await nursery.start(gateway, honest(mappings))
    router = NatPmp("127.0.0.1", port)
    with trio.fail_after(GUARD_S):
        mapping = await router.map("tcp", 4001, 4001, 7200)
        assert mapping.endpoint.address == f"/ip4/{OUTER}/tcp/5001"
        assert mapping.lease_s == 3600
        assert (await router.map("tcp", 4001, 5001, 7200)).external_port == 5001
        await router.map("udp", 4001, 4001, 7200)
        assert mappings == {(2, 4001): 5001, (1, 4001): 5001}
        await router.unmap(mapping)
        assert mappings == {(1, 4001): 5001}
        assert router.epoch_s == 77


@pytest.mark.parametrize(
    ("answers", "reason"),
    [
        ([struct.pack(">BBHL", 0, 130, 2, 1)], "does not allow"),
        ([struct.pack(">BBHL", 0, 130, 9, 1)], "code 9"),
        ([struct.pack(">BBHL", 1, 130, 0, 1)], "code 0"),
        ([struct.pack(">BBHLHHL", 0, 130, 0, 1, 4002, 4001, 60)], "differs from the request"),
        ([struct.pack(">BBHLHHL", 0, 130, 0, 1, 4001, 0, 60)], "differs from the request"),
    ],
)
async def test_refusals_and_nonsense_are_one_line(nursery, answers, reason):
    port = await nursery.start(gateway, lambda _request: answers)
    with trio.fail_after(GUARD_S), pytest.raises(MappingError, match=reason):
        await NatPmp("127.0.0.1", port).map("tcp", 4001, 4001, 60)


async def test_answers_to_other_questions_are_passed_over(nursery):
    def answer(request: bytes) -> list[bytes]:
        return [b"", b"\0\x82", struct.pack(">BBHL", 0, 129, 2, 1), *honest({})(request)]

    port = await nursery.start(gateway, answer)
    with trio.fail_after(GUARD_S):
        assert await NatPmp("127.0.0.1", port).external_ip() == OUTER


@pytest.mark.parametrize(
    ("epoch_s", "has_restarted"),
    [
        (1100, False),
        (1086, False),  # its clock is slower than ours by an eighth, and two seconds are allowed besides
        (1085, True),
        (0, True),
        (5000, False),  # a fast clock is no restart
    ],
)
async def test_a_restart_shows_in_the_routers_clock(nursery, autojump_clock, epoch_s, has_restarted):
    clock_s = 1000

    def answer(request: bytes) -> list[bytes]:
        return [answer[:4] + struct.pack(">L", clock_s) + answer[8:] for answer in honest({})(request)]

    router = NatPmp("127.0.0.1", await nursery.start(gateway, answer))
    mapping = await router.map("tcp", 4001, 4001, 7200)
    assert await router.holds([mapping])
    await trio.sleep(100)
    clock_s = epoch_s
    assert await router.holds([mapping]) is not has_restarted
    assert await router.holds([mapping])  # told once


async def test_a_router_without_a_line_has_no_address(nursery):
    port = await nursery.start(gateway, lambda _request: [struct.pack(">BBHL4s", 0, 128, 0, 3, bytes(4))])
    with trio.fail_after(GUARD_S), pytest.raises(MappingError, match="no connection to the Internet"):
        await NatPmp("127.0.0.1", port).external_ip()


async def test_a_gateway_that_does_not_listen_is_known_at_once(autojump_clock):
    with socket.socket(type=socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
    with pytest.raises(MappingError, match="does not answer"):
        await NatPmp("127.0.0.1", port).external_ip()


async def test_a_silent_gateway_costs_less_than_two_seconds(autojump_clock):
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        began = trio.current_time()
        with pytest.raises(MappingError, match="does not answer"):
            await NatPmp("127.0.0.1", silent.getsockname()[1]).external_ip()
        assert trio.current_time() - began == pytest.approx(1.75)


HEAD = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n"


@pytest.mark.parametrize(
    ("table", "found"),
    [
        (HEAD + "eth0 00000000 0101A8C0 0003 0 0 100 00000000 0 0 0\n", "192.168.1.1"),
        (
            HEAD
            + "wlan0 00000000 0102A8C0 0003 0 0 600 00000000 0 0 0\neth0 00000000 0101A8C0 0003 0 0 100 00000000\n",
            "192.168.1.1",
        ),
        (HEAD + "eth0 0001A8C0 00000000 0001 0 0 100 00FFFFFF 0 0 0\n", None),
        (HEAD + "tun0 00000000 00000000 0001 0 0 0 00000000 0 0 0\n", None),
        ("", None),
        (HEAD + "short line\n", None),
    ],
)
def test_the_default_gateway_is_the_one_with_the_smallest_metric(tmp_path: Path, table: str, found: str | None) -> None:
    routes = tmp_path / "route"
    routes.write_text(table)
    assert default_gateway(routes) == found
    assert default_gateway(tmp_path / "absent") is None


class Device:
    """The library's, on a LAN of our choice."""

    def __init__(self, answer: int | Exception, selected: Exception | None = None) -> None:
        self._answer = answer
        self._selected = selected

    def discover(self) -> int:
        if isinstance(self._answer, Exception):
            raise self._answer
        return self._answer

    def selectigd(self) -> None:
        if self._selected is not None:
            raise self._selected


@pytest.mark.parametrize(
    ("device", "reason"),
    [
        (Device(Exception("Success")), "no router answers"),  # the words of its code 0
        (Device(0), "no router answers"),
        (Device(Exception("Socket error")), "Socket error"),
        (Device(1, Exception("No UPnP device discovered")), "No UPnP device discovered"),
    ],
)
async def test_the_reason_says_what_happened(monkeypatch: pytest.MonkeyPatch, device: Device, reason: str) -> None:
    monkeypatch.setattr(miniupnpc, "UPnP", lambda: device)
    with pytest.raises(MappingError, match=f"^{reason}$"):
        await Upnp.discover()


ALIVE = b"NOTIFY * HTTP/1.1\r\nNTS: ssdp:alive\r\nNT: urn:schemas-upnp-org:device:InternetGatewayDevice:1\r\n\r\n"


@pytest.fixture
def place() -> AnnouncementGroup:
    with socket.socket(type=socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        return AnnouncementGroup("127.0.0.1", free.getsockname()[1], (b"ssdp:alive", b"InternetGatewayDevice"))


@pytest.mark.parametrize(
    ("said", "gateway", "num_heard"),
    [
        ([ALIVE], "127.0.0.1", 1),
        ([ALIVE] * 10, "127.0.0.1", 1),  # one start is announced many times
        ([ALIVE], "192.168.1.1", 0),
        ([ALIVE], None, 0),
        ([b"", b"NOTIFY", ALIVE.replace(b"alive", b"byebye")], "127.0.0.1", 0),
    ],
)
async def test_the_gateways_word_counts_once_in_a_while(nursery, autojump_clock, place, said, gateway, num_heard):
    heard: list[float] = []
    nursery.start_soon(partial(watch_router, lambda: heard.append(trio.current_time()), (place,), lambda: gateway))
    await trio.testing.wait_all_tasks_blocked()
    with socket.socket(type=socket.SOCK_DGRAM) as router:
        for datagram in said:
            router.sendto(datagram, ("127.0.0.1", place.port))
    await trio.sleep(PAUSE_S / 2)
    assert len(heard) == num_heard


async def test_a_place_that_cannot_be_listened_at_is_left_out(place):
    with socket.socket(type=socket.SOCK_DGRAM) as taken:
        taken.bind((place.group, place.port))
        await watch_router(lambda: None, (place,), lambda: "127.0.0.1")
