"""The NATs are what they are called: which port they map to, and whom they let back in (RFC 4787, sections 4 and 5)."""

import contextlib
from dataclasses import dataclass

import pytest

from netsim.namespaces.lab import LabNetwork
from netsim.namespaces.nat import SHIFT, LanHost, router_rules
from netsim.namespaces.plan import Inbound, Nat
from tests.system.namespaces.conftest import hears, patience_s, tcp, udp

PORT = 4001


@dataclass(frozen=True)
class Behaviour:
    """`mapped`: the outside port of PORT; None: another one for every destination. `lets_in`: other ports."""

    host: str
    mapped: int | None
    lets_in: bool


BEHAVIOURS = [
    Behaviour("in-cone", PORT, lets_in=True),
    Behaviour("in-half", PORT, lets_in=True),
    Behaviour("in-strict", PORT, lets_in=False),
    Behaviour("in-shift", SHIFT, lets_in=False),
    Behaviour("in-sym", None, lets_in=False),
    Behaviour("in-wall", PORT, lets_in=False),
    Behaviour("in-inner", SHIFT, lets_in=False),
]


@pytest.mark.parametrize("expected", BEHAVIOURS, ids=lambda case: case.host)
def test_udp_mapping_and_filtering(kinds: LabNetwork, expected: Behaviour) -> None:
    with contextlib.ExitStack() as stack:
        device = stack.enter_context(udp(kinds, expected.host, PORT))
        one, elsewhere = (stack.enter_context(udp(kinds, "one")) for _ in range(2))
        two = stack.enter_context(udp(kinds, "two"))
        seen = []
        for observer, name in ((one, "one"), (two, "two")):
            device.sendto(b"hello", (kinds.address(name), observer.getsockname()[1]))
            seen.append(observer.recvfrom(100)[1])
        assert [ip for ip, _ in seen] == [kinds.outside(expected.host)] * 2
        ports = [port for _, port in seen]
        if expected.mapped is None:
            assert len({*ports, PORT}) == 3, "a port of its own for every destination"
        else:
            assert ports == [expected.mapped] * 2
        one.sendto(b"answer", seen[0])
        assert hears(device, b"answer")
        elsewhere.sendto(b"same host, other port", seen[0])
        assert hears(device, b"same host, other port", is_due=expected.lets_in) == expected.lets_in
        two.sendto(b"other host", seen[0])
        asked = expected.mapped is not None  # by the same mapping it was asked; a symmetric one is another mapping
        assert hears(device, b"other host", is_due=asked) == asked


@pytest.mark.parametrize("expected", BEHAVIOURS, ids=lambda case: case.host)
def test_tcp_mapping_and_filtering(kinds: LabNetwork, expected: Behaviour) -> None:
    with contextlib.ExitStack() as stack:
        listening = stack.enter_context(tcp(kinds, expected.host, PORT))
        listening.listen()
        seen = []
        for name in ("one", "two"):
            observer = stack.enter_context(tcp(kinds, name))
            observer.listen()
            dialer = stack.enter_context(tcp(kinds, expected.host, PORT))
            dialer.connect((kinds.address(name), observer.getsockname()[1]))
            accepted, address = observer.accept()
            stack.enter_context(accepted)
            seen.append(address)
        ports = [port for _, port in seen]
        if expected.mapped is None:
            assert len({*ports, PORT}) == 3
        else:
            assert ports == [expected.mapped] * 2
        stranger = stack.enter_context(tcp(kinds, "one"))
        stranger.settimeout(patience_s(expected.lets_in))
        try:
            stranger.connect(seen[0])
            let_in = True
        except OSError:
            let_in = False
        assert let_in == expected.lets_in


@pytest.mark.parametrize(("host", "lets_in"), [("in-cone", True), ("in-half", False)])
def test_only_a_full_cone_admits_a_host_that_was_never_contacted(kinds: LabNetwork, host: str, lets_in: bool) -> None:
    with udp(kinds, host, PORT + 1) as device, udp(kinds, "one") as one, udp(kinds, "two") as stranger:
        device.sendto(b"hello", (kinds.address("one"), one.getsockname()[1]))
        stranger.sendto(b"stranger", one.recvfrom(100)[1])
        assert hears(device, b"stranger", is_due=lets_in) == lets_in


def test_unsolicited_connections_are_met_with_silence_or_a_reset(kinds: LabNetwork) -> None:
    for router, answer in (("strict", TimeoutError), ("sym", ConnectionRefusedError), ("wall", TimeoutError)):
        before = kinds.router_packets(router)["refused"]
        host = kinds.address("in-wall") if router == "wall" else kinds.address(router)
        with tcp(kinds, "two") as stranger:
            stranger.settimeout(patience_s(answer is ConnectionRefusedError))
            with pytest.raises(answer):
                stranger.connect((host, 9))
        assert kinds.router_packets(router)["refused"] > before


def test_forwarded_port_reaches_the_host_from_anywhere(kinds: LabNetwork) -> None:
    with udp(kinds, "served", PORT) as device, udp(kinds, "two") as stranger:
        stranger.sendto(b"hello", (kinds.address("strict"), PORT))
        assert hears(device, b"hello")


def test_homes_use_the_same_private_addresses(kinds: LabNetwork) -> None:
    assert kinds.address("in-strict") == kinds.address("in-sym") == "192.168.1.10"
    assert kinds.address("inner") == "100.64.0.10"
    assert kinds.outside("in-inner") == kinds.address("isp")
    assert kinds.outside("in-wall") == kinds.address("in-wall"), "nobody translates it"


@pytest.mark.parametrize("nat", ["none", "full-cone", "restricted-cone", "port-restricted", "shifted", "symmetric"])
@pytest.mark.parametrize("inbound", ["open", "drop", "reject"])
@pytest.mark.parametrize("inside", [[], [LanHost("192.168.1.10"), LanHost("192.168.1.11", forwarded=True)]])
def test_every_combination_is_a_valid_ruleset(
    kinds: LabNetwork, nat: Nat, inbound: Inbound, inside: list[LanHost]
) -> None:
    rules = router_rules(nat, inbound, outside="25.1.0.10", inside=inside, port=PORT)
    kinds.space("far").run("nft", "-c", "-f", "-", stdin=rules)
